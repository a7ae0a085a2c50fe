//! The checkers of the engine's invariants, which `invariants` lists.
//!
//! Every tier shows each [`Step`](quorate_engine::witness::Step) of its members to one [`Checkers`], so
//! an invariant holds in whichever tier reaches its code. `steps` passes each step on. `kit::raft` checks
//! Raft's safety, `early` the conditions that keep a member from doing harm, and `monitors` the decisions
//! of one process.

pub mod early;
pub mod grace_periods;
pub mod invariants;
pub mod monitors;
pub mod older_checkpoint;
pub mod steps;

use crate::kit::raft::Safety;
use crate::timed::TimeChecker;
use early::EarlyCheckers;
use grace_periods::GracePeriods;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::types::{GroupId, Incarnation, LogIndex, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What the checkers know of one cluster's history.
pub struct Checkers {
    pub safety: Safety,
    pub early: EarlyCheckers,
    pub(crate) grace_periods: GracePeriods,
    /// The root group's state after each entry that has changed it, with the first member that had it.
    pub(crate) roots: BTreeMap<LogIndex, (Arc<ClusterState>, NodeId)>,
    /// The machine of each member that has started.
    pub(crate) machines: BTreeMap<NodeId, usize>,
    /// Until when each member has lacked disk space, by its own reports. That is `u64::MAX` while it does.
    pub(crate) short_of_space: BTreeMap<usize, u64>,
    /// When a member last had so little free space that it may refuse a large deletion.
    pub(crate) nearly_full_us: Option<u64>,
    /// The replicas whose imported state is not durable yet.
    pub(crate) unsaved_imports: BTreeSet<(GroupId, NodeId)>,
    /// How often each voter has voted for each candidate.
    pub votes: BTreeMap<(NodeId, NodeId), u64>,
    /// When each replica last reported its leader as missing.
    pub(crate) missed_us: BTreeMap<(GroupId, NodeId), u64>,
    /// When a leader last began a transfer, and when each group's was last postponed after a failure.
    pub(crate) transfer_us: u64,
    pub(crate) failed_transfer_us: BTreeMap<GroupId, u64>,
    /// Counts the new entries and the steps of maintenance, each of which occupies a WAL.
    pub wal_uses: u64,
    /// The newest entry of each group that any member has written.
    pub(crate) newest_written: BTreeMap<GroupId, (Term, LogIndex)>,
    /// When a WAL last began a batch without entries, as it does for a commit index or a trim.
    pub bare_batch_us: u64,
    /// Counts the batches that a WAL has synced more than once.
    pub(crate) repeated_syncs: u64,
    /// Only a timed run has this.
    pub time: Option<TimeChecker>,
}

impl Checkers {
    /// A group that `safety` does not know begins where the first member that starts with it is.
    pub fn new(safety: Safety, drift_ppm: u64) -> Checkers {
        Checkers {
            safety,
            early: EarlyCheckers::default(),
            grace_periods: GracePeriods::new(drift_ppm),
            roots: BTreeMap::new(),
            machines: BTreeMap::new(),
            short_of_space: BTreeMap::new(),
            nearly_full_us: None,
            unsaved_imports: BTreeSet::new(),
            votes: BTreeMap::new(),
            missed_us: BTreeMap::new(),
            transfer_us: 0,
            failed_transfer_us: BTreeMap::new(),
            wal_uses: 0,
            newest_written: BTreeMap::new(),
            bare_batch_us: 0,
            repeated_syncs: 0,
            time: None,
        }
    }

    /// Returns until when member `m` has lacked disk space.
    pub(crate) fn short_of_space_until_us(&self, m: usize) -> Option<u64> {
        self.short_of_space.get(&m).copied()
    }

    /// Returns until when any member has had reason to refuse a write for lack of disk space.
    pub fn full_disk_until_us(&self) -> Option<u64> {
        self.short_of_space.values().copied().chain(self.nearly_full_us).max()
    }

    pub(crate) fn on_space_report(&mut self, now_us: u64, m: usize, is_short: bool) {
        if is_short {
            self.short_of_space.insert(m, u64::MAX);
        } else if let Some(until_us) = self.short_of_space.get_mut(&m) {
            *until_us = now_us.min(*until_us);
        }
    }

    /// Forgets what a forced new cluster may contradict without a log entry.
    pub fn on_new_cluster(&mut self, survivor: NodeId) {
        // The lost members may have begun terms, and committed entries, that the new cluster does not have.
        self.safety.forget_terms_unknown_to(survivor);
        self.early = EarlyCheckers::default();
        self.roots.clear();
    }

    /// Returns a log index of the root group by which the cluster had recorded `incarnation` as the
    /// ID of member `node`'s data directory.
    pub fn bound_at(&self, node: NodeId, incarnation: Incarnation) -> Option<LogIndex> {
        let binds = |root: &ClusterState| {
            root.members.get(&node).is_some_and(|m| m.incarnation == Some(incarnation))
        };
        self.roots.iter().find(|(_, (root, _))| binds(root)).map(|(index, _)| *index)
    }
}
