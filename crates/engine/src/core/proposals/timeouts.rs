//! Request deadlines, and the likely cause of each timeout.

use super::Proposals;
use super::request::{RequestKind, Stage};
use crate::core::action::Token;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::{Error, GroupId, NodeId};

/// A request whose deadline has passed.
#[derive(Clone, Copy, Debug)]
pub struct Expired {
    pub seq: u64,
    /// Whether `seq` is only one command of a batch, whose others have more time.
    pub is_one_of_batch: bool,
    pub group: GroupId,
    start_ms: u64,
    is_query: bool,
    /// Whether back-pressure has kept it from Raft.
    is_throttled: bool,
    /// Whether it is a write that is in no log, and now never will be.
    is_unsent: bool,
}

impl<Q, A> Proposals<Q, A> {
    /// Returns the next request whose deadline has passed. The caller must fail it.
    pub fn next_expired(&mut self, facts: &Facts) -> Option<Expired> {
        while let Some(&(deadline_ms, seq)) = self.deadlines.front() {
            // A proposal that has replaced a client's query keeps the query's deadline.
            let seq = self.replaced.get(&Token(seq)).copied().unwrap_or(seq);
            let request = self.table.get(self.batched.get(&seq).copied().unwrap_or(seq));
            if request.is_some() && facts.now_ms < deadline_ms {
                break;
            }
            self.deadlines.pop_front();

            let Some(request) = request.filter(|it| !matches!(it.kind, RequestKind::Compacting))
            else {
                continue;
            };
            let is_parked_write = matches!(
                (&request.kind, &request.stage),
                (RequestKind::Proposal, Stage::Parked(_))
            );

            // A command that has first waited as a query keeps that deadline in a later batch.
            let is_early = deadline_ms < request.start_ms + facts.config.request_ms();
            let is_one_of_batch = is_early && request.batch.is_some();
            return Some(Expired {
                seq,
                is_one_of_batch,
                group: request.group,
                start_ms: request.start_ms,
                is_query: matches!(request.kind, RequestKind::Query(_)),
                is_throttled: is_parked_write && self.throttled.contains(&request.group),
                is_unsent: is_parked_write && !is_one_of_batch,
            });
        }

        self.batched.shrink_if_empty(QUEUE_CAPACITY_KEPT);
        self.table.shrink_if_empty();
        None
    }

    /// Returns whether the oldest request is still queued although its deadline has passed.
    pub fn is_late(&self, now_ms: u64) -> bool {
        self.deadlines.front().is_some_and(|(deadline_ms, _)| *deadline_ms < now_ms)
    }
}

/// Chooses the error for a timeout, by etcd's heuristic for the likely cause.
pub fn timeout_error(facts: &Facts, group: &GroupState, expired: Expired) -> Error {
    let start_ms = expired.start_ms;
    if (expired.is_query || expired.is_unsent) && !group.has_leader() {
        return Error::NoLeader;
    }
    if expired.is_throttled {
        return Error::TooManyRequests;
    }

    // The request began shortly before the current leader was elected.
    let elected_ms = group.led_since_ms;
    if start_ms < elected_ms && start_ms > elected_ms.saturating_sub(2 * facts.election_ms()) {
        return Error::TimeoutLeaderFail;
    }

    let has_stayed = |peer: NodeId| {
        peer == facts.node()
            || facts.peers.connected_since(peer).is_some_and(|at_ms| at_ms <= start_ms)
    };
    let was_connected = if group.leader() == facts.node() {
        let voters = &group.conf.voters;
        voters.iter().filter(|id| has_stayed(**id)).count() > voters.len() / 2
    } else {
        !group.has_leader() || has_stayed(group.leader())
    };
    if was_connected { Error::Timeout } else { Error::TimeoutConnectionLost }
}
