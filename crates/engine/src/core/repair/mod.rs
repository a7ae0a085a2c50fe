//! Decides how to replace damaged data, and reports the member's `RepairStatus`. The module
//! `crate::repair` has an overview.
//!
//! `log` and `store` try the cheap remedies. If those cannot work, `resync` asks for a snapshot, and
//! `range_resync` combines one from the ranges that `range_offers` supplies on each member.

mod entry_requests;
mod failures;
mod imports;
mod log;
mod range_offers;
mod range_resync;
mod resync;
mod scrub;
mod store;

pub use entry_requests::{answer_entry_request, send_entries};
pub use range_resync::Refusal;

use super::decision::Decisions;
use super::facts::Facts;
use super::group_state::GroupState;
use crate::repair::{RepairEvent, RepairStatus, WalRepairJob};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use quorate_storage::wal::DamagedEntry;
use std::collections::BTreeSet;

/// The state of all repairs.
#[derive(Debug)]
pub struct Repair {
    pub log: log::LogRepair,
    pub store: store::StoreRepair,
    pub failures: failures::Failures,
    pub imports: imports::Imports,
    pub resyncs: resync::Resyncs,
    pub ranges: range_resync::RangeResyncs,
    pub pauses: range_offers::Pauses,
    pub scrubber: scrub::Scrubber,
    reported: RepairStatus,
    wal_format: u32,
}

/// The replica that a repair is about.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    pub state: &'a GroupState,
    /// Whether it is fetching a snapshot, for whatever reason.
    pub is_fetching: bool,
}

/// Returns the time after which an unanswered request to a peer is repeated.
fn retry_ms(facts: &Facts) -> u64 {
    (facts.election_ms() / 4).max(facts.config.tick_ms)
}

impl Repair {
    /// Creates the repair state. `origin` is the number from which requests for log entries are
    /// numbered, and must differ after every restart. `damaged` holds the log entries that WAL
    /// recovery has found damaged.
    pub fn new(origin: u64, damaged: Vec<DamagedEntry>) -> Repair {
        Repair {
            log: log::LogRepair::new(origin, damaged),
            store: Default::default(),
            failures: Default::default(),
            imports: Default::default(),
            resyncs: Default::default(),
            ranges: Default::default(),
            pauses: Default::default(),
            scrubber: Default::default(),
            reported: RepairStatus::default(),
            wal_format: ClusterVersion::V1.wal_format(),
        }
    }

    pub fn has_damage(&self) -> bool {
        !self.log.groups().is_empty() || !self.store.groups().is_empty()
    }

    /// Forgets a group that this member no longer hosts.
    pub fn forget(&mut self, group: GroupId, out: &mut Decisions) {
        self.failures.forget(group, out);
        self.imports.end(group, Err("the group was deleted"));
        self.log.forget(group);
        self.store.forget(group);
        self.resyncs.forget(group);
        self.ranges.forget(group);
        self.pauses.forget(group);
    }

    /// Lets the WAL's format follow the cluster version, which rules out a rollback to the releases that
    /// cannot read it.
    pub fn follow_cluster_version(&mut self, facts: &Facts, out: &mut Decisions) {
        let format = facts.cluster.version.wal_format();
        if self.wal_format < format {
            self.wal_format = format;
            out.on_wal_worker(WalRepairJob::RaiseFormat(format));
        }
    }

    fn damaged_groups(&self) -> BTreeSet<GroupId> {
        self.log.groups().into_iter().chain(self.store.groups()).collect()
    }

    /// Returns the groups for `review_resync`.
    pub fn groups_to_resync(&self) -> BTreeSet<GroupId> {
        let mut groups = self.damaged_groups();
        groups.extend(self.resyncs.groups().chain(self.failures.groups_to_resync()));
        groups
    }

    /// Returns the damage that this member knows of, and what it has repaired.
    pub fn status(&self, facts: &Facts) -> RepairStatus {
        let replicas = self.log.groups().into_iter().filter_map(|group| facts.host.replica(group));
        let damaged_entries =
            replicas.map(|replica| replica.damaged_from(LogIndex::ZERO).count() as u64);

        RepairStatus {
            damaged_entries: damaged_entries.sum(),
            damaged_pages: self.store.damaged_pages(),
            damaged_groups: self.damaged_groups().into_iter().collect(),
            entries_repaired: self.log.entries_repaired(),
            entries_discarded: self.log.entries_discarded(),
            pages_repaired: self.store.pages_repaired(),
            snapshots_installed: self.resyncs.snapshots_installed(),
            structures_rebuilt: self.scrubber.structures_rebuilt(),
            scrub: self.scrubber.status(),
        }
    }

    /// Reports the status if it has changed.
    pub fn report(&mut self, facts: &Facts, out: &mut Decisions) {
        let status = self.status(facts);
        if status != self.reported {
            self.reported = status.clone();
            out.report_repair(RepairEvent::Status(Box::new(status)));
        }
    }

