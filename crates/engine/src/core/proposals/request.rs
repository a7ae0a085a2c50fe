//! One pending request, and the table that keeps the totals of all in step with them.

use crate::codec::command_batch::Builder;
use crate::core::action::Token;
use crate::types::limits::QUEUE_CAPACITY_KEPT;
use crate::types::sequence_map::SequenceMap;
use crate::types::{GroupId, NodeId, Term};
use bytes::Bytes;

/// A request that has not been answered yet.
#[derive(Debug)]
pub struct Request<Q, A> {
    /// Identifies the client that waits for the answer. `None` for a request that the core made
    /// itself.
    pub token: Option<Token>,
    pub group: GroupId,
    pub start_ms: u64,
    /// Estimated bytes that the request adds to the store when it is applied.
    pub growth_bytes: u64,
    pub kind: RequestKind<Q, A>,
    pub stage: Stage,
    /// Set once other commands have joined this one.
    pub batch: Option<Box<Batch>>,
}

#[derive(Debug)]
pub enum RequestKind<Q, A> {
    Proposal,
    /// This member's `PublishMember` command, which registers the ID of its data directory. Other
    /// proposals wait until that ID is registered, so this one is exempt from the wait.
    Publish,
    /// A request that the state machine's extension answers without a Raft log entry.
    Query(Q),
    /// A proposal that has taken the place of a `Query`. The query's client gets this answer once the
    /// proposal is applied. If it is lost, the query begins again.
    ForQuery(A, Option<Box<Q>>),
    /// A membership change, which is encoded by `encode_change`.
    Membership,
    /// An applied compaction request that is waiting for the data to be physically removed. The
    /// core does not time it out; only the client's own deadline applies.
    Compacting,
}

/// Where a request's encoded proposal is.
#[derive(Debug, Default)]
pub enum Stage {
    /// More commands may join it in this iteration.
    Open(Builder),
    /// It waits to be passed to Raft.
    Parked(Bytes),
    /// Raft has it. It enters the log in the term `stamp` or not at all, so this member will learn
    /// whether to send it again. `leader` is that term's leader, if this member knew it.
    Sent { stamp: Term, leader: NodeId, data: Bytes },
    /// The request has no proposal, or will not send it again.
    #[default]
    Waiting,
}

/// The commands of a request that has more than one.
#[derive(Debug)]
pub struct Batch {
    pub tokens: Vec<Token>,
    /// How many of them have not ended.
    pub waiting: usize,
}

impl<Q, A> Request<Q, A> {
    pub fn new(
        token: Option<Token>,
        group: GroupId,
        start_ms: u64,
        kind: RequestKind<Q, A>,
        data: Option<Bytes>,
    ) -> Request<Q, A> {
        let stage = data.map_or(Stage::Waiting, Stage::Parked);
        Request { token, group, start_ms, growth_bytes: 0, kind, stage, batch: None }
    }

    /// Returns the stamp of the attempt whose outcome this member will learn, if there is one.
    pub fn stamp(&self) -> Option<Term> {
        match self.stage {
            Stage::Sent { stamp, .. } => Some(stamp),
            _ => None,
        }
    }

    /// Returns whether this is a batch of which some commands have been cancelled or answered.
    pub fn has_ended_commands(&self) -> bool {
        self.batch.as_ref().is_some_and(|batch| batch.waiting < batch.tokens.len())
    }

    /// Makes sure that a proposal that has been sent is not sent again.
    pub fn give_up_attempt(&mut self) {
        if let Stage::Sent { .. } = self.stage {
            self.stage = Stage::Waiting;
        }
    }

    /// Returns the size of the proposal while it waits to be passed to Raft, otherwise zero.
    #[inline]
    pub fn parked_bytes(&self) -> usize {
        match &self.stage {
            Stage::Open(builder) => builder.bytes(),
            Stage::Parked(data) => data.len(),
            Stage::Sent { .. } | Stage::Waiting => 0,
        }
    }

