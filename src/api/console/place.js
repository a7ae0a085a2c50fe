// Where the user is, which the address keeps as `?keyspace=NAME#tab/prefix?key`. No place is left with an unsaved edit
// unless the user agrees.

import { useEffect, useLayoutEffect, useState } from './vendor/preact.js';
import { digits, fromText } from './bytes.js';

/**
 * @typedef {object} Place
 * @property {string} selector Empty for the keyspace that the page's host and port lead to.
 * @property {string} tab
 * @property {string} prefix
 * @property {?string} key The open key.
 * @property {number} visit Counts the user's steps, so that entering the same place again reloads it.
 */

/** @type {Set<object>} */
const unsaved = new Set();
let visits = 0;

/** @type {(bytes: string) => string} */
const toHash = (bytes) => bytes.replace(/[^\w.~:/-]/g, (byte) => `%${digits(byte)}`);

/** @type {(hash: string) => string} */
const fromHash = (hash) => fromText(hash).replace(/%([0-9a-f]{2})/gi, (_, byte) => String.fromCharCode(parseInt(byte, 16)));

/** @returns {Place} */
function currentPlace() {
  const name = new URLSearchParams(location.search).get('keyspace') ?? '';
  const [, tab = '', prefix = '', key] = /^#?([a-z]*)\/?([^?]*)(?:\?(.+))?/s.exec(location.hash) ?? [];

  // A malformed name is sent too: the member refuses it, instead of the page editing the default keyspace.
  const selector = name === 'default' ? '' : encodeURIComponent(name).replace('%40', '@');
  return { selector, tab, prefix: fromHash(prefix), key: key ? fromHash(key) : null, visit: visits++ };
}

/** @type {(tab: string, prefix?: string, key?: ?string) => string} */
export const link = (tab, prefix = '', key = null) => `#${tab}${prefix || key ? '/' : ''}${toHash(prefix)}${key ? `?${toHash(key)}` : ''}`;

/** @type {(selector: string, hash: string) => string} */
export const linkTo = (selector, hash) => `${location.pathname}${['', 'default'].includes(selector) ? '' : `?keyspace=${selector}`}${hash}`;

/** @param {string} url */
export function go(url) {
  history.pushState(null, '', url);
  dispatchEvent(new PopStateEvent('popstate'));
}

export const mayLeave = () => unsaved.size === 0 || confirm('Discard your unsaved changes?');

/** @param {boolean} isUnsaved Whether the calling component has an edit that would be lost. */
export function useUnsaved(isUnsaved) {
  // An ordinary effect runs only after the next paint, which a click can precede.
  useLayoutEffect(() => {
    const edit = {};
    if (isUnsaved) unsaved.add(edit);
    return () => unsaved.delete(edit);
  }, [isUnsaved]);
}

/** @returns {Place} */
export function usePlace() {
  const [place, setPlace] = useState(currentPlace);
  useEffect(() => {
    let accepted = location.href;
    addEventListener('popstate', () => {
      // Opening the same place again keeps its edits.
      if (location.href !== accepted && !mayLeave()) history.pushState(null, '', accepted);
      accepted = location.href;
      setPlace(currentPlace());
    });
    addEventListener('beforeunload', (event) => unsaved.size > 0 && event.preventDefault());
  }, []);
  return place;
}
