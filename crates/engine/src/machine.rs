//! The trait that an application implements to have its state replicated.

use crate::extension::CoreHooks;
use crate::types::{GroupId, LogIndex, StorageError, Term};
use quorate_storage::btree::{Tree, TreeKind};
use std::fmt::Debug;

/// The position in the Raft log of the command that is being applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplyContext {
    /// The entry's index, which is unique within the group.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
}

/// The replicated state of one Raft group, stored in B+trees that the engine supplies. For state
/// that fits in memory, [`MemoryMachine`](crate::MemoryMachine) is simpler.
///
/// Every replica applies the same commands in the same order, so [`apply`](Self::apply) must be
/// deterministic: no clock, no random numbers, no I/O other than the trees, and no dependence on
/// the order of a hash map. The engine checkpoints the trees, replays the WAL after a restart, and
/// sends the trees to replicas that are too far behind.
///
/// A [`StorageError`] from any method stops the member. To refuse a command, return a reply that
/// says so.
pub trait StateMachine: Debug + Sized + Send + 'static {
    /// A change to the state.
    type Command: Debug + Send;
    /// The result of a command, for the client that proposed it.
    type Reply: Debug + Send;
    /// A read-only handle to the state, for readers on other threads. It must be cheap to create
    /// and to clone.
    type View: Clone + Debug + Send + Sync;
    /// Hooks that extend the engine. Most state machines use `()`, which only encodes commands with
    /// serde. See [`crate::extension`] for writing your own.
    type Extension: CoreHooks<Self>;

    /// The IDs of the B+trees that each group has, in ascending order. The IDs are stored on disk.
    /// ID 10 is reserved for the engine.
    ///
    /// A member refuses a store or a snapshot that has data in any other tree. Remove an ID from
    /// this list only once that tree is empty in every group.
    const TREES: &'static [TreeKind] = &[TreeKind(1)];

    /// Opens the state from its trees, which are in the order of `TREES`. The trees of a new group
    /// are empty.
    fn open(group: GroupId, trees: Vec<Tree>) -> Result<Self, StorageError>;

    /// Applies one committed command.
    fn apply(
        &mut self,
        command: Self::Command,
        at: ApplyContext,
    ) -> Result<Self::Reply, StorageError>;

    /// Returns a view that includes every command applied so far.
    fn view(&self) -> Self::View;

    /// Returns the trees that `open` received, in the same order.
    fn trees(&mut self) -> Vec<&mut Tree>;

    /// Writes any state that is only in memory to the trees. The engine calls this before each
    /// checkpoint and snapshot.
    fn flush(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns a hash of the state. A group's leader compares its replicas' hashes at the same log
    /// index, and logs an error if they differ. The default implementation disables the comparison.
    fn state_hash(&self) -> u64 {
        0
    }

    /// Returns whether `command` only removes data. When a member has reached its quota or its disk
    /// is nearly full, it accepts only such commands, and refuses all others with
    /// [`Error::NoSpace`](crate::Error::NoSpace). The default implementation returns false.
    ///
    /// If `Self::Extension` is not `()`, the engine calls `ApplyHooks::growth` instead of this
    /// method.
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }
}
