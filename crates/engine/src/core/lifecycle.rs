//! Keeps this member's groups in line with the catalogue, the root group's list of groups. It
//! creates and destroys replicas, drops Raft logs that no checkpoint needs, and makes each group's
//! configuration follow the membership. For groups that are placed on a chosen set of members,
//! `replica_moves` changes the configuration instead.
//!
//! A destroyed group loses its replica immediately, and its trees at the next checkpoint. Its Raft
//! log is dropped only when neither of the store's two checkpoints contains the group. If the log
//! went first, a start from the older checkpoint would find a group without a log, which looks like
//! data loss.
//!
//! A new group's log may be durable before any checkpoint contains the group. Startup keeps such a
//! log as an *orphan* until the entry that creates the group is replayed.

use super::Core;
use super::effect::Effect;
use super::group::Group;
use super::reads::{Reader, Waiting};
use super::requests::RequestKind;
use super::succession::Rank;
use crate::StateMachine;
use crate::apply::checkpoint::root_held;
use crate::apply::meta::GroupMeta;
use crate::apply::snapshots::InstallStep;
use crate::cluster::catalogue::{Catalogue, CatalogueEntry};
use crate::multiraft::output::{BOOT_TERM, hard_state_at};
use crate::types::{
    ClusterCommand, ConfChange, ConfChangeKind, ConfState, Error, GroupId, LogIndex, NodeId, Phase,
};
use crate::workers::jobs::{ApplyWorkerJob, WalJob};
use quorate_raft::probes::probe;
use quorate_raft::{Input, quorum};
use std::collections::{BTreeMap, BTreeSet};

/// The state of this member's latest linearizable read of the membership.
#[derive(Clone, Copy, Debug)]
enum MembershipRead {
    None,
    UnderWay,
    /// A read that began at this time has completed. This member has therefore applied every
    /// membership change that was committed before then.
    AsOf(u64),
}

/// The groups that are being created or destroyed on this member.
#[derive(Debug)]
pub(super) struct Lifecycle {
    /// The Raft logs of groups that have no replica on this member. Either the entry that creates
    /// the group has yet to be applied or replayed, or the group was destroyed or moved away.
    orphans: BTreeMap<GroupId, quorate_raft::Boot>,
    /// Groups that are deleted but can still be undeleted. While this member leads the root group,
    /// each maps to the time at which it will be destroyed permanently.
    deleted: BTreeMap<GroupId, Option<u64>>,
    /// Destroyed groups whose Raft logs are dropped once no checkpoint contains the group.
    logs_to_drop: BTreeSet<GroupId>,
    membership_read: MembershipRead,
}

impl Lifecycle {
    pub fn new(catalogue: &Catalogue, orphans: BTreeMap<GroupId, quorate_raft::Boot>) -> Lifecycle {
        let logs_to_drop =
            orphans.keys().copied().filter(|group| catalogue.is_destroyed(*group)).collect();
        let deleted =
            catalogue.groups.keys().filter(|group| catalogue.phase(**group) == Phase::Deleted);
        let deleted = deleted.map(|group| (*group, None)).collect();
        Lifecycle { orphans, deleted, logs_to_drop, membership_read: MembershipRead::None }
    }

    /// Returns the Raft log of a group that has no replica on this member.
    pub fn orphan(&self, group: GroupId) -> Option<&quorate_raft::Boot> {
        self.orphans.get(&group)
    }

    pub fn forget_orphan(&mut self, group: GroupId) {
        self.orphans.remove(&group);
    }

    /// Starts or cancels the grace period between a group's deletion and the destruction of its
    /// data. A group that is undeleted and deleted again gets a full new period.
    pub fn phase_changed(&mut self, group: GroupId, phase: Phase) {
        match phase {
            Phase::Deleted => _ = self.deleted.entry(group).or_default(),
            _ => _ = self.deleted.remove(&group),
        }
    }

    /// Records that a linearizable read of the membership has ended. `start_ms` is when the read
    /// began, or `None` if it failed.
    pub fn membership_read_ended(&mut self, start_ms: Option<u64>) {
        self.membership_read = start_ms.map_or(MembershipRead::None, MembershipRead::AsOf);
    }
}

impl<M: StateMachine> Core<M> {
    /// Creates and destroys replicas to match the catalogue.
    pub(super) fn follow_catalogue(&mut self) {
        let (root, node) = (self.root.clone(), self.config.node);
        let gone: Vec<GroupId> =
            self.groups.keys().copied().filter(|g| !root.catalogue.is_on(*g, node)).collect();
        for group in gone {
            self.end_group(group);
        }
        for (&group, listed) in &root.catalogue.groups {
            if !self.groups.contains_key(&group) && listed.is_on(node) {
                self.begin_group(group, listed);
            }
        }
        self.lifecycle.deleted.retain(|group, _| root.catalogue.groups.contains_key(group));
        let orphans = self.lifecycle.orphans.keys().copied();
        self.lifecycle
            .logs_to_drop
            .extend(orphans.filter(|group| root.catalogue.is_destroyed(*group)));
    }

