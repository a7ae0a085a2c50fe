//! Handling of a nearly full disk. Each segment's disk space is allocated before the segment is
//! used, so a write needs more space only when it must start a new segment. If that space is not
//! available, the batch is not written and the WAL stays usable.

use super::writer::Need;
use super::{Batch, Wal};
use crate::types::StorageError;

/// The disk space that is available to the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalSpace {
    /// Free bytes in the file system, plus the size of the spare segments.
    pub free_bytes: u64,
    /// Bytes that can still be appended: the rest of the newest segment, plus as many whole
    /// segments as fit in `free_bytes`.
    pub writable_bytes: u64,
}

impl Default for WalSpace {
    /// Returns unlimited space. Callers use this until they have measured the space with
    /// `Wal::space`, so that they refuse no write before that.
    fn default() -> WalSpace {
        WalSpace { free_bytes: u64::MAX, writable_bytes: u64::MAX }
    }
}

impl Wal {
    /// Measures the available space. If the file system cannot report its free space, that counts
    /// as unlimited.
    pub fn space(&self) -> WalSpace {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        let free_bytes = free.saturating_add(self.spares.bytes());
        let rest = self.current().back.saturating_sub(self.current().end);
        let whole = free_bytes - free_bytes % self.options.segment_bytes.max(1);
        WalSpace { free_bytes, writable_bytes: whole.saturating_add(rest) }
    }

    /// Like `write`, but returns false and writes nothing of the batch if the disk has no space for
    /// it.
    pub fn try_write(&mut self, batch: &Batch) -> Result<bool, StorageError> {
        self.guarded(|wal| {
            let records = &batch.records[..];
            if records.is_empty() || wal.write_if_space(records)? {
                return Ok(true);
            }
            // The disk is too full for the batch. Maintenance may release an old segment whose
            // space can be reused, so run it and try once more.
            Ok(wal.write_maintenance()? && wal.write_if_space(records)?)
        })
    }

    /// Deletes all but two of the spare segment files, so that a B-tree store on the same disk can
    /// use their space.
    pub fn shed_spares(&mut self) -> Result<(), StorageError> {
        self.guarded(|wal| wal.spares.shed(&*wal.disk, 2))
    }

    /// Returns true if there is space for a batch of the size `need`. Allocates the next segment if
    /// the batch does not fit into the current one.
    pub(super) fn ensure_space(&mut self, need: Need) -> Result<bool, StorageError> {
        self.next_length(need).map_or(Ok(true), |length| self.spares.reserve(&*self.disk, length))
    }
}
