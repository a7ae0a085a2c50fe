//! Queries: client requests that the state machine's extension answers without a Raft log entry.
//! The core tracks each pending query, and fails it on a timeout or at shutdown.

use super::Proposals;
use super::request::RequestKind;
use crate::core::action::Token;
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

impl<Q, A> Proposals<Q, A> {
    pub fn query_mut(&mut self, seq: u64) -> Option<PendingQuery<'_, Q>> {
        let request = self.table.get(seq)?;
        let group = request.group;
        let start_ms = request.start_ms;

        let RequestKind::Query(query) = self.table.kind_mut(seq)? else { return None };
        Some(PendingQuery { group, start_ms, query })
    }

    /// Returns all pending queries in the order of their sequence numbers.
    pub fn queries(&self) -> Vec<(u64, &Q)> {
        let queries = self.table.iter().filter_map(|(seq, request)| match &request.kind {
            RequestKind::Query(query) => Some((seq, query)),
            _ => None,
        });
        let mut queries: Vec<_> = queries.collect();
        queries.sort_unstable_by_key(|(seq, _)| *seq);
        queries
    }

    /// Ends the query `seq` without an answer, so that a proposal can take its place. Returns its client
    /// and its state.
    pub fn take_query(&mut self, seq: u64) -> Option<(Option<Token>, Q)> {
        self.query_mut(seq)?;
        let request = self.remove(seq)?;
        let RequestKind::Query(query) = request.kind else { unreachable!("it is a query") };
        Some((request.token, query))
    }

    /// Lets the client with `token` wait for the core's own proposal `seq`.
    pub fn assign_client(&mut self, seq: u64, token: Token) {
        self.replaced.insert(token, seq);
        self.table.update(seq, |request| request.token = Some(token)).expect("it has just begun");
    }
}
