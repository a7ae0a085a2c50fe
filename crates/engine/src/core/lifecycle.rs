//! Keeps this member's groups in line with the catalogue, the root group's list of groups. It decides
//! how a new replica starts, when a deleted group is destroyed, and when a Raft log is dropped.
//!
//! A destroyed group loses its replica immediately, and its trees at the next checkpoint. Its Raft
//! log is dropped only when neither of the store's two checkpoints contains the group. If the log
//! went first, a start from the older checkpoint would find a group without a log, which looks like
//! data loss.
//!
//! A new group's log may be durable before any checkpoint contains the group. Startup keeps such a
//! log as an *orphan* until the entry that creates the group is replayed.

use super::decision::{Decision, Decisions};
use super::facts::Facts;
use crate::apply::meta::GroupMeta;
use crate::cluster::catalogue::{Catalogue, CatalogueEntry};
use crate::multiraft::output::hard_state_at;
use crate::types::{ClusterCommand, GroupId, LogIndex, NodeId, Phase};
use quorate_raft::Boot;
use std::collections::{BTreeMap, BTreeSet};

/// The groups that are being created or destroyed on this member.
#[derive(Debug)]
pub struct Lifecycle {
    /// The Raft logs of groups that have no replica on this member. Either the entry that creates
    /// the group has yet to be applied or replayed, or the group was destroyed or moved away.
    orphans: BTreeMap<GroupId, Boot>,
    /// Groups that are deleted but can still be undeleted. While this member leads the root group,
    /// each maps to the time at which it will be destroyed permanently.
    deleted: BTreeMap<GroupId, Option<u64>>,
    /// Destroyed groups whose Raft logs are dropped once no checkpoint contains the group.
    logs_to_drop: BTreeSet<GroupId>,
}

/// How a replica starts.
#[derive(Debug)]
pub struct NewReplica {
    pub boot: Boot,
    /// Whether the WAL has its log already. That happens when this member created the replica before
    /// a restart, and is now replaying the entry that creates the group.
    pub has_log: bool,
}

impl Lifecycle {
    pub fn new(catalogue: &Catalogue, orphans: BTreeMap<GroupId, Boot>) -> Lifecycle {
        let is_deleted = |group: &&GroupId| catalogue.phase(**group) == Phase::Deleted;
        let deleted = catalogue.groups.keys().filter(is_deleted).map(|group| (*group, None));

        let mut lifecycle =
            Lifecycle { orphans, deleted: deleted.collect(), logs_to_drop: BTreeSet::new() };
        lifecycle.follow_catalogue(catalogue);
        lifecycle
    }

    /// Returns the Raft log of a group that has no replica on this member.
    pub fn orphan(&self, group: GroupId) -> Option<&Boot> {
        self.orphans.get(&group)
    }

    pub fn on_log_dropped(&mut self, group: GroupId) {
        self.orphans.remove(&group);
    }

    pub fn begin_replica(
        &mut self,
        node: NodeId,
        group: GroupId,
        listed: &CatalogueEntry,
    ) -> NewReplica {
        let meta = GroupMeta::born(listed, node);
        let orphan = self.orphans.remove(&group);
        let has_log = orphan.is_some();

        let log = orphan.unwrap_or_else(|| {
            let start = (meta.applied, meta.term);
            Boot { hard: hard_state_at(start), start, last: meta.applied, ..Boot::default() }
        });
        NewReplica { boot: Boot { conf: meta.conf, applied: meta.applied, ..log }, has_log }
    }

    pub fn end_replica(&mut self, group: GroupId) {
        // The log stays in the WAL for now. No replica starts from this placeholder.
        self.orphans.insert(group, Boot::default());
    }

    /// Notes the groups that have been destroyed.
    pub fn follow_catalogue(&mut self, catalogue: &Catalogue) {
        self.deleted.retain(|group, _| catalogue.groups.contains_key(group));

        let orphans = self.orphans.keys().copied();
        self.logs_to_drop.extend(orphans.filter(|group| catalogue.is_destroyed(*group)));
    }

    /// Starts or cancels the grace period between a group's deletion and the destruction of its
    /// data. A group that is undeleted and deleted again gets a full new period.
    pub fn phase_changed(&mut self, group: GroupId, phase: Phase) {
        match phase {
            Phase::Deleted => _ = self.deleted.entry(group).or_default(),
            _ => _ = self.deleted.remove(&group),
        }
    }

    /// Permanently destroys the deleted groups whose grace period has passed. The root leader
    /// counts from when it first sees the deletion, so a leader change can only extend the period.
    pub fn destroy_deleted(&mut self, facts: &Facts, leads_root: bool, out: &mut Decisions) {
        for (&group, due_ms) in &mut self.deleted {
            if !leads_root {
                *due_ms = None;
                continue;
            }

            let due_ms = due_ms.get_or_insert(facts.now_ms + facts.config.deleted_grace_ms);
            if facts.now_ms >= *due_ms {
                // Retry after the request timeout, in case the proposal is lost.
                *due_ms = facts.now_ms + facts.config.request_ms();
                let destroy = ClusterCommand::DestroyGroup { group, only_in: Some(Phase::Deleted) };
                out.push(Decision::ProposeCluster(destroy));
            }
        }
    }

