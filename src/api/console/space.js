// Which prefixes take the space. It counts as `quorate ctl du --depth=1` does.

import { html, useEffect, useState } from './vendor/preact.js';
import { escaped } from './bytes.js';
import { replay } from './changes.js';
import { count, size } from './format.js';
import { Loaded, useLoad } from './loading.js';
import { LongTable, PrefixPath } from './parts.js';
import { link } from './place.js';
import { ReadablePart, entryOf, toRequest } from './ranges.js';

/** @typedef {import('./session.js').Session} Session */
/** @typedef {import('./ranges.js').Range} Range */
/** @typedef {{name: string, keys: number, bytes: number, history: number}} Usage */

/** A page has about this many bytes, going by the previous one. */
const PAGE_BYTES = 4 << 20;
const PAGE_KEYS_MAX = 10_000;
/** With more keys than this, the user is asked before they are all read. */
const UNASKED_KEYS_MAX = 50_000;

/** @type {(base64?: string) => number} */
const decodedLength = (base64 = '') => (base64.length * 3) / 4 - Number(base64.endsWith('=')) - Number(base64.endsWith('=='));

/** @type {(session: Session, prefix: string, range: Range, signal: AbortSignal, onRead: (bytes: number) => void) => Promise<{rows: Usage[], revision: string}>} */
async function measure(session, prefix, range, signal, onRead) {
  /** @type {Map<string, Usage>} */
  const byName = new Map();
  /** @type {(kv: any, field: 'bytes' | 'history') => number} */
  const add = (kv, field) => {
    const key = atob(kv.key);
    const [name, bytes] = [entryOf(prefix, key), key.length + decodedLength(kv.value)];
    const usage = byName.get(name) ?? { name, keys: 0, bytes: 0, history: 0 };
    usage[field] += bytes;
    usage.keys += Number(field === 'bytes');
    byName.set(name, usage);
    onRead(bytes);
    return bytes;
  };

  let revision;
  for (let [key, limit] = [range.key, 20]; ; ) {
    const { header, kvs = [], more } = await session.read('kv/range', { ...toRequest({ ...range, key }), limit, revision }, signal);
    revision ??= header.revision;
    const bytes = kvs.reduce((/** @type {number} */ sum, /** @type {any} */ kv) => sum + add(kv, 'bytes'), 0);
    if (!more) break;

    key = `${atob(kvs.at(-1).key)}\0`;
    limit = Math.min(PAGE_KEYS_MAX, 4 * limit, Math.ceil((PAGE_BYTES * kvs.length) / bytes));
  }

  const span = { first: 1n, last: BigInt(revision), signal };
  await replay(session, { ...toRequest(range), prev_kv: true }, span, ({ prev_kv }) => prev_kv && add(prev_kv, 'history'));
  return { rows: [...byName.values()].sort((a, b) => b.bytes + b.history - a.bytes - a.history), revision };
}

/** @param {{session: Session, prefix: string, range: Range, visit: number}} props */
function Measurement({ session, prefix, range, visit }) {
  const [progress] = useState({ bytes: 0 });
  const [readBytes, setReadBytes] = useState(0);
  const state = useLoad((signal) => measure(session, prefix, range, signal, (bytes) => (progress.bytes += bytes)), [session, visit]);
  useEffect(() => {
    const timer = setInterval(() => setReadBytes(progress.bytes), 500);
    return () => clearInterval(timer);
  }, []);

  /** @param {{rows: Usage[], revision: string}} measured */
  const show = ({ rows, revision }) => {
    const all = rows.reduce((sum, row) => sum + row.bytes + row.history, 0);
    /** @param {Usage} row */
    const render = ({ name, keys, bytes, history }) => html`<tr key=${name}>
      <th class="wraps"><a href=${name.endsWith('/') && name !== prefix ? link('space', name) : link('keys', prefix, name)}>${escaped(name)}</a></th>
      <td>${count(keys)}</td><td>${size(bytes)}</td><td>${size(history)}</td>
      <td><meter value=${bytes + history} max=${all}></meter> ${Math.floor((100 * (bytes + history)) / all)}%</td></tr>`;

    return html`<p>${size(all)} before compression, as of revision ${revision}. A compaction frees the history.</p>
      <${LongTable} names=${['prefix', 'keys', 'size', 'history', 'share']} rows=${rows} render=${render} />`;
  };
  return html`<${Loaded} state=${state}>${show}<//>${!state.data && !state.error && html`<p>${size(readBytes)} read</p>`}`;
}

/** @param {{session: Session, prefix: string, range: Range, visit: number}} props */
function MeasurementOnRequest(props) {
  const { session, range } = props;
  const [isWanted, setWanted] = useState(false);
  const state = useLoad((signal) => session.read('kv/range', { ...toRequest(range), count_only: true }, signal), [session]);

  /** @param {{count?: string}} answer */
  const show = ({ count: keys = '0' }) => {
    if (isWanted || Number(keys) <= UNASKED_KEYS_MAX) return html`<${Measurement} ...${props} />`;
    return html`<p>This reads all ${count(keys)} keys and their history. <button onClick=${() => setWanted(true)}>Measure</button></p>`;
  };
  return html`<${Loaded} state=${state}>${show}<//>`;
}

/** @param {{session: Session, place: import('./place.js').Place}} props */
export const Space = ({ session, place: { prefix, visit } }) => html`<section class="card"><h2>Space</h2>
  <${PrefixPath} tab="space" prefix=${prefix} />
  <${ReadablePart} session=${session} tab="space" prefix=${prefix}>${(/** @type {Range} */ range) =>
    html`<${MeasurementOnRequest} key=${range.key + range.end} session=${session} prefix=${prefix} range=${range} visit=${visit} />`}<//></section>`;
