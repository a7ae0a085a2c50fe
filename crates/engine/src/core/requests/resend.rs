//! Proposes again what a change of leader has certainly lost.
//!
//! A proposal is stamped with the proposer's term, and enters the log in that term or not at all.
//! Terms never fall along the log. So once the proposer has applied an entry of a later term without
//! having seen its proposal, that attempt can never commit. The argument uses no clock and no
//! connection. It fails only if a snapshot has hidden entries from the proposer, which then lets the
//! request time out.

use super::outgoing::Outgoing;
use super::{Request, RequestKind, Requests};
use crate::StateMachine;
use crate::core::Core;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, Term};
use bytes::Bytes;
use quorate_raft::probes::probe;

/// An attempt whose outcome this member will learn.
#[derive(Debug)]
pub(super) struct Sent {
    pub stamp: Term,
    pub data: Bytes,
}

impl<M: StateMachine> Request<M> {
    pub(super) fn take_sent(&mut self, sent_bytes: &mut usize) -> Option<Bytes> {
        let data = self.sent.take()?.data;
        *sent_bytes -= data.len();
        Some(data)
    }
}

impl<M: StateMachine> Requests<M> {
    pub fn on_new_term(&mut self) {
        self.has_new_term = true;
    }

    /// Gives up the attempts that a snapshot may contain. `term` is that of its last entry.
    pub fn on_snapshot(&mut self, group: GroupId, term: Term) {
        for seq in self.attempts(|of, stamp| of == group && stamp <= term) {
            probe("raft/snapshot-hides-proposal");
            let request = self.pending.get_mut(&seq).expect("it was just listed");
            request.take_sent(&mut self.sent_bytes);
        }
    }

    /// Returns the requests whose group and stamp are wanted, oldest first.
    fn attempts(&self, is_wanted: impl Fn(GroupId, Term) -> bool) -> Vec<u64> {
        let has_attempt =
            |it: &Request<M>| it.sent.as_ref().is_some_and(|sent| is_wanted(it.group, sent.stamp));
        let found = self.pending.iter().filter(|(_, request)| has_attempt(request));
        let mut found: Vec<u64> = found.map(|(seq, _)| *seq).collect();
        found.sort_unstable();
        found
    }
}

impl<M: StateMachine> Core<M> {
    /// Takes a waiting request's data. Its stamp is 0 if it will not be resent.
    #[inline]
    pub(super) fn take_to_send(&mut self, seq: u64) -> Option<Outgoing> {
        let mut request = self.requests.pending.get_mut(&seq)?;
        let mut data = request.parked.take()?;
        self.requests.parked_bytes -= data.len();
        if request.batch.as_ref().is_some_and(|batch| batch.has_ended_commands()) {
            data = self.requests.without_ended(&data)?;
            request = self.requests.pending.get_mut(&seq)?;
        }
        let stamp = match request.kind {
            // An earlier release ignores the stamp.
            _ if self.root.version < ClusterVersion::V4 => Term::ZERO,
            _ if self.requests.sent_bytes >= self.config.waiting_bytes_max => Term::ZERO,
            // The core's own decisions are made again by whoever leads next.
            RequestKind::Proposal if request.token.is_none() => Term::ZERO,
            // It goes to the leader that the core knows, not through Raft.
            RequestKind::Membership => self.groups[&request.group].soft.term,
            _ => self.host.replica(request.group).expect("every group has a replica").term(),
        };
        if stamp != Term::ZERO {
            self.requests.sent_bytes += data.len();
            request.sent = Some(Sent { stamp, data: data.clone() });
        }
        Some(Outgoing { group: request.group, stamp, data })
    }

    /// Runs once per iteration, because thousands of groups may change their leaders together.
    pub(in crate::core) fn resend_lost(&mut self) {
        if !std::mem::take(&mut self.requests.has_new_term) {
            return;
        }
        for seq in self.requests.attempts(|group, stamp| stamp < self.groups[&group].applied_term) {
            probe("raft/lost-proposal-resent");
            let request = self.requests.pending.get_mut(&seq).expect("it was just listed");
            let data = request.take_sent(&mut self.requests.sent_bytes);
            match &mut request.kind {
                // The prepared answer was true only under the old leader.
                RequestKind::ForQuery(_, query) => match query.take() {
                    Some(query) => request.kind = RequestKind::Query(*query),
                    None => drop(self.forget(seq)),
                },
                _ => {
                    request.parked = data;
                    self.requests.parked_bytes += request.parked_bytes();
                }
            }
            self.dispatch(seq);
        }
    }
}
