//! Batches one group's linearizable reads into read-index rounds.
//!
//! A read always joins the next round, never one in flight, because a round must confirm leadership
//! after all of its reads began. The round yields an index, and its reads are answered once this
//! member has applied that index.
//!
//! A round without a response may be lost or merely slow, so it is never abandoned. After
//! `ROUND_RETRY_MS`, another one starts beside it, even without reads of its own. Raft answers the
//! earlier rounds together with a later one, so a read takes the first response to any round that
//! began after it.

mod rounds;

pub(super) use rounds::{ReadRounds, needs_no_round};

use super::action::Token;
use crate::types::LogIndex;
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// Time after which an unanswered read-index round or forwarded query is retried. The earlier
/// attempts stay valid, so in a slower cluster a retry costs only a small message.
pub const ROUND_RETRY_MS: u64 = 500;
/// Number of rounds in flight beyond which only a retry starts another. Several are allowed so that
/// a read need not wait for the previous round to finish.
const ROUNDS_MAX: usize = 8;
/// Maximum number of waiting reads per group; more are refused with "too many requests". Each takes
/// only a few words of memory.
const READS_MAX: usize = 65_536;

/// The party that is waiting for a read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader<R> {
    /// A client that is waiting to do a linearizable read.
    Client(Token),
    /// A read that the state machine's extension started with `Core::read_index`.
    Extension(R),
    /// The core itself, which is reading the latest membership before it reconfigures a non-root
    /// group (`Membership::is_current_for`).
    Membership,
}

/// A read that is waiting for its read index to be confirmed and applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waiting<R> {
    /// The party to notify.
    pub reader: Reader<R>,
    /// When the read began, on the core's clock.
    pub start_ms: u64,
    /// When the read times out, on the core's clock.
    pub deadline_ms: u64,
}

/// The pending linearizable reads of one group.
#[derive(Debug)]
pub struct Reads<R> {
    queued: Vec<Waiting<R>>,
    /// The reads of each round in flight, by its context.
    rounds: BTreeMap<u64, Vec<Waiting<R>>>,
    /// When the newest round began.
    issued_ms: u64,
    /// Reads with a confirmed index, waiting for that index to be applied.
    confirmed: BTreeMap<LogIndex, Vec<Waiting<R>>>,
    /// After Raft drops a read-index request, no new round starts before this time unless the
    /// leader changes.
    not_before_ms: u64,
}

impl<R> Default for Reads<R> {
    fn default() -> Reads<R> {
        Reads {
            queued: Vec::new(),
            rounds: BTreeMap::new(),
            issued_ms: 0,
            confirmed: BTreeMap::new(),
            not_before_ms: 0,
        }
    }
}

impl<R: PartialEq> Reads<R> {
    /// Queues a read for the next round.
    pub fn push(&mut self, waiting: Waiting<R>) {
        self.queued.push(waiting);
    }

    /// Returns whether reads are in flight, and the newest round has had its time.
    pub(super) fn is_retry_due(&self, now_ms: u64) -> bool {
        !self.rounds.is_empty() && now_ms >= self.issued_ms + ROUND_RETRY_MS
    }

    /// Starts a read-index round with ID `context`, as a retry or for the queued reads, and returns
    /// whether it did. It does not while the delay after a dropped round is running.
    pub fn issue(&mut self, now_ms: u64, context: u64) -> bool {
        let has_room = self.rounds.len() < buggify::limit("read-rounds", ROUNDS_MAX, 2);
        let is_wanted = self.is_queued() && has_room || self.is_retry_due(now_ms);
        if !is_wanted || now_ms < self.not_before_ms {
            return false;
        }

        self.issued_ms = now_ms;
        if self.is_queued() {
            let before = self.rounds.insert(context, std::mem::take(&mut self.queued));
            assert!(before.is_none(), "a read context is used once");
        }
        true
    }

    /// Records the read index that Raft has confirmed for the read-index request `context`. Does
    /// nothing if no read waits for that request.
    pub fn ready(&mut self, context: u64, index: LogIndex) {
        if let Some(readers) = self.rounds.remove(&context) {
            self.confirmed.entry(index).or_default().extend(readers);
        }
    }

    /// Requeues the reads of a round that Raft dropped, and delays the next round.
    pub fn dropped(&mut self, context: u64, now_ms: u64) {
        if let Some(mut readers) = self.rounds.remove(&context) {
            readers.append(&mut self.queued);
            self.queued = readers;
            self.not_before_ms = now_ms + ROUND_RETRY_MS;
        }
    }

    /// Removes and returns the reads whose read index is at most `applied`.
    pub fn take_applied(&mut self, applied: LogIndex) -> Vec<Waiting<R>> {
        if self.confirmed.keys().next().is_none_or(|&index| index > applied) {
            return Vec::new();
        }
        let later = self.confirmed.split_off(&applied.next());
        std::mem::replace(&mut self.confirmed, later).into_values().flatten().collect()
    }

