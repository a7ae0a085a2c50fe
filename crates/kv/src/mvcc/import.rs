//! Builds a keyspace from the history in a backup.
//!
//! Versions arrive in revision order and go straight into the by-revision tree. The by-key tree
//! needs the latest version of each key in key order, so its entries go through an external sort.
//! They are collected in memory, written out as a sorted run whenever the buffer is full, and
//! merged at the end. So memory use is bounded and pages are written sequentially, however large
//! the backup is.
//!
//! Each record points to its key's previous version (see `record`). Finding that version may
//! require searching the sorted runs. The search is skipped when a key is created for the first
//! time, that is, for version 1 of a key that was never deleted.

use super::Keyspace;
use super::auth::auth_row_key;
use super::compression::Codec;
use super::conversion::Compression;
use super::index_entries::IndexEntries;
use super::key::{META_STATE, alarm_key, attachment_key, lease_key, revision_key};
use super::keyspace::{AUDIT, BY_KEY, BY_KEY_BUFFER, BY_REV, LEASE_KEYS, LEASES, META, State};
use super::lease::LeaseInfo;
use super::record::{NewRecord, Record, tombstone_and_lease};
use crate::auth::AuthState;
use crate::types::audit::AuditRow;
use crate::types::command::AlarmKind;
use crate::types::{GroupId, LeaseId, NodeId, Revision, StorageError};
use bytes::Bytes;
use quorate_engine::types::version::ClusterVersion;
use quorate_raft::buggify;
use quorate_storage::btree::{BulkLoader, Cursor, Store, Tree};
use quorate_storage::types::map::SecretState;
use std::collections::BTreeSet;

/// Bytes of by-key entries that are collected in memory before they are written out as one sorted
/// run of the external sort. Enough for a few million small keys.
const RUN_BYTES: usize = 512 << 20;
/// Maximum number of deleted keys that an import remembers. If a newly created key is known never
/// to have been deleted, it has no earlier version, and the import need not search for one.
const DELETED_MAX: usize = 200_000;

/// The parts of an imported keyspace other than its history.
#[derive(Debug, Default)]
pub struct ImportedState {
    /// The keyspace's revision. Ignored if the history contains a later one.
    pub revision: i64,
    /// Whether the history still contains versions that the last compaction should remove.
    pub compaction_pending: bool,
    pub leases: Vec<LeaseInfo>,
    /// IDs of the leases that the backup shows as revoked or expired. Such a lease is imported from
    /// `leases` only if keys are still attached to it.
    pub ended_leases: BTreeSet<LeaseId>,
    pub alarms: Vec<(NodeId, AlarmKind)>,
    pub auth: AuthState,
}

#[derive(Debug)]
pub struct Import {
    store: Store,
    group: GroupId,
    by_rev: BulkLoader,
    audit: Tree,
    index_entries: IndexEntries,
    /// Scratch buffers for the record being added and its index entry.
    record: Vec<u8>,
    index_entry: Vec<u8>,
    pub(super) run_bytes: usize,
    /// The sorted runs of the external sort that have been written to the store, oldest first.
    runs: Vec<Tree>,
    /// Keys deleted so far in the history, or `None` once there are more than `DELETED_MAX`.
    deleted: Option<BTreeSet<Bytes>>,
    compact_revision: i64,
    newest: i64,
    compresses: bool,
    codec: Codec,
    saved_bytes: Option<u64>,
}

