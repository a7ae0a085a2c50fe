//! The calls that clients made, and the search for their linearization in the user's model.
//!
//! The search uses the committed log to rule out orders. A command that was never committed had no
//! effect, so the search leaves it out. A committed command that got no reply took effect at the
//! latest when it was last committed (retries can commit it several times). The search treats that
//! moment as the end of the call.

use crate::command::Generated;
use crate::kit::counterexample::Counterexample;
use crate::kit::difference::brief;
use crate::kit::linearizability::{Operation, SearchResult, search};
use crate::value::Value;
use quorate_engine::types::LogIndex;
use quorate_engine::{GroupId, SessionId};
use std::any::Any;
use std::hash::Hash;

/// Maximum number of search steps for one group.
const STEPS_MAX: u64 = 200_000;

/// What a client asks for.
pub enum Request {
    Command(Generated),
    Read(Value),
}

/// One request of a client, including its retries. Its times are logical: they come from a counter
/// that advances whenever a call begins, commits or ends.
pub struct Call {
    pub client: usize,
    pub group: GroupId,
    pub request: Request,
    /// The command's session, and its sequence number in it.
    pub session: Option<(SessionId, u64)>,
    pub began: u64,
    /// The logical time at which the client got its response, and the response.
    pub end: Option<(u64, Value)>,
    /// The logical time and log index of the command's latest commit. A retried command can be
    /// committed several times.
    pub committed: Option<(u64, LogIndex)>,
    /// The log index at which the command changed the state. For a command that changed nothing,
    /// this is the index at which the state machine produced the reply that the client got.
    pub took_effect: Option<LogIndex>,
    /// The reply where the command has changed the state, and whether a later copy of it has had another.
    pub first_reply: Option<(Value, bool)>,
    /// The newest command in the group that had been acknowledged when this call began, as (log
    /// index, call number). A read must reflect at least that command.
    pub floor: Option<(LogIndex, usize)>,
}

impl Call {
    pub fn describe(&self) -> String {
        match &self.request {
            Request::Command(command) => command.description.clone(),
            Request::Read(query) => format!("read {}", brief(query)),
        }
    }
}

type Apply<'a, T> = &'a dyn Fn(&mut T, &dyn Any) -> Value;
type Read<'a, T> = &'a dyn Fn(&T, &Value) -> Value;

/// A call together with the functions that run it on the user's sequential model, whose state is
/// `T`.
struct Modeled<'a, T> {
    call: &'a Call,
    ended: u64,
    apply: Apply<'a, T>,
    read: Read<'a, T>,
}

impl<T: Clone> Modeled<'_, T> {
    fn step(&self, state: &T) -> (T, Value) {
        let mut state = state.clone();
        let response = match &self.call.request {
            Request::Command(command) => (self.apply)(&mut state, &*command.original),
            Request::Read(query) => (self.read)(&state, query),
        };
        (state, response)
    }
}

impl<T: Clone + Eq + Hash> Operation for Modeled<'_, T> {
    type State = T;

    fn interval(&self) -> (u64, Option<u64>) {
        (self.call.began, Some(self.ended))
    }

    /// Returns the number of outcomes that the call can have had. An answered call has one. An
    /// unanswered command has two: the state machine either applied it, or ignored it after
    /// applying a later command of the same client.
    fn ways(&self) -> usize {
        if self.call.end.is_some() { 1 } else { 2 }
    }

    fn run(&self, way: usize, state: &T) -> Option<T> {
        if way == 1 {
            return Some(state.clone());
        }
        let (state, response) = self.step(state);
        self.call.end.as_ref().is_none_or(|(_, seen)| *seen == response).then_some(state)
    }

    fn describe(&self, state: &T) -> String {
        let call = format!("\n    client {}: {}", self.call.client, self.call.describe());
        match &self.call.end {
            Some((_, seen)) => {
                let (seen, expected) = (brief(seen), brief(&self.step(state).1));
                format!("{call} returned {seen}, and the model returns {expected}")
            }
            None => format!("{call} got no response"),
        }
    }
}

/// Searches for a linearization of one group's calls. That is an order of the calls in which the
/// user's model gives the same responses that the clients got. If there is none and `explains` is
/// set, the result also lists the calls that prove it, which takes many more searches.
pub fn linearize<T: Clone + Eq + Hash>(
    calls: &[&Call],
    initial: T,
    apply: Apply<'_, T>,
    read: Read<'_, T>,
    explains: bool,
) -> SearchResult {
    let operations: Vec<Modeled<'_, T>> = calls
        .iter()
        .filter_map(|call| {
            let ended = call.end.as_ref().map(|end| end.0).or(call.committed.map(|at| at.0))?;
            Some(Modeled { call, ended, apply, read })
        })
        .collect();
    let mut result = search(&operations, initial.clone(), STEPS_MAX);
    if explains && let SearchResult::None { stuck, .. } = &mut result {
        *stuck += &Counterexample::of(&operations, &initial).describe(&|at| {
            let call = operations[at].call;
            let response = call.end.as_ref().map_or("no response".to_owned(), |it| brief(&it.1));
            let text = format!("client {}: {} -> {response}", call.client, call.describe());
            (operations[at].interval(), text)
        });
    }
    result
}
