//! The real file system without fsync, for tests and disposable clusters. A power failure may lose
//! or corrupt any data.

use super::disk::{Disk, DiskLock, File, Link, OpenMode};
use super::os_disk::OsDisk;
use crate::types::StorageError;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Like `OsDisk`, but syncing a file or directory does nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct UnsyncedDisk;

#[derive(Debug)]
struct UnsyncedFile(Arc<dyn File>);

impl Disk for UnsyncedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError> {
        Ok(Arc::new(UnsyncedFile(OsDisk.open(path, mode)?)))
    }
    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        OsDisk.exists(path)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        OsDisk.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> Result<(), StorageError> {
        OsDisk.create_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        OsDisk.rename(from, to)
    }
    fn unlink(&self, path: &Path) -> Result<(), StorageError> {
        OsDisk.unlink(path)
    }
    fn remove_dir(&self, dir: &Path) -> Result<(), StorageError> {
        OsDisk.remove_dir(dir)
    }
    fn sync_dir(&self, _: &Path) -> Result<(), StorageError> {
        Ok(())
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, StorageError> {
        OsDisk.lock(path)
    }
    fn is_locked(&self, path: &Path) -> Result<bool, StorageError> {
        OsDisk.is_locked(path)
    }
    fn free_bytes(&self, dir: &Path) -> Result<u64, StorageError> {
        OsDisk.free_bytes(dir)
    }
}

impl File for UnsyncedFile {
    fn path(&self) -> &Path {
        self.0.path()
    }
    fn len(&self) -> Result<u64, StorageError> {
        self.0.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.0.read_at(buf, offset)
    }
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.0.read_direct(buf, offset)
    }
    fn link(&self) -> Link {
        self.0.link()
    }
    fn shared_ranges(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.0.shared_ranges(range)
    }
    fn unshare(&self, range: Range<u64>) -> bool {
        self.0.unshare(range)
    }
    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError> {
        self.0.write_at(bufs, offset)
    }
    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        self.0.set_len(len)
    }
    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        self.0.allocate(len)
    }
    fn allocate_range(&self, offset: u64, len: u64) -> Result<(), StorageError> {
        self.0.allocate_range(offset, len)
    }
    fn sync_data(&self) -> Result<(), StorageError> {
        Ok(())
    }
}
