//! The logs of all groups: one raft-engine, the thread that writes it, and a cache for each group.

use crate::Result;
use raft::eraftpb::Entry;
use raft_engine::{Config, Engine, LogBatch, MessageExt};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, mpsc};

/// A cache keeps this many applied entries, for a follower that lags.
const APPLIED_KEPT: u64 = 2_048;

pub struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// Writes records, and reports each `T` once its records are durable.
pub struct Wal<T> {
    pub engine: Arc<Engine>,
    jobs: mpsc::Sender<(LogBatch, T)>,
}

impl<T: Send + 'static> Wal<T> {
    pub fn open(dir: &str, on_durable: impl Fn(Vec<T>) + Send + 'static) -> Result<Wal<T>> {
        let engine = Arc::new(Engine::open(Config { dir: dir.into(), ..Config::default() })?);
        let (jobs, queue) = mpsc::channel::<(LogBatch, T)>();

        let writer = engine.clone();
        std::thread::spawn(move || {
            while let Ok((mut records, first)) = queue.recv() {
                let mut done = vec![first];
                for (mut more, next) in queue.try_iter() {
                    records.merge(&mut more).expect("the batch has room");
                    done.push(next);
                }

                writer.write(&mut records, true).expect("the disk works");
                on_durable(done);
            }
        });
        Ok(Wal { engine, jobs })
    }

    pub fn write(&self, records: LogBatch, done: T) {
        self.jobs.send((records, done)).expect("the writer runs");
    }

    pub fn read(&self, group: u64, indexes: Range<u64>) -> Vec<Entry> {
        let mut entries = Vec::new();
        self.engine
            .fetch_entries_to::<Entries>(group, indexes.start, indexes.end, None, &mut entries)
            .expect("entries leave the cache only after they are written");
        entries
    }
}

/// The end of one group's log.
pub struct Cache<E> {
    first: u64,
    entries: VecDeque<E>,
}

impl<E: Clone> Cache<E> {
    pub fn starting_at(first: u64) -> Cache<E> {
        Cache { first, entries: VecDeque::new() }
    }

    /// Returns the index after the last entry.
    pub fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub fn get(&self, index: u64) -> Option<&E> {
        self.entries.get(index.checked_sub(self.first)? as usize)
    }

    /// Returns the entries at `indexes`. `read` supplies those that have left the cache.
    pub fn range(&self, indexes: Range<u64>, read: impl FnOnce(Range<u64>) -> Vec<E>) -> Vec<E> {
        let evicted = indexes.start..indexes.end.min(self.first);
        let mut entries = if evicted.is_empty() { Vec::new() } else { read(evicted) };

        let position = |index: u64| (index.clamp(self.first, self.end()) - self.first) as usize;
        entries.extend(self.entries.range(position(indexes.start)..position(indexes.end)).cloned());
        entries
    }

    /// Replaces the entries from `index` on.
    pub fn replace(&mut self, index: u64, entries: impl IntoIterator<Item = E>) {
        self.entries.truncate((index - self.first) as usize);
        self.entries.extend(entries);
    }

    pub fn evict(&mut self, applied: u64) {
        let count = applied.saturating_sub(self.first + APPLIED_KEPT);
        self.entries.drain(..count as usize);
        self.first += count;
    }
}
