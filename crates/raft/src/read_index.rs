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
    /// The context of the newest round, or 0 before the first.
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
///
/// A reply also answers all earlier reads, because its request was sent after they began. A host
/// can therefore retry with another request, and whichever reply comes first serves the first one.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Forwarded {
    /// The context of each read, oldest first.
    contexts: VecDeque<u64>,
    /// The ticks that the newest read has waited.
    waited_ticks: u32,
}

impl Forwarded {
    pub fn len(&self) -> usize {
        self.contexts.len()
    }

    pub fn add(&mut self, context: u64) {
        self.contexts.push_back(context);
        self.waited_ticks = 0;
    }

    /// Removes and returns the reads up to the one with `context`. There are none if that is not
    /// pending, as for a duplicate reply.
    pub fn answer(&mut self, context: u64) -> impl Iterator<Item = u64> {
        let position = self.contexts.iter().position(|pending| *pending == context);
        self.contexts.drain(..position.map_or(0, |at| at + 1))
    }

    /// Drops all reads once the newest has waited `timeout_ticks`, since the requests or their
    /// replies may have been lost. No read is dropped while the host keeps retrying, however slow
    /// the replies are.
    pub fn tick(&mut self, timeout_ticks: u32, give_up: impl FnMut(u64)) {
        if self.contexts.is_empty() {
            return;
        }

        self.waited_ticks += 1;
        if self.waited_ticks >= timeout_ticks {
            probe("raft/forwarded-read-timed-out");
            self.give_up_all(give_up);
        }
    }

    pub fn give_up_all(&mut self, give_up: impl FnMut(u64)) {
        self.contexts.drain(..).for_each(give_up);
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
    fn a_reply_answers_the_forwarded_reads_up_to_it_once() {
        let mut forwarded = Forwarded::default();
        [9, 2, 5].into_iter().for_each(|context| forwarded.add(context));
        assert_eq!(Vec::from_iter(forwarded.answer(2)), [9, 2]);
        assert_eq!(forwarded.answer(2).count() + forwarded.answer(9).count(), 0);
        assert_eq!(forwarded.len(), 1);
    }

    #[test]
    fn forwarded_reads_are_given_up_when_the_newest_times_out() {
        let mut forwarded = Forwarded::default();
        let mut lost = Vec::new();
        for context in 1..=3 {
            forwarded.add(context);
            forwarded.tick(2, |context| lost.push(context));
        }
        assert!(lost.is_empty());
        forwarded.tick(2, |context| lost.push(context));
        assert_eq!(lost, [1, 2, 3]);
        assert_eq!(forwarded.len(), 0);
    }
}
