// Asks every member what `quorate ctl diagnose` asks, and has the page's member derive the findings from the answers.
// The rules are in src/api/diagnosis/, and none belongs here.

import { metrics, patience, send, setMemberUrls, setOwnReadMs } from './api.js';
import { Failure } from './errors.js';

/** @typedef {import('./session.js').Session} Session */

// The bulk of /metrics, which no finding needs.
const UNUSED = /^(#|grpc_|(?!etcd_disk_wal_fsync)\w+_bucket|quorate_keyspace_(?!alarms|bytes|quota_bytes|unhealthy|refused|series_withheld|uncompressed)|quorate_keyspace_(?!series_withheld).* 0$)/;
// With more unhealthy keyspaces in all reports together, the request would be too large. /metrics still counts them.
const KEYSPACES_MAX = 3_000;

/**
 * @typedef {object} Report One endpoint's answers. A request that failed leaves null.
 * @property {string} base Empty for the page's own member.
 * @property {any} status
 * @property {?Failure} error Why there is no status.
 * @property {string} text The content of /metrics, or empty.
 * @property {ReturnType<typeof metrics>} lines
 * @property {?number} readMs
 * @property {any} list
 * @property {any} upgrade
 * @property {any} keyspaces
 */

/** @type {(report: Report) => boolean} */
export const responds = ({ status, text }) => Boolean(status || text);

/** @type {(session: Session, base: string) => Promise<Report>} */
async function probe(session, base) {
  const [answer, text] = await Promise.all([
    session.poll('maintenance/status', {}, base).catch((error) => error),
    session.page('/metrics', base).then(String, () => ''),
  ]);
  const [status, error] = answer instanceof Failure ? [null, answer] : [answer, null];
  /** @type {(path: string, body?: object) => ?Promise<any>} */
  const optional = (path, body) => status && !session.isNamed ? session.poll(path, body, base).catch(() => null) : null;
  const hasLeader = status?.leader || text.includes('\netcd_server_has_leader 1');
  const begun = performance.now();
  const [readMs, list, upgrade, keyspaces] = await Promise.all([
    hasLeader ? session.page('/readyz/linearizable_read', base).then(() => performance.now() - begun, () => null) : null,
    optional('cluster/member/list'),
    optional('upgrade/status'),
    !text || text.includes('\nquorate_keyspace_unhealthy{') ? optional('keyspace/status', { serializable: true }) : null,
  ]);
  return { base, status, error, text, lines: metrics(text), readMs, list, upgrade, keyspaces };
}

/** @type {(report: Report) => string[][]} The client URLs of each member that the report lists. */
const listedUrls = ({ list, lines }) =>
  list?.members?.map(({ clientURLs = [] }) => clientURLs) ??
  lines.flatMap(([name, labels]) => (name === 'quorate_member_info' ? [/client_urls="([^"]+)"/.exec(labels)?.[1].split(',') ?? []] : []));

/**
 * The reports of the page's own member, and then of every member that any report lists. A named keyspace's user can reach
 * only the first.
 * @type {(session: Session) => Promise<Report[]>}
 */
export async function probeAll(session) {
  const own = await probe(session, '');
  if (own.readMs !== null) setOwnReadMs(own.readMs);
  if (session.isNamed) return [own];

  setMemberUrls(listedUrls(own).flat());
  const reports = [own];
  const self = own.list?.members?.find(({ ID }) => ID === own.status.header.member_id);
  const known = new Set([location.origin, ...(self?.clientURLs ?? [])]);
  /** @type {(urls: string[]) => Promise<unknown>} */
  const visit = async (urls) => {
    if (urls.some((url) => known.has(url))) return;
    urls.forEach((url) => known.add(url));
    for (const url of urls) {
      const report = await probe(session, url);
      reports.push(report);
      if (responds(report)) return Promise.all(listedUrls(report).map(visit));
    }
  };
  await Promise.all(listedUrls(own).map(visit));
  return reports;
}

/**
 * @param {Session} session
 * @param {Report[]} reports
 * @returns {Promise<{problems: {kind: string, problem: string, remedy: string}[], notes: string[]}>}
 */
export async function diagnose(session, reports) {
  const body = reports.map(({ base, status, error, text, readMs, list, upgrade, keyspaces }) => {
    const unhealthy = (keyspaces?.keyspaces ?? []).flatMap(({ name, phase, health }) => (health?.state ? [{ name, phase, health }] : []));
    return {
      endpoint: base || location.origin, status, error: error?.raw, keyspace: session.isNamed ? session.selector || session.keyspace : null, readMs, list, upgrade,
      metrics: text.split('\n').filter((line) => !UNUSED.test(line)).join('\n'),
      keyspaces: keyspaces && unhealthy.length * reports.length <= KEYSPACES_MAX ? { ...keyspaces, keyspaces: unhealthy } : null,
    };
  });
  const response = await send('', '/console/findings', { method: 'POST', body: JSON.stringify(body), signal: patience('') });
  return response.json();
}
