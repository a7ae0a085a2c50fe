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

use super::mover::{MoveStep, Mover};
use crate::cluster::placement::plan::Planner;
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::{GroupState, Standing};
use crate::types::placement::{Members, PlaceCommand, Placement};
use crate::types::{ClusterCommand, GroupId, LogIndex, Message, MessageBody, NodeId};
use quorate_raft::buggify;
use std::collections::BTreeMap;

const FORGOTTEN_PER_TICK: usize = 64;

/// A member's in-memory state for replica moves.
#[derive(Debug, Default)]
pub struct Moves {
    /// The moves of the groups that this member leads.
    movers: BTreeMap<GroupId, Mover>,
    /// Since when each absent member has been silent or hung. Tracked only while this member leads the
    /// root group.
    absent_since_ms: BTreeMap<NodeId, u64>,
    /// Set if the move planner's last run found nothing to move. It holds that run's inputs: (the
    /// unreachable members, those unreachable for at least `CoreConfig::lost_ms`). Planning is
    /// skipped until the inputs or the cluster's state change.
    settled: Option<(Members, Members)>,
    /// Groups that have moved away from this member and whose Raft logs it has dropped. Each maps
    /// to the index of the move in the root group's log. A group stays here until the root group
    /// has recorded that the log is gone (`PlaceCommand::Forgotten`).
    forgotten: BTreeMap<GroupId, LogIndex>,
    /// Commands recently proposed to the root group, with their times, for deduplication.
    proposed_commands: Vec<(PlaceCommand, u64)>,
}

impl Moves {
    /// Proposes a placement command to the root group, unless the same command was proposed within
    /// the last election timeout.
    pub fn propose(&mut self, facts: &Facts, command: PlaceCommand, out: &mut Decisions) {
        self.proposed_commands.retain(|(_, at_ms)| facts.now_ms < at_ms + facts.election_ms());

        // A report's index changes with every write, and does not make it a new report.
        let mut key = command.clone();
        if let PlaceCommand::Report { index, .. } = &mut key {
            *index = LogIndex::ZERO;
        }

        if self.proposed_commands.iter().all(|(earlier, _)| *earlier != key) {
            self.proposed_commands.push((key, facts.now_ms));
            out.push(Decision::ProposeCluster(ClusterCommand::Place(command)));
        }
    }

    /// Tells the root group if this member has run low on space, or has some again.
    pub fn report_space(&mut self, facts: &Facts, is_full: bool, out: &mut Decisions) {
        let member = facts.node();
        let was_full = facts.cluster.catalogue.sites.get(&member).is_some_and(|site| site.is_full);
        if was_full != is_full {
            let mark =
                PlaceCommand::Mark { member, zone: None, is_drained: None, is_full: Some(is_full) };
            self.propose(facts, mark, out);
        }
    }

    /// Plans replica moves, if this member leads the root group. Called twice a second.
    pub fn plan(&mut self, facts: &Facts, leads_root: bool, out: &mut Decisions) {
        if !leads_root {
            return self.absent_since_ms.clear();
        }

        let members = facts.cluster.members.keys().copied();
        let absent: Members = members.filter(|id| !facts.works(*id)).collect();
        self.absent_since_ms.retain(|id, _| absent.contains(id));
        let is_lost = |id: &NodeId| {
            let since_ms = *self.absent_since_ms.entry(*id).or_insert(facts.now_ms);
            facts.now_ms - since_ms >= facts.config.lost_ms
        };
        let lost: Members = absent.iter().copied().filter(is_lost).collect();

        let inputs = (absent, lost);
        if self.settled.as_ref() == Some(&inputs) {
            return;
        }
        let commands = Planner::new(&facts.cluster, &inputs.0, &inputs.1).moves();
        self.settled = commands.is_empty().then_some(inputs);
        for command in commands {
            self.propose(facts, command, out);
        }
    }

    pub fn on_cluster_changed(&mut self) {
        self.settled = None;
    }

    /// Tells the move of a group that this member leads how its replicas compare since an index.
    pub fn compare_replicas(
        &mut self,
        group: &GroupState,
        placement: &Placement,
        standing: impl Fn(NodeId, LogIndex) -> Standing,
    ) {
        self.movers.entry(group.id()).or_default().comparison.update(group, placement, standing);
    }

    /// Returns the next step in the move of a group that this member leads.
    pub fn next_step(
        &mut self,
        facts: &Facts,
        group: GroupId,
        placement: &Placement,
    ) -> Option<MoveStep> {
        let replica = facts.replica(group);
        let first = replica.leads_from()?;
        self.movers.entry(group).or_default().next_step(
            facts,
            (group, placement),
            &replica.status(),
            first,
        )
    }

