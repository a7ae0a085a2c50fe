//! The metrics that a member's tasks record for `/metrics`. Names, types and labels match etcd's,
//! so that etcd dashboards and alerts work. For that reason, several `*_total` metrics are gauges,
//! as they are in etcd.
//!
//! Recording a value updates an atomic or takes a short lock. The `text` module formats the values
//! on each scrape. No logic depends on the metrics, and `kv` and the engine do not use them.

mod recent;
pub(crate) mod refusals;
mod text;

pub use quorate_engine::metrics::{Histogram, Page, Type};
pub(crate) use recent::SLOW_FSYNC;
pub(crate) use text::{write_disk_stalls, write_outage, write_verdicts};

use quorate_engine::apply::reports::Causes;
use quorate_engine::core::full_disk::DiskReport;
use quorate_engine::io::Mono;
use quorate_engine::runtime::shared::lock;
use quorate_kv::AppliedBatch;
use quorate_kv::types::reply::{EventKind, LeaseChange};
use quorate_kv::types::{GroupId, NodeId};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The counters, gauges and histograms of one member.
#[derive(Debug)]
pub struct Metrics {
    /// Duration of each fdatasync of the WAL.
    pub wal_fsync: Histogram,
    /// Duration of each write to the WAL, excluding the sync.
    pub wal_write: Histogram,
    pub wal_bytes: AtomicU64,
    /// Time to write and sync each chunk of a checkpoint.
    pub backend_commit: Histogram,
    /// Duration of each requested defragmentation.
    pub defragment: Histogram,
    /// 1 while a requested defragmentation is running.
    pub defragments: AtomicU64,
    /// When the oldest entry that is not yet checkpointed to the store file was applied.
    behind_since: Mutex<Option<Mono>>,
    disk_report: Mutex<DiskReport>,
    pub proposals_failed: AtomicU64,
    pub slow_applies: AtomicU64,
    /// Number of ticks on the leader that were so late that followers may have missed a heartbeat.
    pub late_heartbeats: AtomicU64,
    pub awake_groups: AtomicU64,
    pub folds: AtomicU64,
    saved: Mutex<Causes>,
    pub slow_read_indexes: AtomicU64,
    pub read_indexes_failed: AtomicU64,
    pub leases_renewed: AtomicU64,
    /// Number of key versions that compactions have removed.
    pub versions_compacted: AtomicU64,
    /// The Unix time in seconds at which the last compaction finished.
    pub compacted_at: AtomicU64,
    /// 1 while this member is loading a Raft snapshot of any keyspace, otherwise 0.
    pub snapshot_applies: AtomicU64,
    pub(crate) recent: Mutex<recent::Recent>,
    applied: Mutex<ApplyTotals>,
    peers: Mutex<BTreeMap<NodeId, PeerMetrics>>,
}

/// Cumulative statistics of applied entries.
#[derive(Debug)]
struct ApplyTotals {
    /// Apply durations by operation and success.
    durations: BTreeMap<(&'static str, bool), Histogram>,
    puts: u64,
    put_bytes: u64,
    deletes: u64,
    /// Number of revisions with more than one change.
    txns: u64,
    leases_granted: u64,
    leases_revoked: u64,
    leases_expired: u64,
    lease_ttls: Histogram,
}

/// The metrics for one peer.
#[derive(Debug)]
struct PeerMetrics {
    round_trips: Histogram,
    disconnected: u64,
    snapshots_sent: Snapshots,
    snapshots_received: Snapshots,
}

impl Default for PeerMetrics {
    fn default() -> PeerMetrics {
        PeerMetrics {
            round_trips: Histogram::new(0.0001, 16),
            disconnected: 0,
            snapshots_sent: Snapshots::default(),
            snapshots_received: Snapshots::default(),
        }
    }
}

/// Metrics of the Raft snapshots sent to, or received from, one peer.
#[derive(Debug)]
struct Snapshots {
    /// The start time of each transfer in progress.
    under_way: BTreeMap<GroupId, Mono>,
    succeeded: u64,
    failed: u64,
    durations: Histogram,
}

impl Default for Snapshots {
    fn default() -> Snapshots {
        Snapshots {
            under_way: BTreeMap::new(),
            succeeded: 0,
            failed: 0,
            durations: Histogram::new(0.1, 10),
        }
    }
}

impl Snapshots {
    fn begin(&mut self, group: GroupId, now: Mono) {
        self.under_way.insert(group, now);
    }
    /// Records the end of a transfer and returns its duration, or `None` if no transfer was in
    /// progress.
    fn end(&mut self, group: GroupId, now: Mono, is_ok: bool) -> Option<Duration> {
        let took = now.since(self.under_way.remove(&group)?);
        if is_ok {
            self.succeeded += 1;
            self.durations.observe(took);
        } else {
            self.failed += 1;
        }
        Some(took)
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            wal_fsync: Histogram::new(0.001, 14),
            wal_write: Histogram::new(0.001, 14),
            wal_bytes: AtomicU64::new(0),
            backend_commit: Histogram::new(0.001, 14),
            defragment: Histogram::new(0.1, 13),
            defragments: AtomicU64::new(0),
            behind_since: Mutex::default(),
            disk_report: Mutex::default(),
            proposals_failed: AtomicU64::new(0),
            slow_applies: AtomicU64::new(0),
            late_heartbeats: AtomicU64::new(0),
            awake_groups: AtomicU64::new(0),
            folds: AtomicU64::new(0),
            saved: Mutex::default(),
            slow_read_indexes: AtomicU64::new(0),
            read_indexes_failed: AtomicU64::new(0),
            leases_renewed: AtomicU64::new(0),
            versions_compacted: AtomicU64::new(0),
            compacted_at: AtomicU64::new(0),
            snapshot_applies: AtomicU64::new(0),
            applied: Mutex::new(ApplyTotals {
                durations: BTreeMap::new(),
                puts: 0,
                put_bytes: 0,
                deletes: 0,
                txns: 0,
                leases_granted: 0,
                leases_revoked: 0,
                leases_expired: 0,
                lease_ttls: Histogram::new(1.0, 24),
            }),
            peers: Mutex::default(),
            recent: Mutex::default(),
        }
    }
}