    fn begin_group(&mut self, group: GroupId, listed: &CatalogueEntry) {
        let meta = GroupMeta::born(listed, self.config.node);
        let config = self.config.raft_config(group);
        // The WAL may already have a Raft log for the group. That happens when this member created
        // the replica before a restart, and is now replaying the entry that creates the group.
        let found = self.lifecycle.orphans.remove(&group);
        let is_new = found.is_none();
        let log = found.unwrap_or_else(|| {
            let start = (meta.applied, meta.term);
            let hard = hard_state_at(start);
            quorate_raft::Boot { hard, start, last: start.0, ..quorate_raft::Boot::default() }
        });
        let boot = quorate_raft::Boot { conf: meta.conf, applied: meta.applied, ..log };
        let alone = boot.conf.voters == [self.config.node];
        self.groups.insert(group, Group::new(group, &boot));
        if is_new {
            self.host.create(config, boot);
        } else {
            probe("recovery/orphan-log-adopted");
            self.host.add(config, boot);
            self.mark_recovered_damage(group);
        }
        if alone {
            self.host.step(group, Input::Campaign);
        }
        self.hurry_first_election(group);
    }

    /// Speeds up the first election of a new group, because a client is waiting for it. The group's
    /// preferred leader campaigns immediately. It campaigns again on each tick, because the other
    /// voters may learn of the group slightly later. Different groups prefer different voters.
    pub(super) fn hurry_first_election(&mut self, group: GroupId) {
        let entry = &self.groups[&group];
        let is_new = entry.soft.term == BOOT_TERM && entry.soft.leader.is_none();
        let is_up = |id| id == self.config.node || self.peers.connected_since(id).is_some();
        if group == GroupId::ROOT || !is_new || !quorum::holds(&entry.conf, is_up) {
            return;
        }
        let mut voters = Vec::from_iter(entry.conf.voters.iter().copied().filter(|id| is_up(*id)));
        let best = voters.iter().map(|id| self.rank(group, *id)).max();
        voters.retain(|id| [best, Some(Rank::Drained)].contains(&Some(self.rank(group, *id))));
        if self.root.catalogue.leader_among(group, &voters) == Some(self.config.node) {
            self.host.step(group, Input::Hurry { ticks: 0 });
        }
    }

    fn end_group(&mut self, group: GroupId) {
        self.host.remove(group);
        // The group's Raft log stays in the WAL for now, so list it in `orphans`, the logs without
        // a replica. The `Boot` value is only a placeholder, and no replica starts from it.
        self.lifecycle.orphans.insert(group, quorate_raft::Boot::default());
        self.quiescence.forget(group);
        self.untrimmed.forget(group);
        self.retention.forget(group);
        self.repair.forget(group);
        for waiting in self.group_mut(group).reads.take_all() {
            self.fail_read(group, waiting, Error::Stopped);
        }
        let Some(entry) = self.groups.remove(&group) else { return };
        for (token, ..) in entry.transfers {
            self.reply(token, Err(Error::Stopped));
        }
        if entry.fetch.is_some() {
            probe("raft/fetch-of-departed-group-aborted");
            self.install(InstallStep::Abort { group });
            self.start_fetches();
        }
        self.fail_requests(|other| other == group);
        self.roles.retain(|soft| soft.group != group);
        self.out.retain(|effect| match effect {
            Effect::State(ApplyWorkerJob::Apply(job)) => job.group != group,
            Effect::State(ApplyWorkerJob::Pin { group: pinned, .. }) => *pinned != group,
            Effect::Log(WalJob::Read(read)) => read.group != group,
            _ => true,
        });
    }

    /// Permanently destroys the deleted groups whose grace period has passed. The root leader
    /// counts from when it first sees the deletion, so a leader change can only extend the period.
    pub(super) fn destroy_deleted(&mut self) {
        if !self.groups[&GroupId::ROOT].leads() || self.is_leaving() {
            return self.lifecycle.deleted.values_mut().for_each(|due| *due = None);
        }
        let now = self.now_ms;
        for group in self.lifecycle.deleted.keys().copied().collect::<Vec<_>>() {
            let due = self.lifecycle.deleted.entry(group).or_default();
            let due = due.get_or_insert(now + self.config.deleted_grace_ms);
            if now >= *due {
                // Retry after the request timeout, in case the proposal is lost.
                *due = now + self.config.request_ms();
                let destroy = ClusterCommand::DestroyGroup { group, only_in: Some(Phase::Deleted) };
                self.propose_own_cluster(&destroy, RequestKind::Proposal);
            }
        }
    }

