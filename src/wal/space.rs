//! The WAL on a disk that is nearly full. Every segment is allocated whole before it is used, so only the change to
//! the next segment needs space. If there is none, the batch is not written and the WAL stays usable.

use super::batch::SEAL_BATCH_BYTES;
use super::writer::segment_length;
use super::{Batch, Wal};
use crate::types::StorageError;

/// How much the WAL can still take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalSpace {
    /// What the file system has free, and the spare segments.
    pub free_bytes: u64,
    /// What can be appended: the rest of the newest segment, and as many whole segments as `free_bytes` holds.
    pub writable_bytes: u64,
}

impl Default for WalSpace {
    /// Until it is measured, nothing is refused.
    fn default() -> WalSpace {
        WalSpace { free_bytes: u64::MAX, writable_bytes: u64::MAX }
    }
}

impl Wal {
    /// A disk that does not answer counts as empty.
    pub fn space(&self) -> WalSpace {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        let free_bytes = free.saturating_add(self.spares.bytes());
        let rest = self.current().length.saturating_sub(self.current().end);
        let whole = free_bytes - free_bytes % self.options.segment_bytes.max(1);
        WalSpace { free_bytes, writable_bytes: whole.saturating_add(rest) }
    }

    /// As `write`, but returns `false` and writes nothing of the batch if the disk has no room for it.
    pub fn try_write(&mut self, batch: &Batch) -> Result<bool, StorageError> {
        self.guarded(|wal| {
            let records = &batch.records[..];
            if records.is_empty() || wal.write_if_room(records)? {
                return Ok(true);
            }
            // Upkeep may release a segment.
            Ok(wal.write_upkeep()? && wal.write_if_room(records)?)
        })
    }

    /// Removes the spare segments beyond two, so that a store on the same disk can use their space.
    pub fn shed_spares(&mut self) -> Result<(), StorageError> {
        self.guarded(|wal| wal.spares.shed(&*wal.disk, 2))
    }

    /// Whether a batch of `need` bytes can be written. Allocates the next segment if it takes one.
    pub(super) fn make_room(&mut self, need: u64) -> Result<bool, StorageError> {
        if self.current().end + need + SEAL_BATCH_BYTES <= self.current().length {
            return Ok(true);
        }
        let length = segment_length(self.options, self.groups.len(), need);
        self.spares.reserve(&*self.disk, length)
    }
}
