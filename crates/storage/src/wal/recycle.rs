//! Spare segment files, or *spares*: allocated files that are ready to become the WAL's next
//! segment. A spare is either newly filled with zeros, or recycled from a segment that the WAL has
//! released (no longer needs). Released segments that are not recycled are deleted.

use super::index::LiveCounts;
use super::segment::Segment;
use super::{Wal, WalOptions};
use crate::io::{Disk, File, Link, OpenMode, undelete};
use crate::types::StorageError;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// File name of the spare segment that is being filled with zeros.
const PREPARING: &str = "preparing.tmp";
/// Bytes of zeros written and synced at a time when a spare segment file is prepared. The limit
/// keeps that work from delaying a batch for long.
const PREPARE_STEP_BYTES: u64 = 1 << 20;
/// Number of spare segment files that are filled with zeros in advance. Recycling old segments can
/// add more, up to `WalOptions::spare_segments`.
const PREPARED_AHEAD: usize = 1;

/// Returns `spare-<n>.tmp`, the name of a spare file that is ready to become a WAL segment. A spare
/// file has the configured segment length and holds zeros or old data. Its blocks are preallocated
/// if the file system supports that.
fn spare_name(number: u64) -> String {
    format!("spare-{number:016x}.tmp")
}

fn number_of_spare(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("spare-")?.strip_suffix(".tmp")?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    (spare_name(number) == name).then_some(number)
}

/// Returns true if `name` is the name of a spare segment, finished or not.
pub(super) fn is_spare(name: &str) -> bool {
    name == PREPARING || name == undelete::TEMPORARY || number_of_spare(name).is_some()
}

/// The files in the WAL directory other than the segments in use: spare files for future segments,
/// and old files that are waiting to be recycled or deleted.
#[derive(Debug)]
pub(super) struct SpareSegments {
    dir: PathBuf,
    options: WalOptions,
    /// Spare files that are ready to become segments. Their names are durable.
    ready: Vec<PathBuf>,
    /// The path and length of each segment that can be recycled, because the WAL durably records
    /// that it is no longer needed.
    released: Vec<(PathBuf, u64)>,
    /// Spare files to delete, because they are unfinished, have the wrong length or are surplus.
    leftovers: Vec<PathBuf>,
    next_number: u64,
    /// The spare file that is being filled with zeros, and the bytes filled so far.
    preparing: Option<(Arc<dyn File>, u64)>,
    /// A file that `SpareSegments::reserve` has allocated for the next segment. The next call of
    /// `SpareSegments::take` returns it.
    reserved: Option<(PathBuf, Arc<dyn File>)>,
    /// Whether an allocation has failed although the file system reported enough free space. It does
    /// not report user and group quotas.
    pub is_over_quota: bool,
}

impl SpareSegments {
    /// Finds the spare segment files among `names`, the files in `dir`, and sorts them into usable
    /// ones and leftovers to delete. Does not change the disk. The caller must sync `dir` before
    /// any spare is used.
    pub fn discover(
        disk: &dyn Disk,
        dir: &Path,
        names: &[String],
        options: WalOptions,
    ) -> Result<SpareSegments, StorageError> {
        let mut spares = SpareSegments {
            dir: dir.to_owned(),
            options,
            ready: Vec::new(),
            released: Vec::new(),
            leftovers: Vec::new(),
            next_number: 1,
            preparing: None,
            reserved: None,
            is_over_quota: false,
        };

        for name in names {
            let path = dir.join(name);
            if name == PREPARING {
                spares.leftovers.push(path);
            } else if let Some(number) = number_of_spare(name) {
                spares.next_number = spares.next_number.max(number.saturating_add(1));
                let length = disk.open(&path, OpenMode::Read)?.len()?;
                if length == options.segment_bytes && spares.ready.len() < options.spare_segments {
                    spares.ready.push(path);
                } else {
                    spares.leftovers.push(path);
                }
            }
        }
        Ok(spares)
    }

    /// Queues a segment that the WAL no longer needs for recycling.
    pub fn release(&mut self, path: PathBuf, length: u64) {
        self.released.push((path, length));
    }

    /// Like `release`, for a segment that may have bad sectors, and so must not be reused.
    pub fn release_to_delete(&mut self, path: PathBuf) {
        // A file of the wrong length is deleted.
        self.release(path, 0);
    }

