//! What one process has written to its WAL and its store.

use super::latest_batch::LatestBatch;
use bytes::Bytes;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::io::MemDisk;
use quorate_engine::types::{GroupId, LogIndex};
use quorate_storage::btree::Store;
use quorate_storage::wal::{DamagedEntry, Wal};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub type AppliedIndexes = BTreeMap<GroupId, LogIndex>;

#[derive(Default)]
pub struct Files {
    pub wal_dir: PathBuf,
    pub store: PathBuf,

    pub latest_batch: LatestBatch,
    /// The disk's unsynced bytes before the WAL's running job.
    pub unsynced_bytes: u64,
    pub wal_jobs: u64,
    /// The disk's syncs after the latest step of the WAL or the store.
    pub syncs: u64,
    /// The WAL's segments when it was last compared with the disk.
    pub segments: usize,
    /// The entries that the WAL knows to be damaged.
    pub damaged_entries: Vec<DamagedEntry>,
    /// Each group's commit index when the durable part of the WAL was last read.
    pub commits_on_disk: BTreeMap<GroupId, LogIndex>,
    /// The groups in which this process has applied an entry before it had synced it.
    pub applied_early: BTreeSet<GroupId>,

    /// The number of the newest checkpoint.
    checkpoint: u64,
    /// The newest checkpoint, and the one before it.
    pub checkpoints: [AppliedIndexes; 2],
    pub is_saving: bool,
    pub store_steps: u64,
}

impl Files {
    pub fn begin(&mut self, wal: &Wal, store: &Store) {
        self.wal_dir = wal.dir().to_owned();
        self.store = store.path().to_owned();
        self.damaged_entries = wal.damaged_entries();
        self.record_checkpoints(store);
    }

    /// Returns whether the store has a new checkpoint.
    pub fn follow_checkpoints(&mut self, store: &Store) -> bool {
        let is_new = store.checkpoint() != self.checkpoint;
        if is_new {
            self.record_checkpoints(store);
        }
        is_new
    }

    fn record_checkpoints(&mut self, store: &Store) {
        self.checkpoint = store.checkpoint();
        let metas = [store.group_metas(), store.older_group_metas()];
        self.checkpoints = metas.map(|metas| applied_indexes(metas, store.path()));
    }

    /// Returns whether the application keeps files of its own in the data directory.
    pub fn has_own_store(&self, disk: &MemDisk) -> bool {
        let member_dir = self.store.ancestors().nth(2);
        member_dir.is_some_and(|it| disk.used_below(it.join("state")).0 > 0)
    }
}

pub fn applied_indexes(metas: BTreeMap<GroupId, Bytes>, path: &Path) -> AppliedIndexes {
    let decode = |(group, meta)| Some((group, GroupMeta::decode(&meta, path).ok()?.applied));
    metas.into_iter().filter_map(decode).collect()
}