impl Import {
    /// Starts an import into the trees of `group`, which must be empty. A `compact_revision` of −1
    /// means that the history was never compacted. Values are compressed if the store's format
    /// allows it.
    pub fn new(store: &Store, group: GroupId, compact_revision: i64) -> Import {
        // Seed the hash table of keys with the data directory's random ID. Clients cannot know that
        // ID, so they cannot choose keys whose hashes collide.
        let secret = store.identity().incarnation.0;
        Import {
            store: store.clone(),
            group,
            by_rev: store.bulk_loader(group, BY_REV),
            audit: store.tree(group, AUDIT),
            index_entries: IndexEntries::new(SecretState(secret)),
            record: Vec::new(),
            index_entry: Vec::new(),
            run_bytes: buggify::limit("import-run", RUN_BYTES, 512),
            runs: Vec::new(),
            deleted: Some(BTreeSet::new()),
            compact_revision,
            newest: 1,
            compresses: store.format() >= ClusterVersion::V2.store_format(),
            codec: Codec::of(ClusterVersion::of_store_format(store.format())),
            saved_bytes: (store.format() >= ClusterVersion::V3.store_format()).then_some(0),
        }
    }

    /// Adds the next version. Revisions must ascend.
    pub fn push(&mut self, new: &NewRecord<'_>) -> Result<(), StorageError> {
        let is_tombstone = new.value.is_none();
        let key = || Bytes::copy_from_slice(new.key);
        let (found, index_entry) = self.index_entries.find(new.key);
        let parent = match index_entry {
            Some(index_entry) => {
                Some(Record::decode_index_entry(key(), Bytes::copy_from_slice(index_entry))?)
            }
            None if self.runs.is_empty() => None,
            None => {
                let was_deleted =
                    self.deleted.as_ref().is_none_or(|deleted| deleted.contains(new.key));
                let has_parent =
                    is_tombstone || new.version > 1 || new.key.is_empty() || was_deleted;
                if has_parent { newest(&self.runs, &key())? } else { None }
            }
        };
        if parent.as_ref().is_some_and(|parent| parent.revision >= new.revision) {
            let path = self.store.path();
            return Err(StorageError::corrupt(
                path,
                0,
                "revisions in ascending order",
                "a revision out of order",
            ));
        }

        self.record.clear();
        let parts = new.put(parent.as_ref(), self.compact_revision, &mut self.record);
        let compressed =
            self.compresses.then(|| parts.compress(self.codec, &self.record)).flatten();
        let stored = compressed.as_ref().unwrap_or(&self.record);
        if let Some(saved) = &mut self.saved_bytes {
            *saved += (self.record.len() - stored.len()) as u64;
        }
        self.by_rev.push(&revision_key(new.revision), stored, new.is_live())?;
        self.newest = new.revision.main;

        if is_tombstone && let Some(deleted) = &mut self.deleted {
            deleted.insert(key());
            if deleted.len() > buggify::limit("import-deleted", DELETED_MAX, 1) {
                self.deleted = None;
            }
        }

        self.index_entry.clear();
        parts.put_index_entry(&self.record, &mut self.index_entry);
        self.index_entries.set(found, new.key, &self.index_entry);
        if self.index_entries.cost_bytes() > self.run_bytes {
            self.end_run()?;
        }
        Ok(())
    }

    /// Adds a valid row of the audit. A store for an earlier release cannot have any.
    pub fn push_audit(&mut self, (key, value): AuditRow) -> Result<(), StorageError> {
        if self.store.format() >= ClusterVersion::V6.store_format() {
            self.audit.put(&key, value, true)?;
        }
        Ok(())
    }

    fn end_run(&mut self) -> Result<(), StorageError> {
        let mut run = self.store.bulk_loader(self.group, BY_KEY);
        self.index_entries.drain(|key, index_entry| run.push(key, index_entry, true))?;
        self.runs.push(run.finish()?);
        Ok(())
    }

