// Polls the list of keyspaces and their health. It runs apart from the survey of the members, and falls back to
// /metrics, so that it keeps reporting while the member serves no request or nobody can authenticate.

import { metrics } from './api.js';
import { visible } from './bytes.js';
import { hex } from './format.js';
import { useLoad } from './loading.js';

/** @typedef {import('./session.js').Session} Session */

// It begins once a poll has ended, so polls never pile up on a slow member.
const INTERVAL_MS = 2_000;

/**
 * @typedef {object} Keyspace
 * @property {string} name
 * @property {string} state One of STATES.
 * @property {string} [phase] This and the following are absent if only /metrics could be read.
 * @property {number} [replicas] The replica count.
 * @property {number} [reachable]
 * @property {string[]} [hosts] Empty for a keyspace that is on every member.
 * @property {string[]} [unreachable]
 * @property {number} [quota] 0 for none.
 * @property {boolean} [hasAlarm]
 * @property {?{bytes: number, keys: number}} [usage] Null if no replica has reported it.
 */

/**
 * @typedef {object} Health
 * @property {Keyspace[]} keyspaces All named keyspaces, or only the unhealthy ones if `error` is set.
 * @property {?Error} error Why the full list is not available.
 */

/** Worst first. */
export const STATES = ['no-replicas', 'no-quorum', 'no-leader', 'under-replicated', 'healthy'];

/** @type {(session: Session) => Promise<Health>} */
async function fromStatus(session) {
  const answer = await session.poll('keyspace/status', { serializable: true });
  const names = new Map(answer.members.map(({ ID, name }) => [ID, name]));
  /** @type {(ids?: string[]) => string[]} */
  const named = (ids = []) => ids.map((id) => visible(names.get(id) || hex(id))).sort();
  const keyspaces = (answer.keyspaces ?? []).map(({ name, phase = 'SERVING', health = /** @type {Record<string, any>} */ ({}), ...rest }) => ({
    name,
    phase: phase.toLowerCase(),
    state: (health.state ?? 'HEALTHY').toLowerCase().replace('_', '-'),
    replicas: Number(health.replicas ?? 0),
    reachable: Number(health.reachable ?? 0),
    hosts: named(rest.placement?.homes),
    unreachable: named(health.unreachable),
    quota: Number(rest.quota_bytes ?? 0),
    hasAlarm: Boolean(rest.alarms),
    usage: rest.revision ? { bytes: Number(rest.bytes ?? 0), keys: Number(rest.keys ?? 0) } : null,
  }));
  return { keyspaces, error: null };
}

/**
 * @param {Session} session
 * @param {Error} error Why the member did not answer the RPC.
 * @returns {Promise<Health>}
 */
async function fromMetrics(session, error) {
  const lines = metrics(await session.page('/metrics'));
  /** @type {(metric: string) => {labels: string[], value: number}[]} */
  const series = (metric) => lines.flatMap(([name, labels, value]) =>
    (name === metric ? [{ labels: labels.split('"').filter((_, at) => at % 2), value }] : []));
  const keyspaces = series('quorate_keyspace_unhealthy').map(({ labels: [name, state] }) => ({ name, state }));
  return { keyspaces, error };
}

/** @type {(session: ?Session) => import('./loading.js').Loading<?Health>} */
export const useHealth = (session) =>
  useLoad(async () => session && fromStatus(session).catch((error) => fromMetrics(session, error)), [session], INTERVAL_MS);