    #[inline]
    fn totals(&self) -> Totals {
        Totals {
            parked_bytes: self.parked_bytes(),
            sent_bytes: if let Stage::Sent { data, .. } = &self.stage { data.len() } else { 0 },
            growth_bytes: self.growth_bytes,
            batches: usize::from(self.batch.is_some()),
        }
    }
}

/// Sums over the pending requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub parked_bytes: usize,
    pub sent_bytes: usize,
    pub growth_bytes: u64,
    pub batches: usize,
}

impl Totals {
    /// Accounts for a request whose share has changed from `old` to `new`.
    #[inline]
    fn replace(&mut self, old: Totals, new: Totals) {
        self.parked_bytes = self.parked_bytes - old.parked_bytes + new.parked_bytes;
        self.sent_bytes = self.sent_bytes - old.sent_bytes + new.sent_bytes;
        self.batches = self.batches - old.batches + new.batches;

        // The state machine estimates the growth, and may exaggerate it without limit.
        let others = self.growth_bytes.saturating_sub(old.growth_bytes);
        self.growth_bytes = others.saturating_add(new.growth_bytes);
    }
}

/// The pending requests by sequence number. They change only through its methods.
#[derive(Debug)]
pub struct Table<Q, A> {
    requests: SequenceMap<Request<Q, A>>,
    totals: Totals,
}

impl<Q, A> Table<Q, A> {
    pub fn new() -> Table<Q, A> {
        Table { requests: SequenceMap::default(), totals: Totals::default() }
    }

    pub fn len(&self) -> usize {
        self.requests.len()
    }

    pub fn totals(&self) -> Totals {
        self.totals
    }

    #[inline]
    pub fn get(&self, seq: u64) -> Option<&Request<Q, A>> {
        self.requests.get(&seq)
    }

    pub fn kind_mut(&mut self, seq: u64) -> Option<&mut RequestKind<Q, A>> {
        self.requests.get_mut(&seq).map(|request| &mut request.kind)
    }

    /// Counts one command of the batch `seq` as ended. Returns the batch's group, and how many of its
    /// commands still wait. The totals stay the same until the batch is removed.
    #[inline]
    pub fn end_batched_command(&mut self, seq: u64) -> (GroupId, usize) {
        let request = self.requests.get_mut(&seq).expect("a batch outlives its commands");
        let batch = request.batch.as_mut().expect("the command is in a batch");
        batch.waiting -= 1;
        (request.group, batch.waiting)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &Request<Q, A>)> {
        self.requests.iter().map(|(seq, request)| (*seq, request))
    }

    /// Returns the sequence numbers of the requests that are wanted, in ascending order.
    pub fn select(&self, is_wanted: impl Fn(&Request<Q, A>) -> bool) -> Vec<u64> {
        let wanted = self.iter().filter(|(_, request)| is_wanted(request));
        let mut found: Vec<u64> = wanted.map(|(seq, _)| seq).collect();
        found.sort_unstable();
        found
    }

    pub fn insert(&mut self, seq: u64, request: Request<Q, A>) {
        self.totals.replace(Totals::default(), request.totals());
        self.requests.insert(seq, request);
    }

    #[inline]
    pub fn update<R>(
        &mut self,
        seq: u64,
        change: impl FnOnce(&mut Request<Q, A>) -> R,
    ) -> Option<R> {
        let request = self.requests.get_mut(&seq)?;
        let old = request.totals();
        let result = change(request);
        self.totals.replace(old, request.totals());
        Some(result)
    }

    pub fn remove(&mut self, seq: u64) -> Option<Request<Q, A>> {
        let request = self.requests.remove(&seq)?;
        self.totals.replace(request.totals(), Totals::default());
        Some(request)
    }

    pub fn shrink_if_empty(&mut self) {
        self.requests.shrink_if_empty(QUEUE_CAPACITY_KEPT);
    }

    /// Asserts that the totals agree with the requests.
    pub fn check(&self) {
        let mut totals = Totals::default();
        for request in self.requests.values() {
            totals.replace(Totals::default(), request.totals());
        }
        assert_eq!(totals, self.totals, "the totals of the pending requests");
    }
}
