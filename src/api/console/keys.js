// Keys as folders, divided at slashes. However many there are, only what is shown is asked for.

import { html, useState } from './vendor/preact.js';
import { escaped } from './bytes.js';
import { NewKey } from './editor.js';
import { count } from './format.js';
import { Key } from './key.js';
import { Loaded, useLoad } from './loading.js';
import { PrefixPath } from './parts.js';
import { link } from './place.js';
import { after, clip, describe, entryOf, ofPrefix, readableRanges, toRequest } from './ranges.js';

const SHOWN = 100;
const INTERVAL_MS = 3_000;

// What is right below a prefix, within some ranges: keys, and folders that end with the next slash.
async function below(session, prefix, ranges, signal) {
  const found = [];
  for (let { key, end } of ranges) {
    while (key < end) {
      const { kvs = [], more } = await session.read('kv/range', { ...toRequest({ key, end }), limit: SHOWN, keys_only: true }, signal);
      const names = kvs.map((kv) => atob(kv.key));
      for (const name of names) {
        const entry = entryOf(prefix, name);
        if (found.at(-1)?.name === entry) continue;
        if (found.length === SHOWN) return { found, next: name };
        found.push({ name: entry, folder: entry.length > prefix.length + 1 && entry.endsWith('/') });
      }
      if (!more) break;
      const last = found.at(-1);
      key = last.folder ? after(last.name) : `${names.at(-1)}\0`;
    }
  }
  return { found, next: null };
}

async function addCounts(session, folders, readable, signal) {
  const parts = folders.flatMap((folder) => clip(readable, ofPrefix(folder.name)).map((range) => ({ folder, range })));
  while (parts.length > 0) {
    const some = parts.splice(0, SHOWN);
    const success = some.map(({ range }) => ({ request_range: { ...toRequest(range), count_only: true } }));
    const { responses } = await session.read('kv/txn', { success }, signal);
    some.forEach(({ folder }, at) => (folder.count = (folder.count ?? 0) + Number(responses[at].response_range.count ?? 0)));
  }
}

async function list(session, prefix, from, signal) {
  const readable = await readableRanges(session, signal);
  const page = await below(session, prefix, clip(readable, { key: from || '\0', end: after(prefix) }), signal);
  await addCounts(session, page.found.filter((one) => one.folder), readable, signal);

  const permitted = readable.map(describe);
  return { ...page, isForbidden: clip(readable, ofPrefix(prefix)).length === 0, permitted: permitted[0] === 'all keys' ? null : permitted.join(', ') || 'no keys' };
}

function Folder({ session, place: { prefix, key: open, visit } }) {
  const [from, setFrom] = useState(prefix);
  const state = useLoad((signal) => list(session, prefix, from, signal), [session, prefix, from], INTERVAL_MS, visit);
  const entry = (one) => {
    const name = escaped(one.name.slice(prefix.length) || one.name);
    return html`<li key=${one.name}>${one.folder
      ? html`<a class="folder" href=${link('keys', one.name)}>${name}</a> <small>${count(one.count)}</small>`
      : html`<a href=${link('keys', prefix, one.name)} aria-current=${open === one.name}>${name}</a>`}</li>`;
  };

  return html`<div class="beside"><section class="card"><h2>Keys <small><a href=${link('history', prefix)}>history</a> · <a href=${link('space', prefix)}>space</a></small></h2>
      <${PrefixPath} tab="keys" prefix=${prefix} />
      <${Loaded} state=${state}>${(page) => html`
        ${page.permitted && html`<p>You may read: ${page.permitted}.</p>`}
        <ul class="keys">${page.found.map(entry)}</ul>
        ${page.found.length === 0 && html`<p>${page.isForbidden ? 'You may not read this prefix.' : 'No keys found.'}</p>`}
        <p>${from !== prefix && html`<button class="quiet" onClick=${() => setFrom(prefix)}>First page</button>`}
        ${page.next !== null && html` <button class="quiet" onClick=${() => setFrom(page.next)}>Next page</button>`}</p>`}<//>
      <${NewKey} key=${open} session=${session} prefix=${prefix} onChange=${state.reload} />
    </section>
    ${open !== null && html`<${Key} key=${open} session=${session} name=${open} visit=${visit} onChange=${state.reload} />`}</div>`;
}

export const Keys = (props) => html`<${Folder} key=${props.place.prefix} ...${props} />`;
