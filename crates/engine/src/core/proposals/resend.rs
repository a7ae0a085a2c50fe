//! Proposes again what a change of leader has certainly lost, or a broken connection may have lost.
//!
//! A proposal is stamped with the proposer's term, and enters the log in that term or not at all.
//! Terms never fall along the log. So once the proposer has applied an entry of a later term without
//! having seen its proposal, that attempt can never commit. The argument uses no clock and no
//! connection. It fails only if a snapshot has hidden entries from the proposer, which then lets the
//! request time out.
//!
//! After a reconnection, the same attempt goes to the same leader again, which drops it if it is a
//! duplicate (`arrivals`).

use super::Proposals;
use super::request::{Request, RequestKind, Stage};
use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::multiraft::wire::NodeMessage;
use crate::types::{GroupId, NodeId, RequestId, Term};
use quorate_raft::probes::probe;

impl<Q, A> Proposals<Q, A> {
    pub fn on_new_term(&mut self) {
        self.has_new_term = true;
    }

    /// Gives up the attempts that a snapshot may contain. `term` is that of its last entry.
    pub fn on_snapshot(&mut self, group: GroupId, term: Term) {
        for seq in self.attempts(|of, stamp| of == group && stamp <= term) {
            probe("raft/snapshot-hides-proposal");
            self.table.update(seq, Request::give_up_attempt);
        }
    }

    /// Returns the requests whose attempts are lost, oldest first. Call it once per iteration, because
    /// thousands of groups may change their leaders together.
    pub fn take_lost(&mut self, applied_term: impl Fn(GroupId) -> Term) -> Vec<u64> {
        if !std::mem::take(&mut self.has_new_term) {
            return Vec::new();
        }
        self.attempts(|group, stamp| stamp < applied_term(group))
    }

    /// Prepares a lost request to be dispatched again. Returns false if it is to end instead.
    pub fn restart(&mut self, seq: u64) -> bool {
        probe("raft/lost-proposal-resent");
        let restarted = self.table.update(seq, |request| {
            let Stage::Sent { data, .. } = std::mem::take(&mut request.stage) else {
                unreachable!("only an attempt can be lost")
            };
            let RequestKind::ForQuery(_, query) = &mut request.kind else {
                request.stage = Stage::Parked(data);
                return true;
            };

            // The prepared answer was true only under the old leader.
            let Some(query) = query.take() else { return false };
            request.kind = RequestKind::Query(*query);
            true
        });
        restarted.expect("a lost request is pending")
    }

    pub fn on_connected(&mut self, peer: NodeId) {
        self.reconnected.insert(peer);
    }

    /// Repeats the attempts that went to a peer which has just reconnected. Call it only once Raft has
    /// returned what it drops, because such a proposal gets a new stamp.
    pub fn resend_to_reconnected(&mut self, facts: &Facts, out: &mut Decisions) {
        if self.reconnected.is_empty() {
            return;
        }

        let peers = std::mem::take(&mut self.reconnected);
        let is_affected = |request: &Request<Q, A>| match &request.stage {
            Stage::Sent { leader, .. } => peers.contains(leader),
            _ => false,
        };
        for seq in self.table.select(is_affected) {
            if let Some((leader, message)) = self.repetition(facts, seq) {
                probe("raft/proposal-resent-after-reset");
                out.send_if_supported(facts, leader, message);
            }
        }
    }

    /// Returns the message that repeats the attempt of the request `seq`, and its receiver.
    fn repetition(&self, facts: &Facts, seq: u64) -> Option<(NodeId, NodeMessage)> {
        let request = self.table.get(seq)?;
        let Stage::Sent { stamp, leader, ref data } = request.stage else { return None };
        let data =
            if request.has_ended_commands() { self.without_ended(data)? } else { data.clone() };

        let message = match request.kind {
            RequestKind::Membership => {
                let id = RequestId { origin: facts.config.origin, seq };
                NodeMessage::ResentChange { id, stamp, change: data }
            }
            _ => NodeMessage::ResentProposal { group: request.group, stamp, data },
        };
        Some((leader, message))
    }

    /// Returns the requests whose group and stamp are wanted, oldest first.
    fn attempts(&self, is_wanted: impl Fn(GroupId, Term) -> bool) -> Vec<u64> {
        self.table
            .select(|request| request.stamp().is_some_and(|stamp| is_wanted(request.group, stamp)))
    }
}