    /// Drops the Raft logs of destroyed groups once no checkpoint needs them. `held` includes those that
    /// are still in one of the two checkpoints that the store keeps.
    pub fn drop_logs(&mut self, held: &[(GroupId, LogIndex)], out: &mut Decisions) {
        let is_free = |group: &GroupId| held.iter().all(|(other, _)| other != group);
        for group in self.logs_to_drop.extract_if(.., is_free) {
            out.push(Decision::DropLog(group));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{GROUP, ME, MEMBERS, assert_decided, facts};
    use crate::multiraft::output::BOOT_INDEX;
    use crate::types::GroupInfo;

    const DESTROY: ClusterCommand =
        ClusterCommand::DestroyGroup { group: GROUP, only_in: Some(Phase::Deleted) };

    fn catalogue_with(phase: Phase) -> Catalogue {
        Catalogue::founded([(GROUP, GroupInfo { phase, ..GroupInfo::default() })], &MEMBERS)
    }

    /// Returns whether the member proposes to destroy the group at `now_ms`.
    fn destroys(lifecycle: &mut Lifecycle, now_ms: u64, leads_root: bool) -> bool {
        let mut facts = facts();
        facts.config.deleted_grace_ms = 100;
        facts.now_ms = now_ms;

        let mut out = Decisions::default();
        lifecycle.destroy_deleted(&facts, leads_root, &mut out);
        match &out.take()[..] {
            [] => false,
            [Decision::ProposeCluster(command)] if *command == DESTROY => true,
            other => panic!("decided {other:?}"),
        }
    }

    #[test]
    fn a_deleted_group_is_destroyed_after_the_grace_period_and_again_if_that_is_lost() {
        let mut lifecycle = Lifecycle::new(&catalogue_with(Phase::Deleted), BTreeMap::new());
        let retry_ms = 100 + facts().config.request_ms();
        let times = [0, 99, 100, retry_ms - 1, retry_ms];
        let destroyed = times.map(|now_ms| destroys(&mut lifecycle, now_ms, true));
        assert_eq!(destroyed, [false, false, true, false, true]);

        lifecycle.follow_catalogue(&Catalogue::default());
        assert!(!destroys(&mut lifecycle, 10 * retry_ms, true), "it is gone");
    }

    #[test]
    fn a_change_of_leader_restarts_the_grace_period() {
        let mut lifecycle = Lifecycle::new(&catalogue_with(Phase::Deleted), BTreeMap::new());
        assert!(!destroys(&mut lifecycle, 0, true));
        assert!(!destroys(&mut lifecycle, 100, false));
        assert!(!destroys(&mut lifecycle, 150, true));
        assert!(destroys(&mut lifecycle, 250, true));
    }

    #[test]
    fn a_group_that_is_deleted_again_gets_a_full_grace_period() {
        let mut lifecycle = Lifecycle::new(&catalogue_with(Phase::Deleted), BTreeMap::new());
        assert!(!destroys(&mut lifecycle, 0, true));

        lifecycle.phase_changed(GROUP, Phase::Serving);
        lifecycle.phase_changed(GROUP, Phase::Deleted);
        assert!(!destroys(&mut lifecycle, 100, true));
        assert!(destroys(&mut lifecycle, 200, true));
    }

    #[test]
    fn a_destroyed_group_keeps_its_log_while_a_checkpoint_has_the_group() {
        let mut catalogue = catalogue_with(Phase::Serving);
        let mut lifecycle = Lifecycle::new(&catalogue, BTreeMap::new());
        catalogue.groups.remove(&GROUP);
        lifecycle.end_replica(GROUP);
        lifecycle.follow_catalogue(&catalogue);

        let mut out = Decisions::default();
        lifecycle.drop_logs(&[(GROUP, LogIndex(7))], &mut out);
        assert_decided!(out, []);
        lifecycle.drop_logs(&[(GroupId::ROOT, LogIndex(9))], &mut out);
        assert_decided!(out, [Decision::DropLog(GROUP)]);
    }

    #[test]
    fn a_log_is_kept_for_its_replica_until_the_groups_creation_is_replayed() {
        let log = Boot { last: LogIndex(7), ..Boot::default() };
        let mut lifecycle = Lifecycle::new(&Catalogue::default(), BTreeMap::from([(GROUP, log)]));
        let mut out = Decisions::default();
        lifecycle.drop_logs(&[], &mut out);
        assert_decided!(out, []);

        let catalogue = catalogue_with(Phase::Serving);
        let replica = lifecycle.begin_replica(ME, GROUP, &catalogue.groups[&GROUP]);
        assert!(replica.has_log);
        assert_eq!((replica.boot.applied, replica.boot.last), (BOOT_INDEX, LogIndex(7)));
        assert!(lifecycle.orphan(GROUP).is_none());
    }

    #[test]
    fn only_an_initial_voter_starts_with_the_groups_configuration() {
        let catalogue = catalogue_with(Phase::Serving);
        let mut lifecycle = Lifecycle::new(&catalogue, BTreeMap::new());

        let initial = lifecycle.begin_replica(ME, GROUP, &catalogue.groups[&GROUP]);
        assert!(!initial.has_log);
        assert_eq!(initial.boot.last, BOOT_INDEX);
        assert_eq!(initial.boot.conf.voters, MEMBERS);

        let later = lifecycle.begin_replica(NodeId(4), GROUP, &catalogue.groups[&GROUP]);
        assert_eq!(later.boot.last, LogIndex::ZERO);
        assert_eq!(later.boot.conf.voters, []);
    }
}
