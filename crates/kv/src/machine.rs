//! A keyspace as the engine's state machine.

use super::KvExtension;
use super::mvcc::{Keyspace, KeyspaceView, TREE_KINDS};
use super::request::{AppliedCommand, Request};
use super::types::limits::WATCHER_BUFFER_BYTES_MAX;
use super::types::{GroupId, StorageError};
use quorate_engine::{ApplyContext, StateMachine};
use quorate_storage::btree::{Tree, TreeKind};

impl StateMachine for Keyspace {
    type Command = Request;
    type Reply = AppliedCommand;
    type View = KeyspaceView;
    type Extension = KvExtension;

    const TREES: &'static [TreeKind] = &TREE_KINDS;

    fn open(group: GroupId, trees: Vec<Tree>) -> Result<Keyspace, StorageError> {
        Keyspace::from_trees(group, TREE_KINDS.into_iter().zip(trees).collect())
    }

    fn apply(
        &mut self,
        Request { caller, origin, command }: Request,
        at: ApplyContext,
    ) -> Result<AppliedCommand, StorageError> {
        let event_bytes = Some(WATCHER_BUFFER_BYTES_MAX);
        let (applied, unreported) =
            self.apply_at_once(caller.as_ref(), origin.as_ref(), &command, &at, event_bytes)?;
        Ok(AppliedCommand { command, origin, applied, unreported })
    }

    fn view(&self) -> KeyspaceView {
        Keyspace::view(self)
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        self.all_trees().into()
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.flush_counters()
    }

    fn state_hash(&self) -> u64 {
        Keyspace::state_hash(self)
    }
}
