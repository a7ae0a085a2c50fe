// Who has changed which keys and when, for one key or for a prefix.

import { html, useState } from './vendor/preact.js';
import { escaped, visible } from './bytes.js';
import { readChanges } from './changes.js';
import { Diff } from './diff.js';
import { counted, hex, timestamp } from './format.js';
import { Loaded, useLoad } from './loading.js';
import { PrefixPath } from './parts.js';
import { ReadablePart } from './ranges.js';
import { Revert } from './revert.js';

/** @typedef {import('./session.js').Session} Session */
/** @typedef {import('./ranges.js').Range} Range */
/** @typedef {import('./changes.js').Change} Change */

/** @type {(change: Change) => string} In the words of `quorate ctl history`. */
function timeAndAuthor({ origin: found }) {
  if (!found?.origin) return 'no time or author is recorded';
  const { time_ms, user, certificate, address, administrator } = found.origin;

  const parts = [
    timestamp(Number(time_ms)),
    user && `by ${administrator ? 'the administrator ' : ''}${user}`,
    certificate && `with the certificate ${certificate}`,
    address && `from ${address}`,
    found.lease && `as lease ${hex(found.lease)} ended`,
  ];
  return visible(parts.filter(Boolean).join(' '));
}

/** @param {{session: Session, revision: bigint, change: import('./changes.js').KeyChange, isOfKey?: boolean}} props */
function ChangedKey({ session, revision, change, isOfKey }) {
  const [isOpen, setOpen] = useState(false);
  return html`<details onToggle=${(/** @type {any} */ event) => setOpen(event.target.open)}>
    <summary>${!isOfKey && html`<code>${escaped(change.key)}</code> `}${change.preview === null ? html`<i>deleted</i>` : html`<code class="preview">${change.preview}</code>`}</summary>
    ${isOpen && html`<${Diff} session=${session} revision=${revision} change=${change} />`}</details>`;
}

/** @param {{session: Session, range: Range, change: Change, isOfKey?: boolean, isOldest: boolean, onChange: () => void}} props */
function Revision({ session, range, change, isOfKey, isOldest, onChange }) {
  const [until, setUntil] = useState(undefined);
  const { revision, keys, count } = change;

  return html`<li><b>${String(revision)}</b> <small>${timeAndAuthor(change)}</small>
    ${keys.map((key) => html`<${ChangedKey} session=${session} revision=${revision} change=${key} isOfKey=${isOfKey} />`)}
    ${count > keys.length && html`<p>and ${counted(count - keys.length, 'more key')}</p>`}
    ${!isOldest && html`<p><button class="link" onClick=${() => setUntil(revision)}>Undo</button>${' · '}
      <button class="link" onClick=${() => setUntil(null)}>Revert to before this</button></p>`}
    ${until !== undefined && html`<${Revert} key=${String(until)} session=${session} range=${range} before=${revision - 1n} until=${until}
      onChange=${onChange} onClose=${() => setUntil(undefined)} />`}</li>`;
}

/** @param {{session: Session, range: Range, visit: unknown, isOfKey?: boolean, onChange?: () => void}} props */
export function Changes({ session, range, visit, isOfKey, onChange }) {
  const [until, setUntil] = useState(null);
  const state = useLoad((signal) => readChanges(session, range, until, signal), [session, range.key, range.end, until], 0, visit);
  const changed = () => {
    state.reload();
    onChange?.();
  };

  /** @param {import('./changes.js').ChangePage} page */
  const show = ({ changes, newest, earlier, compacted }) => html`
    ${!isOfKey && html`<p>Up to revision ${String(newest)}. <button class="quiet" onClick=${() => (until === null ? state.reload() : setUntil(null))}>Show the newest</button></p>`}
    <ol class="history">${changes.map((change) => html`<${Revision} key=${String(change.revision)} session=${session} range=${range}
      change=${change} isOfKey=${isOfKey} isOldest=${change.revision === compacted} onChange=${changed} />`)}</ol>
    ${compacted !== null && html`<p>The revisions before ${String(compacted)} are compacted.${' '}
      If a continuous backup was running, <a href="/console/docs/operate/incidents.md" target="_blank">look for them there</a>.</p>`}
    ${changes.length === 0 && compacted === null && html`<p>There are no changes.</p>`}
    <p>${isOfKey && until !== null && html`<button class="quiet" onClick=${() => setUntil(null)}>Show the newest</button> `}
      ${earlier !== null && html`<button class="quiet" onClick=${() => setUntil(earlier)}>Earlier changes</button>`}</p>`;
  return html`<${Loaded} state=${state}>${show}<//>`;
}

/** @param {{session: Session, place: import('./place.js').Place}} props */
export const History = ({ session, place: { prefix, visit } }) => html`<section class="card"><h2>History ${session.hasAuth && html`<small>only root sees the authors of other users' changes</small>`}</h2>
  <${PrefixPath} tab="history" prefix=${prefix} />
  <${ReadablePart} session=${session} tab="history" prefix=${prefix}>${(/** @type {Range} */ range) =>
    html`<${Changes} key=${range.key + range.end} session=${session} range=${range} visit=${visit} />`}<//></section>`;