    /// Turns the segments that the WAL no longer needs into spare files by renaming them. A segment
    /// is deleted instead if it does not have the configured length, or if there are enough spares.
    /// Returns false if there was nothing to rename or delete.
    fn recycle(&mut self, disk: &dyn Disk) -> Result<bool, StorageError> {
        if self.released.is_empty() && self.leftovers.is_empty() {
            return Ok(false);
        }

        self.discard(disk)?;
        let mut renamed = Vec::new();
        for (path, length) in std::mem::take(&mut self.released) {
            if !disk.exists(&path)? {
                continue;
            }
            let has_capacity = self.ready.len() + renamed.len() < self.options.spare_segments;
            if has_capacity && length == self.options.segment_bytes {
                let spare = self.dir.join(spare_name(self.next_number));
                self.next_number += 1;
                disk.rename(&path, &spare)?;
                renamed.push(spare);
            } else {
                disk.unlink(&path)?;
            }
        }

        // A recycled file's rename must be durable before the file is overwritten. Otherwise a
        // crash could leave a new segment's data under an old segment's name.
        disk.sync_dir(&self.dir)?;
        self.ready.append(&mut renamed);
        Ok(true)
    }

    /// Deletes the files in `leftovers`. The deletions become durable with the next directory sync.
    fn discard(&mut self, disk: &dyn Disk) -> Result<(), StorageError> {
        for path in std::mem::take(&mut self.leftovers) {
            if disk.exists(&path)? {
                disk.unlink(&path)?;
            }
        }
        Ok(())
    }

    /// Gives up spare files until the next one to be used holds its own disk space. Another program
    /// may have deleted a spare, or made a copy that shares its blocks.
    fn drop_unusable(&mut self, disk: &dyn Disk) -> Result<(), StorageError> {
        let length = self.options.segment_bytes;
        let is_usable = |file: &dyn File| {
            file.link() == Link::Intact && file.shared_ranges(0..length).is_empty()
        };

        if self.preparing.as_ref().is_some_and(|(file, _)| !is_usable(&**file)) {
            self.abandon(disk)?;
        }

        while let Some(path) = self.ready.last()
            && !(disk.exists(path)? && is_usable(&*disk.open(path, OpenMode::Read)?))
        {
            self.leftovers.extend(self.ready.pop());
        }
        self.discard(disk)
    }

    /// Allocates a new spare file, and records whether a quota prevents that.
    fn allocate(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        length: u64,
    ) -> Result<Arc<dyn File>, StorageError> {
        let seems_to_fit = disk.free_bytes(&self.dir).is_ok_and(|free| free >= length);
        let file = disk
            .open(path, OpenMode::CreateNew)
            .and_then(|file| file.allocate(length).map(|()| file));

        let is_full = file.as_ref().is_err_and(StorageError::is_no_space);
        self.is_over_quota = is_full && seems_to_fit;
        if is_full && disk.exists(path)? {
            disk.unlink(path)?;
        }
        file
    }

    /// If the WAL has run into a quota, finds out whether another segment fits by now.
    pub fn probe_quota(&mut self, disk: &dyn Disk) -> Result<(), StorageError> {
        if self.is_over_quota
            && let Some((path, _)) = unless_full(self.create(disk, self.options.segment_bytes))?
        {
            self.leftovers.push(path);
            self.discard(disk)?;
        }
        Ok(())
    }

    /// Returns a file of `length` bytes under a temporary name, for use as the next segment. The
    /// file may be only partly filled with zeros. Finishing that would delay the batch that needs
    /// the segment, and the zeros only make later syncs slightly faster.
    pub fn take(
        &mut self,
        disk: &dyn Disk,
        length: u64,
    ) -> Result<(PathBuf, Arc<dyn File>), StorageError> {
        if let Some(reserved) = self.reserved.take() {
            return Ok(reserved);
        }

        self.recycle(disk)?;
        if length == self.options.segment_bytes
            && self.ready.is_empty()
            && let Some((file, _)) = self.preparing.take()
        {
            return Ok((self.dir.join(PREPARING), file));
        }
        self.spare_or_new(disk, length)
    }

