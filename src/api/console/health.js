// Polls the list of keyspaces and their health. It runs apart from the survey of the members, and falls back to
// /metrics, so that it keeps reporting while the member serves no request or nobody can authenticate.

import { askCluster, hex, metrics, page } from './api.js';

const INTERVAL_MS = 2_000;
// Keyspaces named in one finding; the rest are counted.
const NAMED_MAX = 20;

/**
 * @typedef {object} Keyspace
 * @property {string} name
 * @property {string} state A key of PROBLEMS, or 'healthy'.
 * @property {string} [phase] This and the following are absent if only /metrics could be read.
 * @property {number} [replicas] The replica count.
 * @property {number} [reachable]
 * @property {string[]} [hosts] Empty for a keyspace that is on every member.
 * @property {string[]} [unreachable]
 * @property {number} [quota] 0 for none.
 * @property {?{bytes: number, keys: number}} [usage] Null if no replica has reported it.
 */

/**
 * @typedef {object} Health
 * @property {Keyspace[]} keyspaces All named keyspaces, or only the unhealthy ones if `error` is set.
 * @property {?Error} error Why the full list is not available.
 * @property {Record<string, number>} counts The number of keyspaces in each state, not counting deleted ones.
 * @property {?Finding} outage Why the member itself cannot serve, according to /metrics.
 */

/** @typedef {[problem: string, remedy: string]} Finding */

/** @type {Record<string, [singular: string, plural: string, remedy: string]>} Worst first. */
export const PROBLEMS = {
  'no-replicas': ['has no reachable replica', 'have no reachable replica', 'restart or reconnect the members that hold the replicas. If they are permanently lost, restore from a backup (see docs/placement.md)'],
  'no-quorum': ['has no quorum', 'have no quorum', 'restart or reconnect the members that hold the replicas. If they are permanently lost, restore from a surviving replica or a backup (see docs/placement.md)'],
  'no-leader': ['has no leader', 'have no leader', 'if this lasts more than a few seconds, check that the members can reach each other at their peer URLs'],
  'under-replicated': ['is under-replicated', 'are under-replicated', 'requests are still served. Restart the unreachable members, or add a member that can hold a replica'],
};

/** @returns {Promise<Health>} */
async function fromStatus() {
  const answer = await askCluster('keyspace/status', { serializable: true });
  const names = new Map(answer.members.map(({ ID, name }) => [ID, name]));
  /** @type {(ids?: string[]) => string[]} */
  const named = (ids = []) => ids.map((id) => names.get(id) || hex(id)).sort();
  const keyspaces = (answer.keyspaces ?? []).map(({ name, phase = 'SERVING', health = /** @type {Record<string, any>} */ ({}), ...rest }) => ({
    name,
    phase: phase.toLowerCase(),
    state: (health.state ?? 'HEALTHY').toLowerCase().replace('_', '-'),
    replicas: Number(health.replicas ?? 0),
    reachable: Number(health.reachable ?? 0),
    hosts: named(rest.placement?.homes),
    unreachable: named(health.unreachable),
    quota: Number(rest.quota_bytes ?? 0),
    usage: rest.revision ? { bytes: Number(rest.bytes ?? 0), keys: Number(rest.keys ?? 0) } : null,
  }));
  /** @type {Record<string, number>} */
  const counts = {};
  for (const { state, phase } of keyspaces) if (phase !== 'deleted') counts[state] = (counts[state] ?? 0) + 1;
  return { keyspaces, counts, error: null, outage: null };
}

/**
 * @param {Error} error Why the member did not answer the RPC.
 * @returns {Promise<Health>}
 */
async function fromMetrics(error) {
  const lines = metrics((await page('/metrics').catch(() => '')) || '');
  /** @type {(metric: string) => {labels: string[], value: number}[]} */
  const series = (metric) => lines.flatMap(([name, labels, value]) =>
    (name === metric ? [{ labels: labels.split('"').filter((_, at) => at % 2), value }] : []));
  const keyspaces = series('quorate_keyspace_unhealthy').map(({ labels: [name, state] }) => ({ name, state }));
  const counts = Object.fromEntries(series('quorate_keyspaces').map(({ labels: [state], value }) => [state, value]));
  const peers = series('etcd_network_active_peers');
  const remedy = `it is connected to ${peers.filter(({ value }) => value > 0).length} of ${peers.length} other members and needs a quorum. ` +
    'Restart or reconnect the others. If a majority is permanently lost, see docs/recovery/majority.md';
  /** @type {?Finding} */
  let outage = null;
  if (series('quorate_server_is_current')[0]?.value === 0) outage = ['this member is catching up and is not serving requests', remedy];
  else if (series('etcd_server_has_leader')[0]?.value === 0) outage = ['this member has no leader', remedy];
  return { keyspaces, counts, error, outage };
}

/** @param {(health: Health) => void} report Called with each result, for as long as the page is open. */
export async function pollHealth(report) {
  for (;;) {
    let listed = 0;
    if (!document.hidden) {
      const health = await fromStatus().catch(fromMetrics);
      listed = health.keyspaces.length;
      report(health);
    }
    // A list of thousands is megabytes long, so it is fetched less often.
    await new Promise((done) => setTimeout(done, INTERVAL_MS + listed));
  }
}

/**
 * @param {Health} health
 * @returns {Finding[]} Worst first.
 */
export function healthFindings({ keyspaces, counts, outage }) {
  const found = outage ? [outage] : [];
  for (const [state, [singular, plural, remedy]] of Object.entries(PROBLEMS)) {
    const names = keyspaces.filter((it) => it.state === state && it.phase !== 'deleted').map((it) => it.name);
    const count = counts[state] ?? names.length;
    if (count === 0) continue;
    const shown = names.slice(0, NAMED_MAX);
    const noun = count === 1 ? 'keyspace' : 'keyspaces';
    const more = count > shown.length ? ` and ${count - shown.length} more` : '';
    const subject = shown.length ? `${noun} ${shown.join(', ')}${more}` : `${count} more ${noun}`;
    found.push([`${subject} ${count === 1 ? singular : plural}`, remedy]);
  }
  return found;
}
