//! Checks what followers acknowledge, and what leaders believe that they have acknowledged.
//!
//! A match index is compared with the follower's messages and not with its disk. The disk may
//! legitimately lose the entries later, to a newer leader or because the replica moves away.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::types::{GroupId, LogIndex, NodeId, Term};
use quorate_storage::types::map::Map;

#[derive(Default)]
pub struct Acknowledgements {
    /// The highest index that each follower has acknowledged in each term.
    highest: Map<(GroupId, NodeId, Term), LogIndex>,
}

impl Acknowledgements {
    /// Records that `follower` has sent an acknowledgement of the entries up to `index`.
    pub fn on_sent(&mut self, follower: NodeId, group: GroupId, term: Term, index: LogIndex) {
        let highest = self.highest.entry((group, follower, term)).or_default();
        *highest = index.max(*highest);
    }

    /// Checks the match index that the leader of `term` has for `follower`.
    pub fn check_match(
        &self,
        follower: NodeId,
        group: GroupId,
        term: Term,
        matched: LogIndex,
    ) -> Checked {
        let highest = self.highest.get(&(group, follower, term)).copied().unwrap_or_default();
        ensure!(
            matched <= highest,
            "match-unacknowledged",
            "group {group}: the leader of term {term} has the match index {matched} for member \
             {follower}, which has acknowledged only up to {highest} in that term"
        );
        Ok(())
    }
}

/// Checks that an acknowledgement up to `index` covers none of the follower's `damaged` entries,
/// except those up to its commit index, which no longer need a quorum.
pub fn check_intact(
    follower: NodeId,
    group: GroupId,
    commit: LogIndex,
    index: LogIndex,
    mut damaged: impl Iterator<Item = LogIndex>,
) -> Checked {
    let covered = damaged.find(|at| commit < *at && *at <= index);
    ensure!(
        covered.is_none(),
        "damaged-acknowledged",
        "group {group} index {}: member {follower} has no intact copy of the entry and has \
         committed only {commit}, but acknowledges up to {index}",
        covered.unwrap_or_default()
    );
    Ok(())
}

pub(super) fn self_check() {
    let (follower, group) = (NodeId(2), GroupId::ROOT);
    let mut acknowledgements = Acknowledgements::default();
    for (term, index) in [(2, 9), (4, 7), (4, 5)] {
        acknowledgements.on_sent(follower, group, Term(term), LogIndex(index));
    }
    control("match-unacknowledged", |corrupt| {
        let matched = LogIndex(if corrupt { 9 } else { 7 });
        acknowledgements.check_match(follower, group, Term(4), matched)
    });
    control("damaged-acknowledged", |corrupt| {
        let index = LogIndex(if corrupt { 8 } else { 7 });
        check_intact(follower, group, LogIndex(5), index, [LogIndex(5), LogIndex(8)].into_iter())
    });
}
