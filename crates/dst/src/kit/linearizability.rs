//! The backtracking search for a linearization: an order of concurrent calls that respects real
//! time and explains every response. It is the algorithm of Wing and Gong, with Lowe's memoization
//! of (set of linearized calls, state).

use quorate_storage::types::map::Set;
use std::hash::Hash;

/// One client call in a history, and how it behaves in a sequential model of the system.
pub trait Operation {
    /// The state of the model.
    type State: Clone + Eq + Hash;

    /// Returns the times at which the call began and ended. A call without an end may take effect
    /// at any later time, or never.
    fn interval(&self) -> (u64, Option<u64>);
    /// Returns the number of alternative outcomes that the search must try for this call.
    fn ways(&self) -> usize;
    /// Runs the call on `state` and returns the new state, or `None` if the result contradicts what
    /// the client saw. A call may have several possible outcomes, for example if it got no
    /// response. `way` is the index of the outcome to try, and is less than `ways()`.
    fn run(&self, way: usize, state: &Self::State) -> Option<Self::State>;
    /// Describes the call as a candidate for the next step in `state`, for a failure report.
    fn describe(&self, state: &Self::State) -> String;
}

/// The result of `search`.
#[derive(Debug, PartialEq, Eq)]
pub enum SearchResult {
    /// A linearization exists.
    Order,
    /// The search reached its step limit.
    Undecided,
    /// No linearization exists.
    None {
        /// The number of calls in the longest valid sequence that the search found before it got
        /// stuck.
        longest: usize,
        /// A description of the calls at which the search got stuck. They are answered calls, and
        /// none of them could extend the longest valid order.
        stuck: String,
    },
}

/// A node of the doubly linked list of events: the begin or the end of a call.
#[derive(Clone, Copy, Debug)]
struct Entry {
    op: usize,
    begins: bool,
    next: usize,
    prev: usize,
}

const HEAD: usize = 0;
const NONE: usize = usize::MAX;

struct List {
    entries: Vec<Entry>,
    /// The position in `entries` of each call's end, or `NONE` for an unanswered call.
    ends: Vec<usize>,
}

impl List {
    fn new(ops: &[impl Operation]) -> List {
        let mut times: Vec<(u64, usize, bool)> = Vec::new();
        for (at, op) in ops.iter().enumerate() {
            let (began, ended) = op.interval();
            times.push((began, at, true));
            if let Some(ended) = ended {
                times.push((ended, at, false));
            }
        }
        times.sort_unstable_by_key(|time| time.0);
        let mut entries = vec![Entry { op: NONE, begins: false, next: NONE, prev: NONE }];
        let mut ends = vec![NONE; ops.len()];
        for (_, op, begins) in times {
            let at = entries.len();
            entries.push(Entry { op, begins, next: NONE, prev: at - 1 });
            entries[at - 1].next = at;
            if !begins {
                ends[op] = at;
            }
        }
        List { entries, ends }
    }
    fn take(&mut self, at: usize) {
        let Entry { next, prev, .. } = self.entries[at];
        self.entries[prev].next = next;
        if next != NONE {
            self.entries[next].prev = prev;
        }
    }
    fn put_back(&mut self, at: usize) {
        let Entry { next, prev, .. } = self.entries[at];
        self.entries[prev].next = at;
        if next != NONE {
            self.entries[next].prev = at;
        }
    }
    fn lift(&mut self, begin: usize) {
        self.take(begin);
        let end = self.ends[self.entries[begin].op];
        if end != NONE {
            self.take(end);
        }
    }
    fn unlift(&mut self, begin: usize) {
        let end = self.ends[self.entries[begin].op];
        if end != NONE {
            self.put_back(end);
        }
        self.put_back(begin);
    }
}

/// Searches for a linearization of `ops`, starting from `state`.
pub fn search<O: Operation>(ops: &[O], mut state: O::State, steps_max: u64) -> SearchResult {
    let mut list = List::new(ops);
    let mut open = ops.iter().filter(|op| op.interval().1.is_some()).count();
    let mut done = vec![0_u64; ops.len().div_ceil(64)];
    let mut known: Set<(Box<[u64]>, O::State)> = Set::default();
    let mut stack: Vec<(usize, usize, O::State)> = Vec::new();
    let (mut longest, mut stuck) = (0, None);
    let mut steps = 0;
    let (mut at, mut way) = (list.entries[HEAD].next, 0);
    while open > 0 {
        steps += 1;
        if steps > steps_max {
            return SearchResult::Undecided;
        }
        assert!(at != NONE, "an answered call is left, so its end is in the list");
        let entry = list.entries[at];
        if entry.begins {
            let op = &ops[entry.op];
            let mut advanced = false;
            while way < op.ways() && !advanced {
                if let Some(next) = op.run(way, &state) {
                    done[entry.op / 64] |= 1 << (entry.op % 64);
                    if known.insert((done.clone().into_boxed_slice(), next.clone())) {
                        stack.push((at, way, std::mem::replace(&mut state, next)));
                        advanced = true;
                    } else {
                        done[entry.op / 64] &= !(1 << (entry.op % 64));
                    }
                }
                way += 1;
            }
            way = 0;
            if advanced {
                list.lift(at);
                open -= usize::from(op.interval().1.is_some());
                at = list.entries[HEAD].next;
            } else {
                at = entry.next;
            }
            continue;
        }
        // This event is the end of a call that is not in the linearization yet. No call that begins
        // later may precede that call, so the search is stuck and must backtrack.
        if stack.len() >= longest {
            longest = stack.len();
            stuck = Some((candidates(&list, at), state.clone()));
        }
        let Some((begin, tried, before)) = stack.pop() else {
            let (calls, state) = stuck.expect("the search has been stuck");
            let each: Vec<String> = calls.iter().map(|op| ops[*op].describe(&state)).collect();
            return SearchResult::None { longest, stuck: each.join(" or ") };
        };
        let op = list.entries[begin].op;
        list.unlift(begin);
        open += usize::from(ops[op].interval().1.is_some());
        done[op / 64] &= !(1 << (op % 64));
        state = before;
        (at, way) = (begin, tried + 1);
    }
    SearchResult::Order
}

/// Returns, for a failure report, the calls at which the search got stuck. These are the answered
/// calls in `list` that begin before position `end`. A valid linearization would have to continue
/// with one of them.
fn candidates(list: &List, end: usize) -> Vec<usize> {
    let mut calls = Vec::new();
    let mut at = list.entries[HEAD].next;
    while at != end && at != NONE && calls.len() < 4 {
        let Entry { op, next, .. } = list.entries[at];
        if list.ends[op] != NONE {
            calls.push(op);
        }
        at = next;
    }
    calls
}
