//! Recognizes a forwarded command that arrives twice.
//!
//! After a reconnection, a follower resends its pending commands with their old stamps (`resend`). It
//! cannot know which of them have arrived, and the old connection may even deliver one later. Only one
//! process can append in the term of a stamp, so that process's memory is enough to decide.
//!
//! Each peer's latest commands are remembered. One that may have been forgotten counts as a duplicate,
//! and so at worst times out. A broken connection loses the newest commands, so that is rare.

use super::Proposals;
use crate::codec::command_batch;
use crate::core::action::INTERNAL_SEQ;
use crate::core::facts::Facts;
use crate::types::{NodeId, RequestId, Term};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::VecDeque;

/// The commands that one `Window` remembers.
const WINDOW_COMMANDS: usize = 4_096;

/// The processes that are remembered for each peer. The transport lets only one of them speak at a time,
/// so the others are needed only while their last frames are delivered.
const PROCESSES_MAX: usize = 4;

/// Whether a command is forwarded for the first time with its stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sending {
    First,
    Repeated,
}

/// What has arrived from each peer's processes, of which the newest is first.
#[derive(Debug, Default)]
pub struct Arrivals(Vec<(NodeId, Vec<Process>)>);

#[derive(Debug, Default)]
struct Process {
    origin: u64,
    of_clients: Window,
    /// The core's own requests have their own range of sequence numbers.
    of_core: Window,
}

#[derive(Debug, Default)]
struct Window {
    /// Sorted by `Arrival::key`.
    recent: VecDeque<Arrival>,
    /// The highest sequence number that has left `recent`.
    forgotten: Option<u64>,
    /// The highest one among those that had arrived as `Sending::Repeated`.
    forgotten_repeated: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Arrival {
    seq: u64,
    stamp: Term,
    sending: Sending,
}

impl Arrival {
    fn key(&self) -> (u64, Term) {
        (self.seq, self.stamp)
    }
}

impl Window {
    fn position(&self, arrival: Arrival) -> Result<usize, usize> {
        // Most commands arrive in order.
        if self.recent.back().is_none_or(|last| last.key() < arrival.key()) {
            return Err(self.recent.len());
        }
        self.recent.binary_search_by_key(&arrival.key(), Arrival::key)
    }

    /// Returns whether `arrival` is certainly new, and then remembers it.
    fn admit(&mut self, arrival: Arrival) -> bool {
        let position = self.position(arrival);
        let known = position.ok().map(|at| self.recent[at].sending);
        let seq = Some(arrival.seq);

        let may_be_duplicate = match arrival.sending {
            Sending::First => known == Some(Sending::Repeated) || seq <= self.forgotten_repeated,
            Sending::Repeated => known.is_some() || seq <= self.forgotten,
        };
        if may_be_duplicate {
            probe("raft/duplicate-proposal-dropped");
        } else if let Err(at) = position {
            self.insert(at, arrival);
        }
        !may_be_duplicate
    }

    fn insert(&mut self, at: usize, arrival: Arrival) {
        // Make room first, or the queue would double its capacity for one element.
        let is_full = self.recent.len() >= buggify::limit("arrival-window", WINDOW_COMMANDS, 2);
        match is_full {
            false => self.recent.insert(at, arrival),
            true if at == 0 => self.forget(arrival),
            true => {
                let oldest = self.recent.pop_front().expect("a full window is not empty");
                self.forget(oldest);
                self.recent.insert(at - 1, arrival);
            }
        }
    }

