//! The calls with which a log entry changes a state machine.

use super::outbox::Sent;
use super::{ApplyContext, StateMachine};
use crate::types::StorageError;

/// A state machine with commands `C` and replies `R`, for the duration of one entry. The methods are
/// those of `StateMachine` and `Backing`.
pub trait EntryCalls<C, R> {
    fn apply(&mut self, command: C, at: ApplyContext) -> Result<R, StorageError>;
    fn migrate(&mut self, version: u32) -> Result<(), StorageError>;
    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError>;
    fn reclaim(&mut self);
    fn take_sent(&mut self) -> Sent;
}

/// Passes each call to a machine that needs no preparation for an entry.
pub(super) struct Direct<'a, M>(pub &'a mut M);

impl<M: StateMachine> EntryCalls<M::Command, M::Reply> for Direct<'_, M> {
    fn apply(&mut self, command: M::Command, at: ApplyContext) -> Result<M::Reply, StorageError> {
        self.0.apply(command, at)
    }

    fn migrate(&mut self, version: u32) -> Result<(), StorageError> {
        self.0.migrate(version)
    }

    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        self.0.advance(now_ms)
    }

    fn take_sent(&mut self) -> Sent {
        M::take_sent(self.0)
    }

    fn reclaim(&mut self) {
        if let Some(backing) = self.0.backing() {
            backing.reclaim();
        }
    }
}
