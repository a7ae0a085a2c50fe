// Reads the past changes of a key range, with their times and authors.

import { preview } from './bytes.js';
import { Failure } from './errors.js';
import { toRequest } from './ranges.js';

/** @typedef {import('./session.js').Session} Session */
/** @typedef {import('./ranges.js').Range} Range */

/**
 * @typedef {object} KeyChange
 * @property {string} key
 * @property {?string} preview Null for a deletion.
 * @property {boolean} isNew
 */

/**
 * @typedef {object} Change One revision.
 * @property {bigint} revision
 * @property {KeyChange[]} keys The first few.
 * @property {number} count The number of all its keys.
 * @property {any} [origin] A `RevisionOrigin`.
 */

/**
 * @typedef {object} ChangePage
 * @property {Change[]} changes Newest first.
 * @property {bigint} newest The revision at which the page begins.
 * @property {?bigint} earlier Where the next page begins, if there is one.
 * @property {?bigint} compacted The compact revision, if the page has reached it.
 */

const PAGE_REVISIONS = 50;
const KEYS_SHOWN = 10;
const PREVIEW_BYTES = 120;

/** @type {(event: any) => KeyChange} */
export const keyChangeOf = ({ type, kv }) => ({
  key: atob(kv.key),
  preview: type === 'DELETE' ? null : preview(atob((kv.value ?? '').slice(0, 4 * PREVIEW_BYTES)), PREVIEW_BYTES),
  isNew: kv.version === '1',
});

/** @type {(session: Session, range: Range, signal: AbortSignal) => Promise<bigint>} */
export async function currentRevision(session, { key }, signal) {
  return BigInt((await session.read('kv/range', { key: btoa(key), count_only: true }, signal)).header.revision);
}

/** @type {(session: Session, reason: string) => Failure} Why the member has cancelled a watcher. */
export function cancellation(session, reason) {
  const failure = new Failure(reason.replace(/^rpc error: .* desc = /, ''), 400);
  if (failure.needsLogin) session.expire();
  return failure;
}

/**
 * Passes the events of the revisions `first` to `last` to `visit`.
 * @param {Session} session
 * @param {object} watcher Its range and options.
 * @param {{first: bigint, last: bigint, signal: AbortSignal}} span
 * @param {(event: any) => void} visit
 * @returns {Promise<?bigint>} The compact revision, if earlier ones were left out.
 */
export async function replay(session, watcher, { first, last, signal }, visit) {
  const requests = [{ create_request: { ...watcher, start_revision: String(first), fragment: true } }, { progress_request: {} }];
  const { messages } = await session.stream('watch', requests, { signal });

  for await (const { created, canceled, cancel_reason, compact_revision, events = [] } of messages) {
    if (compact_revision) {
      // Whatever has been visited is kept, and the rest begins at the compaction.
      const compacted = BigInt(compact_revision);
      return (compacted <= last && (await replay(session, watcher, { first: compacted, last, signal }, visit))) || compacted;
    }
    if (canceled) throw cancellation(session, cancel_reason);

    const wanted = events.filter((/** @type {any} */ event) => BigInt(event.kv.mod_revision) <= last);
    wanted.forEach(visit);
    if (!created && (events.length === 0 || wanted.length < events.length)) return null;
  }
  throw new Failure('the stream has ended');
}

/** @type {(session: Session, range: Range, until: ?bigint, signal: AbortSignal) => Promise<ChangePage>} */
export async function readChanges(session, range, until, signal) {
  const newest = until ?? (await currentRevision(session, range, signal));
  /** @type {ChangePage} */
  const page = { changes: [], newest, earlier: newest, compacted: null };

  // A watch runs only forwards, so it is given ever longer spans before those that it has read.
  for (let width = 256n; page.earlier !== null && page.changes.length < PAGE_REVISIONS; width *= 16n) {
    const [first, last] = [page.earlier > width ? page.earlier - width : 1n, page.earlier];
    const wanted = PAGE_REVISIONS - page.changes.length;

    /** @type {Change[]} */
    const found = [];
    let hasDropped = false;
    const compacted = await replay(session, toRequest(range), { first, last, signal }, (event) => {
      const revision = BigInt(event.kv.mod_revision);
      if (found[0]?.revision !== revision) found.unshift({ revision, keys: [], count: 0 });
      if (found[0].count++ < KEYS_SHOWN) found[0].keys.push(keyChangeOf(event));
      if (found.splice(wanted).length > 0) hasDropped = true;
    });

    page.changes.push(...found);
    page.compacted = hasDropped ? null : compacted;
    page.earlier = hasDropped ? found[wanted - 1].revision - 1n : compacted === null && first > 1n ? first - 1n : null;
  }

  const revisions = page.changes.map(({ revision }) => String(revision)).reverse();
  const { origins = [] } = await session.read('audit/origins', { revisions }, signal);
  for (const change of page.changes) change.origin = origins.find((/** @type {any} */ it) => it.revision === String(change.revision));
  return page;
}
