//! A keyspace put together from its history, as a backup has it.
//!
//! Versions come in the order of revisions and go straight into the by-revision tree. The by-key tree
//! wants the newest of each key in the order of keys: those are collected in memory and, whenever there
//! are too many, written aside as a sorted run; at the end the runs are merged. So memory is bounded,
//! and every page is written in order, whatever the size.
//!
//! A version names the one before it (`record`). It is looked for only where there can be one: a first
//! version of a key that the history has not seen deleted has none.

use super::auth::stored;
use super::heads::Heads;
use super::key::{META_STATE, alarm_key, attachment_key, lease_key, revision_key};
use super::keyspace::{BY_KEY, BY_KEY_BUFFER, BY_REV, Keyspace, LEASE_KEYS, LEASES, META, State};
use super::lease::LeaseInfo;
use super::record::{NewRecord, Record, about_head};
use crate::auth::AuthState;
use crate::btree::{BulkLoader, Cursor, Store, Tree};
use crate::types::command::AlarmKind;
use crate::types::map::SecretState;
use crate::types::{GroupId, LeaseId, NodeId, Revision, StorageError};
use bytes::Bytes;
use std::collections::BTreeSet;

/// Heads in memory before they become a run: some million small keys.
const RUN_BYTES: usize = 512 << 20;
/// Deleted keys that are remembered.
const DELETED_MAX: usize = 200_000;

/// What there is beside the history.
#[derive(Debug, Default)]
pub struct ImportedState {
    /// The newest revision, if it is newer than the history's.
    pub revision: i64,
    /// Whether the history still has what that compaction is to remove.
    pub compaction_pending: bool,
    pub leases: Vec<LeaseInfo>,
    /// Of these, those that count only as long as they have keys.
    pub ended_leases: BTreeSet<LeaseId>,
    pub alarms: Vec<(NodeId, AlarmKind)>,
    pub auth: AuthState,
}

#[derive(Debug)]
pub struct Import {
    store: Store,
    group: GroupId,
    by_rev: BulkLoader,
    heads: Heads,
    /// The version that is being added, and its head.
    record: Vec<u8>,
    head: Vec<u8>,
    pub(super) run_bytes: usize,
    /// The oldest first.
    runs: Vec<Tree>,
    /// Keys that the history has seen deleted; `None` once they are too many to remember.
    deleted: Option<BTreeSet<Bytes>>,
    compact_revision: i64,
    newest: i64,
}

impl Import {
    /// Into the trees of `group`, which have nothing yet. Compact revision −1: there never was a
    /// compaction.
    pub fn new(store: &Store, group: GroupId, compact_revision: i64) -> Import {
        // Nobody outside this member knows it.
        let secret = store.identity().incarnation.0;
        Import {
            store: store.clone(),
            group,
            by_rev: store.bulk_loader(group, BY_REV),
            heads: Heads::new(SecretState(secret)),
            record: Vec::new(),
            head: Vec::new(),
            run_bytes: RUN_BYTES,
            runs: Vec::new(),
            deleted: Some(BTreeSet::new()),
            compact_revision,
            newest: 1,
        }
    }

