// Keys as folders, divided at slashes. However many there are, only what is shown is asked for.

import { html, useEffect, useMemo, useRef, useState } from './vendor/preact.js';
import { after, ask, bytesOf, count, ctlCommand, fromText, hex, isText, range, shellWord, shown, shownKey, size, stream, toHash } from './api.js';
import { Act, Command } from './parts.js';

const SHOWN = 100;
const HISTORY = 50;
const VALUE_SHOWN = 64 << 10;

const link = (name) => `#keys/${toHash(name)}`;

// What is right below a prefix, from a key on: keys, and folders that end with the next slash.
async function below(prefix, from) {
  const found = [];
  for (let key = from; ; ) {
    const { kvs = [], more } = await ask('kv/range', { key: btoa(key || '\0'), range_end: btoa(after(prefix)), limit: SHOWN, keys_only: true });
    const names = kvs.map((kv) => atob(kv.key));
    for (const name of names) {
      const last = found.at(-1);
      if (last?.folder && name.startsWith(last.name)) continue;
      if (found.length === SHOWN) return { found, next: name };
      // A slash in front begins the first part.
      const slash = name.indexOf('/', prefix.length + (name[prefix.length] === '/' ? 1 : 0));
      found.push(slash < 0 ? { name } : { name: name.slice(0, slash + 1), folder: true });
    }
    if (!more) return { found, next: null };
    const last = found.at(-1);
    key = last.folder ? after(last.name) : `${names.at(-1)}\0`;
  }
}

async function withCounts(page) {
  const folders = page.found.filter((one) => one.folder);
  const success = folders.map(({ name }) => ({ request_range: { ...range(name), count_only: true } }));
  const { responses = [] } = success.length ? await ask('kv/txn', { success }) : {};
  folders.forEach((folder, at) => (folder.count = responses[at]?.response_range.count ?? 0));
  return page;
}

// With line ends, and each token as it is: a number may be longer than JavaScript's.
function indented(json) {
  let depth = 0;
  const line = () => `\n${'  '.repeat(depth)}`;
  return json.replace(/("(?:[^"\\]|\\.)*")|([{[])\s*([}\]])?|([}\]])|([,:])|\s+/g, (_, text, open, empty, close, mark) => {
    if (text) return text;
    if (open) return empty ? open + empty : (depth++, open + line());
    if (close) return depth--, line() + close;
    return mark === ',' ? mark + line() : mark ? `${mark} ` : '';
  });
}

