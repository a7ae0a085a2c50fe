//! Groups as the catalogue has them: replicas begin and end with it, their logs go when no
//! checkpoint needs them any more, and their configurations follow the membership (those of placed
//! groups follow `moves`).
//!
//! The order in which a destroyed group goes: the replica at once, its trees with the next
//! checkpoint, its log only when neither valid checkpoint holds the group. Were the log first, a
//! start from the older checkpoint would find a group without a log, and could not tell it from
//! one that was lost. A created group goes the other way: its log may be durable before any
//! checkpoint holds the group, and then waits at boot as an orphan for its creation to be applied
//! again.

use super::core::Core;
use super::effect::Effect;
use super::group::Group;
use super::lanes::log::LogJob;
use super::lanes::state::StateJob;
use super::reads::{Reader, Waiting};
use super::requests::RequestKind;
use crate::multiraft::catalogue::Listed;
use crate::multiraft::checkpoint::root_held;
use crate::multiraft::meta::GroupMeta;
use crate::multiraft::snapshots::InstallStep;
use crate::multiraft::turn::{BOOT_TERM, hard_state_at};
use crate::raft::{self, Input, quorum};
use crate::types::{
    ApiError, ConfChange, ConfChangeKind, ConfState, GroupId, LogIndex, NodeId, Phase, RootCommand,
};

/// This member's newest linearizable read of the membership.
#[derive(Clone, Copy, Debug)]
pub(super) enum MembershipRead {
    None,
    UnderWay,
    /// All that was agreed before this time is applied here.
    AsOf(u64),
}

