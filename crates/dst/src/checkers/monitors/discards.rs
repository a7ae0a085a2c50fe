//! Checks that a member discards a damaged entry only with the answers that
//! docs/recovery/damage.md and the argument in `core/repair/log.rs` require.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::repair::{EntryRequest, Holding};
use quorate_engine::types::{GroupId, LogIndex, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The peers that have answered one round of requests without a copy that was ever synced.
#[derive(Debug, Default)]
struct Round {
    absent: BTreeSet<NodeId>,
    unconfirmed: BTreeSet<NodeId>,
}

/// The answers to the requests for one entry.
#[derive(Debug, Default)]
struct Answers {
    rounds: BTreeMap<u64, Round>,
    /// The peers that have said in any round that they cannot supply the entry.
    without_copy: BTreeSet<NodeId>,
    committed_on: Option<NodeId>,
}

#[derive(Default)]
pub struct Discards {
    answers: BTreeMap<(GroupId, LogIndex), Answers>,
    /// When the member first reported damage in each group's log.
    found_ms: BTreeMap<GroupId, u64>,
}

/// A member's decision to discard its log from a damaged entry on.
#[derive(Debug)]
pub struct Discard {
    pub group: GroupId,
    pub index: LogIndex,
    pub was_synced: bool,
    /// The other voters, and the learners.
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
}

impl Discards {
    pub fn on_found(&mut self, now_ms: u64, group: GroupId) {
        self.found_ms.entry(group).or_insert(now_ms);
    }

    pub fn on_answer(
        &mut self,
        peer: NodeId,
        request: &EntryRequest,
        holding: &Holding,
        committed: (LogIndex, Term),
    ) {
        let answers = self.answers.entry((request.group, request.from)).or_default();
        if committed == (request.from, request.term) {
            answers.committed_on = Some(peer);
        }
        let round = answers.rounds.entry(request.round).or_default();
        match holding {
            Holding::Absent => _ = round.absent.insert(peer),
            Holding::Unconfirmed => _ = round.unconfirmed.insert(peer),
            Holding::Damaged => {}
            Holding::Trimmed | Holding::Intact(_) => return,
        }
        answers.without_copy.insert(peer);
    }

    pub fn check(&mut self, m: usize, discard: &Discard, now_ms: u64, election_ms: u64) -> Checked {
        let Discard { group, index, was_synced, voters, learners } = discard;
        let answers = self.answers.remove(&(*group, *index)).unwrap_or_default();
        let is_only_here =
            |round: &Round| !voters.is_empty() && voters.iter().all(|id| round.absent.contains(id));
        let is_torn = |round: &Round| {
            !was_synced
                && voters
                    .iter()
                    .all(|id| round.absent.contains(id) || round.unconfirmed.contains(id))
        };
        let rounds = answers.rounds.values().filter(|it| is_only_here(it) || is_torn(it)).count();
        let has_voters = if voters.is_empty() { !was_synced } else { rounds >= 2 };
        let has_learners = answers.rounds.values().any(is_only_here)
            || learners.iter().all(|id| answers.without_copy.contains(id))
            || self.found_ms.get(group).is_some_and(|ms| now_ms >= ms + 2 * election_ms);
        ensure!(
            has_voters && has_learners && answers.committed_on.is_none(),
            "discard-unconfirmed",
            "member {m} group {group} discards its log from index {index} on: {discard:?}, but it has only {answers:?}"
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    use Holding::{Absent, Damaged, Unconfirmed};
    let (group, index, term) = (GroupId::ROOT, LogIndex(5), Term(2));
    let check = |answers: &[Holding], was_synced, now_ms| {
        let mut discards = Discards::default();
        discards.on_found(0, group);
        for (holding, round) in answers.iter().zip(0..) {
            let request = EntryRequest { group, round, from: index, to: index, term };
            discards.on_answer(NodeId(2), &request, holding, (index.prev(), term));
        }
        let (voters, learners) = (vec![NodeId(2)], vec![NodeId(3)]);
        discards.check(0, &Discard { group, index, was_synced, voters, learners }, now_ms, 100)
    };
    control("discard-unconfirmed", |corrupt| {
        check(&[if corrupt { Damaged } else { Absent }, Absent], true, 0)
    });
    control("discard-unconfirmed", |corrupt| check(&[Unconfirmed, Unconfirmed], corrupt, 200));
    control("discard-unconfirmed", |corrupt| {
        check(&[Unconfirmed, Unconfirmed], false, 200 - u64::from(corrupt))
    });
}
