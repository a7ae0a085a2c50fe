// What all members say of themselves, every two seconds, and what is wrong with it.

import { Refused, askCluster, hex, keyspace, metrics, page, size } from './api.js';

const EVERY_MS = 2_000;
const KEPT = 150;
// Samples that a share of syncs is taken over: a minute.
const MINUTE = 30;
// As in cli/src/ctl/diagnose/findings.rs.
const LAG_MAX = 5_000;
const SYNC_MAX_MS = 50;
const DISK_FULL = 'quorate: NOSPACE on this member: ';

/// Oldest first.
export const samples = [];
const places = new Map();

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

async function told(base) {
  const [status, text] = await Promise.all([askCluster('maintenance/status', {}, base).catch((error) => error), page('/metrics', base)]);
  // Its metrics have answered, so the member runs. After a crash it refuses requests until it has caught up.
  if (status instanceof Error) throw Object.assign(status, { isRunning: !(status instanceof Refused) });
  const begun = performance.now();
  const reads = await page('/readyz/linearizable_read', base).then(() => true, () => false);
  return { status, lines: metrics(text), readMs: reads ? performance.now() - begun : null };
}

// A member may have several URLs, and not all can be reached from here.
async function reach(member, own) {
  const id = member.ID;
  if (own?.status.header.member_id === id) return own;
  const known = places.get(id);
  let why = new Error('the member has not been started');
  for (const url of known ? [known] : (member.clientURLs ?? [])) {
    try {
      const answer = await told(url.replace(/\/$/, ''));
      places.set(id, url);
      return answer;
    } catch (error) {
      why = error;
    }
  }
  places.delete(id);
  throw why;
}

async function look(past) {
  const own = await told('');
  const { members } = await askCluster('cluster/member/list');
  // To ask for them by their RPC is an entry in the log each time.
  const alarms = own.lines.flatMap(([name, labels]) => {
    const alarm = name === 'etcd_debugging_server_alarms' && /alarm_type="(\w+)",server_id="(\w+)"/.exec(labels);
    return alarm ? [{ alarm: alarm[1], memberID: BigInt(`0x${alarm[2]}`).toString() }] : [];
  });
  const troubled = own.lines.flatMap(([name, labels, value]) =>
    (name === 'quorate_keyspace_alarms' && value > 0 ? [labels.split('"')[1]] : []));
  const at = Date.now() / 1000;
  const rows = members.map(async (member) => {
    const supports = own.lines.find(([name, labels]) =>
      name === 'quorate_member_supported_cluster_version' && labels.includes(`Remote="${hex(member.ID)}"`));
    const release = supports && /release="([^"]*)"/.exec(supports[1])[1];
    const row = { release, supports: supports?.[2], id: member.ID, name: member.name || 'not started', learner: member.isLearner, known: member };
    const before = past?.members.find(({ id }) => id === row.id);
    try {
      const { status, lines, readMs } = await reach(member, own);
      const syncs = buckets(lines, 'etcd_disk_wal_fsync_duration_seconds');
      const earlier = samples.at(-MINUTE) ?? samples[0];
      const done = sum(lines, 'grpc_server_handled_total');
      const passed = at - past?.at;
      return Object.assign(row, {
        answers: true, status, readMs, syncs, done,
        base: row.id === own.status.header.member_id ? '' : places.get(row.id).replace(/\/$/, ''),
        leads: status.leader === row.id,
        requests: before?.answers && done >= before.done ? (done - before.done) / passed : null,
        syncMs: p99(syncs, earlier?.members.find(({ id }) => id === row.id)?.syncs),
        streams: sum(lines, 'etcd_debugging_mvcc_watch_stream_total'),
        watchers: sum(lines, 'etcd_debugging_mvcc_watcher_total'),
        selected: { keyspace: keyspace(), watchers: lines.find(([name, labels]) => name === 'quorate_keyspace_watchers' && labels === `keyspace="${keyspace()}"`)?.[2] },
        slow: sum(lines, 'etcd_debugging_mvcc_slow_watcher_total'),
        damaged: sum(lines, 'quorate_storage_damaged'),
        repairs: sum(lines, 'quorate_storage_repairs_total'),
        sent: sum(lines, 'etcd_debugging_mvcc_events_total'),
      });
    } catch (error) {
      // The member that answers knows whether the other one is there.
      const active = own.lines.some(([name, labels, value]) =>
        name === 'etcd_network_active_peers' && labels.includes(`Remote="${hex(row.id)}"`) && value > 0);
      return Object.assign(row, { answers: false, active, isRunning: error.isRunning, why: error.message });
    }
  });
  const sample = { at, own: own.status.header, alarms, troubled, clusterVersion: sum(own.lines, 'quorate_cluster_version'), members: await Promise.all(rows) };
  sample.members.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  const newest = Math.max(...sample.members.map((m) => Number(m.status?.raftIndex ?? 0)));
  sample.members.forEach((m) => (m.lag = m.answers && newest - Number(m.status.raftAppliedIndex)));
  return sample;
}

