//! Reduces a history that is not linearizable to a minimal set of calls that proves it.
//!
//! Deleting calls would be unsound: without its write, any read is unexplainable. So a call outside
//! the set stays available to the search, which may let it take effect or ignore it. That only adds
//! possible orders, so if none is left, the whole history has none either.

use super::linearizability::{Operation, SearchResult, search};

/// Maximum number of steps of one search.
pub const STEPS_MAX: u64 = 60_000;
/// The reduction ends after this many searches, or after `UNDECIDED_MAX` without a result.
const SEARCHES_MAX: usize = 400;
const UNDECIDED_MAX: usize = 40;
const SHOWN_CALLS_MAX: usize = 24;

/// Calls that no order explains, whichever of the history's other calls took effect.
#[derive(Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// The calls' positions in the history, in ascending order.
    pub calls: Vec<usize>,
    /// Whether each call was shown to be needed. If not, the reduction ran into its limits.
    pub is_minimal: bool,
}

impl Counterexample {
    /// Reduces `calls`, which have no order. `search` looks for an order of a subset, and must allow
    /// for the effects of all other calls.
    pub fn reduce(mut calls: Vec<usize>, search: &dyn Fn(&[usize]) -> SearchResult) -> Self {
        let (mut searches, mut undecided, mut is_minimal) = (0, 0, true);
        let mut chunk = calls.len();
        while chunk > 1 {
            chunk = chunk.div_ceil(2);
            // Later calls go first, which keeps the first anomaly rather than its consequences.
            let mut end = calls.len();
            while end > 0 {
                if searches == SEARCHES_MAX || undecided == UNDECIDED_MAX {
                    return Counterexample { calls, is_minimal: false };
                }
                searches += 1;
                let start = end.saturating_sub(chunk);
                let fewer = [&calls[..start], &calls[end..]].concat();
                match search(&fewer) {
                    SearchResult::None { .. } => calls = fewer,
                    SearchResult::Order => {}
                    SearchResult::Undecided => {
                        undecided += 1;
                        is_minimal &= chunk > 1;
                    }
                }
                end = start;
            }
        }
        Counterexample { calls, is_minimal }
    }

    /// Reduces a history in any model. A call outside the set takes effect only where the model
    /// gives the response that its client saw.
    pub fn of<O: Operation>(ops: &[O], initial: &O::State) -> Self {
        Self::reduce((0..ops.len()).collect(), &|required| {
            // A call that begins after all required ones have ended cannot explain them.
            let end = required.iter().filter_map(|at| ops[*at].interval().1).max();
            let relaxed: Vec<_> = (ops.iter().enumerate())
                .filter(|(_, op)| Some(op.interval().0) <= end)
                .map(|(at, op)| Relaxed { op, is_optional: required.binary_search(&at).is_err() })
                .collect();
            search(&relaxed, initial.clone(), STEPS_MAX)
        })
    }

    /// Lists the calls. `call` returns the interval and the description of the one at a position.
    pub fn describe(&self, call: &dyn Fn(usize) -> ((u64, Option<u64>), String)) -> String {
        let hidden = self.calls.len().saturating_sub(SHOWN_CALLS_MAX);
        let mut out = format!(
            "\n  {} set of calls that no order explains, whichever other calls took effect \
             [began..ended, in logical time]:",
            if self.is_minimal { "A minimal" } else { "A reduced, but perhaps not minimal," }
        );
        if hidden > 0 {
            out += &format!("\n    {hidden} earlier calls, and");
        }
        for at in &self.calls[hidden..] {
            let ((began, ended), text) = call(*at);
            let ended = ended.map(|it| it.to_string()).unwrap_or_default();
            out += &format!("\n    [{began}..{ended}] {text}");
        }
        out
    }
}

/// A call that, if it is optional, has one more outcome: nothing happens.
struct Relaxed<'a, O> {
    op: &'a O,
    is_optional: bool,
}

impl<O: Operation> Operation for Relaxed<'_, O> {
    type State = O::State;

    fn interval(&self) -> (u64, Option<u64>) {
        self.op.interval()
    }
    fn ways(&self) -> usize {
        self.op.ways() + usize::from(self.is_optional)
    }
    fn run(&self, way: usize, state: &O::State) -> Option<O::State> {
        if way == self.op.ways() { Some(state.clone()) } else { self.op.run(way, state) }
    }
    fn describe(&self, state: &O::State) -> String {
        self.op.describe(state)
    }
}
