// What all members say of themselves, every two seconds, and what is wrong with it.

import { Refused, hex, keyspace, shownName } from './api.js';
import { diagnose, probeAll, responds } from './findings.js';

const EVERY_MS = 2_000;
const KEPT = 150;
// Samples that a share of syncs is taken over: a minute.
const MINUTE = 30;

/// Oldest first.
export const samples = [];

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
  if (report.error) throw Object.assign(report.error, { isRunning: responds(report) && !(report.error instanceof Refused) });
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

function look(past, reports) {
  const own = told(reports[0]);
  const members = reports.find(({ list }) => list)?.list.members ?? [];
  // To ask for them by their RPC is an entry in the log each time.
  const alarms = own.lines.flatMap(([name, labels]) => {
    const alarm = name === 'etcd_debugging_server_alarms' && /alarm_type="(\w+)",server_id="(\w+)"/.exec(labels);
    return alarm ? [{ alarm: alarm[1], memberID: BigInt(`0x${alarm[2]}`).toString() }] : [];
  });
  const at = Date.now() / 1000;
  const rows = members.map((member) => {
    const supports = own.lines.find(([name, labels]) =>
      name === 'quorate_member_supported_cluster_version' && labels.includes(`Remote="${hex(member.ID)}"`));
    const release = supports && /release="([^"]*)"/.exec(supports[1])[1];
    const row = { release, supports: supports?.[2], id: member.ID, name: shownName(member.name || 'not started'), learner: member.isLearner };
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
        streams: sum(lines, 'etcd_debugging_mvcc_watch_stream_total'),
        watchers: sum(lines, 'etcd_debugging_mvcc_watcher_total'),
        selected: { keyspace: keyspace(), watchers: lines.find(([name, labels]) => name === 'quorate_keyspace_watchers' && labels === `keyspace="${keyspace()}"`)?.[2] },
        slow: sum(lines, 'etcd_debugging_mvcc_slow_watcher_total'),
        sent: sum(lines, 'etcd_debugging_mvcc_events_total'),
      });
    } catch (error) {
      // The member that answers knows whether the other one is there.
      const active = own.lines.some(([name, labels, value]) =>
        name === 'etcd_network_active_peers' && labels.includes(`Remote="${hex(row.id)}"`) && value > 0);
      return Object.assign(row, { answers: false, active, isRunning: error.isRunning, why: error.message });
    }
  });
  const sample = { at, own: own.status.header, alarms, clusterVersion: sum(own.lines, 'quorate_cluster_version'), members: rows, sources: sources(reports) };
  sample.members.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  const newest = Math.max(...sample.members.map((m) => Number(m.status?.raftIndex ?? 0)));
  sample.members.forEach((m) => (m.lag = m.answers && newest - Number(m.status.raftAppliedIndex)));
  return sample;
}

/// Calls `tell` with each new sample, or with why there is none.
export async function follow(tell) {
  for (;;) {
    if (!document.hidden) {
      const reports = await probeAll();
      const diagnosis = await diagnose(reports).catch((error) => ({ error }));
      try {
        samples.push(look(samples.at(-1), reports));
        if (samples.length > KEPT) samples.shift();
        tell(null, diagnosis);
      } catch (error) {
        tell(error, diagnosis);
      }
    }
    await new Promise((done) => setTimeout(done, EVERY_MS));
  }
}
