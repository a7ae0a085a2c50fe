//! Handling of a nearly full disk. Each segment's disk space is allocated before the segment is
//! used, so a write needs more space only when it must start a new segment. If that space is not
//! available, the batch is not written and the WAL stays usable.
//!
//! Other programs can undo that allocation, by deleting a segment or by making a copy that shares
//! its blocks. `Wal::check_files` looks for both.

use super::mirror::SEAL_MIRROR_BYTES;
use super::writer::{Need, Write};
use super::{Batch, Wal};
use crate::io::{DeletedFile, undelete};
use crate::types::{GroupId, StorageError};

/// With less free space than this many segments, each write checks its own blocks for sharing.
const TIGHT_SEGMENTS: u64 = 2;
/// With less free space than this, each write measures the free space.
const AMPLE_BYTES: u64 = 4 << 30;

/// What the last `Wal::check_files` found.
#[derive(Debug, Default)]
pub(super) struct Hazards {
    /// Whether a segment was deleted, and the disk has no space to restore it.
    has_deleted_segment: bool,
    /// Whether the current segment has shared blocks that the disk has no space to copy.
    has_shared_blocks: bool,
    /// Whether a checkpoint could fill the disk before the next check.
    may_fill: bool,
}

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
        let free = if self.spares.is_over_quota { 0 } else { free };
        let free_bytes = free.saturating_add(self.spares.bytes());

        let rest = self.current().back.saturating_sub(self.current().end);
        let whole = free_bytes - free_bytes % self.options.segment_bytes.max(1);
        WalSpace { free_bytes, writable_bytes: whole.saturating_add(rest) }
    }

    /// Like `write`, but returns false and writes nothing of the batch if the disk has no space for
    /// it.
    ///
    /// Stores the new entries of `groups` twice if the WAL's format allows it, so that they survive
    /// the loss of any one disk block. `groups` must be in ascending order.
    pub fn try_write(&mut self, batch: &Batch, groups: &[GroupId]) -> Result<bool, StorageError> {
        debug_assert!(groups.is_sorted(), "the groups are searched by bisection");
        let write = Write { records: &batch.records, irreplaceable: groups, ..Write::default() };
        self.guarded(|wal| {
            if batch.records.is_empty() || wal.write_if_space(write)? {
                return Ok(true);
            }
            // The disk is too full for the batch. Maintenance may release an old segment whose
            // space can be reused, so run it and try once more.
            Ok(wal.write_maintenance()? && wal.write_if_space(write)?)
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
        // A restart would not find a batch in a deleted segment, so none may be acknowledged.
        if self.hazards.has_deleted_segment {
            return Ok(false);
        }

        match self.next_length(need) {
            Some(length) => self.reserve_rotation(length),
            None => Ok(self.can_overwrite(need.in_segment(self.options, self.current().format))),
        }
    }

    /// Reserves the space to seal the current segment, and to start one of `length` bytes.
    pub(super) fn reserve_rotation(&mut self, length: u64) -> Result<bool, StorageError> {
        Ok(self.unshare_ends(SEAL_MIRROR_BYTES) && self.spares.reserve(&*self.disk, length)?)
    }

    /// Returns whether `bytes` can be written at each end of the current segment's unused part.
    pub(super) fn can_overwrite(&self, bytes: u64) -> bool {
        !self.is_short_of_space() || self.unshare_ends(bytes)
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        self.hazards.has_shared_blocks || (self.hazards.may_fill && self.is_tight())
    }

    fn is_tight(&self) -> bool {
        self.has_less_free_than(TIGHT_SEGMENTS * self.options.segment_bytes)
    }

    fn has_less_free_than(&self, bytes: u64) -> bool {
        self.disk.free_bytes(&self.dir).is_ok_and(|free| free < bytes)
    }

    fn unshare_ends(&self, bytes: u64) -> bool {
        let segment = self.current();
        let bytes = bytes.min(segment.back - segment.end);
        segment.file.unshare(segment.end..segment.end + bytes)
            && segment.file.unshare(segment.back - bytes..segment.back)
    }

    /// Restores and returns the segments that were deleted, and renews the WAL's hold on disk space.
    /// Call this about once a second, and before closing the WAL.
    ///
    /// Fails if a segment was replaced, or if the WAL's directory is gone.
    pub fn check_files(&mut self) -> Result<Vec<DeletedFile>, StorageError> {
        self.guarded(|wal| {
            let disk = &*wal.disk;
            let mut deleted = Vec::new();
            for segment in &mut wal.segments {
                if undelete::is_deleted(&*segment.file)? {
                    // The copy may need the space that the spare files take.
                    wal.spares.shed(disk, 0)?;
                    let copy = undelete::restore(disk, &*segment.file)?;
                    deleted.push(DeletedFile {
                        path: segment.path.clone(),
                        is_restored: copy.is_some(),
                    });
                    if let Some(copy) = copy {
                        segment.file = copy;
                    }
                }
            }
            wal.spares.probe_quota(disk)?;

            wal.hazards = Hazards {
                has_deleted_segment: deleted.iter().any(|deleted| !deleted.is_restored),
                has_shared_blocks: !wal.is_tight() && !wal.unshare_ends(u64::MAX),
                may_fill: wal.has_less_free_than(AMPLE_BYTES),
            };
            Ok(deleted)
        })
    }
}
