//! Reads the state that a machine keeps outside its trees.
//!
//! In a snapshot such state follows the trees as items of the kind `RECORDS`, keyed by their
//! position. Unlike a tree, it can be read only once and in order. A large record takes several items, of
//! which only the last is `live`.

use crate::extension::opener::{RecordSource, TransferError};
use crate::multiraft::wire::SnapshotItem;
use crate::types::StorageError;
use bytes::Bytes;
use quorate_raft::buggify;
use std::fmt;
use std::sync::{Mutex, PoisonError};

/// The kind of the snapshot items that hold records. It sorts after every tree.
pub(crate) const RECORDS: u8 = u8::MAX;
/// The largest record that is not split. A chunk that ends with it still fits in a peer frame.
const ITEM_BYTES_MAX: usize = 16 << 20;
const PART_BYTES: usize = 1 << 20;
pub(super) const RECORD_BYTES_MAX: usize = 1 << 30;

/// All items of a snapshot, as a backup has stored them.
pub(crate) type Chunks = Box<dyn Iterator<Item = Result<Vec<SnapshotItem>, StorageError>> + Send>;

/// The records of one snapshot that are still to be read.
pub struct RecordStream {
    /// `None` after the last record. The mutex only makes the type `Sync`.
    source: Mutex<Option<RecordSource>>,
    /// Set instead of `source` for an import.
    chunks: Option<Mutex<Chunks>>,
    /// The last item that was read.
    cursor: Option<(u8, Bytes)>,
    read: u64,
    /// What remains of a record that is being split.
    rest: Bytes,
    /// Releases before cluster version 4 would take each part for a record.
    pub(crate) may_split: bool,
    /// The most items that one call of `fill` adds.
    pub(super) items_max: u64,
}

impl fmt::Debug for RecordStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordStream").field("read", &self.read).finish_non_exhaustive()
    }
}

impl RecordStream {
    pub(crate) fn new(source: RecordSource, may_split: bool) -> RecordStream {
        RecordStream {
            source: Mutex::new(Some(source)),
            chunks: None,
            cursor: None,
            read: 0,
            rest: Bytes::new(),
            may_split,
            items_max: u64::MAX,
        }
    }

    pub(crate) fn of_chunks(chunks: Chunks) -> RecordStream {
        let none = Box::new(std::iter::empty());
        RecordStream { chunks: Some(Mutex::new(chunks)), ..RecordStream::new(none, false) }
    }

    /// Returns whether the next unread record directly follows `cursor`, or the trees that it is in.
    pub(crate) fn continues(&self, cursor: Option<&(u8, Bytes)>) -> bool {
        match &self.cursor {
            Some(last) => cursor == Some(last),
            None => cursor.is_none_or(|(kind, _)| *kind != RECORDS),
        }
    }

    /// Adds at least one record to `items`, and more until they hold about `bytes_max`. Returns
    /// whether no record remains.
    pub(crate) fn fill(
        &mut self,
        items: &mut Vec<SnapshotItem>,
        bytes_max: usize,
    ) -> Result<bool, StorageError> {
        let before = items.len();
        let is_last = match &mut self.chunks {
            Some(chunks) => {
                let chunks = chunks.get_mut().unwrap_or_else(PoisonError::into_inner);
                let chunk = chunks.find(|chunk| !chunk.as_ref().is_ok_and(Vec::is_empty));
                chunk.transpose()?.map(|chunk| items.extend(chunk)).is_none()
            }
            None => self.add_records(items, bytes_max)?,
        };

        if let Some(last) = items[before..].last() {
            self.cursor = Some((last.kind, last.key.clone()));
        }
        Ok(is_last)
    }

    fn add_records(
        &mut self,
        items: &mut Vec<SnapshotItem>,
        bytes_max: usize,
    ) -> Result<bool, StorageError> {
        let mut bytes: usize = items.iter().map(SnapshotItem::cost).sum();
        let first = self.read;
        while let Some(value) = self.next_part()? {
            let key = Bytes::copy_from_slice(&self.read.to_be_bytes());
            let item = SnapshotItem { kind: RECORDS, key, value, live: self.rest.is_empty() };
            self.read += 1;
            bytes += item.cost();
            items.push(item);
            if bytes >= bytes_max || self.read - first >= self.items_max {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn next_part(&mut self) -> Result<Option<Bytes>, StorageError> {
        let (item_bytes_max, part_bytes) = if self.may_split {
            buggify::limit("record-parts", (ITEM_BYTES_MAX, PART_BYTES), (4, 4))
        } else {
            (ITEM_BYTES_MAX, PART_BYTES)
        };

        if self.rest.is_empty() {
            let source = self.source.get_mut().unwrap_or_else(PoisonError::into_inner);
            let Some(record) = source.as_mut().and_then(Iterator::next).transpose()? else {
                // The source may hold a transaction open.
                *source = None;
                return Ok(None);
            };
            if record.len() <= item_bytes_max {
                return Ok(Some(record.into()));
            }
            if !self.may_split || record.len() > RECORD_BYTES_MAX {
                return Err(oversized(record.len()));
            }
            self.rest = record.into();
        }

        // The second term keeps a simulation's tiny parts few.
        let bytes = part_bytes.max(PART_BYTES.min(self.rest.len() / 2));
        Ok(Some(self.rest.split_to(bytes.min(self.rest.len()))))
    }
}

pub(super) fn oversized(bytes: usize) -> StorageError {
    TransferError::wrap(format!(
        "a record of the snapshot has {bytes} bytes, but the limit is 1 GiB, or 16 MiB before cluster \
         version 4"
    ))
}