    /// Notes that a `MoveStep::Reconfigure` was passed to Raft.
    pub fn on_reconfigured(&mut self, facts: &Facts, group: GroupId) {
        self.movers.entry(group).or_default().on_proposed(facts.replica(group).last());
    }

    pub fn is_moving(&self, group: GroupId) -> bool {
        self.movers.contains_key(&group)
    }

    /// Forgets this member's work on the group's move, and returns whether there was any.
    pub fn forget(&mut self, group: GroupId) -> bool {
        self.movers.remove(&group).is_some()
    }

    /// Returns whether a message concerns the group's current replicas. A member may discard its
    /// replica and later get a new one. This returns false for a message that may have been sent to
    /// or by the discarded replica.
    pub fn is_for_current_replica(&self, facts: &Facts, message: &Message) -> bool {
        let catalogue = &facts.cluster.catalogue;
        if !catalogue.has_placed {
            return true;
        }
        let Some(placement) = catalogue.placement(message.group) else { return true };
        let Some(replica) = facts.host.replica(message.group) else { return false };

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
        let mover = self.movers.get(&message.group);
        let added_after = mover.and_then(|mover| mover.added_after(message.from));
        index == LogIndex::ZERO || added_after.is_none_or(|before| index > before)
    }

    /// Drops the Raft logs of replicas that left this member at or before index `saved` of the root
    /// group's log. Both checkpoints cover that index, so a restart cannot bring those replicas
    /// back.
    pub fn drop_departed_logs(&mut self, facts: &Facts, saved: LogIndex, out: &mut Decisions) {
        for (group, at) in facts.cluster.catalogue.left_by(facts.node()) {
            if at <= saved && self.forgotten.insert(group, at) != Some(at) {
                out.push(Decision::DropLog(group));
            }
        }
    }

