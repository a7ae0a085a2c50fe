//! The engine's key-value store for the benchmark.

use crate::clients::KEY_BYTES;
use quorate_engine::{ApplyContext, GroupId, StateMachine, StorageError, Tree, View};

const COUNTER: &[u8] = b"counter";

/// Stores each command under its first bytes, and counts the commands.
#[derive(Debug)]
pub struct Store<const BATCHES: bool> {
    tree: Tree,
    counter: u64,
}

impl<const BATCHES: bool> StateMachine for Store<BATCHES> {
    type Command = String;
    type Reply = u64;
    type View = View;
    type Extension = ();

    const BATCHES: bool = BATCHES;

    fn open(_: GroupId, mut trees: Vec<Tree>) -> Result<Self, StorageError> {
        let tree = trees.remove(0);
        let saved = tree.get(COUNTER)?.map(|item| quorate_engine::decode(&item.value));
        let counter = saved.transpose().map_err(StorageError::application)?.unwrap_or(0);
        Ok(Store { tree, counter })
    }

    fn apply(&mut self, command: String, _: ApplyContext) -> Result<u64, StorageError> {
        if let Some((key, value)) = command.as_bytes().split_at_checked(KEY_BYTES) {
            self.tree.set(key, value, true)?;
            self.counter += 1;
        }
        Ok(self.counter)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.tree.set(COUNTER, &quorate_engine::encode(&self.counter), true).map(drop)
    }

    fn view(&self) -> View {
        self.tree.view()
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        vec![&mut self.tree]
    }
}
