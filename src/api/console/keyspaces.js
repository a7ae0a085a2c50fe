// The keyspaces tab, and the selector that says which keyspace the other tabs use.

import { html, useState } from './vendor/preact.js';
import { Disarm } from './alarms.js';
import { createKeyspace } from './commands.js';
import { count, size } from './format.js';
import { STATES } from './health.js';
import { Loaded } from './loading.js';
import { Command, LongTable } from './parts.js';
import { go, linkTo } from './place.js';
import { AS_ROOT_OF } from './session.js';

/** @typedef {import('./health.js').Health} Health */
/** @typedef {import('./health.js').Keyspace} Keyspace */
/** @typedef {import('./session.js').Session} Session */
/** @typedef {{text: string, isLost: boolean}} Source */

const COLUMNS = ['keyspace', 'state', 'reachable replicas', 'keys', 'size', 'quota', ''];
/** As for the finding `near-quota`. */
const QUOTA_SHARE_MAX = 0.8;

/**
 * A drop-down for a user who may list the keyspaces; a text field for a tenant, who may not. Neither keeps a name that is
 * not the one in use.
 * @param {{selector: string, health?: ?Health}} props
 */
export function Selector({ selector, health }) {
  const selected = selector.replace(AS_ROOT_OF, '') || 'default';
  const [why, setWhy] = useState('');

  /** @param {Event & {target: HTMLInputElement}} event */
  const enter = ({ target }) => {
    const name = target.value.trim() || 'default';
    target.value = selected;
    setWhy('');
    if (/^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$/.test(name)) go(linkTo(name, location.hash.replace(/\/.*/s, '')));
    else setWhy(`${name} is no keyspace's name. Use lowercase letters, digits and hyphens.`);
  };

  if (!health || health.error) {
    return html`<label class="selector">Keyspace <input name="keyspace" key=${selected} defaultValue=${selected} onChange=${enter} /></label>
      ${why && html`<span class="bad" role="alert">${why}</span>`}`;
  }
  const names = new Set(['default', ...health.keyspaces.map(({ name }) => name), selected]);
  return html`<label class="selector">Keyspace <select name="keyspace" value=${selected} onChange=${enter}>
    ${[...names].map((name) => html`<option key=${name} value=${name}>${name}</option>`)}</select></label>`;
}

/** @type {(row: Keyspace) => boolean} */
const isNearQuota = ({ quota = 0, usage }) => quota > 0 && (usage?.bytes ?? 0) > QUOTA_SHARE_MAX * quota;

/** @type {(row: Keyspace, source?: Source) => number} The worst come first. */
function rank(row, source) {
  if (row.hasAlarm || source?.isLost) return -1;
  return STATES.indexOf(row.state) - (isNearQuota(row) ? 0.5 : 0);
}

/** @param {{session: Session, row: Keyspace, source?: Source}} props */
function Row({ session, row, source }) {
  const { name, state, phase = 'serving', replicas, reachable, hosts, unreachable = [], quota = 0, usage, hasAlarm } = row;
  const space = hasAlarm ? 'alarm' : isNearQuota(row) && 'near its quota';
  const words = [space, phase !== 'serving' && phase, state !== 'healthy' && state, source?.text].filter(Boolean).join(', ') || 'serving';

  const isBad = rank(row, source) < STATES.indexOf('under-replicated') - 0.5;
  const tone = isBad ? 'bad' : space || state !== 'healthy' ? 'warn' : words === 'serving' ? 'good' : '';
  return html`<tr>
    <th><button class="link" onClick=${() => go(linkTo(name, '#keys'))}>${name}</button></th>
    <td class=${tone}>${words}</td>
    ${hosts ? html`
      <td>${reachable} of ${replicas} <small>on ${hosts.join(', ') || 'every member'}</small>
        ${unreachable.length > 0 && html` <small class="bad">unreachable: ${unreachable.join(', ')}</small>`}</td>
      <td>${usage ? count(usage.keys) : 'unknown'}</td>
      <td>${usage ? size(usage.bytes) : 'unknown'}</td>
      <td>${quota ? size(quota) : 'none'} ${quota > 0 && usage && html`<meter value=${usage.bytes} max=${quota} high=${quota * QUOTA_SHARE_MAX} optimum="0"></meter>`}</td>`
    : html`<td colspan="4">unknown</td>`}
    <td>${hasAlarm && html`<${Disarm} session=${session.administering(name)} />`}</td>
  </tr>`;
}

/** @param {{session: Session, health: import('./loading.js').Loading<?Health>, survey: any}} props */
export function Keyspaces({ session, health, survey }) {
  const [filter, setFilter] = useState('');
  /** @type {(row: Keyspace) => Source | undefined} */
  const sourceOf = ({ name }) => survey?.samples.at(-1)?.sources.get(name);

  /** @param {?Health} listed */
  const show = (listed) => {
    if (!listed) return null;
    const { keyspaces, error } = listed;
    const rows = keyspaces.filter(({ name }) => name.includes(filter.trim()));
    rows.sort((a, b) => rank(a, sourceOf(a)) - rank(b, sourceOf(b)));

    return html`${error && html`<p class="bad" role="alert">Cannot list the keyspaces. ${error.message}</p>
        <p>Listing keyspaces requires the root role in the default keyspace and a member that is serving requests.
          ${keyspaces.length > 0 && ' These keyspaces are unhealthy according to /metrics:'}</p>`}
      ${!error && keyspaces.length === 0 && html`<p>Only the default keyspace exists. To create another:</p><${Command}>${createKeyspace(session)}<//>`}
      ${keyspaces.length > 0 && html`
        <input name="filter" placeholder="filter by name …" aria-label="filter by name" value=${filter} onInput=${(/** @type {any} */ event) => setFilter(event.target.value)} />
        <${LongTable} names=${COLUMNS} rows=${rows}
          render=${(/** @type {Keyspace} */ row) => html`<${Row} key=${row.name} session=${session} row=${row} source=${sourceOf(row)} />`} />
        ${rows.length === 0 && html`<p>No keyspace matches the filter.</p>`}`}`;
  };
  return html`<section class="card keyspaces"><h2>Keyspaces <small>named keyspaces as seen by this member, unhealthy ones first</small></h2>
    <${Loaded} state=${health}>${show}<//></section>`;
}
