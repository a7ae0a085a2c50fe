//! One group's log, as raft-rs reads it.

use crate::log::{Cache, Wal};
use crate::{Result, node_id};
use raft::eraftpb::{ConfState, Entry, HardState, Message, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use raft_engine::{Command, LogBatch};
use std::sync::Arc;

pub const HARD_STATE: &[u8] = b"h";

/// A `Ready` that waits for the WAL.
pub struct Written {
    pub group: usize,
    pub number: u64,
    pub messages: Vec<Message>,
}

pub struct Log {
    group: u64,
    hard: HardState,
    /// The entry before this one is kept too, for its term.
    first: u64,
    pub cache: Cache<Entry>,
    wal: Arc<Wal<Vec<Written>>>,
}

impl Log {
    /// Opens the log of a group whose state has the entries up to `applied`.
    pub fn open(wal: Arc<Wal<Vec<Written>>>, group: u64, applied: u64) -> Result<Log> {
        let mut hard: HardState = wal.engine.get_message(group, HARD_STATE)?.unwrap_or_default();
        hard.commit = hard.commit.max(applied);

        let first = wal.engine.first_index(group).filter(|it| *it > 1).map_or(1, |it| it + 1);
        let cache = Cache::starting_at(wal.engine.last_index(group).unwrap_or(0) + 1);
        Ok(Log { group, hard, first, cache, wal })
    }

    /// Drops the entries before `index`, and adds that to `records`.
    pub fn trim(&mut self, index: u64, records: &mut LogBatch) {
        if index > self.first {
            self.first = index + 1;
            records.add_command(self.group, Command::Compact { index });
        }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let voters = (0..3).map(node_id);
        Ok(RaftState::new(self.hard.clone(), ConfState::from((voters, []))))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let mut entries = self.cache.range(low..high, |old| self.wal.read(self.group, old));
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.cache.get(index) {
            Some(entry) => Ok(entry.term),
            None if index == 0 => Ok(0),
            None if index + 1 < self.first => Err(StorageError::Compacted.into()),
            None if index >= self.cache.end() => Err(StorageError::Unavailable.into()),
            None => Ok(self.wal.read(self.group, index..index + 1)[0].term),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.cache.end() - 1)
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        panic!("a follower needs a snapshot, which this member cannot send")
    }
}
