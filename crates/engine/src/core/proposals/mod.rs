//! The life cycle of requests other than reads: proposing, parking (queueing for a later attempt), timing
//! out and answering.
//!
//! ```text
//!   Open ──► Parked ──► Sent ──► applied, or timed out with an unknown outcome
//!              ▲         │
//!              └─────────┘  Raft has dropped it, or a change of leader has certainly lost it
//! ```
//!
//! `Q` is a query of the state machine's extension, and `A` the answer to one.

mod arrivals;
mod batches;
mod forwarded;
mod queries;
mod request;
mod resend;
mod sending;
mod timeouts;

pub use arrivals::Sending;
pub(crate) use batches::BATCH_BYTES_MAX;
pub use queries::PendingQuery;
pub use request::RequestKind;
pub use sending::{GroupQueue, Route};
pub use timeouts::timeout_error;

use super::action::{INTERNAL_SEQ, Token};
use super::facts::Facts;
use crate::types::sequence_map::SequenceMap;
use crate::types::{GroupId, NodeId, Term};
use arrivals::Arrivals;
use bytes::Bytes;
use forwarded::Forwarded;
use quorate_storage::types::map::Map;
use request::{Request, Stage, Table};
use sending::Outgoing;
use std::collections::{BTreeSet, VecDeque};

/// The pending requests of all groups.
#[derive(Debug)]
pub struct Proposals<Q, A> {
    table: Table<Q, A>,
    /// Maps each pending command of a batch to the batch's request.
    batched: SequenceMap<u64>,
    /// Maps a client's token to the sequence number of the proposal that has replaced its query. Other
    /// client requests need no such mapping, because their token is their sequence number.
    replaced: Map<Token, u64>,
    /// Deadline and sequence number of each request, earliest first. Finished requests stay in the
    /// queue and are skipped later.
    deadlines: VecDeque<(u64, u64)>,
    next_seq: u64,

    /// The groups that may have an open batch.
    open_batches: Vec<GroupId>,
    outgoing: Vec<Outgoing>,
    /// Groups in which requests of this member's clients are parked because of back-pressure.
    throttled: BTreeSet<GroupId>,
    held_since_ms: Option<u64>,
    forwarded: Forwarded,
    arrivals: Arrivals,

    /// The peers whose connections have come up in this iteration.
    reconnected: BTreeSet<NodeId>,
    /// Whether a group has applied an entry of a new term since the last `take_lost`.
    has_new_term: bool,
    /// See `review_publication`.
    is_published: bool,
}

/// A command that has ended.
#[derive(Debug, PartialEq, Eq)]
pub struct Ended {
    pub token: Option<Token>,
    pub group: GroupId,
    /// The bytes that no longer count as pending for the group.
    pub released_bytes: u64,
}

impl<Q, A> Proposals<Q, A> {
    pub fn new() -> Proposals<Q, A> {
        Proposals {
            table: Table::new(),
            batched: SequenceMap::default(),
            replaced: Map::default(),
            deadlines: VecDeque::new(),
            next_seq: INTERNAL_SEQ,
            open_batches: Vec::new(),
            outgoing: Vec::new(),
            throttled: BTreeSet::new(),
            held_since_ms: None,
            forwarded: Forwarded::default(),
            arrivals: Arrivals::default(),
            reconnected: BTreeSet::new(),
            has_new_term: false,
            is_published: false,
        }
    }

    /// Counts each command of a batch.
    pub fn len(&self) -> usize {
        self.table.len() - self.table.totals().batches + self.batched.len()
    }

    /// Returns the estimated bytes that the pending proposals will add to the store.
    pub fn pending_bytes(&self) -> u64 {
        self.table.totals().growth_bytes
    }

    /// Returns whether a proposal of this size may join those that wait to be passed to Raft.
    pub fn has_room(&self, facts: &Facts, bytes: usize) -> bool {
        self.table.totals().parked_bytes + bytes <= facts.config.waiting_bytes_max
    }

    /// Returns the sequence number that the next request of the core itself will get.
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    pub fn is_pending(&self, seq: u64) -> bool {
        self.request_of(seq).is_some()
    }

    pub fn group_of(&self, seq: u64) -> Option<GroupId> {
        self.table.get(seq).map(|request| request.group)
    }

    /// Returns the sequence number of the pending command that the client with `token` waits for.
    pub fn seq_of(&self, token: Token) -> Option<u64> {
        if self.is_batched(token.0) {
            return Some(token.0);
        }
        let seq = self.replaced.get(&token).copied().unwrap_or(token.0);
        let request = self.table.get(seq)?;
        (request.token == Some(token) && request.batch.is_none()).then_some(seq)
    }