    /// Builds the by-key, lease and META trees, and returns the imported keyspace. It has no log
    /// entries applied.
    pub fn finish(mut self, state: ImportedState) -> Result<Keyspace, StorageError> {
        if !self.runs.is_empty() {
            self.end_run()?;
        }

        let mut by_key = self.store.bulk_loader(self.group, BY_KEY);
        let mut attached = self.store.tree(self.group, LEASE_KEYS);
        let mut in_use = BTreeSet::new();
        let mut add = |key: &[u8], index_entry: &[u8]| -> Result<(), StorageError> {
            let (is_tombstone, lease) = tombstone_and_lease(index_entry)?;
            if lease != LeaseId::NONE {
                in_use.insert(lease);
                attached.put(&attachment_key(lease, key), Bytes::new(), true)?;
            }
            by_key.push(key, index_entry, !is_tombstone && !key.is_empty())
        };
        self.index_entries.drain(&mut add)?;
        let mut merge = Merge::new(&self.runs)?;
        while let Some((key, index_entry)) = merge.next()? {
            add(&key, &index_entry)?;
        }

        let mut leases = self.store.tree(self.group, LEASES);
        let is_present = |lease: &&LeaseInfo| {
            in_use.contains(&lease.id) || !state.ended_leases.contains(&lease.id)
        };
        for lease in state.leases.iter().filter(is_present) {
            leases.put(&lease_key(lease.id), lease.encode(), true)?;
        }

        let mut meta = self.store.tree(self.group, META);
        for (member, kind) in &state.alarms {
            meta.put(&alarm_key(*member, *kind), Bytes::new(), true)?;
        }
        for (row, value) in state.auth.rows() {
            meta.put(&auth_row_key(&row), value, true)?;
        }

        let compact_revision = self.compact_revision;
        let compacted = if state.compaction_pending { -1 } else { compact_revision };
        let counters = State {
            revision: state.revision.max(self.newest),
            compact_revision,
            compacted,
            compact_scan: Revision::new(compacted.max(0), 0),
            compression: if self.compresses { Compression::On } else { Compression::Off },
            codec: self.codec,
            saved_bytes: self.saved_bytes,
            ..State::new()
        };
        meta.put(META_STATE, counters.encode(), true)?;

        let trees = [
            (BY_REV, self.by_rev.finish()?),
            (BY_KEY, by_key.finish()?),
            (META, meta),
            (LEASES, leases),
            (LEASE_KEYS, attached),
            (AUDIT, self.audit),
            (BY_KEY_BUFFER, self.store.tree(self.group, BY_KEY_BUFFER)),
        ];
        let mut keyspace = Keyspace::from_trees(self.group, trees.into_iter().collect())?;
        keyspace.find_skipped()?;
        Ok(keyspace)
    }
}

/// Searches the sorted runs of the external sort for `key`, newest run first, and returns the key's
/// latest version.
fn newest(runs: &[Tree], key: &Bytes) -> Result<Option<Record>, StorageError> {
    for run in runs.iter().rev() {
        if let Some(item) = run.get(key)? {
            return Record::decode_index_entry(key.clone(), item.value).map(Some);
        }
    }
    Ok(None)
}

/// The merge phase of the external sort. Yields each key once, in key order, with its latest index
/// entry.
struct Merge {
    /// For each run, its cursor and its next entry.
    runs: Vec<(Cursor, Option<(Bytes, Bytes)>)>,
}

impl Merge {
    fn new(runs: &[Tree]) -> Result<Merge, StorageError> {
        let mut merge = Merge { runs: Vec::new() };
        for run in runs {
            let mut cursor = run.view().cursor();
            cursor.seek_first()?;
            let first = cursor.next()?.map(|(key, index_entry, _)| (key, index_entry));
            merge.runs.push((cursor, first));
        }
        Ok(merge)
    }

    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let keys = self.runs.iter().filter_map(|(_, next)| Some(&next.as_ref()?.0));
        let Some(key) = keys.min().cloned() else { return Ok(None) };
        let mut newest = None;
        for (cursor, next) in &mut self.runs {
            if next.as_ref().is_some_and(|(this, _)| *this == key) {
                newest = next.take();
                *next = cursor.next()?.map(|(key, index_entry, _)| (key, index_entry));
            }
        }
        Ok(newest)
    }
}
