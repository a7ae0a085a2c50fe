//! Proposes again what a change of leader has certainly lost.
//!
//! A proposal is stamped with the proposer's term, and enters the log in that term or not at all.
//! Terms never fall along the log. So once the proposer has applied an entry of a later term without
//! having seen its proposal, that attempt can never commit. The argument uses no clock and no
//! connection. It fails only if a snapshot has hidden entries from the proposer, which then lets the
//! request time out.

use super::Proposals;
use super::request::{Request, RequestKind, Stage};
use crate::types::{GroupId, Term};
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

    /// Returns the requests whose group and stamp are wanted, oldest first.
    fn attempts(&self, is_wanted: impl Fn(GroupId, Term) -> bool) -> Vec<u64> {
        self.table
            .select(|request| request.stamp().is_some_and(|stamp| is_wanted(request.group, stamp)))
    }
}
