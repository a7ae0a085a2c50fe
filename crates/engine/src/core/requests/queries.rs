//! Queries: client requests that the state machine's extension answers without a Raft log entry.
//! The core tracks each pending query, and fails it on a timeout or at shutdown.

use super::{Request, RequestKind};
use crate::StateMachine;
use crate::core::Core;
use crate::core::action::Token;
use crate::extension::{QueryAnswerOf, QueryOf};
use crate::types::GroupId;
/// A pending query.
#[derive(Debug)]
pub struct PendingQuery<'a, Q> {
    /// The group that the query is about.
    pub group: GroupId,
    /// When the query began.
    pub start_ms: u64,
    /// The state that the state machine's extension keeps for this query.
    pub query: &'a mut Q,
}

impl<M: StateMachine> Core<M> {
    /// Registers a client's query, and passes it to the state machine's extension
    /// (`CoreHooks::dispatch_query`). The extension answers the query by calling `finish`.
    pub fn begin_query(&mut self, group: GroupId, token: Token, query: QueryOf<M>) {
        if let Err(error) = self.check_open(group) {
            return self.reply(token, Err(error));
        }
        let seq = self.begin(Some(token), group, RequestKind::Query(query), None);
        self.dispatch(seq);
    }

    /// Returns the query `seq`, if it is still pending.
    pub fn query_mut(&mut self, seq: u64) -> Option<PendingQuery<'_, QueryOf<M>>> {
        let Request { group, start_ms, kind: RequestKind::Query(query), .. } =
            self.requests.pending.get_mut(&seq)?
        else {
            return None;
        };
        Some(PendingQuery { group: *group, start_ms: *start_ms, query })
    }

    /// Returns all pending queries in the order of their sequence numbers.
    pub fn queries(&self) -> impl Iterator<Item = (u64, &QueryOf<M>)> {
        let queries =
            self.requests.pending.iter().filter_map(|(seq, request)| match &request.kind {
                RequestKind::Query(query) => Some((*seq, query)),
                _ => None,
            });
        let mut queries: Vec<_> = queries.collect();
        queries.sort_unstable_by_key(|(seq, _)| *seq);
        queries.into_iter()
    }

    /// Queues the query `seq`, to be dispatched again once its group has a leader.
    pub fn park_query(&mut self, group: GroupId, seq: u64) {
        self.group_mut(group).parked.push_back(seq);
    }

    /// Proposes `command`. If `query` is pending, the proposal replaces it, and its client gets
    /// `answer` once the command is applied.
    pub fn propose_for_query(
        &mut self,
        group: GroupId,
        command: &M::Command,
        query: Option<u64>,
        answer: QueryAnswerOf<M>,
    ) {
        let (token, query) = match query.and_then(|query| self.remove(query)) {
            Some(Request { token, kind: RequestKind::Query(query), .. }) => {
                (token, Some(Box::new(query)))
            }
            other => (other.and_then(|request| request.token), None),
        };
        let seq = self.propose_own(group, command, RequestKind::ForQuery(answer, query));
        if let Some(token) = token {
            self.requests.replaced.insert(token, seq);
            self.requests.pending.get_mut(&seq).expect("it has just begun").token = Some(token);
        }
    }
}