/// Threshold for counting a read-index request as slow. etcd retries the request after this time.
/// Here it only feeds the counter, and the request continues.
const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

impl Metrics {
    /// Counts the bytes that a checkpoint wrote, separately for each cause: requests, compaction
    /// and defragmentation.
    pub fn count_checkpoint_bytes(&self, written: Causes) {
        let mut totals = lock(&self.saved);
        totals.requests += written.requests;
        totals.compaction += written.compaction;
        totals.defragmentation += written.defragmentation;
    }

    /// Stores the disk report and returns the previous one.
    pub fn set_disk(&self, report: DiskReport) -> DiskReport {
        std::mem::replace(&mut lock(&self.disk_report), report)
    }

    /// Returns the latest disk report.
    pub fn disk_report(&self) -> DiskReport {
        *lock(&self.disk_report)
    }

    /// Records the time at which the store file began to lag: when the oldest entry that it lacks
    /// was applied. `None` means that all applied entries are checkpointed.
    pub fn set_file_behind_since(&self, since: Option<Mono>) {
        *lock(&self.behind_since) = since;
    }

    /// Adds to `page` the gauge for how long the oldest applied write has been waiting for a
    /// checkpoint.
    pub fn file_age(&self, page: &mut Page, now: Mono) {
        let age = lock(&self.behind_since).map_or(Duration::ZERO, |since| now.since(since));
        page.one(
            "quorate_store_file_age_seconds",
            Type::Gauge,
            "Age of the oldest write that has been applied but not yet flushed to the store \
             file; 0 if there is none.",
            age.as_secs_f64(),
        );
    }

    /// Records an apply job. Its duration is divided equally among its commands.
    pub fn count_batch(&self, batch: &AppliedBatch, took: Duration) {
        let mut totals = lock(&self.applied);
        let commands: u32 = batch.commands.iter().map(|&(_, _, count)| count).sum();
        for &(name, is_ok, count) in &batch.commands {
            totals
                .durations
                .entry((name, is_ok))
                .or_insert_with(|| Histogram::new(0.0001, 20))
                .observe_times(took / commands.max(1), u64::from(count));
        }
        // Do not count the contents of an installed snapshot as writes.
        if batch.replaced.is_some() {
            return;
        }
        for (_, events) in &batch.changes.events.events {
            totals.txns += u64::from(events.len() > 1);
            for event in events {
                match event.kind {
                    EventKind::Put => {
                        totals.puts += 1;
                        totals.put_bytes += (event.kv.key.len() + event.kv.value.len()) as u64;
                    }
                    EventKind::Delete => totals.deletes += 1,
                }
            }
        }
        for change in &batch.changes.lease_changes {
            match change {
                LeaseChange::Granted { ttl_seconds, .. } => {
                    totals.leases_granted += 1;
                    let ttl = Duration::from_secs(u64::try_from(*ttl_seconds).unwrap_or(0));
                    totals.lease_ttls.observe(ttl);
                }
                LeaseChange::Revoked { .. } => totals.leases_revoked += 1,
                LeaseChange::Checkpoint { .. } | LeaseChange::HasSource(_) => {}
            }
        }
    }