    /// Adds the next version. Revisions must ascend.
    pub fn push(&mut self, new: &NewRecord<'_>) -> Result<(), StorageError> {
        let is_tombstone = new.value.is_none();
        let key = || Bytes::copy_from_slice(new.key);
        let (found, head) = self.heads.find(new.key);
        let parent = match head {
            Some(head) => Some(Record::decode_head(key(), Bytes::copy_from_slice(head))?),
            None if self.runs.is_empty() => None,
            None => {
                let was_deleted =
                    self.deleted.as_ref().is_none_or(|deleted| deleted.contains(new.key));
                let has_parent = is_tombstone || new.version > 1 || was_deleted;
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
        self.by_rev.push(&revision_key(new.revision), &self.record, new.is_live())?;
        self.newest = new.revision.main;
        if is_tombstone && let Some(deleted) = &mut self.deleted {
            deleted.insert(key());
            if deleted.len() > DELETED_MAX {
                self.deleted = None;
            }
        }
        self.head.clear();
        parts.put_head(&self.record, &mut self.head);
        self.heads.set(found, new.key, &self.head);
        if self.heads.cost_bytes() > self.run_bytes {
            self.end_run()?;
        }
        Ok(())
    }

    fn end_run(&mut self) -> Result<(), StorageError> {
        let mut run = self.store.bulk_loader(self.group, BY_KEY);
        self.heads.drain(|key, head| run.push(key, head, true))?;
        self.runs.push(run.finish()?);
        Ok(())
    }

    /// The keyspace, as of the beginning of a log.
    pub fn finish(mut self, state: ImportedState) -> Result<Keyspace, StorageError> {
        if !self.runs.is_empty() {
            self.end_run()?;
        }
        let mut by_key = self.store.bulk_loader(self.group, BY_KEY);
        let mut attached = self.store.tree(self.group, LEASE_KEYS);
        let mut in_use = BTreeSet::new();
        let mut add = |key: &[u8], head: &[u8]| -> Result<(), StorageError> {
            let (is_tombstone, lease) = about_head(head)?;
            if lease != LeaseId::NONE {
                in_use.insert(lease);
                attached.put(&attachment_key(lease, key), Bytes::new(), true)?;
            }
            by_key.push(key, head, !is_tombstone && !key.is_empty())
        };
        self.heads.drain(&mut add)?;
        let mut merge = Merge::new(&self.runs)?;
        while let Some((key, head)) = merge.next()? {
            add(&key, &head)?;
        }
        let mut leases = self.store.tree(self.group, LEASES);
        let is_there = |lease: &&LeaseInfo| {
            in_use.contains(&lease.id) || !state.ended_leases.contains(&lease.id)
        };
        for lease in state.leases.iter().filter(is_there) {
            leases.put(&lease_key(lease.id), lease.encode(), true)?;
        }
        let mut meta = self.store.tree(self.group, META);
        for (member, kind) in &state.alarms {
            meta.put(&alarm_key(*member, *kind), Bytes::new(), true)?;
        }
        for (row, value) in state.auth.rows() {
            meta.put(&stored(&row), value, true)?;
        }
        let compact_revision = self.compact_revision;
        let compacted = if state.compaction_pending { -1 } else { compact_revision };
        let counters = State {
            revision: state.revision.max(self.newest),
            compact_revision,
            compacted,
            compact_scan: Revision::new(compacted.max(0), 0),
            ..State::new()
        };
        meta.put(META_STATE, counters.encode(), true)?;
        let trees = [
            (BY_REV, self.by_rev.finish()?),
            (BY_KEY, by_key.finish()?),
            (META, meta),
            (LEASES, leases),
            (LEASE_KEYS, attached),
            (BY_KEY_BUFFER, self.store.tree(self.group, BY_KEY_BUFFER)),
        ];
        Keyspace::from_trees(self.group, trees.into_iter().collect())
    }
}

/// The newest head of a key in runs.
fn newest(runs: &[Tree], key: &Bytes) -> Result<Option<Record>, StorageError> {
    for run in runs.iter().rev() {
        if let Some(item) = run.get(key)? {
            return Record::decode_head(key.clone(), item.value).map(Some);
        }
    }
    Ok(None)
}

/// All runs in the order of keys, of each key the newest head.
struct Merge {
    /// Each with its next entry.
    runs: Vec<(Cursor, Option<(Bytes, Bytes)>)>,
}

impl Merge {
    fn new(runs: &[Tree]) -> Result<Merge, StorageError> {
        let mut merge = Merge { runs: Vec::new() };
        for run in runs {
            let mut cursor = run.view().cursor();
            cursor.seek_first()?;
            let first = cursor.next()?.map(|(key, head, _)| (key, head));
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
                *next = cursor.next()?.map(|(key, head, _)| (key, head));
            }
        }
        Ok(newest)
    }
}
