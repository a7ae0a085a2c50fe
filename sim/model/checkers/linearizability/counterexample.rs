//! Finds a minimal set of one key's calls that is not linearizable.
//!
//! Trying every subset of the other calls would take too long, because each gives the key another
//! version. But a write replaces the key's state, so only the last one before a call of the set
//! matters. The search may put any other write there that real time permits, and then assumes
//! nothing about the key that this write does not determine.

use super::register::after_write;
use super::{Op, State};
use quorate_dst::kit::counterexample::{Counterexample, STEPS_MAX};
use quorate_dst::kit::linearizability::{Operation, SearchResult, search};

/// Reduces `ops`, which are not linearizable and are sorted by the time at which they began.
pub fn reduce(ops: &[Op]) -> Counterexample {
    // Each unanswered call in the set can double the search, and few proofs need one.
    let answered: Vec<usize> = (0..ops.len()).filter(|at| ops[*at].ended.is_some()).collect();
    let calls = match search_subset(ops, &answered) {
        SearchResult::None { .. } => answered,
        _ => (0..ops.len()).collect(),
    };
    Counterexample::reduce(calls, &|subset| search_subset(ops, subset))
}

pub fn search_subset(ops: &[Op], subset: &[usize]) -> SearchResult {
    let mut writes = Vec::new();
    for (_, op) in ops.iter().enumerate().filter(|(at, _)| subset.binary_search(at).is_err()) {
        writes.extend(op.executions.iter().filter_map(|it| Some((op, after_write(it)?))));
    }
    let required = |at: &usize| {
        let op = &ops[*at];
        let begun = writes.partition_point(|it| op.ended.is_none_or(|end| it.0.began < end));
        Required { op, writes: &writes[..begun] }
    };
    search(&Vec::from_iter(subset.iter().map(required)), Default::default(), STEPS_MAX)
}

/// A call of the set.
struct Required<'a> {
    op: &'a Op,
    /// The writes outside the set that began before the call ended, and the states that they leave.
    writes: &'a [(&'a Op, State)],
}

impl Operation for Required<'_> {
    /// The key's state, and the latest time at which a call in the order so far began.
    type State = (State, u64);

    fn interval(&self) -> (u64, Option<u64>) {
        self.op.interval()
    }
    fn ways(&self) -> usize {
        self.op.ways() * (1 + self.writes.len())
    }
    fn run(&self, way: usize, (state, now): &(State, u64)) -> Option<(State, u64)> {
        let before = match self.writes[..way / self.op.ways()].last() {
            Some((write, _)) if write.ended.is_some_and(|ended| ended < *now) => return None,
            Some((_, written)) => written,
            None => state,
        };
        Some((self.op.run(way % self.op.ways(), before)?, self.op.began.max(*now)))
    }
    fn describe(&self, (state, _): &(State, u64)) -> String {
        self.op.describe(state)
    }
}
