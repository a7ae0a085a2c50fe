//! Joins what this member's clients propose to one group in one iteration into one request.
//!
//! The first command begins the request, and the others are appended to it. Nothing waits for a batch to
//! fill. It is parked, sent, resent and timed out as a whole, but a command leaves it as soon as it is
//! answered or cancelled, and is then never sent again.

use super::Requests;
use crate::StateMachine;
use crate::codec::command_batch::{self, Builder, COMMANDS_MAX};
use crate::codec::{Reader, proposal::decode_header};
use crate::core::Core;
use crate::core::action::Token;
use crate::extension::CoreHooks;
use crate::types::{Error, GroupId};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::probes::probe;

/// Joining copies the proposals, which for larger ones would cost more than their own entries do.
pub(crate) const BATCH_BYTES_MAX: usize = 32 << 10;
/// The number of commands for which a new batch has capacity.
const COMMANDS_EXPECTED: usize = 16;

/// The commands of a request that has more than one.
#[derive(Debug)]
pub(super) struct Batch {
    tokens: Vec<Token>,
    /// How many of them are still in `Requests::batched`.
    pub waiting: usize,
    /// The entry, until the batch is closed.
    pub builder: Option<Builder>,
}

impl Batch {
    pub fn has_ended_commands(&self) -> bool {
        self.waiting < self.tokens.len()
    }
}

impl<M: StateMachine> Requests<M> {
    /// Appends a command to the open request `seq`, unless that is full or has ended.
    #[inline]
    pub(super) fn join(&mut self, seq: u64, token: Token, data: &[u8], cost: u64) -> bool {
        let Some(request) = self.pending.get_mut(&seq) else { return false };
        let bytes = request.parked_bytes();
        let count = request.batch.as_ref().map_or(1, |batch| batch.tokens.len());
        let count_max = buggify::limit("command-batch", COMMANDS_MAX, 3);
        if bytes + data.len() > BATCH_BYTES_MAX || count >= count_max {
            return false;
        }
        let batch = request.batch.get_or_insert_with(|| {
            probe("raft/commands-batched");
            let mut builder = Builder::new((COMMANDS_EXPECTED * bytes).min(BATCH_BYTES_MAX));
            builder.push(&request.parked.take().expect("an open request has its data"));
            let mut tokens = Vec::with_capacity(COMMANDS_EXPECTED);
            tokens.push(Token(seq));
            self.batched.insert(seq, seq);
            self.batches += 1;
            Box::new(Batch { tokens, waiting: 1, builder: Some(builder) })
        });
        batch.builder.as_mut().expect("the batch is open").push(data);
        batch.tokens.push(token);
        batch.waiting += 1;
        if batch.tokens.len() == COMMANDS_MAX {
            probe("raft/command-batch-filled");
        }
        request.cost += cost;
        self.batched.insert(token.0, seq);
        self.parked_bytes += request.parked_bytes() - bytes;
        true
    }

    /// Returns the request that the command `seq` belongs to, while the command is pending.
    #[inline]
    pub(super) fn request_of(&self, seq: u64) -> Option<u64> {
        let alone = || self.pending.get(&seq)?.batch.is_none().then_some(seq);
        self.batched.get(&seq).copied().or_else(alone)
    }

    /// Returns the commands of this member's batch `data` that are still pending, as one entry.
    pub(super) fn without_ended(&self, data: &Bytes) -> Option<Bytes> {
        let is_pending = |data: &Bytes| {
            let header = decode_header(&mut Reader::new(data));
            header.is_ok_and(|(_, id)| self.batched.contains_key(&id.seq))
        };
        let mut rest: Vec<Bytes> = command_batch::proposals(data).filter(is_pending).collect();
        if rest.len() > 1 { Some(command_batch::encode(rest.iter())) } else { rest.pop() }
    }
}

impl<M: StateMachine> Core<M> {
    /// Holds back the new request `seq` until the iteration ends, so that other commands can join it.
    pub(super) fn open_batch(&mut self, group: GroupId, seq: u64) {
        self.host.wake(group);
        self.group_mut(group).open_batch = Some(seq);
        self.requests.open_batches.push(group);
    }

    /// Dispatches the group's open request, if it has one.
    pub(super) fn close_batch(&mut self, group: GroupId) {
        let open = self.groups.get_mut(&group).and_then(|entry| entry.open_batch.take());
        let Some(seq) = open else { return };
        if let Some(request) = self.requests.pending.get_mut(&seq)
            && let Some(batch) = &mut request.batch
        {
            request.parked = batch.builder.take().map(Builder::finish);
        }
        self.dispatch(seq);
    }

    /// Ends the command `seq` if it is in a batch, and returns whether it was.
    #[inline]
    pub(super) fn leave_batch(&mut self, seq: u64) -> bool {
        let Some(first) = self.requests.batched.remove(&seq) else { return false };
        let request = self.requests.pending.get_mut(&first);
        let batch = request.and_then(|it| it.batch.as_mut()).expect("it outlives its commands");
        batch.waiting -= 1;
        if batch.waiting == 0 {
            self.requests.batches -= 1;
            self.remove(first);
        }
        self.extension.on_request_ended(seq);
        true
    }

    /// Fails every command of the request `seq`.
    pub(super) fn fail(&mut self, seq: u64, error: Error) {
        let batch = self.requests.pending.get_mut(&seq).and_then(|it| it.batch.as_mut());
        let Some(batch) = batch else { return self.finish(seq, Err(error)) };
        for token in std::mem::take(&mut batch.tokens) {
            self.finish(token.0, Err(error.clone()));
        }
    }
}