    /// Returns whether `seq` is a membership change whose latest attempt has this stamp.
    pub fn is_membership(&self, seq: u64, stamp: Term) -> bool {
        self.table.get(seq).is_some_and(|request| {
            matches!(request.kind, RequestKind::Membership)
                && request.stamp().unwrap_or_default() == stamp
        })
    }

    /// Returns the groups in which clients wait for a request that can time out.
    pub fn awaited_groups(&self) -> impl Iterator<Item = GroupId> {
        let requests = self.table.iter().map(|(_, request)| request);
        let awaited =
            requests.filter(|it| it.token.is_some() && !matches!(it.kind, RequestKind::Compacting));
        awaited.map(|request| request.group)
    }

    /// Returns the requests of the groups that `is_affected` selects, oldest first.
    pub fn requests_of(&self, is_affected: impl Fn(GroupId) -> bool) -> Vec<u64> {
        self.table.select(|request| is_affected(request.group))
    }

    /// Registers a client's proposal, which will add about `growth_bytes` to the store.
    pub fn begin_write(
        &mut self,
        facts: &Facts,
        token: Token,
        group: GroupId,
        data: Bytes,
        growth_bytes: u64,
    ) -> u64 {
        let request =
            Request::new(Some(token), group, facts.now_ms, RequestKind::Proposal, Some(data));
        self.register(facts, Request { growth_bytes, ..request })
    }

    /// Registers any other request, and returns its sequence number: the token for a client request, or
    /// the next number in the internal range.
    pub fn begin(
        &mut self,
        facts: &Facts,
        token: Option<Token>,
        group: GroupId,
        kind: RequestKind<Q, A>,
        data: Option<Bytes>,
    ) -> u64 {
        self.register(facts, Request::new(token, group, facts.now_ms, kind, data))
    }

    fn register(&mut self, facts: &Facts, request: Request<Q, A>) -> u64 {
        let seq = match request.token {
            Some(token) => {
                assert!(token.0 < INTERNAL_SEQ, "token {token:?} is in the core's own range");
                assert!(self.seq_of(token).is_none(), "token {token:?} is already in use");
                token.0
            }
            None => {
                self.next_seq += 1;
                self.next_seq - 1
            }
        };

        self.table.insert(seq, request);
        self.deadlines.push_back((facts.now_ms + facts.config.request_ms(), seq));
        seq
    }

    /// Notes that the command `seq` was applied, and returns its kind if it is pending.
    pub fn on_applied(&mut self, seq: u64) -> Option<&mut RequestKind<Q, A>> {
        let seq = self.request_of(seq)?;
        self.table.update(seq, Request::give_up_attempt);
        self.table.kind_mut(seq)
    }

    /// Ends the command `seq`, if it is pending.
    #[inline]
    pub fn end(&mut self, seq: u64) -> Option<Ended> {
        if let Some(first) = self.batched.remove(&seq) {
            return Some(self.leave_batch(seq, first));
        }

        let request = self.remove(self.request_of(seq)?)?;
        Some(Ended {
            token: request.token,
            group: request.group,
            released_bytes: request.growth_bytes,
        })
    }

    fn remove(&mut self, seq: u64) -> Option<Request<Q, A>> {
        let request = self.table.remove(seq)?;
        if let Some(token) = request.token.filter(|token| token.0 != seq) {
            self.replaced.remove(&token);
        }
        Some(request)
    }

