//! Request deadlines, and the likely cause of each timeout.

use super::RequestKind;
use crate::StateMachine;
use crate::core::Core;
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::{Error, GroupId, NodeId};

impl<M: StateMachine> Core<M> {
    pub(in crate::core) fn time_out_requests(&mut self) {
        let now = self.now_ms;
        while let Some(&(deadline_ms, seq)) = self.requests.deadlines.front() {
            let Some(request) = self.requests.pending.get(&seq) else {
                self.requests.deadlines.pop_front();
                continue;
            };
            if now < deadline_ms {
                break;
            }
            self.requests.deadlines.pop_front();
            let error = match request.kind {
                RequestKind::Query(_) if self.groups[&request.group].soft.leader.is_none() => {
                    Error::NoLeader
                }
                RequestKind::Compacting => continue,
                RequestKind::Proposal
                    if request.parked.is_some()
                        && self.backpressure.is_throttling(request.group) =>
                {
                    Error::TooManyRequests
                }
                _ => self.timeout_kind(request.group, request.start_ms),
            };
            self.membership.publication_ended(seq);
            self.fail(seq, error);
        }
        self.requests.batched.shrink_if_empty(QUEUE_CAPACITY_KEPT);
        self.requests.pending.shrink_if_empty(QUEUE_CAPACITY_KEPT);
    }

    /// Chooses the timeout error by etcd's heuristic for the likely cause.
    fn timeout_kind(&self, group: GroupId, start_ms: u64) -> Error {
        let entry = &self.groups[&group];
        let led = entry.led_since_ms;
        let lost = led.saturating_sub(2 * self.config.election_ms());
        if led > 0 && start_ms > lost && start_ms < led {
            return Error::TimeoutLeaderFail;
        }
        let since =
            |peer: NodeId| self.peers.connected_since(peer).is_some_and(|at| at <= start_ms);
        let leader = entry.soft.leader;
        let connected = if leader.is_none() {
            true
        } else if leader == self.config.node {
            let voters = &entry.conf.voters;
            let up = voters.iter().filter(|&&v| v == self.config.node || since(v)).count();
            up > voters.len() / 2
        } else {
            since(leader)
        };
        if connected { Error::Timeout } else { Error::TimeoutConnectionLost }
    }
}
