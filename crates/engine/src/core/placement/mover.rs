//! The steps by which a group's leader moves the group's replicas to other members.

use super::comparison::Comparison;
use crate::core::facts::Facts;
use crate::types::ConfChangeKind::{AddLearner, AddVoter, Remove};
use crate::types::placement::{Members, PlaceCommand, Placement, Stage};
use crate::types::{ConfChange, ConfChangeKind, GroupId, LogIndex, NodeId};
use quorate_raft::Status;
use std::collections::BTreeMap;

/// A replica that is moving away stays in its group as a learner for half an election timeout, and
/// at least this many ticks. It keeps receiving entries in that time, so it can answer its clients'
/// last requests.
const GRACE_TICKS_MIN: u32 = 5;

/// The leader's next step in a move.
#[derive(Debug, PartialEq)]
pub enum MoveStep {
    /// Tell the root group which stage the move has reached.
    Report(PlaceCommand),
    Reconfigure(ConfChange),
    /// Let one of these members lead first. A leader that demotes itself leaves the group leaderless for
    /// an election timeout.
    HandOver(Members),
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
    pub comparison: Comparison,
}

impl Mover {
    /// Returns the next step towards `placement.target`. Called on each tick of the group's leader, whose
    /// first entry has the index `first`.
    pub fn next_step(
        &mut self,
        facts: &Facts,
        (group, placement): (GroupId, &Placement),
        status: &Status,
        first: LogIndex,
    ) -> Option<MoveStep> {
        let Status { term, applied: index, ref conf, .. } = *status;
        let report = |stage| {
            Some(MoveStep::Report(PlaceCommand::Report {
                group,
                moves: placement.moves,
                term,
                index,
                stage,
            }))
        };

        let recent_commit = self.commit;
        if facts.now_ms >= self.commit_until_ms {
            self.commit = status.commit;
            self.commit_until_ms = facts.now_ms + facts.election_ms() / 2;
        }
        let has_arrived = placement.homes == placement.target;
        self.grace_ticks = if has_arrived { self.grace_ticks + 1 } else { 0 };

        if placement.mover != term {
            return report(Stage::Taken);
        }
        // All earlier changes must be applied: those of previous leaders, and this leader's own.
        if index < first.max(self.proposed) || conf.is_joint() {
            return None;
        }

        let has_target_voters = conf.voters.iter().eq(&placement.target);
        if self.comparison.holds_move && !has_target_voters {
            return None;
        }

        // The new replicas join as learners, one at a time, and then take the place of the old voters.
        let members = conf.members();
        if let Some(&new) = placement.target.iter().find(|id| !members.contains(id)) {
            self.added_after.insert(new, status.last);
            return Some(reconfigure(vec![(AddLearner, new)]));
        }
        if !has_target_voters {
            let doubted = &self.comparison.doubted;
            return change_voters(
                facts,
                status,
                &placement.target,
                doubted,
                recent_commit.max(first),
            );
        }
        if !has_arrived {
            return report(Stage::Arrived);
        }

        // The old replicas are learners now.
        if conf.learners.is_empty() {
            return report(Stage::Cleared);
        }
        let is_grace_over = self.grace_ticks > GRACE_TICKS_MIN.max(facts.config.election_ticks / 2);
        is_grace_over.then(|| reconfigure(vec![(Remove, conf.learners[0])]))
    }

    /// Records the end of the log after a `MoveStep::Reconfigure` was proposed.
    pub fn on_proposed(&mut self, last: LogIndex) {
        self.proposed = last;
    }

    pub fn added_after(&self, learner: NodeId) -> Option<LogIndex> {
        self.added_after.get(&learner).copied()
    }
}

/// Returns the next step towards making `target` the group's voters. There is none until every new
/// voter and a majority of `target` have reached the index `needed`, not counting the `doubted` ones.
fn change_voters(
    facts: &Facts,
    status: &Status,
    target: &Members,
    doubted: &Members,
    needed: LogIndex,
) -> Option<MoveStep> {
    let followers =
        status.progress.iter().filter(|peer| peer.matched >= needed && facts.works(peer.id));
    let replicas = followers.map(|peer| peer.id).chain([status.id]);
    let caught_up: Members =
        replicas.filter(|id| target.contains(id) && !doubted.contains(id)).collect();

    let voters = &status.conf.voters;
    let coming = target.iter().filter(|id| !voters.contains(id));
    if !coming.clone().all(|id| caught_up.contains(id)) || caught_up.len() <= target.len() / 2 {
        return None;
    }

    let mut changes: Vec<_> = coming.map(|id| (AddVoter, *id)).collect();
    if target.contains(&status.id) {
        let going = voters.iter().filter(|id| !target.contains(id));
        changes.extend(going.map(|id| (AddLearner, *id)));
    } else if voters.iter().any(|id| caught_up.contains(id)) {
        return Some(MoveStep::HandOver(caught_up));
    }
    Some(reconfigure(changes))
}

