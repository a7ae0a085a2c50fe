//! A member's part in moving replicas between members; `cluster::placement` describes the steps.
//! The root leader plans moves, a group's leader changes its configuration, and the member that the
//! replica has left discards its copy.
//!
//! Discarding a replica also discards its Raft votes. The member may later be given the same group
//! again, while messages for its old replica are still in flight. This is safe for three reasons:
//! - The new replica sends nothing that counts towards a quorum until it has installed a snapshot
//!   taken after the old replica's removal (`is_for_current_replica`).
//! - From then on, Raft cannot tell it apart from the old replica having installed the same
//!   snapshot.
//! - The old replica's votes cannot elect anyone: a candidate that received one lacks an entry that
//!   the snapshot covers, so it never becomes leader.

use super::Core;
use super::requests::RequestKind;
use crate::StateMachine;
use crate::cluster::placement::plan::Planner;
use crate::types::ConfChangeKind::{AddLearner, AddVoter, Remove};
use crate::types::placement::{Members, PlaceCommand, Placement, Stage};
use crate::types::{
    ClusterCommand, ConfChange, ConfChangeKind, GroupId, LogIndex, Message, MessageBody, NodeId,
};
use quorate_raft::buggify;
use quorate_raft::{Input, Status};
use std::collections::BTreeMap;

/// A replica that is moving away stays in its group as a learner for half an election timeout, and
/// at least this many ticks. It keeps receiving entries in that time, so it can answer its clients'
/// last requests.
const GRACE_TICKS_MIN: u32 = 5;
const FORGOTTEN_PER_TICK: usize = 64;

/// A member's in-memory state for replica moves.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// Since when each absent member has been silent. Tracked only while this member leads the root
    /// group.
    absent_since_ms: BTreeMap<NodeId, u64>,
    /// Set if the move planner's last run found nothing to move. It holds that run's inputs: (the
    /// unreachable members, those unreachable for at least `CoreConfig::lost_ms`). Planning is
    /// skipped until the inputs or the cluster's state change.
    pub settled: Option<(Members, Members)>,
    /// Groups that have moved away from this member and whose Raft logs it has dropped. Each maps
    /// to the index of the move in the root group's log. A group stays here until the root group
    /// has recorded that the log is gone (`PlaceCommand::Forgotten`).
    forgotten: BTreeMap<GroupId, LogIndex>,
    /// Commands recently proposed to the root group, with their times, for deduplication.
    proposed_commands: Vec<(PlaceCommand, u64)>,
}

/// What a group's leader keeps in memory while it moves the group's replicas to other members.
#[derive(Debug, Default)]
pub(super) struct Mover {
    /// For each learner that this leader has added, the leader's last log index just before it
    /// proposed the addition. The learner's acknowledgements up to that index are ignored, because
    /// they may come from an earlier replica that the same member has since discarded.
    added_after: BTreeMap<NodeId, LogIndex>,
    /// The end of the leader's log just after it proposed its latest configuration change. The next
    /// change waits until this index is applied.
    proposed: LogIndex,
    /// A recent commit index. A follower that has reached it counts as caught up. It stands for half
    /// an election timeout, because under steady writes every follower is a round trip behind.
    commit: LogIndex,
    commit_until_ms: u64,
    grace_ticks: u32,
}

impl<M: StateMachine> Core<M> {
    /// Proposes a placement command to the root group, unless the same command was proposed within
    /// the last election timeout.
    pub(super) fn propose_placement(&mut self, command: PlaceCommand) {
        let (now, again_ms) = (self.now_ms, self.config.election_ms());
        self.moves.proposed_commands.retain(|(_, at)| now < at + again_ms);
        let mut key = command.clone();
        if let PlaceCommand::Report { index, .. } = &mut key {
            *index = LogIndex::ZERO;
        }
        if !self.moves.proposed_commands.iter().any(|(earlier, _)| *earlier == key) {
            self.moves.proposed_commands.push((key, now));
            self.propose_own_cluster(&ClusterCommand::Place(command), RequestKind::Proposal);
        }
    }

    /// Reports to the root group the load of the groups that this member leads, and whether this
    /// member is low on space. On the root leader, it also plans replica moves. Called twice a
    /// second.
    pub(super) fn plan_moves(&mut self) {
        let (root, member, now) = (self.root.clone(), self.config.node, self.now_ms);
        if !root.catalogue.has_placed || self.is_leaving() {
            return;
        }
        self.weigh();
        let was_full = root.catalogue.sites.get(&member).is_some_and(|site| site.is_full);
        if was_full == self.is_roomy() {
            let is_full = Some(!was_full);
            self.propose_placement(PlaceCommand::Mark {
                member,
                zone: None,
                is_drained: None,
                is_full,
            });
        }
        if !self.groups[&GroupId::ROOT].leads() {
            return self.moves.absent_since_ms.clear();
        }
        let absent: Members =
            root.members.keys().copied().filter(|id| !self.is_present(*id)).collect();
        let absent_since_ms = &mut self.moves.absent_since_ms;
        absent_since_ms.retain(|id, _| absent.contains(id));
        let is_lost =
            |id: &NodeId| now - *absent_since_ms.entry(*id).or_insert(now) >= self.config.lost_ms;
        let lost: Members = absent.iter().copied().filter(is_lost).collect();
        let seen = (absent, lost);
        if self.moves.settled.as_ref() != Some(&seen) {
            let commands = Planner::new(&root, &seen.0, &seen.1).moves();
            self.moves.settled = commands.is_empty().then_some(seen);
            commands.into_iter().for_each(|command| self.propose_placement(command));
        }
    }

