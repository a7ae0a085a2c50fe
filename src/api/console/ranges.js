// Key ranges, and those that a user may read.

import { html } from './vendor/preact.js';
import { escaped } from './bytes.js';
import { Loaded, useLoad } from './loading.js';
import { link } from './place.js';

/** @typedef {import('./session.js').Session} Session */
/** @typedef {{key: string, end: string}} Range The end is excluded. */

/** Sorts after every string of bytes. */
const NO_END = '\u0100';
const RIGHTS_INTERVAL_MS = 5_000;

/** @type {(prefix: string) => string} The end of the keys that begin with `prefix`. */
export function after(prefix) {
  const kept = prefix.replace(/\xff+$/, '');
  return kept ? kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1) : NO_END;
}

/** @type {(prefix: string) => Range} */
export const ofPrefix = (prefix) => ({ key: prefix || '\0', end: after(prefix) });

/** @type {(key: string) => Range} */
export const ofKey = (key) => ({ key, end: `${key}\0` });

/** @type {(range: Range) => {key: string, range_end: string}} */
export const toRequest = ({ key, end }) => ({ key: btoa(key), range_end: btoa(end === NO_END ? '\0' : end) });

/** @type {(permission: {key?: string, range_end?: string}) => Range} */
export function ofPermission({ key = '', range_end = '' }) {
  const [first, end] = [atob(key) || '\0', atob(range_end)];
  return end ? { key: first, end: end === '\0' ? NO_END : end } : ofKey(first);
}

/** @type {(range: Range) => string} */
export function describe({ key, end }) {
  if (end === `${key}\0`) return `key ${escaped(key)}`;
  if (end === NO_END) return key === '\0' ? 'all keys' : `all keys from ${escaped(key)} onward`;
  return end === after(key) ? `prefix ${escaped(key)}` : `range [${escaped(key)}, ${escaped(end)})`;
}

/** @type {(ranges: Range[], within: Range) => Range[]} */
export const clip = (ranges, within) =>
  ranges
    .map(({ key, end }) => ({ key: key > within.key ? key : within.key, end: end < within.end ? end : within.end }))
    .filter(({ key, end }) => key < end);

/** @type {(session: Session, signal: AbortSignal) => Promise<Range[]>} In order, and without overlaps. */
export async function readableRanges(session, signal) {
  if (!session.hasAuth || session.isAdministrator) return [ofPrefix('')];
  const { roles = [] } = await session.read('auth/user/get', { name: session.user }, signal);
  if (roles.includes('root')) return [ofPrefix('')];

  const answers = await Promise.all(roles.map((/** @type {string} */ role) => session.read('auth/role/get', { role }, signal)));
  const ranges = answers.flatMap(({ perm = [] }) => perm).filter(({ permType }) => permType !== 'WRITE').map(ofPermission);
  ranges.sort((a, b) => Number(a.key > b.key) - Number(a.key < b.key));

  /** @type {Range[]} */
  const joined = [];
  for (const range of ranges) {
    const last = joined.at(-1);
    if (!last || range.key > last.end) joined.push(range);
    else if (range.end > last.end) last.end = range.end;
  }
  return joined;
}

/**
 * Passes the readable part of a prefix to `children`. If there are several, the user chooses.
 * @param {{session: Session, tab: string, prefix: string, children: (range: Range) => unknown}} props
 */
export function ReadablePart({ session, tab, prefix, children }) {
  const state = useLoad((signal) => readableRanges(session, signal), [session], RIGHTS_INTERVAL_MS);
  const whole = ofPrefix(prefix);

  /** @param {Range[]} readable */
  const show = (readable) => {
    const parts = clip(readable, whole);
    const chosen = parts.length === 1 || parts[0]?.key === prefix ? parts[0] : null;
    if (chosen) {
      const isWhole = chosen.key === whole.key && chosen.end === whole.end;
      return html`${!isWhole && html`<p>You may read only the ${describe(chosen)} here.</p>`}${children(chosen)}`;
    }

    if (readable.length === 0) return html`<p>Your roles permit you to read no keys.</p>`;
    return html`<p>Choose from what you may read:</p>
      <ul>${readable.map((range) => html`<li><a href=${link(tab, range.key)}>${describe(range)}</a></li>`)}</ul>`;
  };
  return html`<${Loaded} state=${state}>${show}<//>`;
}

/** @type {(prefix: string, key: string) => string} The key, or the folder below `prefix` that it is in. */
export function entryOf(prefix, key) {
  // A slash right after the prefix begins the first part.
  const slash = key.indexOf('/', prefix.length + 1);
  return slash < 0 ? key : key.slice(0, slash + 1);
}