    /// Tells the root group of the logs whose dropping is durable.
    pub fn report_forgotten(&mut self, facts: &Facts, is_leaving: bool, out: &mut Decisions) {
        let member = facts.node();
        let left_at = |group| facts.cluster.catalogue.placement(group)?.left.get(&member).copied();
        self.forgotten.retain(|group, at| left_at(*group) == Some(*at));
        if facts.host.is_dropping() || is_leaving {
            return;
        }

        let count = buggify::limit("forgotten-per-tick", FORGOTTEN_PER_TICK, 1);
        for (group, at) in self.forgotten.clone().into_iter().take(count) {
            self.propose(facts, PlaceCommand::Forgotten { group, member, at }, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{
        GROUP, ME, MEMBERS, add_leader, assert_decided, cluster_mut, facts, ids, place, snapshot_at,
    };
    use crate::types::placement::{Reason, Stage};
    use crate::types::{Member, Term};

    fn proposed(out: &mut Decisions) -> Vec<PlaceCommand> {
        let command = |decision| match decision {
            Decision::ProposeCluster(ClusterCommand::Place(command)) => command,
            other => panic!("decided {other:?}"),
        };
        out.take().into_iter().map(command).collect()
    }

    fn on(members: &[u64]) -> Placement {
        Placement {
            copies: members.len() as u64,
            homes: ids(members),
            target: ids(members),
            holders: ids(members),
            ..Placement::default()
        }
    }

    fn message(from: u64, term: u64, body: MessageBody) -> Message {
        Message { group: GROUP, from: NodeId(from), to: ME, term: Term(term), body }
    }

    #[test]
    fn a_report_is_repeated_once_per_election_timeout_whatever_its_index() {
        let report = |stage, index| PlaceCommand::Report {
            group: GROUP,
            moves: 1,
            term: Term(2),
            index: LogIndex(index),
            stage,
        };
        let mut facts = facts();
        let mut moves = Moves::default();
        let mut out = Decisions::default();

        moves.propose(&facts, report(Stage::Taken, 5), &mut out);
        moves.propose(&facts, report(Stage::Taken, 6), &mut out);
        moves.propose(&facts, report(Stage::Arrived, 7), &mut out);
        assert_eq!(proposed(&mut out), [report(Stage::Taken, 5), report(Stage::Arrived, 7)]);

        facts.now_ms += facts.election_ms();
        moves.propose(&facts, report(Stage::Taken, 8), &mut out);
        assert_eq!(proposed(&mut out), [report(Stage::Taken, 8)]);
    }

    #[test]
    fn a_replica_is_recreated_only_after_one_leader_has_missed_its_member_for_long() {
        let mut facts = facts();
        let fourth = Member { id: NodeId(4), ..facts.cluster.members[&ME].clone() };
        cluster_mut(&mut facts).members.insert(fourth.id, fourth);
        place(&mut facts, on(&[1, 2, 3]));
        facts.host.silence.heard(NodeId(2));
        facts.host.silence.heard(NodeId(4));

        let lost_ms = facts.config.lost_ms;
        let mut moves = Moves::default();
        let mut plan = |now_ms, leads_root| {
            let mut out = Decisions::default();
            facts.now_ms = now_ms;
            moves.plan(&facts, leads_root, &mut out);
            proposed(&mut out)
        };
        assert_eq!(plan(0, true), []);
        assert_eq!(plan(lost_ms, false), []);
        assert_eq!(plan(lost_ms, true), [], "a new leadership counts from its beginning");
        assert_eq!(plan(2 * lost_ms - 1, true), []);

        let target = ids(&[1, 2, 4]);
        let expected = PlaceCommand::Move { group: GROUP, moves: 0, target, reason: Reason::Lost };
        assert_eq!(plan(2 * lost_ms, true), [expected]);
    }

    #[test]
    fn an_empty_replica_ignores_what_may_be_meant_for_its_discarded_predecessor() {
        let mut facts = facts();
        place(&mut facts, Placement { cleared: (LogIndex(20), Term(3)), ..on(&[1, 2, 3]) });
        facts.host.add(facts.config.raft_config(GROUP), quorate_raft::Boot::default());
        let accepts =
            |term, body| Moves::default().is_for_current_replica(&facts, &message(2, term, body));
        let snapshot = |index| MessageBody::Snapshot { meta: snapshot_at(index) };
        let heartbeat = |commit| MessageBody::Heartbeat { commit: LogIndex(commit), context: 0 };

        assert!(accepts(3, snapshot(21)));
        assert!(!accepts(3, snapshot(20)), "the predecessor may be in its configuration");
        assert!(!accepts(2, snapshot(21)), "that leader may count the predecessor as a voter");

        assert!(accepts(3, heartbeat(0)));
        assert!(!accepts(3, heartbeat(7)), "only the predecessor had that entry");

        let vote =
            MessageBody::Vote { last_index: LogIndex(30), last_term: Term(3), forced: false };
        assert!(!accepts(4, vote));
    }

    #[test]
    fn a_leader_ignores_acknowledgements_from_before_it_added_the_learner() {
        let mut facts = facts();
        add_leader(&mut facts, GROUP, 5);
        let status = facts.replica(GROUP).status();
        let placement = Placement { target: ids(&[1, 2, 4]), mover: status.term, ..on(&[1, 2, 3]) };
        place(&mut facts, placement.clone());

        let mut moves = Moves::default();
        let mover = moves.movers.entry(GROUP).or_default();
        let step = mover.next_step(&facts, (GROUP, &placement), &status, status.applied);
        assert!(matches!(step, Some(MoveStep::Reconfigure(_))));

        let counts = |from, index| {
            let reply = MessageBody::AppendReply { index, reject: None };
            moves.is_for_current_replica(&facts, &message(from, status.term.0, reply))
        };
        assert!(!counts(4, status.last));
        assert!(counts(4, status.last.next()));
        assert!(counts(MEMBERS[1].0, status.last));
    }

    #[test]
    fn a_departed_log_is_dropped_after_the_checkpoints_and_reported_once_that_is_durable() {
        let mut facts = facts();
        let at = LogIndex(30);
        place(&mut facts, Placement { left: BTreeMap::from([(ME, at)]), ..on(&[2, 3]) });
        let mut moves = Moves::default();
        let mut out = Decisions::default();

        moves.drop_departed_logs(&facts, at.prev(), &mut out);
        moves.report_forgotten(&facts, false, &mut out);
        assert_decided!(out, []);

        moves.drop_departed_logs(&facts, at, &mut out);
        moves.drop_departed_logs(&facts, at, &mut out);
        assert_decided!(out, [Decision::DropLog(GROUP)]);

        facts.host.drop_log(GROUP);
        moves.report_forgotten(&facts, false, &mut out);
        assert_decided!(out, []);

        let batch = facts.host.seal().unwrap();
        facts.host.persisted(batch.id);
        moves.report_forgotten(&facts, false, &mut out);
        assert_eq!(proposed(&mut out), [PlaceCommand::Forgotten { group: GROUP, member: ME, at }]);

        // The root group has recorded it.
        place(&mut facts, on(&[2, 3]));
        facts.now_ms += facts.election_ms();
        moves.report_forgotten(&facts, false, &mut out);
        assert_decided!(out, []);
    }
}
