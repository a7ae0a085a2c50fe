//! The commands of one log entry, as `ApplyHooks::apply_commands` gets them.

use crate::apply::{AppliedEntry, BatchBuilder};
use crate::codec::{Reader, command_batch};
use crate::extension::ApplyHooks;
use crate::types::{Entry, GroupId, Payload, Proposal, RequestId, StorageError};
use crate::{ApplyContext, StateMachine};
use bytes::Bytes;
use quorate_storage::btree::cold_reads;
use std::ops::Range;

/// The commands at some positions of an entry, and the place for their results. Only an entry that is
/// applied in steps comes in several parts.
#[derive(Debug)]
pub struct EntryCommands<'a, M: StateMachine> {
    pub(super) group: GroupId,
    pub(super) entry: &'a Entry,
    pub(super) part: Range<usize>,
    /// Identifies the proposals of this process.
    pub(super) origin: u64,
    pub(super) batch: &'a mut BatchBuilder<M>,
    pub(super) deferred: &'a mut Vec<AppliedEntry<M>>,
}

impl<'a, M: StateMachine> EntryCommands<'a, M> {
    pub fn begins_entry(&self) -> bool {
        self.part.start == 0
    }

    pub fn ends_entry(&self) -> bool {
        self.part.end == command_batch::count(&self.entry.data)
    }

    /// Decodes and applies one command after the other.
    pub fn apply_each(mut self, machine: &mut M) -> Result<(), StorageError> {
        let mut cold_before = Some(cold_reads());

        for (position, proposal) in self.part.clone().zip(self.proposals()) {
            let decoded = M::Extension::decode(&proposal.to_bytes());
            let Proposal { id, payload } = decoded.map_err(|error| self.unknown_entry(error))?;
            let Payload::Machine(command) = payload else {
                return Err(self.unknown_entry("a batch contains a cluster command"));
            };

            let reply = machine.apply(command, self.at())?;
            self.collect(id, reply);

            // After the first read from the disk, prefetch for the remaining commands.
            if cold_before.take_if(|before| *before != cold_reads()).is_some() {
                prefetch(machine, command_batch::proposals(&self.entry.data).skip(position + 1));
            }
        }
        Ok(())
    }

    pub(crate) fn at(&self) -> ApplyContext {
        ApplyContext { index: self.entry.index, term: self.entry.term }
    }

    #[inline]
    pub(crate) fn proposals(&self) -> impl Iterator<Item = Reader<'a>> + use<'a, M> {
        command_batch::readers(&self.entry.data).skip(self.part.start).take(self.part.len())
    }

    /// Returns whether a client of this process waits for the reply to `id`.
    #[inline]
    pub(crate) fn has_caller(&self, id: RequestId) -> bool {
        id.origin == self.origin
    }

    /// Records the changes of the command `id`, and its result if it has a caller here.
    #[inline]
    pub(crate) fn collect(&mut self, id: RequestId, reply: M::Reply) {
        let result = M::Extension::collect(reply, self.batch);
        if !self.has_caller(id) {
            return;
        }

        let ApplyContext { index, term } = self.at();
        self.batch.add_result(AppliedEntry { id, index, term, result }, self.deferred);
    }

    pub(crate) fn unknown_entry(&self, cause: impl ToString) -> StorageError {
        let cause = cause.to_string();
        StorageError::UnknownEntry { group: self.group, index: self.entry.index, cause }
    }
}

/// Estimates how many commands in `entries` the process `origin` has proposed.
pub(in crate::apply) fn count_own(entries: &[Entry], origin: u64) -> usize {
    // All commands of an entry come from one process.
    let is_own = |data: &&Bytes| {
        command_batch::request_ids(data).next().is_some_and(|id| id.origin == origin)
    };
    let data = entries.iter().map(|entry| &entry.data);
    data.filter(is_own).map(|data| command_batch::count(data)).sum()
}

/// Starts reading the pages that `proposals` will need.
pub(super) fn prefetch<M: StateMachine>(machine: &M, proposals: impl Iterator<Item = Bytes>) {
    for data in proposals {
        if let Ok(Proposal { payload: Payload::Machine(command), .. }) = M::Extension::decode(&data)
        {
            M::Extension::prefetch(machine, &command);
        }
    }
}
