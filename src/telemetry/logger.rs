//! A member's log output. *warn* is for events that need an operator's attention, and *info* is for
//! state changes. `docs/reference/log.md` lists the messages.
//!
//! Messages and field names match etcd's wherever runbooks and alerts search for them. Frequent
//! messages are rate-limited (`LogThrottle`).

mod changes;

use bytes::Bytes;
use changes::Who;
use quorate_engine::apply::reports::Compacted;
use quorate_engine::apply::reports::Defragmented;
use quorate_engine::cluster::catalogue::unnamed;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::codec::command_batch;
use quorate_engine::core::action::HashMismatch;
use quorate_engine::core::events::Event;
use quorate_engine::io::{Clock, LogPermit, LogThrottle};
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::runtime::shared::lock;
use quorate_engine::types::health::Resource;
use quorate_kv::codec::command::decode_proposal;
use quorate_kv::compactor::Progress;
use quorate_kv::types::audit::Author;
use quorate_kv::types::{ClusterId, EntryKind, GroupId, KeyRange, Member, NodeId, summary};
use quorate_raft::Note;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::Sizes;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// WAL syncs that take longer than this are logged, because they delay every write. Same threshold
/// as etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// Clock drift between members above this is logged. Same threshold as etcd. Half of the measured
/// round trip is added, so a slow network does not look like drift.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(1);

/// Duration thresholds above which an operation is logged as slow.
#[derive(Clone, Copy, Debug)]
pub struct SlowThresholds {
    /// Threshold for the round-trip time to a peer. It is set to the heartbeat interval.
    pub round_trip: Duration,
    /// Threshold for applying a write or serving a read (etcd's `--warning-apply-duration`).
    pub apply: Duration,
    /// Threshold for a whole unary request (etcd's `--warning-unary-request-duration`).
    pub request: Duration,
}

impl Default for SlowThresholds {
    fn default() -> SlowThresholds {
        let ms = Duration::from_millis;
        SlowThresholds { round_trip: ms(100), apply: ms(100), request: ms(300) }
    }
}

/// Writes a member's events to the log output.
pub struct EventLogger {
    /// Used to look up keyspace names.
    root: Mutex<Arc<ClusterState>>,
    clock: Arc<dyn Clock>,
    expected: SlowThresholds,
    cluster: ClusterId,
    node: NodeId,
    campaigns: LogThrottle,
    term_jumps: LogThrottle,
    slow_syncs: LogThrottle,
    store_stalls: LogThrottle,
    wal_stalls: LogThrottle,
    late_heartbeats: LogThrottle,
    slow_applies: LogThrottle,
    slow_reads: LogThrottle,
    slow_requests: LogThrottle,
    clocks: LogThrottle,
    round_trips: LogThrottle,
}