    /// Drops the Raft logs of groups that were destroyed or moved away, once no checkpoint needs
    /// them. `held` includes those that are still in one of the two checkpoints that the store
    /// keeps.
    pub(super) fn drop_logs(&mut self, held: &[(GroupId, LogIndex)]) {
        self.drop_departed_logs(root_held(held));
        let free: Vec<GroupId> = self
            .lifecycle
            .logs_to_drop
            .iter()
            .copied()
            .filter(|group| !held.iter().any(|(there, _)| there == group))
            .collect();
        for group in free {
            self.lifecycle.logs_to_drop.remove(&group);
            self.lifecycle.orphans.remove(&group);
            self.host.drop_log(group);
        }
    }

    /// If this member leads `group`, takes the next step in changing its configuration.
    ///
    /// A non-root group is reconfigured to match the cluster's membership, or its placement if it
    /// has one. The root group completes a member's removal once that member has left all other
    /// groups.
    pub(super) fn lead_membership(&mut self, group: GroupId) {
        if !self.groups[&group].leads() || self.is_leaving() {
            return;
        }
        let root = self.root.clone();
        if group == GroupId::ROOT {
            self.finish_departure();
        } else if let Some(placement) = root.catalogue.placement(group) {
            self.lead_move(group, placement);
        } else if let Some(change) = self.conf_change_due(group)
            && self.knows_membership_for(group)
            && !self.transfer_before_demotion(group)
        {
            // Raft refuses this while another change is pending. The next tick retries.
            self.host.step(group, Input::ProposeConfChange(change));
        }
    }

    /// If the pending configuration change would demote or remove this leader, transfers leadership
    /// to an up-to-date voter that stays. Returns whether a transfer is in progress.
    ///
    /// Without the transfer, the group would be leaderless for an election timeout, and proposals
    /// forwarded in that time would time out.
    fn transfer_before_demotion(&mut self, group: GroupId) -> bool {
        let stay = self.wanted_conf().voters;
        let Some(status) = self.status(group).filter(|status| !stay.contains(&status.id)) else {
            return false;
        };
        let caught_up = status.progress.iter().filter(|peer| peer.matched >= status.commit);
        let caught_up: Vec<NodeId> =
            caught_up.map(|peer| peer.id).filter(|id| self.is_present(*id)).collect();
        self.transfer_to_best(group, |id| stay.contains(&id) && caught_up.contains(&id));
        self.host.replica(group).is_some_and(|replica| replica.is_transferring_leadership())
    }

    /// Returns whether this member's copy of the membership is known to be at least as new as the
    /// copies that the group's previous leaders used. Otherwise it starts a linearizable read of
    /// the membership.
    ///
    /// A member can lead a non-root group while it lags in the root group. With its stale
    /// membership it would undo the previous leaders' configuration changes, and could hand the
    /// group to voters that no longer exist.
    fn knows_membership_for(&mut self, group: GroupId) -> bool {
        match self.lifecycle.membership_read {
            MembershipRead::AsOf(ms) if ms > self.groups[&group].led_since_ms => return true,
            MembershipRead::UnderWay => return false,
            _ => self.lifecycle.membership_read = MembershipRead::UnderWay,
        }
        probe("raft/conf-change-waits-for-membership");
        let (start_ms, deadline_ms) = (self.now_ms, self.now_ms + self.config.request_ms());
        let waiting = Waiting { reader: Reader::Membership, start_ms, deadline_ms };
        self.group_mut(GroupId::ROOT).reads.push(waiting);
        self.groups_to_flush.insert(GroupId::ROOT);
        false
    }

    /// Returns whether a non-root group's configuration has yet to reach its target.
    pub(super) fn is_changing(&self, group: GroupId) -> bool {
        match self.root.catalogue.placement(group) {
            Some(placement) => placement.is_moving(),
            None => self.conf_change_due(group).is_some(),
        }
    }

    /// Returns the next change that moves a non-root group's configuration towards the membership.
    fn conf_change_due(&self, group: GroupId) -> Option<ConfChange> {
        change_towards(&self.groups[&group].conf, &self.wanted_conf())
    }

    /// Returns the target configuration of non-root groups: the membership without the departing
    /// members.
    pub(super) fn wanted_conf(&self) -> ConfState {
        let departing = self.root.departing();
        let mut conf = ConfState::default();
        for member in self.root.members.values().filter(|m| !departing.contains(&m.id)) {
            let list = if member.is_learner { &mut conf.learners } else { &mut conf.voters };
            list.push(member.id);
        }
        conf
    }