/// Calls `tell` with each new sample, or with why there is none.
export async function follow(tell) {
  for (;;) {
    if (!document.hidden) {
      try {
        samples.push(await look(samples.at(-1)));
        if (samples.length > KEPT) samples.shift();
        tell(null);
      } catch (error) {
        tell(error);
      }
    }
    await new Promise((done) => setTimeout(done, EVERY_MS));
  }
}

/// What is wrong, and what helps.
export function findings({ members, alarms, troubled }) {
  const found = [];
  const voters = members.filter((m) => !m.learner);
  const away = voters.filter((m) => !m.answers && !m.active);
  for (const m of members.filter((m) => m.isRunning)) {
    found.push([`${m.name} is running but not serving requests`, 'a member must catch up after a crash. Its /readyz endpoint shows what it is waiting for']);
  }
  for (const m of members.filter((m) => !m.answers && !m.active && !m.isRunning)) {
    if (m.known.name) found.push([`${m.name} is unreachable`, 'check that its process is running, and read the end of its log output']);
    else found.push([`member ${hex(m.id)} was added but never started`, 'start it with the settings that "member add" printed, or remove it']);
  }
  if (away.length && away.length * 2 >= voters.length) {
    found.unshift([`${away.length} of ${voters.length} voting members are unreachable, so the cluster has no quorum`, 'writes fail until a majority is back. If the members are permanently lost, see docs/recovery/majority.md']);
  } else if (members.some((m) => m.answers) && !members.some((m) => Number(m.status?.leader ?? 0))) {
    found.unshift(['the cluster has no leader', 'check that a majority of the members are running and can reach each other at their peer URLs']);
  }
  for (const { memberID, alarm } of alarms) {
    const name = members.find((m) => m.id === memberID)?.name ?? hex(memberID);
    if (alarm === 'NOSPACE') found.push([`${name} raised the NOSPACE alarm`, 'writes that add data are refused. Compact and defragment, or free disk space, then disarm the alarm (see docs/disk-full.md)', { memberID, alarm }]);
    else found.push([`${name} has a ${alarm} alarm`, 'its data differs from that of the other members. Remove the member, empty its data directory and add it again (see docs/recovery/one-member.md)']);
  }
  for (const m of members.filter((m) => m.answers)) {
    const [used, quota] = [Number(m.status.dbSizeInUse ?? 0), Number(m.status.dbSizeQuota ?? 0)];
    if (quota && used > quota * 0.8) found.push([`${m.name} uses ${size(used)} of its ${size(quota)} quota`, 'compact the history, delete keys, or raise --quota-backend-bytes']);
    for (const error of (m.status.errors ?? []).filter((error) => error.startsWith(DISK_FULL))) {
      found.push([`${m.name} has a full disk`, error.slice(DISK_FULL.length).replace(/\.$/, '')]);
    }
    if (m.damaged) found.push([`${m.name} has damaged data that is not repaired yet`, 'start any stopped members, which may have a good copy (see docs/recovery/damage.md)']);
    else if (m.repairs) found.push([`${m.name} has repaired damaged data since it started`, 'no data is lost, but its disk may be failing. Check the disk']);
    const isLed = members.some((other) => other.leads);
    if (isLed && !m.learner && m.readMs === null) found.push([`${m.name} cannot serve linearizable reads`, 'check that it and the leader can reach each other at their peer URLs']);
    if (m.lag > LAG_MAX) found.push([`${m.name} is ${m.lag} Raft entries behind`, 'check whether its disk, CPU or network is overloaded']);
    if (m.syncMs > SYNC_MAX_MS) found.push([`${m.name} has a slow disk (WAL fsync p99 is about ${m.syncMs.toFixed(0)} ms)`, 'give the member a dedicated SSD']);
  }
  for (const name of troubled) found.push([`keyspace ${name} has an active alarm`, `run "quorate ctl --keyspace=${name} alarm list" for details`]);
  const versions = new Set(members.flatMap((m) => m.release ?? []));
  if (versions.size > 1) found.push([`members run different releases (${[...versions].sort().join(', ')})`, 'this is expected during a rolling upgrade. Finish the upgrade or roll it back (see docs/upgrade.md)']);
  return found;
}
