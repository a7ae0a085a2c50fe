// Data that belongs to one request. It goes when the request changes, and is marked as old when it cannot be renewed.

import { html, useEffect, useMemo, useReducer, useRef, useState } from './vendor/preact.js';
import { timeOfDay } from './format.js';

/**
 * @template T
 * @typedef {object} Loading
 * @property {T | undefined} data
 * @property {any} error Why the last attempt has failed, or null.
 * @property {number} at When `data` was read.
 * @property {() => void} reload
 */

const RETRY_MS = 200;

/** @type {(ms: number) => Promise<void>} */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * @template T
 * @param {(signal: AbortSignal, previous: T | undefined) => Promise<T>} load
 * @param {unknown[]} inputs What the request depends on.
 * @param {number} [intervalMs] The pause before it is repeated. A slow request gets a longer one.
 * @param {unknown} [visit] When this changes, the request is repeated at once.
 * @returns {Loading<T>}
 */
export function useLoad(load, inputs, intervalMs = 0, visit = null) {
  const request = useMemo(() => ({}), inputs);
  const [turn, reload] = useReducer((/** @type {number} */ turn) => turn + 1, 0);
  const [state, setState] = useState({});

  const current = state.request === request ? state : { data: undefined, error: null, at: 0 };
  const latest = useRef();
  latest.current = current;

  useEffect(() => {
    const ends = new AbortController();
    const attempt = async () => {
      try {
        return { data: await load(ends.signal, latest.current.data), error: null, at: Date.now() };
      } catch (error) {
        // A user who has lost a right must not keep what it has shown.
        return /** @type {any} */ (error).isRefusal ? { data: undefined, error, at: 0 } : { ...latest.current, error };
      }
    };
    const repeat = async () => {
      do {
        const begun = performance.now();
        let next = await attempt();

        // A stream that has ended with its session begins again. Its first request waits for the login.
        while (intervalMs === 0 && next.error?.needsLogin && !ends.signal.aborted) next = await sleep(RETRY_MS).then(attempt);
        if (ends.signal.aborted) return;
        setState({ ...next, request });

        await sleep(intervalMs + (next.error ? 0 : Math.min(performance.now() - begun, 4 * intervalMs)));
        while (document.hidden && !ends.signal.aborted) await sleep(200);
      } while (intervalMs > 0 && !ends.signal.aborted);
    };

    repeat();
    return () => ends.abort();
  }, [request, turn, visit]);
  return { ...current, reload };
}

/**
 * Shows what `children` makes of the data, or why there is none.
 * @template T
 * @param {{state: Loading<T>, children: (data: T) => unknown}} props
 */
export function Loaded({ state: { data, error, at, reload }, children }) {
  const retry = html`<button class="quiet" onClick=${reload}>Try again</button>`;
  if (data === undefined) return error ? html`<p class="bad" role="alert">${error.message} ${retry}</p>` : html`<p>Loading …</p>`;

  return html`${error && html`<p class="warn" role="alert">This is as of ${timeOfDay(at)}. ${error.message} ${retry}</p>`}
    <div class=${error ? 'old' : ''}>${children(data)}</div>`;
}