    /// Reserves disk space for a next segment of `length` bytes, so that the next call of `take`
    /// cannot run out of space. Returns false if the disk is too full.
    pub fn reserve(&mut self, disk: &dyn Disk, length: u64) -> Result<bool, StorageError> {
        self.recycle(disk)?;
        self.drop_unusable(disk)?;
        if length == self.options.segment_bytes && self.bytes() > 0 {
            return Ok(true);
        }

        // Check the free space first. A fallocate that fails keeps the blocks that it got, so the
        // disk would be full until the file is removed.
        let free = match disk.free_bytes(&self.dir) {
            Ok(free) if !buggify::sometimes("wal-free-unknown", 4) => free,
            _ => u64::MAX,
        };
        if free.saturating_add(self.bytes()) < length {
            return Ok(false);
        }

        if free < length || self.is_over_quota {
            // The spare files do not have the length that this segment needs, and the disk has too
            // little space for a new file. Delete the spares to free space.
            self.abandon(disk)?;
            self.shed(disk, 0)?;
        }
        self.reserved = unless_full(self.create(disk, length))?;
        Ok(self.reserved.is_some())
    }

    /// Like `reserve`, but for the next call of `spare_or_new`.
    pub fn reserve_spare_or_new(
        &mut self,
        disk: &dyn Disk,
        length: u64,
    ) -> Result<bool, StorageError> {
        self.reserved = unless_full(self.spare_or_new(disk, length))?;
        Ok(self.reserved.is_some())
    }

    /// Returns the disk space in bytes that new segments can reuse: the spare files, and the old
    /// segments that are waiting to be recycled.
    pub fn bytes(&self) -> u64 {
        let files = self.ready.len() + usize::from(self.preparing.is_some());
        let released: u64 = self.released.iter().map(|(_, length)| length).sum();
        files as u64 * self.options.segment_bytes + released
    }

    /// Deletes ready spare files until at most `kept` are left.
    pub fn shed(&mut self, disk: &dyn Disk, kept: usize) -> Result<(), StorageError> {
        if self.ready.len() <= kept {
            return Ok(());
        }
        self.leftovers.extend(self.ready.drain(kept..));
        self.discard(disk)?;
        disk.sync_dir(&self.dir)
    }

    /// Ensures that one spare segment file is ready, filling it with zeros in a single call if
    /// necessary. Used when the WAL is created, while no batch is waiting.
    pub fn prepare_first(&mut self, disk: &dyn Disk) -> Result<(), StorageError> {
        self.recycle(disk)?;
        while self.ready.is_empty() {
            self.prepare(disk)?;
        }
        Ok(())
    }

    /// Returns a spare or new file of `length` bytes, with arbitrary contents and a temporary name.
    ///
    /// Unlike `take`, this never recycles an old segment, so recovery can use it. During recovery,
    /// the record that marks an old segment as unneeded may not be durable yet.
    pub fn spare_or_new(
        &mut self,
        disk: &dyn Disk,
        length: u64,
    ) -> Result<(PathBuf, Arc<dyn File>), StorageError> {
        if let Some(reserved) = self.reserved.take() {
            return Ok(reserved);
        }

        // Delete unusable spare files first. Otherwise each failed startup would leave another one
        // behind.
        self.drop_unusable(disk)?;
        if length == self.options.segment_bytes
            && let Some(path) = self.ready.pop()
        {
            let file = disk.open(&path, OpenMode::ReadWrite)?;
            return Ok((path, file));
        }

        if self.is_over_quota || disk.free_bytes(&self.dir).is_ok_and(|free| free < length) {
            // No spare file has the required length, and the disk has too little space for a new
            // file. Delete the spares to free space.
            self.shed(disk, 0)?;
        }
        self.create(disk, length)
    }

    fn create(
        &mut self,
        disk: &dyn Disk,
        length: u64,
    ) -> Result<(PathBuf, Arc<dyn File>), StorageError> {
        let path = self.dir.join(spare_name(self.next_number));
        self.next_number += 1;
        let file = self.allocate(disk, &path, length)?;
        Ok((path, file))
    }

    /// Performs one step of creating a spare segment file and filling it with zeros. Returns true
    /// if more steps are needed.
    fn prepare(&mut self, disk: &dyn Disk) -> Result<bool, StorageError> {
        let length = self.options.segment_bytes;
        let path = self.dir.join(PREPARING);
        self.drop_unusable(disk)?;
        let Some((file, filled)) = self.preparing.take() else {
            self.preparing = Some((self.allocate(disk, &path, length)?, 0));
            return Ok(true);
        };

        let filled = filled + fill(&*file, filled, length)?;
        file.sync_data()?;
        if filled < length {
            self.preparing = Some((file, filled));
            return Ok(true);
        }

        let spare = self.dir.join(spare_name(self.next_number));
        self.next_number += 1;
        disk.rename(&path, &spare)?;
        disk.sync_dir(&self.dir)?;
        self.ready.push(spare);
        Ok(false)
    }

