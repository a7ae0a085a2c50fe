// What one change has done to a key's value, line by line.

import { html } from './vendor/preact.js';
import { readableLines } from './bytes.js';
import { counted } from './format.js';
import { Loaded, useLoad } from './loading.js';

/** @typedef {[mark: string, text: string]} Line The mark is `+`, `-`, or a space. */

/** Beyond this many pairs of lines, the changed part is shown as replaced. */
const PAIRS_MAX = 4_000_000;
const CONTEXT_LINES = 3;
const CONTEXT_CHARACTERS = 100;

/** @type {(mark: string, lines: string[]) => Line[]} */
const marked = (mark, lines) => lines.map((line) => [mark, line]);

/** @type {(old: string[], now: string[]) => Line[]} Keeps a longest common subsequence. */
function align(old, now) {
  if (old.length * now.length > PAIRS_MAX) return [...marked('-', old), ...marked('+', now)];

  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let a = old.length - 1; a >= 0; a--) {
    for (let b = now.length - 1; b >= 0; b--) {
      common[a][b] = old[a] === now[b] ? common[a + 1][b + 1] + 1 : Math.max(common[a + 1][b], common[a][b + 1]);
    }
  }

  /** @type {Line[]} */
  const lines = [];
  let [a, b] = [0, 0];
  while (a < old.length && b < now.length) {
    const mark = old[a] === now[b] ? ' ' : common[a + 1][b] >= common[a][b + 1] ? '-' : '+';
    lines.push([mark, mark === '+' ? now[b] : old[a]]);
    if (mark !== '+') a++;
    if (mark !== '-') b++;
  }
  return [...lines, ...marked('-', old.slice(a)), ...marked('+', now.slice(b))];
}

/** @type {(old: string | string[], now: string | string[]) => [head: number, tail: number]} The lengths of the equal ends. */
function equalEnds(old, now) {
  const shorter = Math.min(old.length, now.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === now[head]) head++;
  while (head + tail < shorter && old.at(-1 - tail) === now.at(-1 - tail)) tail++;
  return [head, tail];
}

/** @type {(old: string[], now: string[]) => Line[]} */
function compare(old, now) {
  const [head, tail] = equalEnds(old, now);
  const middle = align(old.slice(head, old.length - tail), now.slice(head, now.length - tail));
  return [...marked(' ', now.slice(0, head)), ...middle, ...marked(' ', now.slice(now.length - tail))];
}

/** @type {(lines: Line[]) => {mark: string, texts: string[]}[]} */
function runsOf(lines) {
  /** @type {{mark: string, texts: string[]}[]} */
  const runs = [];
  for (const [mark, text] of lines) {
    if (runs.at(-1)?.mark !== mark) runs.push({ mark, texts: [] });
    runs[runs.length - 1].texts.push(text);
  }
  return runs;
}

/** @param {{mark: string, texts: string[]}[]} runs In a long line that replaces another, only the changed part is kept. */
function shortenLongLines(runs) {
  for (const [at, now] of runs.entries()) {
    const old = runs[at - 1];
    if (now.mark !== '+' || old?.mark !== '-' || old.texts.length !== now.texts.length) continue;

    for (const line of now.texts.keys()) {
      const [head, tail] = equalEnds(old.texts[line], now.texts[line]).map((length) => (length > 2 * CONTEXT_CHARACTERS ? length - CONTEXT_CHARACTERS : 0));
      const [before, after] = [head, tail].map((length) => (length > 0 ? `[${counted(length, 'equal character')}]` : ''));
      for (const { texts } of [old, now]) texts[line] = before + texts[line].slice(head, texts[line].length - tail) + after;
    }
  }
}

/** @param {{mark: string, texts: string[]}} run */
function showRun({ mark, texts }) {
  /** @type {(some: string[]) => string} */
  const joined = (some) => some.map((text) => `${mark} ${text}\n`).join('');
  if (mark !== ' ') return mark === '+' ? html`<ins>${joined(texts)}</ins>` : html`<del>${joined(texts)}</del>`;

  const hidden = texts.length - 2 * CONTEXT_LINES;
  if (hidden <= 1) return joined(texts);
  return html`${joined(texts.slice(0, CONTEXT_LINES))}
    <details><summary>${counted(hidden, 'equal line')}</summary>${joined(texts.slice(CONTEXT_LINES, -CONTEXT_LINES))}</details>
    ${joined(texts.slice(-CONTEXT_LINES))}`;
}

/** @param {{session: import('./session.js').Session, revision: bigint, change: import('./changes.js').KeyChange}} props */
export function Diff({ session, revision, change }) {
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    /** @type {(at: bigint) => Promise<string>} */
    const valueAt = async (at) => atob((await session.read('kv/range', { key: btoa(change.key), revision: String(at) }, signal)).kvs?.[0]?.value ?? '');
    /** @param {any} error */
    const ifCompacted = (error) => (/compacted/.test(error.raw) ? undefined : Promise.reject(error));

    const now = change.preview === null ? null : await valueAt(revision);
    const old = change.isNew ? null : await valueAt(revision - 1n).catch(ifCompacted);
    const [oldLines, newLines] = [old, now].map((value) => (typeof value === 'string' ? readableLines(value) : []));

    const runs = runsOf(compare(oldLines, newLines));
    shortenLongLines(runs);
    const isSame = runs.every(({ mark }) => mark === ' ');
    const note = old === undefined ? 'The previous value has been compacted.' : old === now ? 'The value is unchanged.' : isSame ? 'Only the spacing differs.' : '';
    return { runs, note };
  };

  const state = useLoad(load, [session, revision, change.key]);
  return html`<${Loaded} state=${state}>${(/** @type {any} */ { runs, note }) => html`
    ${note && html`<p>${note}</p>`}<div class="diff" tabindex="0">${runs.map(showRun)}</div>`}<//>`;
}