/// Formats member IDs as a comma-separated list.
fn ids(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

impl EventLogger {
    /// Creates the logger of member `node`.
    pub fn new(
        clock: Arc<dyn Clock>,
        expected: SlowThresholds,
        cluster: ClusterId,
        node: NodeId,
    ) -> EventLogger {
        EventLogger {
            root: Mutex::default(),
            clock,
            expected,
            cluster,
            node,
            campaigns: LogThrottle::new(),
            term_jumps: LogThrottle::new(),
            slow_syncs: LogThrottle::new(),
            store_stalls: LogThrottle::new(),
            wal_stalls: LogThrottle::new(),
            late_heartbeats: LogThrottle::new(),
            slow_applies: LogThrottle::new(),
            slow_reads: LogThrottle::new(),
            slow_requests: LogThrottle::new(),
            clocks: LogThrottle::new(),
            round_trips: LogThrottle::new(),
        }
    }

    /// Logs a change of leader, membership, alarms, placement or cluster version.
    pub fn cluster_event(&self, event: &Event) {
        match event {
            Event::LeaderChanged { group, term, leader, before } => {
                self.leader(*group, term.0, *leader, *before);
            }
            Event::NoLeader { group, term, for_ms, unreachable: away } => tracing::warn!(
                "local-member-id" = %self.node,
                keyspace = self.keyspace(*group),
                term = term.0,
                "leaderless-for" = ?Duration::from_millis(*for_ms),
                "unreachable-voters" = ids(away),
                "no leader: writes and linearizable reads wait until a quorum of the voters is up \
                 and connected"
            ),
            Event::LeaderTransferBegun { group, to, reason } => tracing::info!(
                keyspace = self.keyspace(*group),
                reason = reason.description(),
                "{} starts to transfer leadership to {to}",
                self.node
            ),
            Event::Impaired(Some(cause)) => tracing::warn!(
                "local-member-id" = %self.node,
                cause = cause.label(),
                "this member is impaired: it is clearly slower than another"
            ),
            Event::Impaired(None) => {
                tracing::info!("local-member-id" = %self.node, "this member is no longer impaired")
            }
            Event::DiskStalled(disk) => self.disk_stalled(*disk),
            Event::Blocked(Some(disk)) => tracing::warn!(
                "local-member-id" = %self.node,
                file = disk.label(),
                "this member is out of service, because its disk does not keep up"
            ),
            Event::Blocked(None) => {
                tracing::info!("local-member-id" = %self.node, "this member is back in service")
            }
            Event::VerdictsChanged(_) => {}
            Event::LeaderTransferPostponed { group, to, for_ms, delay } => tracing::info!(
                keyspace = self.keyspace(*group),
                reason = delay.description(),
                "postponed-for" = ?Duration::from_millis(*for_ms),
                "{} postpones a transfer of leadership to {to}",
                self.node
            ),
            Event::ReplicasMoving { name, to, reason, is_done, remaining } => tracing::info!(
                keyspace = name,
                to = ids(&Vec::from_iter(to.iter().copied())),
                why = reason.description(),
                "copies-left-on-former" = remaining,
                "keyspace {}",
                if *is_done { "has moved" } else { "is moving" }
            ),
            Event::AlarmRaised { group, member, alarm } => tracing::warn!(
                alarm = alarm.name(),
                from = %member,
                keyspace = self.keyspace(*group),
                "alarm raised"
            ),
            Event::AlarmDisarmed { group, member, alarm } => tracing::info!(
                alarm = alarm.name(),
                from = %member,
                keyspace = self.keyspace(*group),
                "alarm disarmed"
            ),
            Event::ClusterVersionRaised(version) => tracing::info!(
                "cluster-id" = %self.cluster,
                "local-member-id" = %self.node,
                "cluster-version" = version.0,
                "an upgrade raised the cluster version; members can no longer be rolled back to \
                 an earlier release"
            ),
            Event::ProposalDropped { from } => tracing::warn!(
                "remote-peer-id" = %from,
                "dropped a forwarded proposal from a peer, because the proposal is malformed or \
                 needs a newer cluster version. The proposal will not be applied"
            ),
            Event::MemberAdded(member) => tracing::info!(
                "cluster-id" = %self.cluster,
                "local-member-id" = %self.node,
                "added-peer-id" = %member.id,
                "added-peer-peer-urls" = ?member.peer_urls,
                "added-peer-is-learner" = member.is_learner,
                "added member"
            ),
            Event::MemberRemoved(member) => tracing::info!(
                "cluster-id" = %self.cluster,
                "local-member-id" = %self.node,
                "removed-remote-peer-id" = %member.id,
                "removed-remote-peer-urls" = ?member.peer_urls,
                "removed-remote-peer-is-learner" = member.is_learner,
                "removed member"
            ),
            Event::MemberPromoted(member) => tracing::info!(
                "cluster-id" = %self.cluster,
                "local-member-id" = %self.node,
                "promoted-member-id" = %member.id,
                "promote member"
            ),
            Event::MemberDemoted(member) => tracing::info!(
                "cluster-id" = %self.cluster,
                "local-member-id" = %self.node,
                "demoted-member-id" = %member.id,
                "demoted member"
            ),
            Event::MemberUrlsChanged(member) => tracing::info!(
                "cluster-id" = %self.cluster,
                "local-member-id" = %self.node,
                "updated-remote-peer-id" = %member.id,
                "updated-remote-peer-urls" = ?member.peer_urls,
                "updated member"
            ),
            Event::MemberPublished(member) => self.published(member),
            // A keyspace has no store of its own.
            Event::TransferFailed(..) => {}
            // These events are logged elsewhere, by `observer::report_event`.
            Event::Raft(..)
            | Event::HashMismatch(..)
            | Event::SpaceRecovered(_)
            | Event::DiskChanged(_)
            | Event::SnapshotTooLarge(_)
            | Event::SnapshotOffered { .. }
            | Event::SnapshotInstalled { .. }
            | Event::Checkpointed(_)
            | Event::Compacted(_)
            | Event::Repair(_)
            | Event::DefragmentationStarted { .. }
            | Event::Defragmented { .. } => {}
        }
    }

    pub(crate) fn follow(&self, root: Arc<ClusterState>) {
        *lock(&self.root) = root;
    }

    /// Returns the keyspace's name for the `keyspace` log field. Returns `None` for the default
    /// keyspace, whose messages omit that field.
    pub(crate) fn keyspace(&self, group: GroupId) -> Option<String> {
        let listed = lock(&self.root).catalogue.groups.get(&group).cloned();
        let name =
            || listed.map_or_else(|| unnamed(group).name, |entry| entry.keyspace.name.clone());
        (group != GroupId::ROOT).then(name)
    }

    fn leader(&self, group: GroupId, term: u64, leader: NodeId, before: NodeId) {
        let me = self.node;
        let what = if leader.is_none() {
            format!("lost leader {before}")
        } else if before.is_none() {
            format!("elected leader {leader}")
        } else {
            format!("changed leader from {before} to {leader}")
        };
        if !leader.is_none() {
            self.campaigns.reset();
        }
        tracing::info!(keyspace = self.keyspace(group), "raft.node: {me} {what} at term {term}");
    }

    fn published(&self, member: &Member) {
        let what = if member.id == self.node {
            "published local member to cluster through raft"
        } else {
            "remote member published its name and client URLs"
        };
        tracing::info!(
            "cluster-id" = %self.cluster,
            "local-member-id" = %self.node,
            "member-id" = %member.id,
            name = member.name,
            "client-urls" = ?member.client_urls,
            "{what}"
        );
    }

    /// Logs a Raft event. Events that explain leader changes or need attention are logged at *info*
    /// or above, and the others at *debug*.
    pub fn raft_event(&self, group: GroupId, note: &Note) {
        let me = self.node;
        match note {
            Note::Campaign { term, pre: true } => {
                // Rate-limited, because pre-votes repeat for as long as there is no quorum.
                if let Some(LogPermit { left_out }) = self.campaigns.record(self.clock.now()) {
                    let term = term.0.saturating_sub(1);
                    tracing::info!(
                        keyspace = self.keyspace(group),
                        "left-out" = left_out,
                        "{me} is starting a new election at term {term}"
                    );
                }
            }
            Note::Campaign { term, pre: false } => {
                tracing::info!(
                    keyspace = self.keyspace(group),
                    "{me} became candidate at term {term}"
                );
            }
            Note::ToldToLead { by } => tracing::info!(
                keyspace = self.keyspace(group),
                "{me} received MsgTimeoutNow from {by} and starts an election to get leadership"
            ),
            Note::Elected { term, .. } => {
                tracing::info!(
                    keyspace = self.keyspace(group),
                    "{me} became leader at term {term}"
                );
            }
            Note::SteppedDown { term, why } => tracing::warn!(
                keyspace = self.keyspace(group),
                term = term.0,
                reason = why,
                "{me} stepped down to follower"
            ),
            Note::LogLost { peer, acked, last } => tracing::error!(
                keyspace = self.keyspace(group),
                "remote-peer-id" = %peer,
                "log-ends-at" = last.0,
                "had-acknowledged" = acked.0,
                "a peer has lost writes that it had acknowledged, because the peer's data \
                 directory is an older copy (such as a restored disk image). Stop the peer, and \
                 replace it with `quorate ctl member replace`"
            ),
            Note::TermLeap { from, term } => {
                if let Some(LogPermit { left_out }) = self.term_jumps.record(self.clock.now()) {
                    tracing::warn!(
                        keyspace = self.keyspace(group),
                        "remote-peer-id" = %from,
                        "remote-term" = term.0,
                        "left-out" = left_out,
                        "ignored a Raft message with an implausibly high term; if this repeats, \
                         remove the sending member and add it again"
                    );
                }
            }
            Note::TransferAborted { to } => tracing::warn!(
                keyspace = self.keyspace(group),
                "transferee-member-id" = %to,
                "leadership transfer failed"
            ),
            Note::SnapshotNeeded { peer, next } => tracing::info!(
                keyspace = self.keyspace(group),
                "remote-peer-id" = %peer,
                "next-index" = next.0,
                "a follower needs log entries that were already compacted; sending it a snapshot"
            ),
            _ => tracing::debug!(group = group.0, note = ?note, "raft"),
        }
    }

    /// Logs that a group's replicas hold different data.
    pub fn difference(&self, group: GroupId, found: &HashMismatch) {
        tracing::error!(
            keyspace = self.keyspace(group),
            index = found.index.0,
            hashes = ?found.hashes,
            "corrupted-members" = ?found.wrong,
            "found hash mismatch: members hold different data. Remove each member listed in \
             corrupted-members and add it again, but keep its data directory: it is the intact one \
             if the others were started on old copies. Then run `etcdctl alarm disarm` to clear \
             the CORRUPT alarm"
        );
    }

    /// Logs a warning if an fdatasync of the WAL was slow.
    pub fn synced(&self, took: Duration) {
        if took > SLOW_SYNC
            && let Some(LogPermit { left_out }) = self.slow_syncs.record(self.clock.now())
        {
            tracing::warn!(
                ?took,
                "expected-duration" = ?SLOW_SYNC,
                "left-out" = left_out,
                "slow fdatasync"
            );
        }
    }

    /// Logs a disk operation while it runs, because it may never end.
    fn disk_stalled(&self, file: Resource) {
        let throttle = if file == Resource::Wal { &self.wal_stalls } else { &self.store_stalls };
        if let Some(LogPermit { left_out }) = throttle.record(self.clock.now()) {
            tracing::warn!(
                "local-member-id" = %self.node,
                file = file.label(),
                "left-out" = left_out,
                "a disk has stalled"
            );
        }
    }

    /// Logs a warning if the round trip to a peer was slow or its clock has drifted. Called about
    /// once a second per peer.
    pub fn round_trip(&self, peer: NodeId, took: Duration, clock_apart: Duration) {
        let now = self.clock.now();
        if clock_apart > CLOCK_DRIFT_MAX + took / 2
            && let Some(LogPermit { left_out }) = self.clocks.record(now)
        {
            tracing::warn!(
                "remote-peer-id" = %peer,
                "clock-drift" = ?clock_apart,
                rtt = ?took,
                "left-out" = left_out,
                "prober found high clock drift"
            );
        }
        if took > self.expected.round_trip
            && let Some(LogPermit { left_out }) = self.round_trips.record(now)
        {
            tracing::warn!(
                "remote-peer-id" = %peer,
                rtt = ?took,
                "expected-duration" = ?self.expected.round_trip,
                "left-out" = left_out,
                "high round trip time to a remote peer: the round trip took longer than \
                 --heartbeat-interval"
            );
        }
    }

    /// Logs that the leader's heartbeats were late: `since` has passed since the previous ones,
    /// although they are due every `interval`.
    pub fn heartbeat_late(&self, interval: Duration, since: Duration) {
        if let Some(LogPermit { left_out }) = self.late_heartbeats.record(self.clock.now()) {
            tracing::warn!(
                "heartbeat-interval" = ?interval,
                "expected-duration" = ?(2 * interval),
                "exceeded-duration" = ?since.saturating_sub(2 * interval),
                "left-out" = left_out,
                "leader failed to send out heartbeat on time; took too long, leader is overloaded \
                 likely from slow disk"
            );
        }
    }

    /// Logs a warning if an apply job was slow, and returns whether it was. Jobs are timed as a
    /// whole, so the warning names the largest request as the likely cause.
    pub fn applied(&self, job: &ApplyJob, took: Duration) -> bool {
        if took <= self.expected.apply {
            return false;
        }
        if let Some(LogPermit { left_out }) = self.slow_applies.record(self.clock.now()) {
            let commands = job.entries.iter().filter(|entry| entry.kind == EntryKind::Command);
            let proposals = commands.flat_map(|entry| command_batch::proposals(&entry.data));
            let largest = proposals.max_by_key(|data| data.len());
            let counts = job.entries.iter().map(|entry| command_batch::count(&entry.data));
            let proposal = largest.as_ref().and_then(|data| decode_proposal(data).ok());
            let origin = proposal.as_ref().and_then(|proposal| proposal.origin.as_ref());
            let who = Who::of(origin.map(|origin| &origin.author));
            tracing::warn!(
                ?took,
                "expected-duration" = ?self.expected.apply,
                keyspace = self.keyspace(job.group),
                user = who.user,
                remote = who.remote,
                prefix = "",
                request = proposal.map(|proposal| summary::command(&proposal.command)),
                "request-size" = largest.map(|data| data.len()),
                requests = counts.sum::<usize>(),
                "left-out" = left_out,
                "apply request took too long"
            );
        }
        true
    }

    /// Returns the time after which a command is reported while it is still being applied.
    pub(crate) fn long_command(&self) -> Duration {
        self.expected.apply.saturating_mul(10)
    }

    /// Logs a warning if a read was slow. `request` describes the read, and is called only if the
    /// warning is logged.
    pub fn read(
        &self,
        (group, author): (GroupId, Option<&Author>),
        prefix: &'static str,
        took: Duration,
        request: impl FnOnce() -> String,
    ) {
        if took > self.expected.apply
            && let Some(LogPermit { left_out }) = self.slow_reads.record(self.clock.now())
        {
            let who = Who::of(author);
            tracing::warn!(
                ?took,
                "expected-duration" = ?self.expected.apply,
                keyspace = self.keyspace(group),
                user = who.user,
                remote = who.remote,
                prefix,
                request = request(),
                "left-out" = left_out,
                "apply request took too long"
            );
        }
    }

    /// Logs a warning if a unary request was slow. `took` is the client's latency without the
    /// network round trip.
    pub fn request(
        &self,
        (group, author): (GroupId, Option<&Author>),
        path: &'static str,
        took: Duration,
        key: Option<&Bytes>,
    ) {
        if took > self.expected.request
            && let Some(LogPermit { left_out }) = self.slow_requests.record(self.clock.now())
        {
            let who = Who::of(author);
            tracing::warn!(
                "time spent" = ?took,
                "expected-duration" = ?self.expected.request,
                keyspace = self.keyspace(group),
                user = who.user,
                remote = who.remote,
                "response type" = path,
                "request content" = key.map(|key| summary::range(&KeyRange::single(key.clone()))),
                "left-out" = left_out,
                "request stats"
            );
        }
    }

    /// Logs that a Raft snapshot is ready to be sent to a follower.
    pub fn snapshot_offered(&self, group: GroupId, to: NodeId, meta: &SnapshotMeta) {
        tracing::info!(
            keyspace = self.keyspace(group),
            from = %self.node,
            to = %to,
            "snapshot-index" = meta.index.0,
            "snapshot-term" = meta.term.0,
            "sending merged snapshot"
        );
    }
    /// Logs that sending a Raft snapshot has finished or failed.
    pub fn snapshot_sent(&self, group: GroupId, to: NodeId, took: Duration, is_ok: bool) {
        let keyspace = self.keyspace(group);
        if is_ok {
            tracing::info!(keyspace, from = %self.node, to = %to, ?took, "sent merged snapshot");
        } else {
            tracing::warn!(keyspace, from = %self.node, to = %to, ?took, "failed to send a snapshot");
        }
    }
    /// Logs that receiving a Raft snapshot has finished or failed.
    pub fn snapshot_received(&self, group: GroupId, from: NodeId, took: Duration, is_ok: bool) {
        let keyspace = self.keyspace(group);
        if is_ok {
            tracing::info!(
                keyspace,
                "local-member-id" = %self.node,
                "remote-snapshot-sender-id" = %from,
                "download-took" = ?took,
                "received and saved database snapshot"
            );
        } else {
            tracing::warn!(
                keyspace,
                "remote-snapshot-sender-id" = %from,
                ?took,
                "failed to receive a snapshot; this member will request the snapshot again"
            );
        }
    }
    /// Logs that a fetched Raft snapshot has replaced this member's state.
    pub fn snapshot_applied(&self, group: GroupId, meta: &SnapshotMeta) {
        tracing::info!(
            keyspace = self.keyspace(group),
            "incoming-leader-snapshot-index" = meta.index.0,
            "incoming-leader-snapshot-term" = meta.term.0,
            "applied snapshot"
        );
    }

    /// Logs that a compaction has removed all of its obsolete versions.
    pub fn log_compaction(&self, done: &Compacted) {
        let (file, in_use) = (done.pressure.file_bytes, done.pressure.in_use_bytes);
        tracing::info!(
            keyspace = self.keyspace(done.group),
            "compact-revision" = done.target,
            took = ?Duration::from_millis(done.took_ms),
            "removed-versions" = done.removed,
            "current-db-size-bytes" = file,
            "current-db-size" = bytes(file),
            "current-db-size-in-use-bytes" = in_use,
            "current-db-size-in-use" = bytes(in_use),
            "finished scheduled compaction"
        );
    }

    /// Logs the start of a defragmentation.
    pub fn defragment_started(&self, path: &Path, sizes: Sizes) {
        tracing::info!(
            path = %path.display(),
            "current-db-size-bytes" = sizes.file_bytes,
            "current-db-size-in-use-bytes" = sizes.in_use_bytes,
            "defragmenting"
        );
    }

    /// Logs the end of a defragmentation.
    pub fn defragmented(&self, path: &Path, done: &Defragmented, took: Duration) {
        let Defragmented { before, after, asked } = done;
        tracing::info!(
            path = %path.display(),
            "current-db-size-bytes-diff" = after.file_bytes as i64 - before.file_bytes as i64,
            "current-db-size-bytes" = after.file_bytes,
            "current-db-size-in-use-bytes-diff" =
                after.in_use_bytes as i64 - before.in_use_bytes as i64,
            "current-db-size-in-use-bytes" = after.in_use_bytes,
            took_ms = took.as_millis() as u64,
            asked,
            "finished defragmenting directory"
        );
    }
}

/// Formats a byte count in decimal units, as etcd and its tools do: `1.0 kB`, `29 kB`.
pub fn bytes(count: u64) -> String {
    let (mut value, mut unit) = (count as f64, "B");
    for larger in ["kB", "MB", "GB", "TB"] {
        if value < 999.5 {
            break;
        }
        (value, unit) = (value / 1000.0, larger);
    }
    let decimals = usize::from(unit != "B" && value < 9.95);
    format!("{value:.decimals$} {unit}")
}

impl EventLogger {
    /// Logs the start or end of an automatic compaction.
    pub fn auto_compaction(&self, group: GroupId, progress: Progress) {
        let (revision, took_ms) = (progress.revision, progress.took_ms);
        tracing::info!(keyspace = self.keyspace(group), revision, took_ms, "{progress}");
    }
}

#[cfg(test)]
mod tests {
    use super::bytes;

    #[test]
    fn sizes_are_spelt_as_in_etcd() {
        let spelt = [0, 999, 1_000, 28_672, 2_147_483_648, 20_480_000].map(bytes);
        assert_eq!(spelt, ["0 B", "999 B", "1.0 kB", "29 kB", "2.1 GB", "20 MB"]);
    }
}
