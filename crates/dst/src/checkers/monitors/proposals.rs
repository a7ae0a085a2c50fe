//! Follows the commands of one process's clients through changes of leader and a graceful stop.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::types::{GroupId, NodeId, Term};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Open,
    /// Found to be lost in the current iteration.
    JustLost,
    /// Lost, or not made yet.
    Due,
    /// A snapshot may contain it.
    Hidden,
}

#[derive(Debug)]
struct Proposal {
    group: GroupId,
    deadline_ms: u64,
    stamp: Term,
    attempt: Attempt,
    /// The highest term of the entries that the member has applied since the request.
    applied_term: Term,
    /// The member to which the latest attempt was forwarded.
    leader: Option<NodeId>,
    /// Whether that member has reconnected in this iteration, and has not got the attempt again.
    awaits_repetition: bool,
}

#[derive(Default)]
pub struct Proposals {
    pending: BTreeMap<u64, Proposal>,
    pub connected: BTreeSet<NodeId>,
    /// The peers whose connections have broken, each with whether that was before this iteration.
    broken: BTreeMap<NodeId, bool>,
    /// When a graceful stop may give up.
    pub stop_deadline_ms: Option<u64>,
}

impl Proposals {
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn on_request(&mut self, seq: u64, group: GroupId, deadline_ms: u64) {
        let proposal = Proposal {
            group,
            deadline_ms,
            stamp: Term::ZERO,
            attempt: Attempt::Due,
            applied_term: Term::ZERO,
            leader: None,
            awaits_repetition: false,
        };
        self.pending.insert(seq, proposal);
    }

    pub fn on_end(&mut self, seq: u64) {
        self.pending.remove(&seq);
    }

    pub fn on_connection(&mut self, peer: NodeId, is_up: bool) {
        if is_up {
            let is_new = self.connected.insert(peer);
            self.broken.remove(&peer);
            for proposal in self.pending.values_mut() {
                proposal.awaits_repetition |= is_new && proposal.leader == Some(peer);
            }
        } else {
            self.connected.remove(&peer);
            self.broken.entry(peer).or_insert(false);
        }
    }

    /// Checks commands that are forwarded to a leader which the member has known for a while.
    pub fn check_forwarded(&self, m: usize, leader: NodeId) -> Checked {
        ensure!(
            self.broken.get(&leader) != Some(&true),
            "forwarded-in-vain",
            "member {m} forwards a command to {leader}, although their connection is broken"
        );
        Ok(())
    }

    pub fn age_connections(&mut self) {
        self.broken.values_mut().for_each(|is_old| *is_old = true);
    }

    /// Checks a request that fails because the leader has changed.
    pub fn check_given_up(&self, m: usize, seq: u64, now_ms: u64) -> Checked {
        let early = self.pending.get(&seq).filter(|proposal| now_ms < proposal.deadline_ms);
        ensure!(early.is_none(), "lost-not-resent", "member {m} gives up on call {seq}: {early:?}");
        Ok(())
    }

    /// Checks a command that is forwarded to `leader` with this stamp, or written to the log in this term.
    pub fn on_attempt(
        &mut self,
        m: usize,
        seq: u64,
        stamp: Term,
        leader: Option<NodeId>,
    ) -> Checked {
        let Some(proposal) = self.pending.get_mut(&seq) else { return Ok(()) };
        ensure!(
            stamp > Term::ZERO,
            "lost-not-resent",
            "member {m} forwards call {seq} without a stamp"
        );
        if stamp > proposal.stamp {
            ensure!(
                matches!(proposal.attempt, Attempt::JustLost | Attempt::Due),
                "resent-too-early",
                "call {seq} of member {m} appears in term {stamp}, after {proposal:?}"
            );

            // An entry that has waited for the WAL may be known to be lost by the time it is written.
            let is_lost = leader.is_none() && stamp < proposal.applied_term;
            let attempt = if is_lost { Attempt::Due } else { Attempt::Open };
            (proposal.stamp, proposal.attempt) = (stamp, attempt);
            (proposal.leader, proposal.awaits_repetition) = (leader, false);
        }
        Ok(())
    }

    /// Checks a command that is resent to `leader` after a reconnection.
    pub fn on_repetition(&mut self, m: usize, seq: u64, stamp: Term, leader: NodeId) -> Checked {
        let Some(proposal) = self.pending.get_mut(&seq) else { return Ok(()) };
        ensure!(
            (proposal.stamp, proposal.leader) == (stamp, Some(leader)),
            "resent-too-early",
            "member {m} repeats call {seq} to {leader} in term {stamp}, after {proposal:?}"
        );
        proposal.awaits_repetition = false;
        Ok(())
    }

