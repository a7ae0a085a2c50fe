//! Linearizable reads without a log entry (thesis 6.4).
//!
//! A leader whose entries of earlier terms are all committed knows every entry that was committed
//! before. It cannot know by itself whether it is still the leader. So it records its commit index
//! and sends heartbeats. Once a quorum has replied *in its term*, the recorded index is a safe read
//! index.
//!
//! One *round* of heartbeats serves all the reads that are queued when it starts. Each round has a
//! context, a number that grows by one per round, and heartbeats carry the newest context. A reply
//! to context n confirms every round up to n. Reads that arrive while a round is in flight wait for
//! the next round, because the replies to the current one may have been sent before those reads
//! began.
//!
//! A follower's read-index request is itself a confirmation: it was sent after the read began, and
//! carries the follower's term. If that is the leader's term, and the two nodes form a quorum (as
//! they do with two or three voters), then no later leader was elected before the read began, and
//! the leader can return its commit index immediately. It does not matter how long the request was
//! in transit, because the read need not see what was committed meanwhile.

use crate::probes::probe;
use crate::types::{LogIndex, NodeId};
use std::collections::VecDeque;

/// A read-index request: the node that made it, and that node's context for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Read {
    pub from: NodeId,
    pub context: u64,
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
struct Round {
    context: u64,
    index: LogIndex,
    reads: Vec<Read>,
}

/// The pending reads of a leader in one term.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct ReadQueue {
    /// Reads that arrived after the newest round of heartbeats began, and wait for the next round.
    waiting: Vec<Read>,
    /// The rounds of heartbeats that a quorum has not answered yet, oldest first.
    rounds: VecDeque<Round>,
    newest: u64,
    /// Total number of reads in `waiting` and `rounds`.
    len: usize,
}

impl ReadQueue {
    /// Returns an empty queue whose first round of heartbeats gets the number `newest + 1`.
    /// Continuing the numbering keeps a late reply to an old round from confirming a new one.
    pub fn after(newest: u64) -> ReadQueue {
        ReadQueue { newest, ..ReadQueue::default() }
    }

    pub fn len(&self) -> usize {
        self.len
    }
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
    pub fn is_round_in_flight(&self) -> bool {
        !self.rounds.is_empty()
    }
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
    /// Returns the number (context) of the newest round of heartbeats, or 0 before the first.
    pub fn newest(&self) -> u64 {
        self.newest
    }
    /// Returns the context to put in a heartbeat: the number of the newest round of heartbeats, or
    /// 0 if a quorum has answered every round.
    pub fn heartbeat_context(&self) -> u64 {
        if self.is_round_in_flight() { self.newest } else { 0 }
    }

    pub fn add(&mut self, read: Read) {
        self.waiting.push(read);
        self.len += 1;
    }

    /// Starts a round of heartbeats to confirm all queued reads, with the leader's commit index as
    /// their read index.
    pub fn begin_round(&mut self, commit: LogIndex) {
        assert!(!self.waiting.is_empty(), "a round without reads");
        assert!(self.rounds.back().is_none_or(|r| r.index <= commit), "commit never decreases");
        self.newest += 1;
        let reads = std::mem::take(&mut self.waiting);
        self.rounds.push_back(Round { context: self.newest, index: commit, reads });
    }

    /// Calls `answer` for each read that the rounds of heartbeats up to number `context` confirm. A
    /// quorum must have acknowledged round `context`.
    pub fn confirm(&mut self, context: u64, mut answer: impl FnMut(Read, LogIndex)) {
        while let Some(round) = self.rounds.front()
            && round.context <= context
        {
            let round = self.rounds.pop_front().expect("just seen");
            self.len -= round.reads.len();
            for read in round.reads {
                answer(read, round.index);
            }
        }
    }

    /// Returns all unanswered reads, when the leadership ends.
    pub fn into_unanswered(self) -> impl Iterator<Item = Read> {
        self.rounds.into_iter().flat_map(|round| round.reads).chain(self.waiting)
    }
}

/// The reads that a follower has forwarded to the leader and that await a reply.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Forwarded {
    /// The context of each read and the ticks that it has waited, oldest first.
    reads: VecDeque<(u64, u32)>,
}

impl Forwarded {
    pub fn len(&self) -> usize {
        self.reads.len()
    }
    pub fn add(&mut self, context: u64) {
        self.reads.push_back((context, 0));
    }
    /// Removes the read with `context`. Returns false if it is not pending, as for a duplicate
    /// reply.
    pub fn answer(&mut self, context: u64) -> bool {
        let at = self.reads.iter().position(|read| read.0 == context);
        at.is_some_and(|at| self.reads.remove(at).is_some())
    }
    /// Ages all reads by one tick, and drops those that have waited `timeout_ticks`, since the
    /// request or its reply may have been lost.
    pub fn tick(&mut self, timeout_ticks: u32, mut give_up: impl FnMut(u64)) {
        for read in &mut self.reads {
            read.1 += 1;
        }
        while let Some(&(context, waited)) = self.reads.front()
            && waited >= timeout_ticks
        {
            probe("raft/forwarded-read-timed-out");
            self.reads.pop_front();
            give_up(context);
        }
    }
    pub fn give_up_all(&mut self, mut give_up: impl FnMut(u64)) {
        for (context, _) in self.reads.drain(..) {
            give_up(context);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_answers_every_round_up_to_it() {
        let mut queue = ReadQueue::default();
        let read = |context| Read { from: NodeId(1), context };
        queue.add(read(70));
        queue.add(read(71));
        queue.begin_round(LogIndex(5));
        queue.add(read(72));
        queue.begin_round(LogIndex(8));
        queue.add(read(73));
        assert_eq!((queue.newest(), queue.len()), (2, 4));
        let mut got = Vec::new();
        queue.confirm(1, |read, index| got.push((read.context, index.0)));
        assert_eq!(got, [(70, 5), (71, 5)]);
        queue.confirm(u64::MAX, |read, index| got.push((read.context, index.0)));
        assert_eq!(got[2..], [(72, 8)]);
        assert_eq!(queue.heartbeat_context(), 0);
        assert_eq!(queue.into_unanswered().map(|r| r.context).collect::<Vec<_>>(), [73]);
    }

    #[test]
    fn a_forwarded_read_is_answered_once_or_given_up() {
        let mut forwarded = Forwarded::default();
        forwarded.add(1);
        forwarded.add(2);
        assert!(forwarded.answer(2) && !forwarded.answer(2));
        let mut lost = Vec::new();
        forwarded.tick(2, |c| lost.push(c));
        forwarded.tick(2, |c| lost.push(c));
        assert_eq!(lost, [1]);
        assert_eq!(forwarded.len(), 0);
    }
}
