//! How state machines are opened, and the hooks for state that is not in their trees.

use crate::StateMachine;
use crate::types::{GroupId, LogIndex, StorageError};
use bytes::Bytes;
use quorate_storage::btree::{StoreIdentity, Tree, TreeKind};
use std::fmt::Debug;

/// The state that a state machine keeps outside its trees, as a sequence of opaque records.
pub type RecordSource = Box<dyn Iterator<Item = Result<Vec<u8>, StorageError>> + Send>;

/// Builds state from the records of a `RecordSource`.
pub trait RecordSink: Send {
    /// Sees a row of the services tree, which precedes the records.
    fn inspect(&mut self, _key: &[u8], _value: &Bytes) -> Result<(), StorageError> {
        Ok(())
    }
    /// Adds the next record.
    fn push(&mut self, record: &[u8]) -> Result<(), StorageError>;
    /// Makes the state durable, and ready for `Opener::open`.
    fn finish(self: Box<Self>) -> Result<(), StorageError>;
}

/// Why records could not be read or restored. It ends only that transfer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct TransferError(String);

impl TransferError {
    pub fn wrap(cause: impl ToString) -> StorageError {
        StorageError::application(TransferError(cause.to_string()))
    }

    /// Returns the text of a `TransferError`, and passes any other error on.
    pub fn cause(error: StorageError) -> Result<String, StorageError> {
        match error {
            StorageError::Application(cause) if cause.is::<Self>() => Ok(cause.to_string()),
            error => Err(error),
        }
    }
}

/// Where the state of a replica comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The member is being bootstrapped.
    Bootstrap,
    /// The store's last checkpoint, which may lack the group.
    Store,
    /// A snapshot or a backup that has just been loaded.
    Snapshot,
}

/// The replica whose state machine is to be opened.
#[derive(Clone, Copy, Debug)]
pub struct Replica<'a> {
    /// The replica's group.
    pub group: GroupId,
    /// The group's name.
    pub name: &'a str,
    /// The member that holds the replica.
    pub member: StoreIdentity,
    /// The last entry that the state includes.
    pub applied: LogIndex,
    /// The index of the replica's last snapshot.
    pub installed: LogIndex,
    /// Where the state comes from.
    pub source: Source,
}

/// Returns the values of `GroupMeta::installed` that a group's loaded or checkpointed states have,
/// or `None` if they are not known.
pub type InUse<'a> = &'a dyn Fn(GroupId) -> Option<Vec<LogIndex>>;

/// A call that may run on another thread, while its caller waits.
pub type Borrowing<'a> = Box<dyn FnOnce() + Send + 'a>;

/// Opens the state machines of one member. The apply worker and the store worker share it.
#[expect(unused_variables, reason = "the default hooks ignore their arguments")]
pub trait Opener<M>: Debug + Send + Sync {
    /// Runs the calls that open the named groups during a start. It may run several at once.
    fn open_all(&self, calls: Vec<Borrowing<'_>>) {
        calls.into_iter().for_each(|call| call());
    }

    /// Returns the trees that each group has.
    fn trees(&self) -> &'static [TreeKind];

    /// Opens a state machine from its trees.
    fn open(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<M, StorageError>;

    /// Returns a machine with the empty `trees`, for a replica whose own cannot be opened.
    fn placeholder(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<M, StorageError> {
        self.open(replica, trees)
    }

    /// Notes that the group's state outside the trees is unusable, so that no snapshot may reuse it.
    fn on_failure(&self, group: GroupId) {}

    /// Starts receiving the records of the snapshot at `index`, or returns `None` if the state
    /// machine has only trees. `open` or `discard` must follow.
    fn receive(
        &self,
        group: GroupId,
        index: LogIndex,
    ) -> Result<Option<Box<dyn RecordSink>>, StorageError> {
        Ok(None)
    }

    /// Deletes the records of a snapshot that will not be installed.
    fn discard(&self, group: GroupId, index: LogIndex) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns whether the machines keep state outside the trees, which can reach its disk at any time.
    fn has_own_stores(&self) -> bool {
        false
    }

    /// Returns whether `open` runs code of the application, which may take long.
    fn may_block(&self) -> bool {
        false
    }

    /// Takes a machine that is no longer used. It may stay open until `clean_up`, or the group's next `open`.
    fn retire(&self, group: GroupId, machine: M) {}

    /// Sets aside the state outside the trees that is no longer in use. Called at startup and after
    /// each checkpoint.
    fn retain(&self, in_use: InUse<'_>) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns whether `retire` or `retain` has left work for `clean_up`.
    fn needs_clean_up(&self) -> bool {
        false
    }

    /// Closes and deletes unused stores. That may take long, so the store worker does it.
    fn clean_up(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

/// The opener that only calls `StateMachine::open`.
#[derive(Debug)]
pub(crate) struct FromTrees;

impl<M: StateMachine> Opener<M> for FromTrees {
    fn trees(&self) -> &'static [TreeKind] {
        M::TREES
    }

    fn open(&self, replica: Replica<'_>, trees: Vec<Tree>) -> Result<M, StorageError> {
        M::open(replica.group, trees)
    }
}
