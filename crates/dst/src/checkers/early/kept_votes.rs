//! Checks that a running replica remembers its vote, for example after it was evicted and loaded.
//! A forgotten vote does harm only if a second candidate asks for it in the same term.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::types::{GroupId, HardState, NodeId, Term};

/// Compares the term and vote that a replica has in memory with those that it has `synced`.
pub fn check(
    node: NodeId,
    group: GroupId,
    (term, vote): (Term, NodeId),
    synced: HardState,
) -> Checked {
    ensure!(
        term != synced.term || synced.vote.is_none() || vote == synced.vote,
        "vote-forgotten",
        "group {group}: member {node} has synced its vote for {} in term {term}, but now has the \
         vote {vote} in that term",
        synced.vote
    );
    Ok(())
}

pub(super) fn self_check() {
    let synced = HardState { term: Term(3), vote: NodeId(2), ..HardState::default() };
    // A replica has no vote when it enters a newer term.
    control("vote-forgotten", |corrupt| {
        let term = Term(if corrupt { 3 } else { 4 });
        check(NodeId(1), GroupId::ROOT, (term, NodeId::NONE), synced)
    });
    control("vote-forgotten", |corrupt| {
        let vote = NodeId(if corrupt { 3 } else { 2 });
        check(NodeId(1), GroupId::ROOT, (Term(3), vote), synced)
    });
}
