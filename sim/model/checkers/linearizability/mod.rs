//! A black-box linearizability checker, which uses only the clients' requests and responses.
//!
//! It runs the Wing and Gong search with Lowe's memoization of (set of linearized calls, state),
//! looking for an order of the calls that respects real time and explains every response. It uses
//! no Raft log, index or keyspace model, so a bug in those cannot mask a violation. Calls are
//! projected onto single keys, each modelled as a register with revisions. A multi-key call is
//! checked separately at each key, which is sound but slightly weaker. An unanswered call may take
//! effect at any time after it began, in any possible way, or not at all.
//!
//! A key whose search takes too many steps is counted as undecided. Keys attached to leases are
//! skipped, because no client observes when they are deleted.
//!
//! `per_key` extracts the calls of each key, and `register` models a key for the search in
//! `quorate_dst`. `counterexample` selects the calls that a failure report shows.

mod counterexample;
mod per_key;
mod register;
mod self_test;

pub use self_test::self_check;

use super::call::{Answer, Call, is_refusal};
use super::describe;
use bytes::Bytes;
use quorate_dst::kit::linearizability::{Operation, SearchResult, search};
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::{broken, ensure};
use quorate_kv::types::command::Compare;
use quorate_kv::types::reply::{KeyValue, Reply};
use quorate_kv::types::{ApiError, GroupId};
use std::collections::BTreeMap;

/// Maximum number of search steps for one key.
const STEPS_MAX: u64 = 60_000;
/// A key is checked only if it has at most this many unanswered calls, because each such call may
/// double the work of the search.
const UNKNOWN_MAX: usize = 40;

/// One call as its client saw it. Times are positions in the global sequence of begin and end
/// events.
#[derive(Clone, Debug)]
struct RecordedCall {
    id: u64,
    group: GroupId,
    call: Call,
    began: u64,
    end: Option<(u64, Answer)>,
}

impl RecordedCall {
    fn describe(&self) -> String {
        let answer =
            self.end.as_ref().map_or("no response".to_owned(), |it| describe::answer(&it.1));
        format!("call {}: {} -> {answer}", self.id, describe::call(&self.call))
    }
}

/// The recorded calls of all clients.
#[derive(Debug, Default)]
pub struct Record {
    calls: Vec<RecordedCall>,
    by_id: BTreeMap<u64, usize>,
    now: u64,
    /// The groups that had keys before the first recorded call.
    inherited: Vec<GroupId>,
}

/// Statistics of a check that found no violation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub keys: u64,
    pub calls: u64,
    pub undecided: u64,
}

/// The state of one key. A revision of 0 means unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Register {
    value: Bytes,
    create: i64,
    modified: i64,
    version: i64,
    /// Only a write that is left out of a counterexample makes the version or the value unknown.
    is_version_unknown: bool,
    is_value_unknown: bool,
}

/// The search hashes a state at every step. Values can be long, but differ near one of their ends.
impl std::hash::Hash for Register {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        let ends = (self.value.chunks(16).next(), self.value.rchunks(16).next());
        (ends, self.create, self.modified, self.version).hash(hasher);
    }
}

/// The search state. A missing key has version 0.
type State = Register;

/// One observation or change of a single key. The checker models each call as a sequence of these
/// steps.
#[derive(Clone, Debug)]
enum Step {
    /// The call saw this key-value pair. `value` says whether the response included the value.
    Pair {
        kv: KeyValue,
        value: bool,
    },
    Present,
    /// The key existed when the call began to execute. A txn may have deleted it since.
    WasPresent,
    Absent,
    /// The call evaluated a txn compare. `holds` says whether the compare was true.
    Compare {
        compare: Compare,
        holds: bool,
    },
    /// A put. A `value` of `None` keeps the current value, and a `revision` of 0 means unknown.
    Put {
        value: Option<Bytes>,
        revision: i64,
    },
    Delete,
}

/// One call, projected onto one key.
#[derive(Clone, Debug)]
struct Op {
    /// The call's ID.
    call: u64,
    began: u64,
    /// When the response arrived, or `None` if the outcome is unknown.
    ended: Option<u64>,
    /// The alternative sequences of steps that the call may have performed. Exactly one took place.
    executions: Vec<Vec<Step>>,
}

