//! The file system interface of the storage modules.
//!
//! It is synchronous and small. It has no mmap, buffered writers, implicit directory syncs or
//! retries, because these would be invisible to the simulator or would hide the order of writes.
//! `OsDisk` implements it on the operating system, and `MemDisk` in memory with simulated power
//! failures.
//!
//! Callers may rely only on these guarantees:
//! - Written bytes are durable once `sync_data` on the same handle has returned. Until then, any
//!   subset of their 512-byte sectors may survive a power failure, in any order, and a sector may
//!   be torn. The same applies to the file's length.
//! - Creating, renaming or removing a file is durable once `sync_dir` on its directory has
//!   returned. Syncing the file is not enough.
//! - A failed write or sync poisons the handle. Nothing is retried, because it is unknown what the
//!   kernel has dropped from its cache.

use crate::types::StorageError;
use std::fmt::Debug;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Size of a sector, the unit that a power failure keeps or loses.
pub const SECTOR_BYTES: usize = 512;

/// How `Disk::open` opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    ReadWrite,
    /// A file that must not exist yet, for reading and writing (mode 0600).
    CreateNew,
}

/// A file system. The module documentation lists its durability guarantees.
pub trait Disk: Send + Sync + Debug {
    /// Opens or creates the file at `path`.
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError>;
    /// Returns whether a file or directory exists at `path`.
    fn exists(&self, path: &Path) -> Result<bool, StorageError>;
    /// Returns the sorted names (not paths) of the files and directories in `dir`.
    fn list(&self, dir: &Path) -> Result<Vec<String>, StorageError>;
    /// Creates `dir` and any missing parents (mode 0700), durably. This is the only operation that
    /// syncs directories itself, because only it knows which ones it created.
    fn create_dir_all(&self, dir: &Path) -> Result<(), StorageError>;
    /// Renames `from`, replacing `to` if it exists. Durable after `sync_dir` on the directory of
    /// both.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError>;
    /// Removes a file. Durable after `sync_dir` on its directory.
    fn unlink(&self, path: &Path) -> Result<(), StorageError>;
    /// Removes `dir` if it is empty, and fails otherwise. It is for tidying up, so a disk may leave
    /// the directory in place, as this default does.
    fn remove_dir(&self, _dir: &Path) -> Result<(), StorageError> {
        Ok(())
    }
    /// Makes all creations, renames and removals of files in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> Result<(), StorageError>;
    /// Locks the file at `path` exclusively until the returned guard is dropped, creating the file
    /// if needed. Returns `StorageError::Locked` if it is already locked.
    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, StorageError>;
    /// Returns whether the existing file at `path` is locked. Real disks also report the record
    /// locks (fcntl) that etcd takes on its WAL.
    fn is_locked(&self, path: &Path) -> Result<bool, StorageError> {
        match self.lock(path) {
            Err(StorageError::Locked { .. }) => Ok(true),
            taken => taken.map(|_| false),
        }
    }
    /// Returns the free space available to this process on the file system of `dir`.
    fn free_bytes(&self, dir: &Path) -> Result<u64, StorageError>;
}

/// A file lock, released on drop.
pub trait DiskLock: Send + Sync + Debug {}

/// The result of `File::read_cached`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedRead {
    /// The buffer is filled.
    Hit,
    /// Reading the range would wait for the device.
    Miss,
    /// The file system cannot tell.
    Unknown,
}

/// The result of `File::link`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// The path leads to the file, or the disk cannot tell.
    Intact,
    /// The file's directory no longer has that name.
    Deleted,
    /// The path leads to another file, or not to the file's directory.
    Displaced,
}

/// An open file with positional reads and writes.
pub trait File: Send + Sync + Debug {
    /// Returns the path that the file was opened with.
    fn path(&self) -> &Path;
    /// Returns the length in bytes, including growth that is not yet synced.
    fn len(&self) -> Result<u64, StorageError>;
    /// Returns whether the length is zero.
    fn is_empty(&self) -> Result<bool, StorageError> {
        Ok(self.len()? == 0)
    }
    /// The modification time in milliseconds since the Unix epoch, if the disk keeps one. For display only.
    fn modified_unix_ms(&self) -> Option<u64> {
        None
    }
    /// Reads into `buf` and returns the number of bytes read, which is short only at the end of the
    /// file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError>;
    /// Fills `buf` completely. Reaching the end of the file first is reported as corruption.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        let read = self.read_at(buf, offset)?;
        if read == buf.len() {
            return Ok(());
        }
        Err(StorageError::corrupt(
            self.path(),
            offset + read as u64,
            format!("{} more bytes", buf.len() - read),
            "the end of the file",
        ))
    }
    /// Fills `buf` if the operating system has the whole range in memory, without waiting for the
    /// device. It reports no errors: the caller falls back to an ordinary read, which does.
    fn read_cached(&self, _buf: &mut [u8], _offset: u64) -> CachedRead {
        CachedRead::Unknown
    }
    /// Like `read_exact_at`, but reads the device even if the range is cached, and no more sectors
    /// than necessary, where the system allows it.
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.drop_cache(offset, buf.len() as u64);
        self.read_exact_at(buf, offset)
    }
    /// Checks whether `path` still leads to this file.
    fn link(&self) -> Link {
        Link::Intact
    }
    /// Hints that this range will be read soon, so the operating system may start reading it.
    fn prefetch(&self, _offset: u64, _len: u64) {}
    /// Writes all buffers consecutively, starting at `offset`. An error makes the handle
    /// permanently unusable (poisons it), because part of the data may have been written.
    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError>;
    /// Writes `len` zeros at `offset`, in a range that small writes will overwrite later.
    fn write_zeros(&self, offset: u64, len: usize) -> Result<(), StorageError> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
        let mut slices: Vec<&[u8]> = vec![&ZEROS; len / ZEROS.len()];
        slices.push(&ZEROS[..len % ZEROS.len()]);
        self.write_at(&slices, offset)
    }
    /// Hints that this range will be synced and will not be read soon, so the operating system may
    /// start writing it back. It guarantees nothing.
    fn write_out(&self, _offset: u64, _len: u64) {}
    /// Hints that the operating system should forget its cached copy of this range. It may keep
    /// parts that it caches together with data outside the range.
    fn drop_cache(&self, _offset: u64, _len: u64) {}
    /// Truncates the file or extends it with zeros. Running out of space does not poison the
    /// handle.
    fn set_len(&self, len: u64) -> Result<(), StorageError>;
    /// Reserves blocks for the first `len` bytes, so that writing them later cannot run out of
    /// space. The file grows to at least `len`, and new bytes read as zeros. Running out of space
    /// does not poison the handle.
    fn allocate(&self, len: u64) -> Result<(), StorageError>;
    /// Like `allocate`, but only for `len` bytes from `offset`. The blocks before `offset` must
    /// already be allocated.
    fn allocate_range(&self, offset: u64, len: u64) -> Result<(), StorageError> {
        self.allocate(offset + len)
    }
    /// Returns the parts of `range` whose blocks are shared with a copy of the file, in ascending
    /// order. Overwriting them needs new space.
    fn shared_ranges(&self, _range: Range<u64>) -> Vec<Range<u64>> {
        Vec::new()
    }
    /// Gives the file its own blocks for the shared parts of `range`, so that overwriting them
    /// cannot run out of space. Returns false if the disk is too full.
    fn unshare(&self, _range: Range<u64>) -> bool {
        true
    }
    /// Waits until everything written through this handle, and the length, is durable
    /// (fdatasync, or `F_FULLFSYNC` on macOS). An error poisons the handle.
    fn sync_data(&self) -> Result<(), StorageError>;
}
