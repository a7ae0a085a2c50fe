//! The key-value store of the member on raft-rs: one RocksDB for all groups, and the thread that applies to it.
//!
//! As in TiKV, a write batch holds the commands of many groups and their applied indexes. It goes to RocksDB's
//! WAL without a sync, and that WAL is synced before the Raft logs are trimmed.

use crate::Result;
use crate::batches::Batches;
use crate::clients::KEY_BYTES;
use raft::eraftpb::Entry;
use rocksdb::{BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteBatch};
use std::sync::{Arc, mpsc};
use tokio::sync::oneshot;

/// The engine's default.
const CACHE_BYTES: usize = 256 << 20;
/// TiKV's `apply-max-batch-size`.
const JOBS_MAX: usize = 256;

pub enum Job {
    Apply(usize, Vec<Entry>),
    /// Wakes readers once the earlier jobs are visible.
    Wake(Vec<oneshot::Sender<()>>),
}

/// A group's applied index and counter.
type Progress = (u64, u64);

#[derive(Clone)]
pub struct Rocks(Arc<DB>);

fn key_of(group: usize, key: &[u8]) -> Vec<u8> {
    [&(group as u32).to_be_bytes()[..], key].concat()
}

/// TiKV's defaults for its main column family, with LZ4 in place of zstd at the last levels.
fn options() -> Result<Options> {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(CACHE_BYTES)?);
    table.set_block_size(32 << 10);
    table.set_bloom_filter(10.0, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);

    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(128 << 20);
    options.set_max_write_buffer_number(5);
    options.set_max_bytes_for_level_base(512 << 20);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_bytes_per_sync(1 << 20);
    options.set_wal_bytes_per_sync(512 << 10);

    let mut levels = [DBCompressionType::Lz4; 7];
    levels[..2].fill(DBCompressionType::None);
    options.set_compression_per_level(&levels);
    Ok(options)
}

impl Rocks {
    pub fn open(dir: &str) -> Result<Rocks> {
        Ok(Rocks(Arc::new(DB::open(&options()?, format!("{dir}/rocksdb"))?)))
    }

    pub fn value_bytes(&self, group: usize, key: &str) -> Option<usize> {
        let value = self.0.get_pinned(key_of(group, key.as_bytes())).ok()?;
        Some(value.map_or(0, |value| value.len()))
    }

    pub fn progress(&self, group: usize) -> Progress {
        let row = self.0.get(key_of(group, b"")).expect("the disk works");
        row.map_or((0, 0), |row| postcard::from_bytes(&row).expect("it was stored here"))
    }

    pub fn sync(&self) {
        self.0.flush_wal(true).expect("the disk works");
    }

    /// Starts the thread that applies the jobs.
    pub fn spawn(&self, groups: usize, batches: Arc<Batches>) -> mpsc::Sender<Job> {
        let (jobs, queue) = mpsc::channel();
        let mut counters = Vec::from_iter((0..groups).map(|group| self.progress(group).1));

        let rocks = self.clone();
        std::thread::spawn(move || {
            while let Ok(first) = queue.recv() {
                let jobs = [first].into_iter().chain(queue.try_iter().take(JOBS_MAX));
                rocks.run(jobs, &mut counters, &batches);
            }
        });
        jobs
    }

    fn run(&self, jobs: impl Iterator<Item = Job>, counters: &mut [u64], batches: &Batches) {
        let mut writes = WriteBatch::default();
        let mut replies = Vec::new();
        let mut readers = Vec::new();

        for job in jobs {
            let (group, entries) = match job {
                Job::Apply(group, entries) => (group, entries),
                Job::Wake(more) => {
                    readers.extend(more);
                    continue;
                }
            };

            for entry in entries.iter().filter(|entry| !entry.data.is_empty()) {
                batches.apply(&entry.data, |command, reply| {
                    if let Some((key, value)) = command.as_bytes().split_at_checked(KEY_BYTES) {
                        writes.put(key_of(group, key), value);
                        counters[group] += 1;
                    }
                    replies.extend(reply.map(|reply| (reply, counters[group])));
                });
            }

            let applied = entries.last().expect("a job has entries").index;
            let progress: Progress = (applied, counters[group]);
            writes.put(key_of(group, b""), postcard::to_stdvec(&progress).expect("it encodes"));
        }

        if !writes.is_empty() {
            self.0.write(writes).expect("the disk works");
        }
        replies.into_iter().for_each(|(reply, counter)| _ = reply.send(counter));
        readers.into_iter().for_each(|reader| _ = reader.send(()));
    }
}
