//! A member's part in moving keyspaces (`multiraft::placement` has the steps): as leader of group 1 it plans, as a
//! group's leader it changes the configuration, as a former holder it forgets.
//!
//! A member may get a keyspace back that it has forgotten, votes and all, and what was said in its former life may
//! still arrive. That is safe because it says nothing that counts before it has a state from after its removal
//! (`is_of_this_life`): from there on raft cannot tell it from the old replica that was sent this state, and who
//! got the forgotten votes lacks an entry of it and never leads.

use super::core::Core;
use super::requests::RequestKind;
use crate::multiraft::placement::plan::Planner;
use crate::raft::{Input, Status};
use crate::types::ConfChangeKind::{AddLearner, AddVoter, Remove};
use crate::types::placement::{Members, PlaceCommand, Placement, Stage};
use crate::types::{
    ConfChange, ConfChangeKind, GroupId, LogIndex, Message, MessageBody, NodeId, RootCommand,
};
use std::collections::BTreeMap;

/// For so long a former home stays a learner: its clients' last requests get their answers.
const FAREWELL_TICKS: u32 = 5;
const FORGOTTEN_PER_TICK: usize = 64;

/// What a member remembers of moves.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// Since when members have been silent, while this one leads group 1.
    away_ms: BTreeMap<NodeId, u64>,
    /// With these away and these lost nothing was to be moved, and nothing has been agreed on since.
    pub settled: Option<(Members, Members)>,
    /// Groups whose logs were dropped, until group 1 knows it.
    forgotten: BTreeMap<GroupId, LogIndex>,
    /// What was said to group 1 a moment ago, and when.
    said: Vec<(PlaceCommand, u64)>,
}

/// What a group's leader remembers of its move.
#[derive(Debug, Default)]
pub(super) struct Mover {
    /// Where its log ended before it added each learner.
    added_after: BTreeMap<NodeId, LogIndex>,
    /// Where its log ended when a change was last proposed.
    proposed: LogIndex,
    /// What was committed a tick ago: who has that keeps up.
    commit: LogIndex,
    farewell_ticks: u32,
}

impl Core {
    /// Says it, and again only after an election timeout.
    pub(super) fn tell_root(&mut self, command: PlaceCommand) {
        let (now, again_ms) = (self.now_ms, self.config.election_ms());
        self.moves.said.retain(|(_, at)| now < at + again_ms);
        let mut gist = command.clone();
        if let PlaceCommand::Report { index, .. } = &mut gist {
            *index = LogIndex::ZERO;
        }
        if !self.moves.said.iter().any(|(said, _)| *said == gist) {
            self.moves.said.push((gist, now));
            self.propose_inside(GroupId::ROOT, RootCommand::Place(command), RequestKind::Proposal);
        }
    }

    /// Twice a second.
    pub(super) fn plan_moves(&mut self) {
        let (root, member, now) = (self.root.clone(), self.config.node, self.now_ms);
        if !root.catalogue.has_placed || self.is_leaving() {
            return;
        }
        self.weigh();
        let was_full = root.catalogue.sites.get(&member).is_some_and(|site| site.is_full);
        if was_full == self.is_roomy() {
            let is_full = Some(!was_full);
            self.tell_root(PlaceCommand::Mark { member, zone: None, is_drained: None, is_full });
        }
        if !self.groups[&GroupId::ROOT].leads() {
            return self.moves.away_ms.clear();
        }
        let away: Members =
            root.members.keys().copied().filter(|id| !self.is_present(*id)).collect();
        let away_ms = &mut self.moves.away_ms;
        away_ms.retain(|id, _| away.contains(id));
        let is_lost = |id: &NodeId| now - *away_ms.entry(*id).or_insert(now) >= self.config.lost_ms;
        let lost: Members = away.iter().copied().filter(is_lost).collect();
        let seen = (away, lost);
        if self.moves.settled.as_ref() != Some(&seen) {
            let commands = Planner::new(&root, &seen.0, &seen.1).moves();
            self.moves.settled = commands.is_empty().then_some(seen);
            commands.into_iter().for_each(|command| self.tell_root(command));
        }
    }