    /// Abandons the rounds in flight after a leader change, and returns their reads. It adds all of the
    /// extension's, which are of no use now, and would wait for as long as this member applies nothing.
    pub fn leader_changed(&mut self) -> Vec<Waiting<R>> {
        self.not_before_ms = 0;
        let rounds = std::mem::take(&mut self.rounds);
        let of_extension = self.take_if(|waiting| matches!(waiting.reader, Reader::Extension(_)));
        rounds.into_values().flatten().chain(of_extension).collect()
    }

    /// Removes and returns the reads that are past their deadline.
    pub fn tick(&mut self, now_ms: u64) -> Vec<Waiting<R>> {
        self.take_if(|waiting| now_ms >= waiting.deadline_ms)
    }

    /// Returns whether any read is past its deadline.
    pub fn is_late(&self, now_ms: u64) -> bool {
        let rounds = self.rounds.values();
        let lists = std::iter::once(&self.queued).chain(rounds).chain(self.confirmed.values());
        lists.flatten().any(|waiting| now_ms >= waiting.deadline_ms)
    }

    /// Removes a client's read, and returns whether it was found.
    pub fn cancel(&mut self, token: Token) -> bool {
        !self.take_if(|waiting| waiting.reader == Reader::Client(token)).is_empty()
    }

    /// Removes and returns all pending reads.
    pub fn take_all(&mut self) -> Vec<Waiting<R>> {
        self.take_if(|_| true)
    }

    /// Returns whether any read is waiting for a round to start.
    pub fn is_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Returns the number of pending reads.
    pub fn len(&self) -> usize {
        self.queued.len()
            + self.rounds.values().map(Vec::len).sum::<usize>()
            + self.confirmed.values().map(Vec::len).sum::<usize>()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() >= buggify::limit("waiting-reads", READS_MAX, 4)
    }

    /// Returns whether no read is pending.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn take_if(&mut self, wanted: impl Fn(&Waiting<R>) -> bool) -> Vec<Waiting<R>> {
        let mut taken = Vec::new();
        let lists = std::iter::once(&mut self.queued)
            .chain(self.rounds.values_mut())
            .chain(self.confirmed.values_mut());
        for list in lists {
            taken.extend(list.extract_if(.., |waiting| wanted(waiting)));
        }
        self.rounds.retain(|_, readers| !readers.is_empty());
        self.confirmed.retain(|_, readers| !readers.is_empty());
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Reads = super::Reads<()>;
    type Waiting = super::Waiting<()>;

    fn waiting(token: u64, deadline_ms: u64) -> Waiting {
        Waiting { reader: Reader::Client(Token(token)), start_ms: 0, deadline_ms }
    }

    #[test]
    fn reads_share_rounds_and_wait_for_apply() {
        let mut reads = Reads::default();
        reads.push(waiting(1, 7000));
        reads.push(waiting(2, 7000));
        assert!(reads.issue(0, 10) && !reads.issue(0, 11));
        reads.push(waiting(3, 7000));
        assert!(reads.issue(0, 11));
        reads.ready(10, LogIndex(5));
        reads.ready(99, LogIndex(1));
        assert!(reads.take_applied(LogIndex(4)).is_empty());
        assert_eq!(reads.take_applied(LogIndex(5)), [waiting(1, 7000), waiting(2, 7000)]);
        assert!(!reads.issue(499, 12) && reads.issue(500, 12), "a retry");
        assert_eq!(reads.leader_changed(), [waiting(3, 7000)]);
        reads.push(waiting(4, 7000));
        assert!(reads.issue(600, 13));
        reads.dropped(13, 600);
        assert!(!reads.issue(700, 14) && reads.issue(1100, 14));
        assert_eq!(reads.tick(7000), [waiting(4, 7000)]);
        assert!(reads.is_empty());
    }

    #[test]
    fn a_change_of_leader_ends_an_extensions_read_that_waits_to_be_applied() {
        let renewal = || Waiting { reader: Reader::Extension(()), ..waiting(0, 7000) };
        let mut reads = Reads::default();
        reads.push(waiting(1, 7000));
        reads.push(renewal());
        assert!(reads.issue(0, 10));
        reads.ready(10, LogIndex(5));

        assert_eq!(reads.leader_changed(), [renewal()]);
        assert_eq!(reads.take_applied(LogIndex(5)), [waiting(1, 7000)]);
    }

    #[test]
    fn a_retry_keeps_the_earlier_round_valid_for_its_own_reads() {
        let mut reads = Reads::default();
        reads.push(waiting(1, 7000));
        assert!(reads.issue(0, 10));
        assert!(reads.tick(500).is_empty());
        reads.push(waiting(2, 7000));
        assert!(reads.issue(500, 11));

        reads.ready(10, LogIndex(5));
        assert_eq!(reads.take_applied(LogIndex(5)), [waiting(1, 7000)]);
    }
}
