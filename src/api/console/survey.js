// What all members say of themselves, every two seconds, and what is wrong with it.

import { visible } from './bytes.js';
import { diagnose, probeAll, responds } from './findings.js';
import { hex } from './format.js';
import { useLoad } from './loading.js';

const EVERY_MS = 2_000;
const KEPT = 150;
// Samples that a share of syncs is taken over: a minute.
const MINUTE = 30;

const sum = (lines, name, part = '') =>
  lines.reduce((all, [n, labels, value]) => (n === name && labels.includes(part) ? all + value : all), 0);
const buckets = (lines, name) =>
  lines.flatMap(([n, labels, value]) => {
    if (n !== `${name}_bucket`) return [];
    const bound = /le="([^"]+)"/.exec(labels)[1];
    return [[bound === '+Inf' ? Infinity : Number(bound), value]];
  });

// The bound below which 99 of 100 have stayed since `past`, in milliseconds.
function p99(now, past) {
  const counts = now.map(([bound, value], at) => [bound, value - (past?.[at]?.[1] ?? 0)]);
  const all = counts.at(-1)?.[1] ?? 0;
  return all > 0 ? counts.find(([, value]) => value >= all * 0.99)[0] * 1e3 : null;
}

function told(report) {
  if (!report) throw new Error('the member has no known client URL');
  if (report.error) throw Object.assign(report.error, { isRunning: responds(report) && !report.error.isRefusal });
  return report;
}

const reach = (member, reports) =>
  told(reports.find(({ status }) => status?.header.member_id === member.ID) ?? reports.findLast(({ base }) => member.clientURLs?.includes(base)));

const SOURCE_STATES = {
  nospace: 'source is full', taken: 'source is fenced or taken over', 'left-fenced': 'source may be left fenced',
  written: 'old source has taken writes', writable: 'old source accepts writes', differs: 'old source has other data',
  clients: 'old source has clients', unchecked: 'old source cannot be checked', fenced: 'old source is fenced', unreachable: 'old source is unreachable',
};

/** @type {(reports: import('./findings.js').Report[]) => Map<string, {text: string, isLost: boolean}>} By keyspace. */
function sources(reports) {
  // Only a keyspace's leader knows whether it reaches the source.
  const series = (metric) => reports.flatMap(({ lines }) => lines.flatMap(([name, labels, value]) =>
    (name === metric && value ? [labels.split('"').filter((_, at) => at % 2)] : [])));
  const failing = new Set(series('quorate_migration_failing').flat());
  const states = series('quorate_migration_source').reverse().flatMap(([name, state]) =>
    (state in SOURCE_STATES ? [[name, { text: SOURCE_STATES[state], isLost: state !== 'fenced' && state !== 'unreachable' }]] : []));
  const phases = series('quorate_migration_phase').map(([name, phase]) =>
    [name, failing.has(name) ? { text: 'cannot follow its source', isLost: true } : { text: `migration: ${phase}`, isLost: phase === 'diverged' }]);
  return new Map([...phases, ...states]);
}

function look(samples, reports) {
  const past = samples.at(-1);
  const own = told(reports[0]);
  const members = reports.find(({ list }) => list)?.list.members ?? [];
  const at = Date.now() / 1000;
  const rows = members.map((member) => {
    const supports = own.lines.find(([name, labels]) =>
      name === 'quorate_member_supported_cluster_version' && labels.includes(`Remote="${hex(member.ID)}"`));
    const release = supports && /release="([^"]*)"/.exec(supports[1])[1];
    const row = { release, supports: supports?.[2], id: member.ID, name: visible(member.name || 'not started'), listed: member, learner: member.isLearner };
    const before = past?.members.find(({ id }) => id === row.id);
    try {
      const { status, lines, readMs, base } = reach(member, reports);
      const syncs = buckets(lines, 'etcd_disk_wal_fsync_duration_seconds');
      const earlier = samples.at(-MINUTE) ?? samples[0];
      const done = sum(lines, 'grpc_server_handled_total');
      const passed = at - past?.at;
      return Object.assign(row, {
        answers: true, status, readMs, syncs, done, base,
        leads: status.leader === row.id,
        requests: before?.answers && done >= before.done ? (done - before.done) / passed : null,
        syncMs: p99(syncs, earlier?.members.find(({ id }) => id === row.id)?.syncs),
      });
    } catch (error) {
      // The member that answers knows whether the other one is there.
      const active = own.lines.some(([name, labels, value]) =>
        name === 'etcd_network_active_peers' && labels.includes(`Remote="${hex(row.id)}"`) && value > 0);
      return Object.assign(row, { answers: false, active, isRunning: error.isRunning, why: error.message });
    }
  });
  const sample = { at, own: own.status.header, status: own.status, clusterVersion: sum(own.lines, 'quorate_cluster_version'), members: rows, sources: sources(reports) };
  sample.members.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  const newest = Math.max(...sample.members.map((m) => Number(m.status?.raftIndex ?? 0)));
  sample.members.forEach((m) => (m.lag = m.answers && newest - Number(m.status.raftAppliedIndex)));
  return sample;
}

/** Returns the samples, oldest first, with the findings and with why the newest sample is missing, if it is. */
export function useSurvey(session) {
  const take = async (_, previous) => {
    if (!session) return null;
    const samples = previous?.samples ?? [];
    const reports = await probeAll(session);
    const diagnosis = await diagnose(session, reports).catch((error) => ({ error }));
    try {
      return { samples: [...samples, look(samples, reports)].slice(-KEPT), diagnosis, trouble: null };
    } catch (trouble) {
      return { samples, diagnosis, trouble };
    }
  };
  return useLoad(take, [session], EVERY_MS).data;
}
