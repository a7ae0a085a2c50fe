//! Joins what this member's clients propose to one group in one iteration into one request.
//!
//! The first command begins the request, and the others are appended to it. Nothing waits for a batch to
//! fill. It is parked, sent, resent and timed out as a whole, but a command leaves it as soon as it is
//! answered or cancelled, and is then never sent again.

use super::request::{Batch, Request, Stage};
use super::sending::GroupQueue;
use super::{Ended, Proposals};
use crate::codec::command_batch::{self, Builder, COMMANDS_MAX};
use crate::codec::{Reader, proposal::decode_header};
use crate::core::action::Token;
use crate::types::GroupId;
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::probes::probe;

/// Joining copies the proposals, which for larger ones would cost more than their own entries do.
pub(crate) const BATCH_BYTES_MAX: usize = 32 << 10;
/// The number of commands for which a new batch has capacity.
const COMMANDS_EXPECTED: usize = 16;

impl<Q, A> Request<Q, A> {
    /// Appends a command to this open request, unless it is full. Returns how many commands it then has.
    #[inline]
    fn append(&mut self, token: Token, data: &[u8]) -> Option<usize> {
        let bytes = self.parked_bytes();
        let count = self.batch.as_ref().map_or(1, |batch| batch.tokens.len());
        let count_max = buggify::limit("command-batch", COMMANDS_MAX, 3);
        if bytes + data.len() > BATCH_BYTES_MAX || count >= count_max {
            return None;
        }

        // The second command turns the request into a batch.
        if let Stage::Parked(first) = &self.stage {
            probe("raft/commands-batched");
            let mut builder = Builder::new((COMMANDS_EXPECTED * bytes).min(BATCH_BYTES_MAX));
            builder.push(first);
            self.stage = Stage::Open(builder);

            let mut tokens = Vec::with_capacity(COMMANDS_EXPECTED);
            tokens.extend(self.token);
            self.batch = Some(Box::new(Batch { tokens, waiting: 1 }));
        }

        let (Stage::Open(builder), Some(batch)) = (&mut self.stage, &mut self.batch) else {
            unreachable!("an open request has its data")
        };
        builder.push(data);
        batch.tokens.push(token);
        batch.waiting += 1;
        Some(count + 1)
    }
}

impl<Q, A> Proposals<Q, A> {
    /// Holds back the new request `seq` until the iteration ends, so that other commands can join it.
    pub fn open_batch(&mut self, group: GroupId, queue: &mut GroupQueue, seq: u64) {
        queue.open_batch = Some(seq);
        self.open_batches.push(group);
    }

    /// Appends a command to the group's open request, and returns whether there is one that it fits into.
    #[inline]
    pub fn join(
        &mut self,
        queue: &GroupQueue,
        token: Token,
        data: &[u8],
        growth_bytes: u64,
    ) -> bool {
        let Some(first) = queue.open_batch else { return false };
        let appended = self.table.update(first, |request| {
            let count = request.append(token, data)?;
            request.growth_bytes += growth_bytes;
            Some(count)
        });
        let Some(count) = appended.flatten() else { return false };

        if count == 2 {
            self.batched.insert(first, first);
        }
        if count == COMMANDS_MAX {
            probe("raft/command-batch-filled");
        }
        self.batched.insert(token.0, first);
        true
    }

    /// Returns a group that may have an open request.
    pub fn next_open_batch(&mut self) -> Option<GroupId> {
        self.open_batches.pop()
    }

    /// Closes the group's open request, and returns it to be dispatched.
    pub fn close_batch(&mut self, queue: &mut GroupQueue) -> Option<u64> {
        let seq = queue.open_batch.take()?;
        self.table.update(seq, |request| {
            request.stage = match std::mem::take(&mut request.stage) {
                Stage::Open(builder) => Stage::Parked(builder.finish()),
                lone_command => lone_command,
            };
        });
        Some(seq)
    }

    #[inline]
    pub fn is_batched(&self, seq: u64) -> bool {
        self.batched.contains_key(&seq)
    }

    /// Returns the request that the command `seq` belongs to, while the command is pending.
    #[inline]
    pub(super) fn request_of(&self, seq: u64) -> Option<u64> {
        let alone = || self.table.get(seq)?.batch.is_none().then_some(seq);
        self.batched.get(&seq).copied().or_else(alone)
    }

    /// Returns the commands of the request `seq`, some of which may have ended.
    pub fn commands_of(&self, seq: u64) -> Vec<u64> {
        match self.table.get(seq).and_then(|request| request.batch.as_ref()) {
            Some(batch) => batch.tokens.iter().map(|token| token.0).collect(),
            None => vec![seq],
        }
    }

    /// Takes the command `seq` out of the batch that began with `first`. The last command ends the batch.
    #[inline]
    pub(super) fn leave_batch(&mut self, seq: u64, first: u64) -> Ended {
        let (group, waiting) = self.table.end_batched_command(first);

        let request = if waiting == 0 { self.remove(first) } else { None };
        let released_bytes = request.map_or(0, |request| request.growth_bytes);
        Ended { token: Some(Token(seq)), group, released_bytes }
    }

    /// Returns the commands of this member's batch `data` that are still pending, as one entry.
    pub(super) fn without_ended(&self, data: &Bytes) -> Option<Bytes> {
        let is_pending = |data: &Bytes| {
            decode_header(&mut Reader::new(data)).is_ok_and(|(_, id)| self.is_batched(id.seq))
        };
        let mut rest: Vec<Bytes> = command_batch::proposals(data).filter(is_pending).collect();
        if rest.len() > 1 { Some(command_batch::encode(rest.iter())) } else { rest.pop() }
    }
}