    /// Takes the next step in moving a group's replicas to the members in `placement.target`.
    /// Called on each tick of the group's leader.
    pub(super) fn lead_move(&mut self, group: GroupId, placement: &Placement) {
        if !placement.is_moving() {
            if self.group_mut(group).mover.take().is_some() {
                self.leaders.to_rebalance.insert(group);
            }
            return;
        }
        let replica = self.host.replica(group).expect("every group has a replica");
        let (status, Some(first)) = (replica.status(), replica.leads_from()) else { return };
        let Status { term, applied: index, ref conf, .. } = status;
        let report =
            |stage| PlaceCommand::Report { group, moves: placement.moves, term, index, stage };
        let grace_ticks = GRACE_TICKS_MIN.max(self.config.election_ticks / 2);
        let now = self.now_ms;
        let commit_until_ms = now + self.config.election_ms() / 2;

        let mover = self.group_mut(group).mover.get_or_insert_default();
        let commit = mover.commit;
        if now >= mover.commit_until_ms {
            mover.commit = status.commit;
            mover.commit_until_ms = commit_until_ms;
        }

        let has_arrived = placement.homes == placement.target;
        mover.grace_ticks = if has_arrived { mover.grace_ticks + 1 } else { 0 };
        let is_grace_over = mover.grace_ticks > grace_ticks;
        // Whether the next configuration change may be proposed. All earlier ones must be applied:
        // those of previous leaders (before `first`) and this leader's own (up to
        // `mover.proposed`).
        let is_ready = index >= first.max(mover.proposed) && !conf.is_joint();
        let members = conf.members();
        if placement.mover != term {
            self.propose_placement(report(Stage::Taken));
        } else if !is_ready {
        } else if let Some(&new) = placement.target.iter().find(|id| !members.contains(id)) {
            mover.added_after.insert(new, status.last);
            self.change_conf(group, vec![(AddLearner, new)]);
        } else if !conf.voters.iter().eq(&placement.target) {
            let caught_up = status.progress.iter().filter(|peer| peer.matched >= commit.max(first));
            let caught_up = caught_up.map(|peer| peer.id).filter(|id| self.is_present(*id));
            let caught_up = caught_up.chain([status.id]).filter(|id| placement.target.contains(id));
            self.change_voters(group, &status, &placement.target, &caught_up.collect());
        } else if !has_arrived {
            self.propose_placement(report(Stage::Arrived));
        } else if conf.learners.is_empty() {
            self.propose_placement(report(Stage::Cleared));
        } else if is_grace_over {
            self.change_conf(group, vec![(Remove, conf.learners[0])]);
        }
    }

    /// Takes the next step towards making `target` the group's voters. It does nothing until the
    /// members in `caught_up` include every new voter and a majority of `target`.
    fn change_voters(
        &mut self,
        group: GroupId,
        status: &Status,
        target: &Members,
        caught_up: &Members,
    ) {
        let voters = &status.conf.voters;
        let coming = target.iter().filter(|id| !voters.contains(id));
        if !coming.clone().all(|id| caught_up.contains(id)) || caught_up.len() <= target.len() / 2 {
            return;
        }
        let mut changes: Vec<_> = coming.map(|id| (AddVoter, *id)).collect();
        if target.contains(&status.id) {
            changes.extend(
                voters.iter().filter(|id| !target.contains(id)).map(|id| (AddLearner, *id)),
            );
        } else if voters.iter().any(|id| caught_up.contains(id)) {
            // Transfer leadership first: a leader that demotes itself leaves the group leaderless
            // for an election timeout.
            return self.transfer_to_best(group, |id| caught_up.contains(&id));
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

    /// Returns whether a message concerns the group's current replicas. A member may discard its
    /// replica and later get a new one. This returns false for a message that may have been sent to
    /// or by the discarded replica.
    pub(super) fn is_for_current_replica(&self, message: &Message) -> bool {
        let (group, catalogue) = (message.group, &self.root.catalogue);
        let Some(placement) = catalogue.has_placed.then(|| catalogue.placement(group)).flatten()
        else {
            return true;
        };
        let Some(replica) = self.host.replica(group) else { return false };
        if replica.last() == LogIndex::ZERO {
            // This replica is new and empty, so the message may be meant for an earlier replica
            // that this member has discarded. All discarded replicas had left the group's
            // configuration by the (index, term) in `placement.cleared`. Accept messages only from
            // leaders of that term or later, because those leaders do not count this replica as a
            // voter.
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

    /// Drops the Raft logs of replicas that left this member at or before index `saved` of the root
    /// group's log. Both checkpoints cover that index, so a restart cannot bring those replicas
    /// back.
    pub(super) fn drop_departed_logs(&mut self, saved: LogIndex) {
        for (group, at) in self.root.catalogue.left_by(self.config.node) {
            if at <= saved && self.moves.forgotten.insert(group, at) != Some(at) {
                self.lifecycle.forget_orphan(group);
                self.host.drop_log(group);
            }
        }
    }

    pub(super) fn report_forgotten(&mut self) {
        let (catalogue, member) = (&self.root.catalogue, self.config.node);
        let since = |group| catalogue.placement(group)?.left.get(&member).copied();
        self.moves.forgotten.retain(|group, at| since(*group) == Some(*at));
        if !self.host.is_dropping() && !self.is_leaving() {
            for (group, at) in self.moves.forgotten.clone().into_iter().take(buggify::limit(
                "forgotten-per-tick",
                FORGOTTEN_PER_TICK,
                1,
            )) {
                self.propose_placement(PlaceCommand::Forgotten { group, member, at });
            }
        }
    }
}