    /// Returns what the group needs of a snapshot.
    fn need(&self, facts: &Facts, group: &GroupState) -> resync::Need {
        let id = group.id();

        let request =
            crate::repair::RepairMessage::SnapshotRequest { group: id, at_least: LogIndex::ZERO };
        let mut sources = facts.other_replicas(group);
        sources.retain(|id| facts.is_connected(*id) && facts.may_send_repair(*id, &request));
        // One that does not work is asked last, because it may still have the only intact copy.
        sources.sort_by_key(|id| !facts.works(*id));

        // If some peers work, the repair does not wait until the others too have failed to rebuild a
        // damaged leaf. They may never answer.
        let awaited = match sources.partition_point(|id| facts.works(*id)) {
            0 => &sources[..],
            working => &sources[..working],
        };

        let is_quarantined = self.store.quarantined_since_ms(id).is_some();
        let trimmed = self.log.trimmed_by_peer(id);
        let lacks_entry = trimmed.is_some_and(|index| is_quarantined || index > group.applied);
        if lacks_entry {
            probe("repair/trimmed-entry-needs-snapshot");
        }
        if !lacks_entry && !self.store.needs_snapshot(id, awaited) {
            // Only the leader knows whether its state is in doubt.
            let is_discarded = self.failures.needs_snapshot(id);
            sources.retain(|source| is_discarded && *source == group.leader());
        }

        let at_least =
            facts.replica(id).handed_out().max(group.applied).max(trimmed.unwrap_or_default());
        resync::Need { sources, at_least, is_quarantined }
    }

    /// Takes the next step for a group that may need a whole snapshot. Returns whether the replica could
    /// install one now, and has no prospect of one.
    pub fn review_resync(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        out: &mut Decisions,
    ) -> bool {
        let need = self.need(facts, subject.state);
        self.resyncs.review(facts, subject, &need, out)
    }

    /// Takes the next step in combining a snapshot from ranges. Carry out the decisions of `review_resync`
    /// first, because a replica that resumes hands out more entries, which the snapshot must cover.
    pub fn review_ranges(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        may_begin: bool,
        out: &mut Decisions,
    ) {
        let group = subject.state.id();
        if self.resyncs.is_fetching(group) {
            return;
        }

        let need = self.need(facts, subject.state);
        if let Some(round) = self.ranges.review(facts, group, &need, may_begin, out) {
            self.end_round(facts, subject, round, out);
        }
    }

    /// Offers Raft the peer's snapshot, if it can repair the group.
    pub fn on_snapshot_offer(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        from: NodeId,
        meta: quorate_raft::types::message::SnapshotMeta,
        out: &mut Decisions,
    ) -> bool {
        let need = self.need(facts, subject.state);
        self.resyncs.on_offer(facts, subject, &need, (from, meta), out)
    }

    pub fn on_range_offer(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        from: NodeId,
        offer: crate::repair::RangeOffer,
        out: &mut Decisions,
    ) {
        if let Some(round) = self.ranges.on_offer(facts, from, offer, out) {
            self.end_round(facts, subject, round, out);
        }
    }

    /// Starts to fetch from the largest set of matching offers, and lets the replicas resume.
    fn end_round(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        round: range_resync::Round,
        out: &mut Decisions,
    ) {
        let group = subject.state.id();
        if let Some((transfer, meta)) = round.combine(facts.node())
            && self.on_snapshot_offer(facts, subject, transfer.sender(), meta, out)
        {
            self.ranges.propose(group, transfer);
        }
        round.release(group, out);
    }

    /// Handles Raft's answer to `Decision::Restore`.
    pub fn on_restore(
        &mut self,
        group: GroupId,
        from: NodeId,
        is_accepted: bool,
        out: &mut Decisions,
    ) {
        self.resyncs.on_restore(group, from, is_accepted, out);
        self.ranges.on_restore(group, is_accepted);
    }

    /// Records that the group's snapshot fetch has ended. Installing a snapshot replaces the
    /// group's damaged B-trees, even if the leader sent the snapshot for a reason other than
    /// repair.
    pub fn on_fetch_ended(
        &mut self,
        facts: &Facts,
        group: GroupId,
        is_installed: bool,
        out: &mut Decisions,
    ) {
        self.resyncs.on_fetch_ended(facts, group, is_installed);
        self.ranges.on_fetch_ended(facts, group);
        self.failures.on_fetch_ended(group, out);
        if is_installed {
            self.store.on_trees_replaced(group, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::decision::Decision;
    use crate::core::testing::{
        GROUP, MEMBERS, add_follower, assert_decided, cluster_mut, facts, group_led_by,
    };
    use crate::effects::jobs::WalJob;

    #[test]
    fn a_snapshot_is_asked_only_of_peers_that_can_answer_and_must_cover_what_was_handed_out() {
        let mut facts = facts();
        add_follower(&mut facts, GROUP, 10);
        let group = GroupState { applied: LogIndex(8), ..group_led_by(MEMBERS[1]) };
        let mut repair = Repair::new(1, Vec::new());
        assert_eq!(repair.need(&facts, &group).sources, [], "nothing is damaged");

        repair.store.on_quarantined(&facts, GROUP, false, &mut Decisions::default());
        let need = repair.need(&facts, &group);
        assert_eq!(need.sources, MEMBERS[1..]);
        assert_eq!(need.at_least, LogIndex(10));

        facts.peers.set_connected(MEMBERS[1], false, 0);
        assert_eq!(repair.need(&facts, &group).sources, [MEMBERS[2]]);

        cluster_mut(&mut facts).version = ClusterVersion::V1;
        facts.peers.set_supported_version(MEMBERS[2], ClusterVersion::V1);
        assert_eq!(repair.need(&facts, &group).sources, []);
    }

    #[test]
    fn the_wal_format_rises_once_and_only_with_the_cluster_version() {
        let mut facts = facts();
        let mut repair = Repair::new(1, Vec::new());
        let mut out = Decisions::default();
        cluster_mut(&mut facts).version = ClusterVersion::V1;
        repair.follow_cluster_version(&facts, &mut out);
        assert_decided!(out, []);

        cluster_mut(&mut facts).version = ClusterVersion::V2;
        repair.follow_cluster_version(&facts, &mut out);
        repair.follow_cluster_version(&facts, &mut out);
        assert_decided!(out, [Decision::Wal(WalJob::Repair(WalRepairJob::RaiseFormat(2)))]);
    }
}
