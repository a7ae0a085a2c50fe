//! The applier's side of state that is kept outside the trees.
//!
//! In a snapshot such state follows the trees as items of the kind `RECORDS`, keyed by their
//! position. Unlike a tree, it can be read only once and in order.

use super::meta::GroupMeta;
use super::{Applier, GroupState};
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::extension::opener::RecordSource;
use crate::multiraft::wire::SnapshotItem;
use crate::types::LogIndex;
use crate::types::{GroupId, StorageError};
use bytes::Bytes;
use std::fmt;
use std::sync::{Mutex, PoisonError};

/// The kind of the snapshot items that hold records. It sorts after every tree.
pub(crate) const RECORDS: u8 = u8::MAX;
/// The largest record. A chunk that ends with it still fits in a peer frame.
const RECORD_BYTES_MAX: usize = 16 << 20;

/// The records of one snapshot that are still to be read.
pub struct RecordStream {
    /// `None` after the last record. The mutex only makes the type `Sync`.
    source: Mutex<Option<RecordSource>>,
    read: u64,
}

impl fmt::Debug for RecordStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordStream").field("read", &self.read).finish_non_exhaustive()
    }
}

impl RecordStream {
    /// Returns whether the next unread record directly follows `cursor`, or the trees that it is in.
    pub(crate) fn continues(&self, cursor: Option<&(u8, Bytes)>) -> bool {
        match cursor {
            Some((RECORDS, key)) => self.read > 0 && key[..] == (self.read - 1).to_be_bytes(),
            _ => self.read == 0,
        }
    }

    /// Adds at least one record to `items`, and more until they hold about `bytes_max`. Returns
    /// whether no record remains.
    pub(crate) fn fill(
        &mut self,
        items: &mut Vec<SnapshotItem>,
        bytes_max: usize,
    ) -> Result<bool, StorageError> {
        let source = self.source.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut bytes: usize = items.iter().map(SnapshotItem::cost).sum();
        while let Some(record) = source.as_mut().and_then(Iterator::next).transpose()? {
            if record.len() > RECORD_BYTES_MAX {
                return Err(StorageError::application(format!(
                    "a record of a snapshot has {} bytes, but the limit is {RECORD_BYTES_MAX}",
                    record.len()
                )));
            }
            let key = Bytes::copy_from_slice(&self.read.to_be_bytes());
            let item = SnapshotItem { kind: RECORDS, key, value: record.into(), live: true };
            self.read += 1;
            bytes += item.cost();
            items.push(item);
            if bytes >= bytes_max {
                return Ok(false);
            }
        }
        // The source may hold a transaction open.
        *source = None;
        Ok(true)
    }
}

impl<M: StateMachine> GroupState<M> {
    /// Returns whether the state outside the trees includes entries that are still to be replayed.
    pub(super) fn is_ahead(&self) -> bool {
        M::Extension::stored_index(&self.machine) > self.meta.applied
    }
}

impl<M: StateMachine> Applier<M> {
    /// Returns the last entry that a loaded group's state outside the trees had when it was opened.
    pub(crate) fn stored_index(&self, group: GroupId) -> Option<LogIndex> {
        Some(M::Extension::stored_index(&self.groups.get(&group)?.machine))
    }

    /// Returns the records that belong to the snapshot that `pin` has just returned.
    pub(crate) fn records(&mut self, group: GroupId) -> Result<Option<RecordStream>, StorageError> {
        let state = self.groups.get_mut(&group).expect("a pinned group is loaded");
        let source = M::Extension::snapshot_records(&mut state.machine)?;
        Ok(source.map(|source| RecordStream { source: Mutex::new(Some(source)), read: 0 }))
    }

    /// Lets the opener delete the state that neither a replica nor a checkpoint refers to.
    pub(super) fn delete_unused_records(&self) -> Result<(), StorageError> {
        let (groups, quarantined) = (&self.groups, |group| self.is_quarantined(group));
        self.opener.retain(&|group| {
            let (newest, older) = self.store.metas_of(group);
            let stored = newest.into_iter().chain(older);
            let stored = stored.map(|stored| GroupMeta::decode(&stored, &self.path).ok());
            let loaded = groups.get(&group).map(|state| Some(state.meta.clone()));
            let installed = stored.chain(loaded).map(|meta| Some(meta?.installed.0));
            installed.collect::<Option<_>>().filter(|_| !quarantined(group))
        })
    }

    /// Fails if a group's state includes entries that its log lacks. A forced cluster would put
    /// other entries at their indexes, and then skip them.
    pub(super) fn check_none_ahead(&self) -> Result<(), StorageError> {
        let Some(state) = self.groups.values().find(|state| state.is_ahead()) else {
            return Ok(());
        };
        Err(StorageError::application(format!(
            "the application's store of Raft group {} has applied entry {}, but the log ends at {}",
            state.group,
            M::Extension::stored_index(&state.machine),
            state.meta.applied
        )))
    }
}