function pretty(value) {
  const head = value.slice(0, VALUE_SHOWN);
  const more = value.length > VALUE_SHOWN ? `\n… ${size(value.length - VALUE_SHOWN)} more` : '';
  if (isText(value)) {
    try {
      if (/^\s*[[{]/.test(value) && !more) return JSON.parse(shown(value)) && indented(shown(value));
    } catch {}
    return shown(value).slice(0, VALUE_SHOWN) + more;
  }
  const rows = [];
  for (let at = 0; at < head.length; at += 16) {
    const row = Array.from(bytesOf(head.slice(at, at + 16)));
    const digits = row.map((b) => b.toString(16).padStart(2, '0')).join(' ');
    rows.push(`${at.toString(16).padStart(6, '0')}  ${digits.padEnd(48)} ${row.map((b) => (b > 31 && b < 127 ? String.fromCharCode(b) : '.')).join('')}`);
  }
  return rows.join('\n') + more;
}

// All that has happened to a key since the last compaction, oldest first.
async function* events(kv, signal) {
  for (let start_revision = 1; ; ) {
    let next = null;
    for await (const { canceled, compact_revision, cancel_reason, events = [] } of stream('watch', { create_request: { key: kv.key, start_revision } }, signal)) {
      if (canceled && compact_revision) {
        next = compact_revision;
        break;
      }
      if (canceled) throw new Error(cancel_reason);
      yield* events;
      if (events.some((event) => event.kv.mod_revision === kv.mod_revision)) return;
    }
    // What is older than the compaction, nobody will tell.
    if (next === null || BigInt(next) > BigInt(kv.mod_revision)) return;
    start_revision = next;
  }
}

function History({ kv }) {
  const [all, set] = useState([]);
  const [why, setWhy] = useState('');
  useEffect(() => {
    const ends = new AbortController();
    const read = async () => {
      const seen = [];
      for await (const event of events(kv, ends.signal)) {
        seen.push(event);
        seen.splice(0, seen.length - HISTORY);
      }
      set(seen.length ? seen.reverse() : [{ kv }]);
    };
    read().catch((error) => error.name !== 'AbortError' && setWhy(error.message)).finally(() => ends.abort());
    return () => ends.abort();
  }, [kv.key, kv.mod_revision]);
  return html`<h3>History <small>up to ${HISTORY} changes since the last compaction, by revision</small></h3>${why && html`<p class="bad">${why}</p>`}
    <ol class="history">${all.map(({ type, kv }) => html`<li><b>${count(kv.mod_revision)}</b>
      ${type === 'DELETE' ? html`<i>deleted</i>` : html`<code>${shown(atob(kv.value ?? '').slice(0, 200))}</code>`}</li>`)}</ol>`;
}

// `draft` is what is being written, and `setDraft` tells it: whoever shows another key asks first.
function Key({ name, changed, draft, setDraft }) {
  const [kv, set] = useState();
  const [lease, setLease] = useState();
  // The revision that the draft began with.
  const [base, setBase] = useState();
  const [why, setWhy] = useState('');
  const card = useRef();
  const load = async () => {
    const { kvs = [] } = await ask('kv/range', { key: btoa(name) });
    set(kvs[0] ?? null);
    setLease(kvs[0]?.lease && (await ask('lease/timetolive', { ID: kvs[0].lease })));
  };
  useEffect(() => void load().catch((error) => setWhy(error.message)), [name]);
  // In a narrow window it is below the list.
  useEffect(() => card.current?.scrollIntoView({ block: 'nearest' }), [kv === undefined]);
  const value = useMemo(() => atob(kv?.value ?? ''), [kv]);
  const text = useMemo(() => pretty(value), [value]);
  // A text field has line ends of its own.
  const isEditable = useMemo(() => isText(value) && !value.includes('\r') && value.length <= VALUE_SHOWN, [value]);
  if (why) return html`<section class="card"><p class="bad">${why}</p></section>`;
  if (kv === undefined) return html`<section class="card">Loading …</section>`;

  // Only if it is still what is shown here.
  const since = async (request) => {
    const compare = [{ key: btoa(name), target: 'MOD', result: 'EQUAL', mod_revision: kv?.mod_revision ?? 0 }];
    const { succeeded } = await ask('kv/txn', { compare, success: [request] });
    await load();
    if (!succeeded) throw new Error('Another client has modified this key. Review its current value and try again.');
    changed();
  };
  const save = async () => {
    await since({ request_put: { key: btoa(name), value: btoa(fromText(draft)), ignore_lease: !!kv } });
    setDraft(null);
  };
  const isOther = draft !== null && (kv?.mod_revision ?? 0) !== base;
  return html`<section class="card key" ref=${card}><h2>${shownKey(name)}</h2>
    ${kv === null ? html`<p>This key no longer exists.</p>` : html`
      <dl><dt>value size</dt><dd>${size(value.length)}</dd><dt>version</dt><dd>${count(kv.version)}</dd>
        <dt>created</dt><dd>revision ${count(kv.create_revision)}</dd><dt>modified</dt><dd>revision ${count(kv.mod_revision)}</dd>
        ${lease && html`<dt>lease</dt><dd>${hex(kv.lease)}, expires in ${lease.TTL} s (TTL ${lease.grantedTTL} s)</dd>`}</dl>
      ${(draft === null || isOther) && html`<pre class="value ${isText(value) ? '' : 'hex'}">${text}</pre>`}
      ${value.startsWith('k8s\0') && html`<${Command}>${ctlCommand()} get --as yaml -- ${shellWord(shownKey(name))}<//>`}`}
    ${draft !== null && html`${isOther && html`<p class="bad">The key changed while you were editing it. Its current state is above, and your edit is below.</p>`}
      <textarea rows="12" value=${draft} onInput=${(e) => setDraft(e.target.value)}></textarea>`}
    <p>${draft !== null
        ? html`<${Act} label=${isOther ? 'Overwrite' : 'Save'} run=${save} /> <button class="quiet" onClick=${() => setDraft(null)}>Cancel</button>`
        : kv && isEditable && html`<button onClick=${() => (setBase(kv.mod_revision), setDraft(shown(value)))}>Edit</button>`}
      ${kv && draft === null && html` <${Act} quiet label="Delete" sure="Delete this key?" run=${() => since({ request_delete_range: { key: kv.key } })} />`}</p>
    ${kv && html`<${History} kv=${kv} />`}</section>`;
}

function New({ prefix, changed }) {
  const [open, setOpen] = useState(false);
  const [key, setKey] = useState(shown(prefix));
  const [value, setValue] = useState('');
  if (!open) return html`<button class="quiet" onClick=${() => (setKey(shown(prefix)), setOpen(true))}>New key</button>`;
  const put = async () => {
    const name = btoa(fromText(key));
    const compare = [{ key: name, target: 'CREATE', result: 'EQUAL', create_revision: 0 }];
    const { succeeded } = await ask('kv/txn', { compare, success: [{ request_put: { key: name, value: btoa(fromText(value)) } }] });
    if (!succeeded) throw new Error('This key already exists.');
    setOpen(false);
    changed();
  };
  return html`<div class="new"><label>Key <input value=${key} onInput=${(e) => setKey(e.target.value)} /></label>
    <label>Value <textarea rows="4" value=${value} onInput=${(e) => setValue(e.target.value)}></textarea></label>
    <${Act} label="Create" run=${put} /> <button class="quiet" onClick=${() => setOpen(false)}>Cancel</button></div>`;
}

export function Keys({ rest: prefix, who }) {
  const [page, setPage] = useState(null);
  const [from, setFrom] = useState(prefix);
  const [open, setOpen] = useState(null);
  const [draft, setDraft] = useState(null);
  const [why, setWhy] = useState('');
  const [turn, setTurn] = useState(0);
  const changed = () => setTurn((turn) => turn + 1);
  const show = (name) => {
    if (name === open || (draft !== null && !confirm('Discard your unsaved changes?'))) return;
    setDraft(null);
    setOpen(name);
  };
  useEffect(() => setFrom(prefix), [prefix]);
  useEffect(() => {
    let late = false;
    setWhy('');
    below(prefix, from.startsWith(prefix) ? from : prefix)
      .then(withCounts)
      .then((page) => late || setPage(page), (error) => late || (setPage(null), setWhy(error.message)));
    return () => (late = true);
  }, [prefix, from, turn, who]);
  const parts = prefix.split(/(?<=.\/)/);
  return html`<div class="beside"><section class="card"><h2>Keys</h2>
      <form class="path" onSubmit=${(e) => (e.preventDefault(), (location.hash = link(fromText(e.target.prefix.value))))}>
        <a href="#keys">all keys</a>${parts.map((part, at) => part && html` › <a href=${link(parts.slice(0, at + 1).join(''))}>${shownKey(part)}</a>`)}
        <input name="prefix" placeholder="key prefix" aria-label="prefix" key=${prefix} defaultValue=${shown(prefix)} /></form>
      ${why && html`<p class="bad" role="alert">${why}</p>`}
      ${page && html`<ul class="keys">${page.found.map((one) => html`<li key=${one.name}>${one.folder
        ? html`<a class="folder" href=${link(one.name)}>${shownKey(one.name.slice(prefix.length)) || shownKey(one.name)}</a> <small>${count(one.count)}</small>`
        : html`<button class="link" aria-pressed=${open === one.name} onClick=${() => show(one.name)}>${shownKey(one.name.slice(prefix.length)) || shownKey(one.name)}</button>`}</li>`)}</ul>
        ${page.found.length === 0 && html`<p>No keys found.</p>`}
        <p>${from !== prefix && html`<button class="quiet" onClick=${() => setFrom(prefix)}>First page</button>`}
        ${page.next !== null && html` <button class="quiet" onClick=${() => setFrom(page.next)}>Next page</button>`} <${New} prefix=${prefix} changed=${changed} /></p>`}
    </section>
    ${open !== null && html`<${Key} key=${open} name=${open} changed=${changed} draft=${draft} setDraft=${setDraft} />`}</div>`;
}
