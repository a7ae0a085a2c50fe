// Takes back changes, after a preview. The member plans and applies each page, as it does for `quorate ctl revert`.

import { html, useState } from './vendor/preact.js';
import { Action, where } from './actions.js';
import { escaped } from './bytes.js';
import { currentRevision } from './changes.js';
import { count, counted } from './format.js';
import { Loaded, useLoad } from './loading.js';
import { describe, toRequest } from './ranges.js';

/** @typedef {import('./session.js').Session} Session */
/** @typedef {Map<string, {count: number, keys: string[]}>} Tally By `RevertAction`. */

const KEYS_SHOWN = 10;
const WRITES = ['RESTORE', 'RESET', 'DELETE'];

const EXPLANATIONS = {
  RESTORE: 'Deleted keys that come back',
  RESET: 'Keys that get their earlier value',
  DELETE: 'New keys that are deleted',
  DONE: 'Keys that are already as they were',
  CONFLICT: 'Keys that have changed again, and stay',
  LEASE_ENDED: 'Keys whose lease has ended, and that stay',
};

/** @type {(tally: Tally, actions: string[]) => number} */
const total = (tally, actions) => actions.reduce((sum, action) => sum + (tally.get(action)?.count ?? 0), 0);

/** @type {(request: object, send: (page: object) => Promise<any>, onPage?: (tally: Tally) => void) => Promise<Tally>} */
async function allPages(request, send, onPage) {
  /** @type {Tally} */
  const tally = new Map();
  for (let page = request; ; ) {
    const { keys = [], next_key } = await send(page);
    for (const { key, action = 'DONE' } of keys) {
      const entry = tally.get(action) ?? { count: 0, keys: [] };
      if (entry.count++ < KEYS_SHOWN) entry.keys.push(atob(key));
      tally.set(action, entry);
    }

    onPage?.(tally);
    if (!next_key) return tally;
    page = { ...request, key: next_key };
  }
}

/**
 * @param {object} props
 * @param {Session} props.session
 * @param {import('./ranges.js').Range} props.range
 * @param {bigint} props.before The revision to return to.
 * @param {?bigint} props.until The last revision to take back, or null for the current one.
 * @param {() => void} props.onChange
 * @param {() => void} props.onClose
 */
export function Revert({ session, range, before, until, onChange, onClose }) {
  const [options, setOptions] = useState({ overwrite: false, drop_leases: false });
  const [done, setDone] = useState(null);

  // The last revision is fixed once, so that neither another option nor another attempt takes back more.
  const [fixed] = useState({ until });
  /** @param {AbortSignal} signal */
  const plan = async (signal) => {
    fixed.until ??= await currentRevision(session, range, signal);
    const request = {
      ...toRequest(range),
      before: { revision: String(before) },
      after: { revision: String(fixed.until) },
      // What is written after this preview stays.
      overwrite_until: options.overwrite ? String(await currentRevision(session, range, signal)) : 0,
      drop_leases: options.drop_leases,
    };
    return { request, tally: await allPages(request, (page) => session.read('audit/revert', page, signal)) };
  };
  const state = useLoad(plan, [session, options]);

  /** @param {object} request */
  const apply = async (request) => {
    try {
      const tally = await allPages({ ...request, apply: true }, (page) => session.write('audit/revert', page), (it) => setDone(total(it, WRITES)));
      const left = total(tally, ['CONFLICT', 'LEASE_ENDED']);
      if (left > 0) throw new Error(`${counted(left, 'key')} could not be reverted.`);
    } finally {
      state.reload();
      onChange();
    }
  };

  /** @type {(name: 'overwrite' | 'drop_leases', label: string) => unknown} */
  const option = (name, label) => html`<label class="inline"><input type="checkbox" checked=${options[name]}
    onChange=${() => setOptions({ ...options, [name]: !options[name] })} /> ${label}</label>`;

  /** @param {{request: object, tally: Tally}} planned */
  const show = ({ request, tally }) => {
    const writes = total(tally, WRITES);
    const isOver = done !== null && writes === 0;
    const question = { title: `Revert ${counted(writes, 'key')}?`, body: where(session), answer: 'Revert them' };
    /** @param {[string, string]} entry */
    const list = ([action, explanation]) => {
      const { count: all = 0, keys = [] } = tally.get(action) ?? {};
      return all > 0 && !(isOver && action === 'DONE') && html`<p>${explanation}: ${count(all)}</p>
        <ul>${keys.map((key) => html`<li><code>${escaped(key)}</code></li>`)}${all > keys.length && html`<li>and ${count(all - keys.length)} more</li>`}</ul>`;
    };

    return html`${!isOver && html`<p>This would return ${describe(range)} from revision ${String(fixed.until)} to ${String(before)}.</p>`}
      ${Object.entries(EXPLANATIONS).map(list)}
      ${(tally.has('CONFLICT') || options.overwrite) && option('overwrite', 'Also overwrite the later changes')}
      ${(tally.has('LEASE_ENDED') || options.drop_leases) && option('drop_leases', 'Restore such keys without a lease, so that they never expire')}
      ${writes > 0 ? html`<${Action} label="Revert" question=${question} run=${() => apply(request)} />` : !isOver && html`<p>There is nothing to revert.</p>`}`;
  };

  return html`<div class="revert"><h3>${done === null ? 'Preview' : 'Result'}</h3><${Loaded} state=${state}>${show}<//>
    ${done !== null && html`<p role="status">Keys reverted: ${count(done)}</p>`}
    <p><button class="quiet" onClick=${onClose}>Close</button></p></div>`;
}
