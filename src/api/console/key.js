// One key: its value, its lease and its history, and the buttons that change it.

import { html, useEffect, useMemo, useRef, useState } from './vendor/preact.js';
import { Action, where } from './actions.js';
import { escaped, readableLines, toArray, toText } from './bytes.js';
import { decodeObject } from './commands.js';
import { Editor, changeIfUnchanged } from './editor.js';
import { count, hex, size } from './format.js';
import { Changes } from './history.js';
import { Loaded, useLoad } from './loading.js';
import { Command, download } from './parts.js';
import { ofKey } from './ranges.js';

/** @typedef {import('./session.js').Session} Session */

/**
 * @typedef {object} KeyState
 * @property {any} kv Null if the key does not exist.
 * @property {string} value
 * @property {?{endsAt: number, ttl: string}} lease
 */

const INTERVAL_MS = 2_000;
const CHARACTERS_SHOWN = 64 << 10;

/** @type {(session: Session, name: string, previous: KeyState | undefined, signal: AbortSignal) => Promise<KeyState>} */
async function read(session, name, previous, signal) {
  /** @type {(keys_only: boolean) => Promise<any>} */
  const get = async (keys_only) => (await session.read('kv/range', { key: btoa(name), keys_only }, signal)).kvs?.[0] ?? null;

  // A large value is not fetched again while it stays the same.
  const isSame = previous?.kv && (await get(true))?.mod_revision === previous.kv.mod_revision;
  const kv = isSame ? previous.kv : await get(false);

  const left = kv?.lease && (await session.read('lease/timetolive', { ID: kv.lease }, signal));
  const lease = left ? { endsAt: Date.now() + 1000 * Number(left.TTL ?? 0), ttl: left.grantedTTL } : null;
  return { kv, value: isSame ? previous.value : atob(kv?.value ?? ''), lease };
}

/** @param {{endsAt: number}} props */
function Countdown({ endsAt }) {
  const [, tick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => tick(Date.now()), 500);
    return () => clearInterval(timer);
  }, []);
  return `${Math.max(0, Math.round((endsAt - Date.now()) / 1000))} s`;
}

/** @param {{value: string}} props */
function Value({ value }) {
  const [showsAll, setShowsAll] = useState(false);
  const [text, isBinary] = useMemo(() => [readableLines(value).join('\n'), toText(value) === null], [value]);
  const isCut = !showsAll && text.length > CHARACTERS_SHOWN;

  return html`<pre class="value ${isBinary ? 'hex' : ''}" tabindex="0">${isCut ? `${text.slice(0, CHARACTERS_SHOWN)} …` : text}</pre>
    ${isCut && html`<p>This is only the start. <button class="quiet" onClick=${() => setShowsAll(true)}>Show all</button></p>`}`;
}

/** @param {{state: KeyState}} props */
function Facts({ state: { kv, value, lease } }) {
  return html`<dl><dt>value size</dt><dd>${size(value.length)}</dd><dt>version</dt><dd>${count(kv.version)}</dd>
    <dt>created</dt><dd>revision ${kv.create_revision}</dd><dt>modified</dt><dd>revision ${kv.mod_revision}</dd>
    ${lease && html`<dt>lease</dt><dd>${hex(kv.lease)}, expires in <${Countdown} endsAt=${lease.endsAt} /> (TTL ${lease.ttl} s)</dd>`}</dl>`;
}

/** @param {{session: Session, name: string, visit: number, onChange: () => void}} props */
export function Key({ session, name, visit, onChange }) {
  const state = useLoad((signal, previous) => read(session, name, previous, signal), [session, name], INTERVAL_MS, visit);
  const [edited, setEdited] = useState(null);
  const changed = () => {
    state.reload();
    onChange();
  };

  // In a narrow window the key is below the list, and the keyboard would have to pass all other keys.
  const title = useRef();
  useEffect(() => title.current.focus(), []);

  /** @param {KeyState} current */
  const show = (current) => {
    const { kv, value } = current;
    if (!kv) return html`<p>This key does not exist.</p>`;

    const question = { title: `Delete ${escaped(name)}?`, body: where(session), answer: 'Delete this key' };
    const remove = () => changeIfUnchanged(session, name, kv.mod_revision, null).finally(changed);
    return html`<${Facts} state=${current} />
      ${edited?.kv.mod_revision !== kv.mod_revision && html`<${Value} value=${value} />`}
      ${value.startsWith('k8s\0') && html`<${Command}>${decodeObject(session, name)}<//>`}
      ${!edited && html`<p><button onClick=${(/** @type {MouseEvent} */ event) => event.detail < 2 && setEdited(current)}>Edit</button>${' '}
        <button class="quiet" onClick=${() => download([toArray(value)], 'value')}>Download</button>${' '}
        <${Action} quiet label="Delete" question=${question} run=${remove} /></p>`}`;
  };

  return html`<section class="card key"><h2 tabindex="-1" ref=${title}>${escaped(name)}</h2>
    <${Loaded} state=${state}>${show}<//>
    ${edited && html`<${Editor} session=${session} name=${name} base=${edited} current=${state.data} onChange=${changed} onClose=${() => setEdited(null)} />`}
    ${state.data && html`<h3>History</h3>
      <${Changes} session=${session} range=${ofKey(name)} visit=${state.data.kv?.mod_revision} isOfKey onChange=${changed} />`}</section>`;
}