    /// Deletes the spare file that is being filled with zeros, to free its space.
    fn abandon(&mut self, disk: &dyn Disk) -> Result<(), StorageError> {
        self.preparing = None;
        let path = self.dir.join(PREPARING);
        if disk.exists(&path)? { disk.unlink(&path) } else { Ok(()) }
    }

    fn wants_more(&self) -> bool {
        self.ready.len() < self.options.spare_segments.min(PREPARED_AHEAD)
    }
}

/// Returns `None` if an operation failed because the disk is full.
fn unless_full<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match result {
        Err(error) if error.is_no_space() => Ok(None),
        result => result.map(Some),
    }
}

/// Writes up to `PREPARE_STEP_BYTES` zeros at offset `filled`, and returns how many it wrote.
fn fill(file: &dyn File, filled: u64, length: u64) -> Result<u64, StorageError> {
    let step =
        (length - filled).min(buggify::limit("wal-prepare-step", PREPARE_STEP_BYTES, 16 << 10));
    file.write_zeros(filled, step as usize)?;
    Ok(step)
}

impl Wal {
    /// Performs one short step of WAL maintenance. Call it when there is nothing to write. A step
    /// does one of three things: it recycles segments that are no longer needed, copies entries
    /// that are still needed out of an old segment, or prepares a spare file for the next segment
    /// by filling it with zeros.
    ///
    /// Returns true if it did any work, in which case the caller should call it again. Skipping
    /// maintenance only makes each sync slightly slower.
    ///
    /// If the disk is too full for a spare file, the error is returned but the WAL stays usable: no
    /// segment in use was touched, and the current segment's space is already allocated.
    pub fn prepare_spare(&mut self) -> Result<bool, StorageError> {
        self.check_usable()?;

        if self.guarded(Wal::recycle_released)?
            || (self.unsynced.is_none() && self.guarded(Wal::replace_current)?)
            || self.guarded(Wal::write_maintenance)?
        {
            return Ok(true);
        }

        if !self.spares.wants_more() {
            return Ok(false);
        }
        match self.spares.prepare(&*self.disk) {
            Ok(_) => Ok(true),
            Err(error) => {
                let is_freed = self.spares.abandon(&*self.disk).is_ok();
                self.poisoned = !(error.is_no_space() && is_freed);
                Err(error)
            }
        }
    }

    /// Queues the segments before `oldest` for recycling. The WAL must already record durably that
    /// they are no longer needed.
    pub(super) fn release_before(&mut self, oldest: u64) {
        assert!(self.unsynced.is_none(), "segments are released before that is durable");
        while self.live.oldest() < oldest {
            let gone: Segment = self.segments.pop_front().expect("older than the newest");
            self.live.pop();
            if gone.is_damaged {
                probe("repair/damaged-segment-deleted");
                self.spares.release_to_delete(gone.path);
            } else {
                self.spares.release(gone.path, gone.length);
            }
        }

        let is_live = |(group, index): &(_, _), (at, _): &mut (_, bool)| {
            self.groups.get(group).is_some_and(|log| log.slot(*index) == Some(*at))
        };
        self.damaged.retain(is_live);
    }

    pub(super) fn recycle_released(&mut self) -> Result<bool, StorageError> {
        self.spares.recycle(&*self.disk)
    }

    /// Writes and syncs a batch that only does maintenance: it marks old segments as unneeded, and
    /// copies entries from the oldest segment to the end of the WAL. Returns true if it wrote the
    /// batch. Does nothing if no maintenance is due or the previous batch is not synced yet.
    pub(super) fn write_maintenance(&mut self) -> Result<bool, StorageError> {
        let live: &LiveCounts = &self.live;
        let due = live.oldest_needed() > live.oldest() || self.wants_copying();
        if !due || self.unsynced.is_some() {
            return Ok(false);
        }

        let is_written = self.write_copies_if_space()?;
        self.try_sync()?;
        Ok(is_written)
    }
}
