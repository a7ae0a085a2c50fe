// The keyspaces tab, and the selector that says which keyspace the keys, watch, users and backups tabs use.

import { html, useState } from './vendor/preact.js';
import { count, isKeyspaceName, keyspace, selectKeyspace, size } from './api.js';
import { STATES } from './health.js';
import { Command } from './parts.js';

/** @typedef {import('./health.js').Health} Health */
/** @typedef {import('./health.js').Keyspace} Keyspace */

const PAGE_ROWS = 100;

/**
 * A drop-down for a user who may list the keyspaces; a text field for a tenant, who may not.
 * @param {{health: ?Health}} props
 */
export function Selector({ health }) {
  const selected = keyspace() || 'default';
  // The page's own address already leads to one named keyspace.
  if (!health || health.error?.message.includes('ask in the default keyspace')) return null;
  if (health.error) {
    /** @param {Event & {target: HTMLInputElement}} event */
    const enter = ({ target }) => {
      const name = target.value.trim() || 'default';
      target.setCustomValidity(isKeyspaceName(name) ? '' : 'Use up to 63 lowercase letters, digits and hyphens, with no hyphen at the start or end');
      if (target.reportValidity()) selectKeyspace(name);
    };
    return html`<label class="selector">Keyspace <input name="keyspace" key=${selected} defaultValue=${selected} onChange=${enter} /></label>`;
  }
  const names = new Set(['default', ...health.keyspaces.map(({ name }) => name), selected]);
  return html`<label class="selector">Keyspace <select name="keyspace" value=${selected} onChange=${(event) => selectKeyspace(event.target.value)}>
    ${[...names].map((name) => html`<option key=${name} value=${name}>${name}</option>`)}</select></label>`;
}

/** @param {{row: Keyspace, source?: {text: string, isLost: boolean}}} props */
function Row({ row: { name, state, phase = 'serving', replicas, reachable, hosts, unreachable = [], quota = 0, usage }, source }) {
  const words = [phase !== 'serving' && phase, state !== 'healthy' && state, source?.text].filter(Boolean).join(', ') || 'serving';
  const tone = source?.isLost ? 'bad' : state === 'healthy' ? (words === 'serving' ? 'good' : '') : state === 'under-replicated' ? 'warn' : 'bad';
  return html`<tr>
    <th><button class="link" aria-pressed=${name === keyspace()} onClick=${() => selectKeyspace(name, '#keys')}>${name}</button></th>
    <td class=${tone}>${words}</td>
    ${hosts ? html`
      <td>${reachable} of ${replicas} <small>on ${hosts.join(', ') || 'every member'}</small>
        ${unreachable.length > 0 && html` <small class="bad">unreachable: ${unreachable.join(', ')}</small>`}</td>
      <td>${usage ? count(usage.keys) : 'unknown'}</td>
      <td>${usage ? size(usage.bytes) : 'unknown'}</td>
      <td>${quota ? size(quota) : 'none'} ${quota > 0 && usage && html`<meter value=${usage.bytes} max=${quota} high=${quota * 0.8} optimum="0"></meter>`}</td>`
    : html`<td colspan="4">unknown</td>`}
  </tr>`;
}

/** @param {{health: ?Health, now: any}} props */
export function Keyspaces({ health, now }) {
  const [filter, setFilter] = useState('');
  const [limit, setLimit] = useState(PAGE_ROWS);
  if (!health) return html`<p>Loading the keyspaces …</p>`;
  const { keyspaces, error } = health;
  const rows = keyspaces.filter(({ name }) => name.includes(filter.trim()));
  /** @type {(row: Keyspace) => number} */
  const rank = ({ name, state }) => (now?.sources.get(name)?.isLost ? 0 : STATES.indexOf(state));
  rows.sort((a, b) => rank(a) - rank(b));
  return html`<section class="card scrolls keyspaces"><h2>Keyspaces <small>named keyspaces as seen by this member, unhealthy ones first</small></h2>
    ${error && html`<p class="bad" role="alert">Cannot list the keyspaces: ${error.message}</p>
      <p>Listing keyspaces requires the root role in the default keyspace and a member that is serving requests.
        ${keyspaces.length > 0 && ' These keyspaces are unhealthy according to /metrics:'}</p>`}
    ${!error && keyspaces.length === 0 && html`<p>Only the default keyspace exists. To create another:</p><${Command}>quorate ctl keyspace create NAME<//>`}
    ${keyspaces.length > 0 && html`
      <input name="filter" placeholder="filter by name …" aria-label="filter by name" value=${filter} onInput=${(event) => setFilter(event.target.value)} />
      <table><thead><tr><th>keyspace</th><th>state</th><th>reachable replicas</th><th>keys</th><th>size</th><th>quota</th></tr></thead>
      <tbody>${rows.slice(0, limit).map((row) => html`<${Row} key=${row.name} row=${row} source=${now?.sources.get(row.name)} />`)}</tbody></table>
      ${rows.length === 0 && html`<p>No keyspace matches the filter.</p>`}
      ${rows.length > limit && html`<p>Showing ${count(limit)} of ${count(rows.length)} <button class="quiet" onClick=${() => setLimit(limit + PAGE_ROWS)}>Show more</button></p>`}`}
  </section>`;
}