    fn forget(&mut self, arrival: Arrival) {
        let seq = Some(arrival.seq);
        self.forgotten = self.forgotten.max(seq);
        if arrival.sending == Sending::Repeated {
            self.forgotten_repeated = self.forgotten_repeated.max(seq);
        }
    }
}

impl Arrivals {
    #[inline]
    fn window(&mut self, facts: &Facts, from: NodeId, id: RequestId) -> &mut Window {
        let at = self.0.iter().position(|(peer, _)| *peer == from).unwrap_or_else(|| {
            self.0.retain(|(peer, _)| !facts.cluster.removed.contains(peer));
            self.0.push((from, Vec::new()));
            self.0.len() - 1
        });

        let (_, processes) = &mut self.0[at];
        let known = processes.iter().position(|process| process.origin == id.origin);
        if known.is_none() {
            processes.truncate(PROCESSES_MAX - 1);
            processes.insert(0, Process { origin: id.origin, ..Process::default() });
        }

        let process = &mut processes[known.unwrap_or(0)];
        if id.seq < INTERNAL_SEQ { &mut process.of_clients } else { &mut process.of_core }
    }
}

impl<Q, A> Proposals<Q, A> {
    /// Returns whether the request that member `from` has forwarded is certainly new, and remembers it.
    pub fn admit_request(
        &mut self,
        facts: &Facts,
        from: NodeId,
        (stamp, sending): (Term, Sending),
        id: RequestId,
    ) -> bool {
        // A request without a stamp is never resent.
        if stamp == Term::ZERO {
            return sending == Sending::First;
        }

        let arrival = Arrival { seq: id.seq, stamp, sending };
        self.arrivals.window(facts, from, id).admit(arrival)
    }

    /// Like `admit_request`, for the data of an entry. A resent batch lacks only commands that have
    /// ended, so the batch is a duplicate if any of its commands is.
    pub fn admit_data(
        &mut self,
        facts: &Facts,
        from: NodeId,
        attempt: (Term, Sending),
        data: &Bytes,
    ) -> bool {
        let mut is_new = true;
        for id in command_batch::request_ids(data) {
            is_new &= self.admit_request(facts, from, attempt, id);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::Sending::{First, Repeated};
    use super::*;
    use crate::core::testing::{MEMBERS, facts};

    const STAMP: Term = Term(3);

    struct Leader(Proposals<(), ()>, Facts);

    impl Leader {
        fn new() -> Leader {
            Leader(Proposals::new(), facts())
        }

        fn admits(&mut self, seq: u64, sending: Sending) -> bool {
            self.admits_from(1, seq, (STAMP, sending))
        }

        fn admits_from(&mut self, origin: u64, seq: u64, attempt: (Term, Sending)) -> bool {
            self.0.admit_request(&self.1, MEMBERS[1], attempt, RequestId { origin, seq })
        }

        fn overflow_window(&mut self, first_seq: u64) {
            let seqs = first_seq..=first_seq + WINDOW_COMMANDS as u64;
            seqs.for_each(|seq| assert!(self.admits(seq, First)));
        }
    }

    #[test]
    fn a_command_is_admitted_once_in_any_order() {
        let mut leader = Leader::new();
        assert!(leader.admits(2, First));
        assert!(!leader.admits(2, Repeated));

        assert!(leader.admits(1, Repeated));
        assert!(!leader.admits(1, Repeated));
        assert!(!leader.admits(1, First));
    }

    #[test]
    fn another_stamp_or_process_makes_another_attempt() {
        let mut leader = Leader::new();
        assert!(leader.admits(1, Repeated));
        assert!(leader.admits_from(1, 1, (STAMP.next(), First)));
        assert!(leader.admits_from(2, 1, (STAMP, Repeated)));
        assert!(!leader.admits(1, First));
    }

    #[test]
    fn a_command_that_may_have_been_forgotten_is_not_admitted_again() {
        let mut leader = Leader::new();
        assert!(leader.admits(5, Repeated));
        assert!(leader.admits(7, First));
        leader.overflow_window(10);

        assert!(!leader.admits(5, First));
        assert!(!leader.admits(7, Repeated));
        // It has waited on its member, and no resent command is as new.
        assert!(leader.admits(8, First));
        assert!(!leader.admits(8, Repeated));
    }

    #[test]
    fn the_cores_own_requests_do_not_displace_those_of_clients() {
        let mut leader = Leader::new();
        leader.overflow_window(INTERNAL_SEQ);
        assert!(leader.admits(1, Repeated));
    }
}
