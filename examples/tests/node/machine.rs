//! Wraps the state machine of the sharded example, so that tests can inject a storage error and can
//! see whether a group is loaded or has been evicted from memory.

use crate::sharded_kv::{self, Command};
use quorate_engine::{ApplyContext, GroupId, StateMachine, StorageError, Tree, View};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Writing this key fails with a storage error.
pub const POISON: &str = "poisoned-key";
/// Writing this key panics.
pub const PANIC: &str = "panicking-key";

/// A `flush` after this key was written blocks while `FLUSH_GATE` is locked.
pub const SLOW_FLUSH: &str = "slow-flush-key";
pub static FLUSH_GATE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Writing this key blocks while `GATE` is locked.
pub const SLOW: &str = "slow-key";
pub static GATE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The store file path and group ID of each `Shard` that is currently in memory.
static LOADED: Mutex<Vec<(PathBuf, GroupId)>> = Mutex::new(Vec::new());

pub fn is_loaded(data_dir: &Path, group: GroupId) -> bool {
    LOADED.lock().unwrap().iter().any(|it| it.0.starts_with(data_dir) && it.1 == group)
}

#[derive(Debug)]
pub struct Shard {
    inner: sharded_kv::Shard,
    key: (PathBuf, GroupId),
}

impl StateMachine for Shard {
    type Command = Command;
    type Reply = Option<String>;
    type View = View;
    type Extension = ();

    fn open(group: GroupId, trees: Vec<Tree>) -> Result<Shard, StorageError> {
        let inner = sharded_kv::Shard::open(group, trees)?;
        let key = (inner.view().store_path().to_path_buf(), group);
        LOADED.lock().unwrap().push(key.clone());
        Ok(Shard { inner, key })
    }

    fn apply(&mut self, command: Command, at: ApplyContext) -> Result<Self::Reply, StorageError> {
        match command {
            Command::Put { key, .. } if key == POISON => {
                Err(StorageError::Poisoned { path: key.into() })
            }
            Command::Put { key, .. } if key == PANIC => panic!("planted at index {}", at.index),
            Command::Put { ref key, .. } if key == SLOW => {
                while GATE.try_lock().is_err() {
                    std::thread::sleep(crate::harness::POLL_INTERVAL);
                }
                self.inner.apply(command, at)
            }
            command => self.inner.apply(command, at),
        }
    }

    fn view(&self) -> View {
        self.inner.view()
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        self.inner.trees()
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let is_slow = sharded_kv::get(&self.view(), SLOW_FLUSH)?.is_some();
        while is_slow && FLUSH_GATE.try_lock().is_err() {
            std::thread::sleep(crate::harness::POLL_INTERVAL);
        }
        Ok(())
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Delete { .. })
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        let mut loaded = LOADED.lock().unwrap();
        let at = loaded.iter().position(|key| *key == self.key).unwrap();
        loaded.swap_remove(at);
    }
}