    /// Returns the started voters that do not vote in every group yet, each with one such group. Placed
    /// groups do not follow the membership.
    pub(crate) fn unfinished_promotions(&self) -> BTreeMap<NodeId, GroupId> {
        let (mut voters, mut unfinished) = (self.wanted_conf().voters, BTreeMap::new());
        voters.retain(|id| self.root.members[id].incarnation.is_some());
        let is_everywhere = |group: &GroupId| {
            *group != GroupId::ROOT && self.root.catalogue.placement(*group).is_none()
        };
        for group in self.group_ids().filter(is_everywhere) {
            let conf = self.groups.peek(group, |entry| entry.conf.clone()).unwrap_or_default();
            let votes = |id: &NodeId| match conf.is_joint() {
                true => conf.voters_outgoing.contains(id),
                // A replica without a snapshot knows nothing of the others.
                false => {
                    conf.voters.contains(id) || conf.voters.is_empty() && *id != self.config.node
                }
            };
            unfinished.extend(voters.extract_if(.., |id| !votes(id)).map(|id| (id, group)));
        }
        unfinished
    }

    fn finish_departure(&mut self) {
        let joint = self.groups[&GroupId::ROOT].conf.is_joint();
        let Some((request, change)) = self.root.departing.clone().filter(|_| !joint) else {
            return;
        };
        let leaving = change.removes();
        if leaving.contains(&self.config.node) {
            // The root group's leader must confirm that the members being removed have left all
            // other groups. This leader is itself being removed, and stops hearing from each group
            // that it leaves, so it cannot confirm that. Transfer leadership to a member that
            // stays.
            return self.transfer_to_best(GroupId::ROOT, |id| !leaving.contains(&id));
        }
        let catalogue = &self.root.catalogue;
        if catalogue.placements().any(|(_, it)| !it.holders.is_disjoint(&leaving)) {
            return;
        }
        let mut non_root = self
            .group_ids()
            .filter(|group| *group != GroupId::ROOT && catalogue.placement(*group).is_none());
        // Whether `conf` still includes a member that is being removed. Only committed
        // configurations are checked here, so a member that is missing from `conf` has left that
        // group permanently.
        let held = |conf: &ConfState| conf.members().iter().any(|id| leaving.contains(id));
        // If this member does not know a group's configuration yet, assume that it still includes
        // the departing members.
        let holds = |e: &Group<M>| e.conf.voters.is_empty() || held(&e.conf);
        if non_root.any(|group| self.groups.peek(group, holds) == Some(true)) {
            return;
        }
        drop(non_root);
        let conf = change.conf_change(request, &*self.root);
        self.host.step(GroupId::ROOT, Input::ProposeConfChange(conf));
    }
}

/// Returns the change that turns `conf` into `wanted`, or `None` if no change is needed or possible
/// now.
fn change_towards(conf: &ConfState, wanted: &ConfState) -> Option<ConfChange> {
    if conf.is_joint() || wanted.voters.is_empty() {
        return None;
    }
    let mut changes = Vec::new();
    for id in wanted.voters.iter().filter(|id| !conf.voters.contains(id)) {
        changes.push((ConfChangeKind::AddVoter, *id));
    }
    for id in wanted.learners.iter().filter(|id| !conf.learners.contains(id)) {
        changes.push((ConfChangeKind::AddLearner, *id));
    }
    let stays = |id: &NodeId| wanted.voters.contains(id) || wanted.learners.contains(id);
    for id in conf.members().into_iter().filter(|id| !stays(id)) {
        changes.push((ConfChangeKind::Remove, id));
    }
    let auto_leave = changes.len() > 1;
    (!changes.is_empty()).then(|| ConfChange {
        changes,
        joint: auto_leave,
        auto_leave,
        ..ConfChange::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_configuration_follows_the_membership_in_one_step() {
        let conf = ConfState::of_voters(n(&[1, 2, 3]));
        assert_eq!(change_towards(&conf, &conf), None);
        let wanted = ConfState { learners: n(&[4]), ..conf.clone() };
        let one = change_towards(&conf, &wanted).unwrap();
        assert_eq!(
            (one.changes, one.joint),
            (vec![(ConfChangeKind::AddLearner, NodeId(4))], false)
        );
        let wanted = ConfState { voters: n(&[1, 5]), learners: n(&[2]), ..ConfState::default() };
        let many = change_towards(&conf, &wanted).unwrap();
        assert!(many.joint && many.auto_leave);
        let next = quorate_raft::conf_change::changed(&conf, &many).unwrap();
        assert_eq!(change_towards(&next, &wanted), None, "nothing before the joint one is left");
        let left = quorate_raft::conf_change::changed(&next, &ConfChange::default()).unwrap();
        assert_eq!((&left.voters, &left.learners), (&wanted.voters, &wanted.learners));
        assert_eq!(change_towards(&left, &wanted), None);
    }
}