fn reconfigure(changes: Vec<(ConfChangeKind, NodeId)>) -> MoveStep {
    let joint = changes.len() > 1;
    MoveStep::Reconfigure(ConfChange { changes, joint, auto_leave: joint, ..ConfChange::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{GROUP, ME, facts, ids};
    use crate::types::{ConfState, Term};
    use quorate_raft::{PeerState, PeerStatus};

    const TERM: Term = Term(2);
    /// The leader's first entry.
    const FIRST: LogIndex = LogIndex(5);

    /// This member as the leader of a group on the members 1, 2 and 3, with a log that ends at 10.
    struct Move {
        facts: Facts,
        placement: Placement,
        status: Status,
        mover: Mover,
    }

    impl Move {
        fn to(target: &[u64]) -> Move {
            let placement = Placement {
                homes: ids(&[1, 2, 3]),
                target: ids(target),
                mover: TERM,
                ..Placement::default()
            };
            let last = LogIndex(10);
            let status = Status {
                id: ME,
                term: TERM,
                commit: last,
                applied: last,
                last,
                conf: ConfState::of_voters(ids(&[1, 2, 3])),
                ..Status::default()
            };
            Move { facts: facts(), placement, status, mover: Mover::default() }
        }

        fn acknowledge(&mut self, id: u64, index: u64) {
            let id = NodeId(id);
            let matched = LogIndex(index);
            self.facts.host.silence.heard(id);
            self.status.progress.retain(|peer| peer.id != id);
            self.status.progress.push(PeerStatus {
                id,
                learner: self.status.conf.learners.contains(&id),
                state: PeerState::Replicate,
                matched,
                next: matched.next(),
                inflight: 0,
                active: true,
            });
        }

        fn step(&mut self) -> Option<MoveStep> {
            self.mover.next_step(&self.facts, (GROUP, &self.placement), &self.status, FIRST)
        }

        fn reported_stage(&mut self) -> Option<Stage> {
            match self.step()? {
                MoveStep::Report(PlaceCommand::Report { stage, term: TERM, .. }) => Some(stage),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_leader_changes_nothing_until_the_root_group_knows_its_term() {
        let mut it = Move::to(&[1, 2, 4]);
        it.placement.mover = Term(1);
        assert_eq!(it.reported_stage(), Some(Stage::Taken));

        it.placement.mover = TERM;
        assert_eq!(it.step(), Some(reconfigure(vec![(AddLearner, NodeId(4))])));
        assert_eq!(it.mover.added_after(NodeId(4)), Some(it.status.last));
    }

    #[test]
    fn a_change_waits_until_all_earlier_ones_are_applied() {
        let mut it = Move::to(&[1, 2, 4]);
        it.status.applied = FIRST.prev();
        assert_eq!(it.step(), None, "an earlier leader may have proposed one");

        it.status.applied = LogIndex(10);
        it.mover.on_proposed(LogIndex(11));
        assert_eq!(it.step(), None, "this leader has proposed one");

        it.status.applied = LogIndex(11);
        it.status.conf.voters_outgoing = ids(&[1, 2]);
        assert_eq!(it.step(), None, "the configuration is joint");

        it.status.conf.voters_outgoing.clear();
        assert!(it.step().is_some());
    }

    #[test]
    fn a_learner_replaces_a_voter_in_one_joint_change_once_it_has_caught_up() {
        let mut it = Move::to(&[1, 2, 4]);
        it.status.conf.learners = ids(&[4]);
        it.acknowledge(2, 10);
        it.acknowledge(4, FIRST.0 - 1);
        assert_eq!(it.step(), None);

        it.acknowledge(4, 9);
        assert_eq!(it.step(), None);

        // It need not reach what was committed since, or it would never do so under steady writes.
        it.acknowledge(4, 10);
        it.status.commit = LogIndex(20);
        let Some(MoveStep::Reconfigure(change)) = it.step() else { panic!() };
        assert_eq!(change.changes, [(AddVoter, NodeId(4)), (AddLearner, NodeId(3))]);
        assert!(change.joint && change.auto_leave);
    }

    #[test]
    fn the_voters_change_only_if_a_majority_of_the_target_is_present() {
        let mut it = Move::to(&[1, 2]);
        it.acknowledge(2, 10);
        it.acknowledge(3, 10);
        it.facts.host.silence.lose(NodeId(2));
        assert_eq!(it.step(), None);

        it.acknowledge(2, 10);
        assert_eq!(it.step(), Some(reconfigure(vec![(AddLearner, NodeId(3))])));
    }

    #[test]
    fn a_leader_that_is_to_leave_hands_over_instead_of_demoting_itself() {
        let mut it = Move::to(&[2, 3]);
        it.acknowledge(2, 10);
        it.acknowledge(3, 10);
        assert_eq!(it.step(), Some(MoveStep::HandOver(ids(&[2, 3]))));
    }

    #[test]
    fn a_leader_without_a_successor_among_the_voters_promotes_one_first() {
        let mut it = Move::to(&[4]);
        it.status.conf.learners = ids(&[4]);
        it.acknowledge(4, 10);
        assert_eq!(it.step(), Some(reconfigure(vec![(AddVoter, NodeId(4))])));
    }

    #[test]
    fn an_old_replica_is_removed_a_grace_period_after_the_arrival_is_recorded() {
        let mut it = Move::to(&[1, 2]);
        it.status.conf = ConfState { learners: ids(&[3]), ..ConfState::of_voters(ids(&[1, 2])) };
        assert_eq!(it.reported_stage(), Some(Stage::Arrived));

        it.placement.homes = it.placement.target.clone();
        for _ in 0..GRACE_TICKS_MIN {
            assert_eq!(it.step(), None);
        }
        assert_eq!(it.step(), Some(reconfigure(vec![(Remove, NodeId(3))])));

        it.status.conf.learners.clear();
        assert_eq!(it.reported_stage(), Some(Stage::Cleared));
    }
}