    /// With each tick of a placed group's leader: the next step towards its target.
    pub(super) fn lead_move(&mut self, group: GroupId, placement: &Placement) {
        if !placement.is_moving() {
            if self.group_mut(group).mover.take().is_some() {
                self.leaders.to_give_back.insert(group);
            }
            return;
        }
        let replica = self.host.replica(group).expect("every group has a replica");
        let (status, Some(first)) = (replica.status(), replica.leads_from()) else { return };
        let Status { term, applied: index, ref conf, .. } = status;
        let report =
            |stage| PlaceCommand::Report { group, moves: placement.moves, term, index, stage };
        let mover = self.group_mut(group).mover.get_or_insert_default();
        let commit = std::mem::replace(&mut mover.commit, status.commit);
        let has_arrived = placement.homes == placement.target;
        mover.farewell_ticks = if has_arrived { mover.farewell_ticks + 1 } else { 0 };
        let is_farewell_over = mover.farewell_ticks > FAREWELL_TICKS;
        // No change is under way, neither a predecessor's nor its own.
        let is_ready = index >= first.max(mover.proposed) && !conf.is_joint();
        let members = conf.members();
        if placement.mover != term {
            self.tell_root(report(Stage::Taken));
        } else if !is_ready {
        } else if let Some(&new) = placement.target.iter().find(|id| !members.contains(id)) {
            mover.added_after.insert(new, status.last);
            self.change_conf(group, vec![(AddLearner, new)]);
        } else if !conf.voters.iter().eq(&placement.target) {
            let level = status.progress.iter().filter(|peer| peer.matched >= commit.max(first));
            let level = level.map(|peer| peer.id).filter(|id| self.is_present(*id));
            let level = level.chain([status.id]).filter(|id| placement.target.contains(id));
            self.change_voters(group, &status, &placement.target, &level.collect());
        } else if !has_arrived {
            self.tell_root(report(Stage::Arrived));
        } else if conf.learners.is_empty() {
            self.tell_root(report(Stage::Cleared));
        } else if is_farewell_over {
            self.change_conf(group, vec![(Remove, conf.learners[0])]);
        }
    }

    /// Makes `target` the voters, once the new ones among them and most of all are `level` with the leader.
    fn change_voters(
        &mut self,
        group: GroupId,
        status: &Status,
        target: &Members,
        level: &Members,
    ) {
        let voters = &status.conf.voters;
        let coming = target.iter().filter(|id| !voters.contains(id));
        if !coming.clone().all(|id| level.contains(id)) || level.len() <= target.len() / 2 {
            return;
        }
        let mut changes: Vec<_> = coming.map(|id| (AddVoter, *id)).collect();
        if target.contains(&status.id) {
            changes.extend(
                voters.iter().filter(|id| !target.contains(id)).map(|id| (AddLearner, *id)),
            );
        } else if voters.iter().any(|id| level.contains(id)) {
            // A leader that takes its own vote away leaves the group to an election timeout.
            return self.hand_over_to(group, |id| level.contains(&id));
        }
        self.change_conf(group, changes);
    }

    fn change_conf(&mut self, group: GroupId, changes: Vec<(ConfChangeKind, NodeId)>) {
        let joint = changes.len() > 1;
        let change = ConfChange { changes, joint, auto_leave: joint, ..ConfChange::default() };
        self.host.step(group, Input::ProposeConfChange(change));
        let last = self.host.replica(group).expect("every group has a replica").last();
        self.group_mut(group).mover.get_or_insert_default().proposed = last;
    }

    /// False for what may have been said to or by a replica that its member has forgotten since.
    pub(super) fn is_of_this_life(&self, message: &Message) -> bool {
        let group = message.group;
        let Some(placement) = self.root.catalogue.placement(group) else { return true };
        let Some(replica) = self.host.replica(group) else { return false };
        if replica.last() == LogIndex::ZERO {
            // For every leader from that term on it is a learner at most.
            return message.term >= placement.cleared.1
                && match &message.body {
                    MessageBody::Append { .. } => true,
                    MessageBody::Heartbeat { commit, .. } => *commit == LogIndex::ZERO,
                    MessageBody::Snapshot { meta } => meta.index > placement.cleared.0,
                    _ => false,
                };
        }
        let MessageBody::AppendReply { index, reject: None } = message.body else { return true };
        let mover = self.groups[&group].mover.as_ref();
        let added_after = mover.and_then(|mover| mover.added_after.get(&message.from));
        index == LogIndex::ZERO || added_after.is_none_or(|before| index > *before)
    }

    /// Both checkpoints have applied group 1 up to `saved`: no start brings back a replica that had ended by then.
    pub(super) fn forget_left(&mut self, saved: LogIndex) {
        for (group, at) in self.root.catalogue.left_by(self.config.node) {
            if at <= saved && self.moves.forgotten.insert(group, at) != Some(at) {
                self.orphans.remove(&group);
                self.host.drop_log(group);
            }
        }
    }

    pub(super) fn tell_forgotten(&mut self) {
        let (catalogue, member) = (&self.root.catalogue, self.config.node);
        let since = |group| catalogue.placement(group)?.left.get(&member).copied();
        self.moves.forgotten.retain(|group, at| since(*group) == Some(*at));
        if !self.host.is_dropping() && !self.is_leaving() {
            for (group, at) in self.moves.forgotten.clone().into_iter().take(FORGOTTEN_PER_TICK) {
                self.tell_root(PlaceCommand::Forgotten { group, member, at });
            }
        }
    }
}
