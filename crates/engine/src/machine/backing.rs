//! What `InMemory` and `InStore` need from a member beyond the methods of `StateMachine`.

use super::context::{Context, StoreDir};
use crate::extension::opener::{RecordSink, RecordSource};
use crate::types::{LogIndex, StorageError};

/// Starts building the state at a log index and an application version, in an empty directory.
pub type Restore =
    fn(&Context, StoreDir, LogIndex, u32) -> Result<Box<dyn RecordSink>, StorageError>;

/// The storage behind a state machine.
pub trait Backing {
    /// Returns whether every view shows the latest state, so that one can be reused.
    fn has_constant_view(&self) -> bool {
        false
    }

    /// Publishes the changes of the entries up to `index` to readers.
    fn commit(&mut self, index: LogIndex) -> Result<(), StorageError>;

    /// Returns the last index that was committed to a store of the application's own.
    fn stored_index(&self) -> LogIndex {
        LogIndex::ZERO
    }

    /// Returns whether that store has commits that are not durable.
    fn needs_sync(&self) -> bool {
        false
    }

    /// Returns the content of that store.
    fn records(&mut self) -> Result<Option<RecordSource>, StorageError> {
        Ok(None)
    }

    /// Saves a state that is in memory, and returns the hash and the size of the result.
    fn hash_saved(&self) -> Option<(u64, u64)> {
        None
    }

    /// Allows a journal of commands in the trees, which needs cluster version 3.
    fn allow_journal(&mut self) {}

    /// Returns whether the trees have such a journal, or are about to.
    fn has_journal(&self) -> bool {
        false
    }

    /// Makes the next flush as small as possible, because the store is short of space.
    fn reclaim(&mut self) {}
}