    /// Counts leases that have expired. As in etcd, only their keyspace's leader does so.
    pub(crate) fn count_expired_leases(&self, count: u64) {
        lock(&self.applied).leases_expired += count;
    }

    /// Records the duration and result of a read-index request.
    pub fn read_index(&self, took: Duration, is_ok: bool) {
        if !is_ok {
            self.read_indexes_failed.fetch_add(1, Ordering::Relaxed);
        }
        if took > SLOW_READ_INDEX {
            self.slow_read_indexes.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn peer(&self, peer: NodeId, change: impl FnOnce(&mut PeerMetrics)) {
        change(lock(&self.peers).entry(peer).or_default());
    }
    /// Records a round-trip time to a peer.
    pub fn round_trip(&self, peer: NodeId, took: Duration) {
        self.peer(peer, |peer| peer.round_trips.observe(took));
    }
    /// Counts a lost connection to a peer.
    pub fn disconnected(&self, peer: NodeId) {
        self.peer(peer, |peer| peer.disconnected += 1);
        lock(&self.recent).forget(peer);
    }
    /// Drops the metrics of a removed member, as etcd does.
    pub fn forget(&self, peer: NodeId) {
        lock(&self.recent).forget(peer);
        let mut peers = lock(&self.peers);
        peers.remove(&peer);
        self.update_snapshot_applies(&peers);
    }

    /// Records the start of sending a Raft snapshot.
    pub fn snapshot_send_begun(&self, group: GroupId, to: NodeId, now: Mono) {
        self.peer(to, |peer| peer.snapshots_sent.begin(group, now));
    }
    /// Records that sending a Raft snapshot has finished or failed. Returns its duration, or `None`
    /// if the end was already recorded.
    pub fn snapshot_send_ended(
        &self,
        group: GroupId,
        to: NodeId,
        now: Mono,
        is_ok: bool,
    ) -> Option<Duration> {
        lock(&self.peers).entry(to).or_default().snapshots_sent.end(group, now, is_ok)
    }
    /// Records the start of receiving a Raft snapshot.
    pub fn snapshot_receive_begun(&self, group: GroupId, from: NodeId, now: Mono) {
        let mut peers = lock(&self.peers);
        peers.entry(from).or_default().snapshots_received.begin(group, now);
        self.update_snapshot_applies(&peers);
    }
    /// Records that receiving the group's Raft snapshot has finished or failed. Returns the sender
    /// and the duration, if a transfer was in progress. A group receives only one snapshot at a
    /// time.
    pub fn snapshot_receive_ended(
        &self,
        group: GroupId,
        now: Mono,
        is_ok: bool,
    ) -> Option<(NodeId, Duration)> {
        let mut peers = lock(&self.peers);
        let ended = peers.iter_mut().filter_map(|(&id, peer)| {
            peer.snapshots_received.end(group, now, is_ok).map(|took| (id, took))
        });
        let ended = ended.last();
        self.update_snapshot_applies(&peers);
        ended
    }

    /// Sets the `snapshot_applies` gauge to 1 if any Raft snapshot is being received, and to 0
    /// otherwise. Receiving and applying are the same phase, because each chunk is loaded as it
    /// arrives.
    fn update_snapshot_applies(&self, peers: &BTreeMap<NodeId, PeerMetrics>) {
        let is_loading = peers.values().any(|peer| !peer.snapshots_received.under_way.is_empty());
        self.snapshot_applies.store(u64::from(is_loading), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_apply_gauge_is_one_while_any_snapshot_is_loaded() {
        let (metrics, now) = (Metrics::default(), Mono::default());
        let gauge = || metrics.snapshot_applies.load(Ordering::Relaxed);
        metrics.snapshot_send_begun(GroupId(1), NodeId(7), now);
        assert_eq!(gauge(), 0, "sending a snapshot does not count");

        metrics.snapshot_receive_begun(GroupId(2), NodeId(7), now);
        // A new leader (member 8) restarts group 2's transfer. That transfer has now begun twice,
        // but it ends only once.
        metrics.snapshot_receive_begun(GroupId(2), NodeId(8), now);
        metrics.snapshot_receive_begun(GroupId(3), NodeId(8), now);
        assert_eq!(gauge(), 1);
        metrics.snapshot_receive_ended(GroupId(2), now, true);
        assert_eq!(gauge(), 1);
        metrics.snapshot_receive_ended(GroupId(3), now, false);
        assert_eq!(gauge(), 0);

        metrics.snapshot_receive_begun(GroupId(2), NodeId(7), now);
        metrics.forget(NodeId(7));
        assert_eq!(gauge(), 0, "the sender was removed");
    }
}