impl Core {
    /// Begins and ends replicas as the catalogue says.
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
        self.deleted.retain(|group, _| root.catalogue.groups.contains_key(group));
        let orphans = self.orphans.keys().copied();
        self.doomed.extend(orphans.filter(|group| root.catalogue.is_destroyed(*group)));
    }

    fn begin_group(&mut self, group: GroupId, listed: &Listed) {
        let meta = GroupMeta::born(listed, self.config.node);
        let config = self.config.of_group(group);
        // There is a log if this member was part of the group before it was last started.
        let found = self.orphans.remove(&group);
        let is_new = found.is_none();
        let log = found.unwrap_or_else(|| {
            let start = (meta.applied, meta.term);
            let hard = hard_state_at(start);
            raft::Boot { hard, start, last: start.0, ..raft::Boot::default() }
        });
        let boot = raft::Boot { conf: meta.conf, applied: meta.applied, ..log };
        let alone = boot.conf.voters == [self.config.node];
        self.groups.insert(group, Group::new(group, &boot));
        if is_new {
            self.host.create(config, boot);
        } else {
            self.host.add(config, boot);
        }
        if alone {
            self.host.step(group, Input::Campaign);
        }
        self.lead_newborn(group);
    }

    /// Somebody waits for a group that was just created: one of its voters campaigns at once, and again
    /// with each tick, for the others may hear of the group a moment later. They take turns.
    pub(super) fn lead_newborn(&mut self, group: GroupId) {
        let entry = &self.groups[&group];
        let is_newborn = entry.soft.term == BOOT_TERM && entry.soft.leader.is_none();
        let is_up = |id| id == self.config.node || self.connected_since(id).is_some();
        if group == GroupId::ROOT || !is_newborn || !quorum::holds(&entry.conf, is_up) {
            return;
        }
        let voters = &entry.conf.voters;
        let voters: Vec<NodeId> = voters.iter().copied().filter(|id| is_up(*id)).collect();
        if self.root.catalogue.leader_among(group, &voters) == Some(self.config.node) {
            self.host.step(group, Input::Hurry { ticks: 0 });
        }
    }

    fn end_group(&mut self, group: GroupId) {
        self.host.remove(group);
        // Only that there is a log counts: no replica begins with it.
        self.orphans.insert(group, raft::Boot::default());
        self.timed.remove(&group);
        self.untrimmed.remove(&group);
        for waiting in self.group_mut(group).reads.take_all() {
            self.fail_read(group, waiting, ApiError::Stopped);
        }
        let Some(entry) = self.groups.remove(&group) else { return };
        for (token, ..) in entry.transfers {
            self.reply(token, Err(ApiError::Stopped));
        }
        if entry.fetch.is_some() {
            self.install(InstallStep::Abort { group });
            self.start_fetches();
        }
        let requests: Vec<u64> =
            self.requests.iter().filter(|(_, r)| r.group == group).map(|(&seq, _)| seq).collect();
        for seq in requests {
            self.finish(seq, Err(ApiError::Stopped));
        }
        self.roles.retain(|soft| soft.group != group);
        self.out.retain(|effect| match effect {
            Effect::State(StateJob::Apply(job)) => job.group != group,
            Effect::State(StateJob::Pin { group: pinned, .. }) => *pinned != group,
            Effect::Log(LogJob::Read(read)) => read.group != group,
            _ => true,
        });
    }

    /// Ends keyspaces for good that were deleted long enough ago. A leader counts from when it first sees
    /// them so: a new one gives more time, never less.
    pub(super) fn end_deleted(&mut self) {
        if !self.groups[&GroupId::ROOT].leads() || self.is_leaving() {
            return self.deleted.values_mut().for_each(|due| *due = None);
        }
        let now = self.now_ms;
        for group in self.deleted.keys().copied().collect::<Vec<_>>() {
            let due = self.deleted.entry(group).or_default();
            let due = due.get_or_insert(now + self.config.deleted_grace_ms);
            if now >= *due {
                // If it gets lost, once more after the time that a request has.
                *due = now + self.config.request_ms();
                let destroy = RootCommand::DestroyKeyspace { group, only_in: Some(Phase::Deleted) };
                self.propose_inside(GroupId::ROOT, destroy, RequestKind::Proposal);
            }
        }
    }

    /// A checkpoint is durable, and it or the older valid one holds the groups of `held`.
    pub(super) fn drop_logs(&mut self, held: &[(GroupId, LogIndex)]) {
        self.forget_left(root_held(held));
        let free: Vec<GroupId> = self
            .doomed
            .iter()
            .copied()
            .filter(|group| !held.iter().any(|(there, _)| there == group))
            .collect();
        for group in free {
            self.doomed.remove(&group);
            self.orphans.remove(&group);
            self.host.drop_log(group);
        }
    }

    /// A leader's part in changes of the membership: the configurations of the further groups
    /// follow it, and a member that departs is removed once it has left them all.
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
            && !self.hands_over_to_stay(group)
        {
            // Refused while another is under way; the next tick tries again.
            self.host.step(group, Input::ProposeConfChange(change));
        }
    }

    /// A leader that is to lose its vote lets one who stays and keeps up see to that. Else the group would be left to
    /// an election timeout, and what is forwarded meanwhile to its clients' deadlines.
    fn hands_over_to_stay(&mut self, group: GroupId) -> bool {
        let stay = self.wanted_conf().voters;
        let Some(status) = self.status(group).filter(|it| !stay.contains(&it.id)) else {
            return false;
        };
        let level = status.progress.iter().filter(|peer| peer.matched >= status.commit);
        let level: Vec<NodeId> =
            level.map(|peer| peer.id).filter(|id| self.is_present(*id)).collect();
        self.hand_over_to(group, |id| stay.contains(&id) && level.contains(&id));
        self.host.replica(group).is_some_and(|replica| replica.hands_over())
    }

    /// Whether the membership here is as new as any that the group's former leaders have followed; if not, it is
    /// read. A member can lead a group while it lags in group 1. It would take back what they have done, and could
    /// leave the group to voters that are no more.
    fn knows_membership_for(&mut self, group: GroupId) -> bool {
        match self.membership_read {
            MembershipRead::AsOf(ms) if ms > self.groups[&group].led_since_ms => return true,
            MembershipRead::UnderWay => return false,
            _ => self.membership_read = MembershipRead::UnderWay,
        }
        let (start_ms, deadline_ms) = (self.now_ms, self.now_ms + self.config.request_ms());
        let waiting = Waiting { reader: Reader::Membership, start_ms, deadline_ms };
        self.group_mut(GroupId::ROOT).reads.push(waiting);
        self.asking.insert(GroupId::ROOT);
        false
    }

    /// Whether a further group's configuration is not yet what it should be.
    pub(super) fn is_changing(&self, group: GroupId) -> bool {
        match self.root.catalogue.placement(group) {
            Some(placement) => placement.is_moving(),
            None => self.conf_change_due(group).is_some(),
        }
    }

    /// The next step of a further group's configuration towards the membership.
    fn conf_change_due(&self, group: GroupId) -> Option<ConfChange> {
        towards(&self.groups[&group].conf, &self.wanted_conf())
    }

    /// What the further groups' configurations should be: the membership, without those that
    /// depart.
    fn wanted_conf(&self) -> ConfState {
        let departing = self.root.departing();
        let mut conf = ConfState::default();
        for member in self.root.members.values().filter(|m| !departing.contains(&m.id)) {
            let list = if member.is_learner { &mut conf.learners } else { &mut conf.voters };
            list.push(member.id);
        }
        conf
    }

    fn finish_departure(&mut self) {
        let joint = self.groups[&GroupId::ROOT].conf.is_joint();
        let Some((request, change)) = self.root.departing.clone().filter(|_| !joint) else {
            return;
        };
        let leaving = change.removes();
        if leaving.contains(&self.config.node) {
            // Nobody tells it any more what the groups it has left decide: another leader sees
            // to the rest.
            return self.hand_over_to(GroupId::ROOT, |id| !leaving.contains(&id));
        }
        let catalogue = &self.root.catalogue;
        if catalogue.placements().any(|(_, it)| !it.holders.is_disjoint(&leaving)) {
            return;
        }
        let mut further = self
            .group_ids()
            .filter(|group| *group != GroupId::ROOT && catalogue.placement(*group).is_none());
        // What is in force here has been committed, so the group has let go of them for good.
        let held = |conf: &ConfState| conf.members().iter().any(|id| leaving.contains(id));
        // A configuration this member does not know yet is none that lets go.
        let holds = |e: &Group| e.conf.voters.is_empty() || held(&e.conf);
        if further.any(|group| self.groups.peek(group, holds) == Some(true)) {
            return;
        }
        drop(further);
        let conf = change.conf_change(request, &self.root);
        self.host.step(GroupId::ROOT, Input::ProposeConfChange(conf));
    }
}

/// The change that leads from one configuration to another, if there is any to make now.
fn towards(conf: &ConfState, wanted: &ConfState) -> Option<ConfChange> {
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
        assert_eq!(towards(&conf, &conf), None);
        let wanted = ConfState { learners: n(&[4]), ..conf.clone() };
        let one = towards(&conf, &wanted).unwrap();
        assert_eq!(
            (one.changes, one.joint),
            (vec![(ConfChangeKind::AddLearner, NodeId(4))], false)
        );
        let wanted = ConfState { voters: n(&[1, 5]), learners: n(&[2]), ..ConfState::default() };
        let many = towards(&conf, &wanted).unwrap();
        assert!(many.joint && many.auto_leave);
        let next = raft::conf_change::changed(&conf, &many).unwrap();
        assert_eq!(towards(&next, &wanted), None, "nothing before the joint one is left");
        let left = raft::conf_change::changed(&next, &ConfChange::default()).unwrap();
        assert_eq!((&left.voters, &left.learners), (&wanted.voters, &wanted.learners));
        assert_eq!(towards(&left, &wanted), None);
    }
}