    /// Checks that the iteration has repeated its open attempts to each peer that `understands` that.
    pub fn check_repeated(&mut self, m: usize, understands: impl Fn(NodeId) -> bool) -> Checked {
        for (seq, it) in &mut self.pending {
            let is_due = std::mem::take(&mut it.awaits_repetition) && it.attempt == Attempt::Open;
            ensure!(
                !is_due || !it.leader.is_some_and(&understands),
                "lost-not-resent",
                "member {m} does not repeat call {seq} after a reconnection: {it:?}"
            );
        }
        Ok(())
    }

    pub fn on_applied(&mut self, group: GroupId, term: Term, is_snapshot: bool) {
        for it in self.pending.values_mut().filter(|it| it.group == group) {
            if !is_snapshot {
                it.applied_term = term;
            }
            match it.attempt {
                // The core looks for lost proposals only at the end of the iteration.
                Attempt::Open | Attempt::JustLost if is_snapshot && it.stamp <= term => {
                    it.attempt = Attempt::Hidden
                }
                Attempt::Open if it.stamp < term => it.attempt = Attempt::JustLost,
                _ => {}
            }
        }
    }

    /// `leader_of` returns the leader to which the member may forward writes.
    pub fn end_iteration(
        &mut self,
        m: usize,
        leader_of: impl Fn(GroupId) -> Option<NodeId>,
    ) -> Checked {
        for (seq, it) in self.pending.iter_mut().filter(|it| it.1.attempt == Attempt::JustLost) {
            it.attempt = Attempt::Due;
            ensure!(
                !leader_of(it.group).is_some_and(|leader| self.connected.contains(&leader)),
                "lost-not-resent",
                "member {m} does not resend call {seq}: {it:?}"
            );
        }
        Ok(())
    }

    /// Checks a stop, before the answers of its last iteration are recorded.
    pub fn check_stop(
        &self,
        m: usize,
        now_ms: u64,
        can_commit: impl Fn(GroupId) -> bool,
    ) -> Checked {
        let is_dropped = |it: &&Proposal| {
            it.attempt == Attempt::Open && now_ms < it.deadline_ms && can_commit(it.group)
        };
        let dropped = self.pending.values().find(is_dropped);
        ensure!(
            dropped.is_none() || self.stop_deadline_ms.is_none_or(|at| now_ms >= at),
            "stop-drops-request",
            "member {m} stops without waiting for {dropped:?}"
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    let sent = || {
        let (connected, stop_deadline_ms) = ([NodeId(2)].into(), Some(20));
        let mut proposals = Proposals { connected, stop_deadline_ms, ..Default::default() };
        proposals.on_request(1, GroupId::ROOT, 70);
        proposals.on_attempt(0, 1, Term(3), Some(NodeId(2))).expect("a first attempt");
        proposals
    };
    for (term, is_snapshot) in [(3, false), (4, true)] {
        control("resent-too-early", |corrupt| {
            let mut proposals = sent();
            proposals.on_applied(
                GroupId::ROOT,
                Term(if corrupt { term } else { 4 }),
                corrupt && is_snapshot,
            );
            proposals.on_attempt(0, 1, Term(4), None)
        });
    }
    control("resent-too-early", |corrupt| {
        let mut proposals = Proposals::default();
        proposals.on_request(1, GroupId::ROOT, 70);
        proposals.on_applied(GroupId::ROOT, Term(if corrupt { 2 } else { 3 }), false);
        proposals.on_attempt(0, 1, Term(2), None)?;
        proposals.on_attempt(0, 1, Term(4), Some(NodeId(2)))
    });
    control("lost-not-resent", |corrupt| {
        let mut proposals = sent();
        proposals.on_applied(GroupId::ROOT, Term(4), false);
        proposals.end_iteration(0, |_| corrupt.then_some(NodeId(2)))
    });
    control("lost-not-resent", |corrupt| {
        sent().check_given_up(0, 1, if corrupt { 69 } else { 70 })
    });
    control("resent-too-early", |corrupt| {
        sent().on_repetition(0, 1, Term(if corrupt { 4 } else { 3 }), NodeId(2))
    });
    control("lost-not-resent", |corrupt| {
        let mut proposals = sent();
        proposals.on_connection(NodeId(2), false);
        proposals.on_connection(NodeId(2), true);
        if !corrupt {
            proposals.on_repetition(0, 1, Term(3), NodeId(2))?;
        }
        proposals.check_repeated(0, |_| true)
    });
    control("forwarded-in-vain", |corrupt| {
        let mut proposals = sent();
        proposals.on_connection(NodeId(2), false);
        if corrupt {
            proposals.age_connections();
        }
        proposals.check_forwarded(0, NodeId(2))
    });
    control("stop-drops-request", |corrupt| {
        sent().check_stop(0, if corrupt { 19 } else { 20 }, |_| true)
    });
}