    /// Asserts the invariants that hold after every iteration.
    pub fn check(&self, is_hosted: impl Fn(GroupId) -> bool) {
        assert!(self.outgoing.is_empty(), "a proposal outlasts its iteration");
        self.table.check();

        let mut batched = 0;
        for (seq, request) in self.table.iter() {
            assert!(is_hosted(request.group), "a request outlives its group");
            assert!(!matches!(request.stage, Stage::Open(_)), "a batch outlasts its iteration");
            match (&request.batch, request.token) {
                (Some(batch), _) => batched += batch.waiting,
                (None, Some(token)) => {
                    assert_eq!(
                        self.seq_of(token),
                        Some(seq),
                        "every waiting client has one request"
                    );
                }
                (None, None) => {}
            }
        }
        assert_eq!(batched, self.batched.len(), "commands in batches");

        let is_pending = |seq: &u64| self.table.get(*seq).is_some();
        assert!(self.replaced.values().all(is_pending), "a token outlives its request");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{ME, MEMBERS, add_leader, facts, root_led_by};
    use crate::types::{Error, NodeId};

    const ROOT: GroupId = GroupId::ROOT;

    fn write(proposals: &mut Proposals<(), ()>, facts: &Facts, token: u64) -> u64 {
        proposals.begin_write(facts, Token(token), ROOT, Bytes::from_static(b"put"), 100)
    }

    fn flushed(proposals: &mut Proposals<(), ()>) -> usize {
        let mut steps = 0;
        proposals.flush(|_, _| steps += 1);
        steps
    }

    #[test]
    fn a_write_waits_for_a_leader_and_for_the_published_ids() {
        let mut facts = facts();
        add_leader(&mut facts, ROOT, 10);
        let root = root_led_by(ME);
        let mut queue = GroupQueue::default();
        let mut proposals = Proposals::new();
        let seq = write(&mut proposals, &facts, 1);

        proposals.dispatch(&facts, &root, &mut queue, seq);
        assert_eq!(queue.take_parked(), [seq]);

        proposals.review_publication(&facts, &root.conf);
        proposals.dispatch(&facts, &root_led_by(NodeId::NONE), &mut queue, seq);
        assert_eq!(queue.take_parked(), [seq]);
        assert_eq!(flushed(&mut proposals), 0);

        proposals.dispatch(&facts, &root, &mut queue, seq);
        assert_eq!(flushed(&mut proposals), 1);
        assert!(queue.is_empty());
    }

    #[test]
    fn a_write_waits_if_raft_has_lost_its_leader_in_this_iteration() {
        let facts = facts();
        let root = root_led_by(MEMBERS[1]);
        let mut queue = GroupQueue::default();
        let mut proposals = Proposals::new();
        proposals.review_publication(&facts, &root.conf);

        let seq = write(&mut proposals, &facts, 1);
        proposals.dispatch(&facts, &root, &mut queue, seq);
        assert_eq!(queue.take_parked(), [seq]);
    }

    #[test]
    fn a_batch_holds_its_bytes_until_its_last_command_ends() {
        let facts = facts();
        let mut queue = GroupQueue::default();
        let mut proposals = Proposals::new();
        let seq = write(&mut proposals, &facts, 1);
        proposals.open_batch(ROOT, &mut queue, seq);
        assert!(proposals.join(&queue, Token(2), b"put", 50));
        assert_eq!(proposals.close_batch(&mut queue), Some(seq));
        assert_eq!((proposals.len(), proposals.pending_bytes()), (2, 150));

        assert_eq!(proposals.end(1).map(|ended| ended.released_bytes), Some(0));
        assert_eq!(proposals.end(1), None);
        proposals.check(|_| true);

        assert_eq!(proposals.end(2).map(|ended| ended.released_bytes), Some(150));
        assert_eq!((proposals.len(), proposals.pending_bytes()), (0, 0));
    }

    #[test]
    fn a_write_that_back_pressure_has_held_times_out_as_too_many_requests() {
        let mut facts = facts();
        facts.pressure.unsaved_bytes = u64::MAX;
        let root = root_led_by(MEMBERS[0]);
        let mut proposals = Proposals::new();
        let seq = write(&mut proposals, &facts, 1);
        proposals.dispatch(&facts, &root, &mut GroupQueue::default(), seq);

        facts.now_ms += facts.config.request_ms() - 1;
        assert!(proposals.next_expired(&facts).is_none());
        facts.now_ms += 1;
        let expired = proposals.next_expired(&facts).unwrap();
        assert_eq!(timeout_error(&facts, &root, expired), Error::TooManyRequests);
    }

    #[test]
    fn commands_that_have_waited_before_their_batch_keep_their_own_deadlines() {
        let mut facts = facts();
        let first_deadline_ms = facts.now_ms + facts.config.request_ms();
        let mut proposals = Proposals::new();
        for token in [1, 2] {
            write(&mut proposals, &facts, token);
            proposals.end(token);
            facts.now_ms += 1_000;
        }

        let mut queue = GroupQueue::default();
        let seq = write(&mut proposals, &facts, 1);
        proposals.open_batch(ROOT, &mut queue, seq);
        assert!(proposals.join(&queue, Token(2), b"put", 50));
        proposals.close_batch(&mut queue);

        for (token, deadline_ms) in [(1, first_deadline_ms), (2, first_deadline_ms + 1_000)] {
            facts.now_ms = deadline_ms - 1;
            assert!(proposals.next_expired(&facts).is_none());

            facts.now_ms = deadline_ms;
            let expired = proposals.next_expired(&facts).unwrap();
            assert_eq!((expired.seq, expired.is_one_of_batch), (token, true));
            proposals.end(token);
        }
    }
}
