//! Restores a file that was deleted while it was open.
//!
//! Writes to such a file still succeed, but its contents vanish when the process exits. Stopping
//! would therefore destroy what may be the only copy. Linux cannot give the file a name again, so
//! it is copied through the open handle.

use super::reread::Source;
use super::{CachedRead, Disk, File, Link, OpenMode};
use crate::types::StorageError;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock, RwLockReadGuard};

/// Name of the copy until it is complete.
pub(crate) const TEMPORARY: &str = "undeleting.tmp";
const COPY_BYTES: u64 = 1 << 20;

/// A file that was deleted while it was in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedFile {
    /// The file's path.
    pub path: PathBuf,
    /// Whether the file exists again. If not, the disk has no space for it yet.
    pub is_restored: bool,
}

/// Returns whether `file` was deleted. Fails if it cannot be restored, because the path may now
/// belong to another member's data.
pub(crate) fn is_deleted(file: &dyn File) -> Result<bool, StorageError> {
    const DISPLACED: &str = "the file was replaced, or its directory was moved or deleted, while \
        this member was using it. Writes to it would not survive a restart. Put the original back, \
        or replace the member (docs/recovery/one-member.md)";
    match file.link() {
        Link::Displaced => {
            Err(StorageError::io("check", file.path(), std::io::Error::other(DISPLACED)))
        }
        link => Ok(link == Link::Deleted),
    }
}

/// Durably copies the deleted `file` to its path, and returns a handle to the file that is now
/// there. Returns `None` if the disk is too full. Nothing may write to `file` meanwhile.
pub(crate) fn restore(
    disk: &dyn Disk,
    file: &dyn File,
) -> Result<Option<Arc<dyn File>>, StorageError> {
    let path = file.path();
    let temporary = path.with_file_name(TEMPORARY);
    let dir = path.parent().unwrap_or(Path::new("."));
    let clean_up = || if disk.exists(&temporary)? { disk.unlink(&temporary) } else { Ok(()) };

    // A crash during an earlier attempt may have left its copy behind.
    clean_up()?;
    if disk.free_bytes(dir).unwrap_or(u64::MAX) < file.len()? {
        return Ok(None);
    }
    match disk.open(&temporary, OpenMode::CreateNew).and_then(|to| copy(file, &*to)) {
        Err(error) if error.is_no_space() => return clean_up().map(|()| None),
        copied => copied?,
    }

    // Copying takes time, in which the operator may have put a file there.
    if is_deleted(file)? {
        disk.rename(&temporary, path)?;
    }
    clean_up()?;
    disk.sync_dir(dir)?;

    disk.open(path, OpenMode::ReadWrite).map(Some)
}

fn copy(from: &dyn File, to: &dyn File) -> Result<(), StorageError> {
    let len = from.len()?;
    to.allocate(len)?;

    let mut buf = vec![0; len.min(COPY_BYTES) as usize];
    for at in (0..len).step_by(COPY_BYTES as usize) {
        let part = &mut buf[..(len - at).min(COPY_BYTES) as usize];
        // Unreadable sectors become zeros, which fail their checksums and are repaired later.
        Source::Cache.read_around_errors(from, part, at)?;
        to.write_at(&[part], at)?;
    }
    to.sync_data()
}

/// A file that can be restored while other threads use it.
#[derive(Debug)]
pub(crate) struct RestorableFile {
    path: PathBuf,
    file: RwLock<Arc<dyn File>>,
    /// Shared by all changes, and exclusive during a restore. Reads go on meanwhile.
    changes: RwLock<()>,
}

impl RestorableFile {
    pub fn new(file: Arc<dyn File>) -> RestorableFile {
        RestorableFile {
            path: file.path().into(),
            file: RwLock::new(file),
            changes: RwLock::new(()),
        }
    }

    /// Restores the file if it was deleted.
    pub fn restore_if_deleted(&self, disk: &dyn Disk) -> Result<Option<DeletedFile>, StorageError> {
        if !is_deleted(self)? {
            return Ok(None);
        }

        let _exclusive = self.changes.write().expect("no holder panics");
        let copy = restore(disk, self)?;
        let deleted = DeletedFile { path: self.path.clone(), is_restored: copy.is_some() };
        if let Some(copy) = copy {
            *self.file.write().expect("no holder panics") = copy;
        }
        Ok(Some(deleted))
    }

    fn file(&self) -> RwLockReadGuard<'_, Arc<dyn File>> {
        self.file.read().expect("no holder panics")
    }

    fn change<T>(&self, change: impl FnOnce(&dyn File) -> T) -> T {
        let _shared = self.changes.read().expect("no holder panics");
        change(&**self.file())
    }
}

impl File for RestorableFile {
    fn path(&self) -> &Path {
        &self.path
    }
    fn len(&self) -> Result<u64, StorageError> {
        self.file().len()
    }
    fn link(&self) -> Link {
        self.file().link()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.file().read_at(buf, offset)
    }
    fn read_cached(&self, buf: &mut [u8], offset: u64) -> CachedRead {
        self.file().read_cached(buf, offset)
    }
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.file().read_direct(buf, offset)
    }
    fn prefetch(&self, offset: u64, len: u64) {
        self.file().prefetch(offset, len);
    }
    fn write_out(&self, offset: u64, len: u64) {
        self.file().write_out(offset, len);
    }
    fn shared_ranges(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.file().shared_ranges(range)
    }
    fn unshare(&self, range: Range<u64>) -> bool {
        self.file().unshare(range)
    }
    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError> {
        self.change(|file| file.write_at(bufs, offset))
    }
    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        self.change(|file| file.set_len(len))
    }
    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        self.change(|file| file.allocate(len))
    }
    fn allocate_range(&self, offset: u64, len: u64) -> Result<(), StorageError> {
        self.change(|file| file.allocate_range(offset, len))
    }
    fn sync_data(&self) -> Result<(), StorageError> {
        self.change(|file| file.sync_data())
    }
}