impl Record {
    pub fn begin(&mut self, id: u64, group: GroupId, call: &Call) {
        self.now += 1;
        self.by_id.insert(id, self.calls.len());
        self.calls.push(RecordedCall { id, group, call: call.clone(), began: self.now, end: None });
    }

    /// Limits the check of `group` to its revisions, because no recorded call wrote its first keys.
    pub fn inherit(&mut self, group: GroupId) {
        self.inherited.push(group);
    }

    pub fn end(&mut self, id: u64, answer: &Answer) {
        self.now += 1;
        let Some(at) = self.by_id.get(&id) else { return };
        self.calls[*at].end = Some((self.now, answer.clone()));
    }

    /// Checks all recorded calls for linearizability.
    pub fn check_linearizable(&self) -> Result<Verdict, Violation> {
        self.revisions_in_order()?;
        let mut verdict = Verdict::default();
        for ((group, key), ops) in per_key::keys(&self.calls) {
            if self.inherited.contains(&group) {
                continue;
            }
            verdict.keys += 1;
            verdict.calls += ops.len() as u64;
            match search(&ops, State::default(), STEPS_MAX) {
                SearchResult::Order => {}
                SearchResult::Undecided => verdict.undecided += 1,
                SearchResult::None { .. } => {
                    let proof = counterexample::reduce(&ops).describe(&|at| {
                        let op = &ops[at];
                        (
                            op.interval(),
                            format!("call {}: {}", op.call, op.describe(&State::default())),
                        )
                    });
                    return broken!(
                        "black-box",
                        format!(
                            "group {group} key {key:?}: its {} calls are not linearizable{proof}",
                            ops.len()
                        )
                    );
                }
            }
        }
        Ok(verdict)
    }

    /// Checks that no response has a lower header revision than one that arrived before its call
    /// began, and that each write has a new revision.
    fn revisions_in_order(&self) -> Checked {
        let mut ends: Vec<(u64, GroupId, i64, usize)> = Vec::new();
        for (at, recorded) in self.calls.iter().enumerate() {
            if let Some((ended, answer)) = &recorded.end
                && let Some((revision, _)) = header(&recorded.call, answer)
            {
                ends.push((*ended, recorded.group, revision, at));
            }
        }
        ends.sort_unstable();
        let mut newest: BTreeMap<GroupId, (i64, usize)> = BTreeMap::new();
        let mut ends = ends.into_iter().peekable();
        for recorded in &self.calls {
            while let Some((_, group, revision, at)) = ends.next_if(|(at, ..)| *at < recorded.began)
            {
                let newest = newest.entry(group).or_default();
                if revision > newest.0 {
                    *newest = (revision, at);
                }
            }
            let Some((_, answer)) = &recorded.end else { continue };
            let Some((revision, wrote)) = header(&recorded.call, answer) else { continue };
            let witness = newest.get(&recorded.group);
            let before = witness.map_or(0, |it| it.0);
            ensure!(
                revision > before || revision == before && !wrote,
                "black-box",
                "group {}: a call was answered at revision {revision}, but revision {before} had \
                 been answered before the call began\n    {}\n    {}",
                recorded.group,
                witness.map_or("no call".to_owned(), |it| self.calls[it.1].describe()),
                recorded.describe()
            );
        }
        Ok(())
    }
}

/// Returns the revision in the response's header, and whether the call is known to have changed a
/// key. Returns `None` for a response that need not be linearizable.
fn header(call: &Call, answer: &Answer) -> Option<(i64, bool)> {
    match answer {
        Answer::Wrote { reply: Ok(reply), revision, .. } => {
            let wrote = match reply {
                Reply::Put(_) => true,
                Reply::DeleteRange(reply) => reply.deleted > 0,
                _ => false,
            };
            Some((*revision, wrote))
        }
        Answer::Range { revision, .. } | Answer::ReadTxn { revision, .. }
            if !call.is_serializable() =>
        {
            Some((*revision, false))
        }
        _ => None,
    }
}

/// Returns whether a command that failed with `error` has no effect, now or later. `never` is set
/// if the member has already guaranteed that the command will never be applied.
fn is_without_effect(error: &ApiError, never: bool) -> bool {
    never
        || is_refusal(error)
        || matches!(
            error,
            ApiError::KeyNotFound
                | ApiError::LeaseNotFound
                | ApiError::LeaseExists
                | ApiError::Compacted
                | ApiError::FutureRevision
                | ApiError::NoSpace
                | ApiError::Corrupt
        )
}
