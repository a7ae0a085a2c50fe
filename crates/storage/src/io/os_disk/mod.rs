//! `Disk` on the real file system. This is the only place in the library that uses `std::fs` for
//! data files. `platform` has the calls that differ between systems.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is the disk that the rest of the library reaches through io::Disk"
)]

mod platform;

pub(crate) use platform::MEDIUM_ERRORS;
#[cfg(any(test, feature = "inside"))]
pub use platform::is_fallback_forced;

use super::disk::{CachedRead, Disk, DiskLock, File, Link, OpenMode};
use crate::types::StorageError;
use platform::Platform;
use rustix::io::Errno;
use rustix::process::FlockType;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum number of buffers passed to one pwritev. The kernel accepts at most 1024.
const WRITE_BUFFERS_MAX: usize = 64;

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsDisk;

impl Disk for OsDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError> {
        let mut options = OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => {}
            OpenMode::ReadWrite => {
                options.write(true);
            }
            OpenMode::CreateNew => {
                options.write(true).create_new(true).mode(0o600);
            }
        }

        let file = options.open(path).map_err(|e| StorageError::io("open", path, e))?;
        Ok(Arc::new(OsFile {
            file,
            path: path.to_path_buf(),
            poisoned: AtomicBool::new(false),
            directory: directory_of(path),
            platform: platform::select(),
        }))
    }

    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        path.try_exists().map_err(|e| StorageError::io("stat", path, e))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        let failed = |e| StorageError::io("list", dir, e);
        let mut names = Vec::new();
        for entry in fs::read_dir(dir).map_err(failed)? {
            // Skip names that are not UTF-8, because Quorate never creates such files.
            if let Ok(name) = entry.map_err(failed)?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> Result<(), StorageError> {
        let missing: Vec<&Path> =
            dir.ancestors().take_while(|p| !p.as_os_str().is_empty() && !p.is_dir()).collect();
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|e| StorageError::io("mkdir", dir, e))?;

        // A new directory is durable only once its parent is synced.
        for made in missing {
            match made.parent() {
                Some(parent) if parent.as_os_str().is_empty() => self.sync_dir(Path::new("."))?,
                Some(parent) => self.sync_dir(parent)?,
                None => {}
            }
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        fs::rename(from, to).map_err(|e| StorageError::io("rename", from, e))
    }

    fn unlink(&self, path: &Path) -> Result<(), StorageError> {
        fs::remove_file(path).map_err(|e| StorageError::io("unlink", path, e))
    }

    fn remove_dir(&self, dir: &Path) -> Result<(), StorageError> {
        fs::remove_dir(dir).map_err(|e| StorageError::io("rmdir", dir, e))
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), StorageError> {
        fs::File::open(dir)
            .and_then(|handle| handle.sync_all())
            .map_err(|e| StorageError::io("sync directory", dir, e))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, StorageError> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)
            // A read-only descriptor can take the lock too, which tools need on a read-only mount.
            .or_else(|e| match e.kind() {
                ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => {
                    fs::File::open(path).map_err(|_| e)
                }
                _ => Err(e),
            })
            .map_err(|e| StorageError::io("open", path, e))?;

        match file.try_lock() {
            Ok(()) => Ok(Box::new(OsLock(file))),
            Err(fs::TryLockError::WouldBlock) => {
                Err(StorageError::Locked { path: path.to_path_buf() })
            }
            // NFS grants exclusive locks only to writers.
            Err(fs::TryLockError::Error(e)) if Errno::from_io_error(&e) == Some(Errno::BADF) => {
                Err(StorageError::io("lock", path, ErrorKind::PermissionDenied.into()))
            }
            Err(fs::TryLockError::Error(e)) => Err(StorageError::io("lock", path, e)),
        }
    }

    fn is_locked(&self, path: &Path) -> Result<bool, StorageError> {
        let file = fs::File::open(path).map_err(|e| StorageError::io("open", path, e))?;
        let conflict = rustix::process::fcntl_getlk(&file, &FlockType::WriteLock.into());
        // Treat an error from fcntl as "no such lock". If the file system does not support fcntl
        // record locks, no other process can hold one.
        if matches!(conflict, Ok(Some(_))) {
            return Ok(true);
        }

        match file.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(fs::TryLockError::WouldBlock) => Ok(true),
            Err(fs::TryLockError::Error(e)) => Err(StorageError::io("lock", path, e)),
        }
    }

    fn free_bytes(&self, dir: &Path) -> Result<u64, StorageError> {
        let stat =
            rustix::fs::statvfs(dir).map_err(|e| StorageError::io("statvfs", dir, e.into()))?;
        // A file system without a size, such as ramfs, reports no blocks at all: it is not full.
        if stat.f_blocks == 0 {
            return Ok(1 << 60);
        }
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

/// A file lock, released on drop.
#[derive(Debug)]
struct OsLock(fs::File);

impl DiskLock for OsLock {}

impl Drop for OsLock {
    fn drop(&mut self) {
        // Closing is not enough: a child process that another thread is starting shares the
        // descriptor until it executes its program.
        let _ = self.0.unlock();
    }
}

#[derive(Debug)]
struct OsFile {
    file: fs::File,
    path: PathBuf,
    poisoned: AtomicBool,
    /// The identity of the directory in which the file was opened.
    directory: Option<(u64, u64)>,
    platform: Box<dyn Platform>,
}

fn identity(metadata: &fs::Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

fn directory_of(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path.with_file_name(".")).ok().as_ref().map(identity)
}

impl OsFile {
    fn check(&self) -> Result<(), StorageError> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(StorageError::Poisoned { path: self.path.clone() });
        }
        Ok(())
    }

    fn poison(&self, op: &'static str, source: io::Error) -> StorageError {
        self.poisoned.store(true, Ordering::Release);
        StorageError::io(op, &self.path, source)
    }

    /// Returns the I/O error for a failed operation. It also poisons the handle (makes it
    /// unusable), except when the cause is a full disk. Use it only for operations that leave the
    /// file unchanged when they fail on a full disk.
    fn poison_unless_full(&self, op: &'static str, source: io::Error) -> StorageError {
        let error = StorageError::io(op, &self.path, source);
        self.poisoned.fetch_or(!error.is_no_space(), Ordering::AcqRel);
        error
    }
}

impl File for OsFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn len(&self) -> Result<u64, StorageError> {
        self.check()?;
        Ok(self.file.metadata().map_err(|e| StorageError::io("stat", &self.path, e))?.len())
    }

    fn modified_unix_ms(&self) -> Option<u64> {
        let metadata = self.file.metadata().ok()?;
        let whole_seconds_ms = metadata.mtime().checked_mul(1000)?;
        let ms = whole_seconds_ms.checked_add(metadata.mtime_nsec() / 1_000_000)?;
        u64::try_from(ms).ok()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.check()?;
        let mut done = 0;
        while done < buf.len() {
            match self.file.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(StorageError::io("read", &self.path, e)),
            }
        }
        Ok(done)
    }

    fn read_cached(&self, buf: &mut [u8], offset: u64) -> CachedRead {
        if self.check().is_err() {
            return CachedRead::Unknown;
        }
        self.platform.read_cached(&self.file, buf, offset)
    }

    fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.check()?;
        let read = self.platform.read_direct(&self.file, &self.path, buf, offset);
        if read.map_err(|e| StorageError::io("read", &self.path, e))? {
            return Ok(());
        }

        self.drop_cache(offset, buf.len() as u64);
        // Without read-ahead, the kernel reads only the requested pages. Both calls are hints.
        self.platform.set_read_ahead(&self.file, false);
        let read = self.read_exact_at(buf, offset);
        self.platform.set_read_ahead(&self.file, true);
        read
    }

    fn link(&self) -> Link {
        match (fs::metadata(&self.path), self.file.metadata()) {
            (Ok(named), Ok(open)) if identity(&named) != identity(&open) => Link::Displaced,
            (Err(e), _) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                if directory_of(&self.path) == self.directory {
                    Link::Deleted
                } else {
                    Link::Displaced
                }
            }
            _ => Link::Intact,
        }
    }

    fn shared_ranges(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.platform.shared_ranges(&self.file, range)
    }

    fn unshare(&self, range: Range<u64>) -> bool {
        self.platform.unshare(&self.file, range)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        self.platform.prefetch(&self.file, offset, len);
    }

    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError> {
        self.check()?;

        let mut at = offset;
        for chunk in bufs.chunks(WRITE_BUFFERS_MAX) {
            let mut slices = chunk.iter().map(|b| IoSlice::new(b)).collect::<Vec<_>>();
            let mut rest = slices.as_mut_slice();
            // Skip leading empty buffers. Otherwise writing only those would return 0, which counts
            // as a failure.
            IoSlice::advance_slices(&mut rest, 0);
            while !rest.is_empty() {
                match self.platform.write(&self.file, rest, at) {
                    Ok(0) => return Err(self.poison("write", ErrorKind::WriteZero.into())),
                    Ok(written) => {
                        at += written as u64;
                        IoSlice::advance_slices(&mut rest, written);
                    }
                    Err(e) if e.kind() == ErrorKind::Interrupted => {}
                    Err(e) => return Err(self.poison("write", e)),
                }
            }
        }
        Ok(())
    }

    fn write_zeros(&self, offset: u64, len: usize) -> Result<(), StorageError> {
        // Linux caches a large write in large folios, and every later small write and sync in such
        // a folio takes longer. Single pages avoid that.
        const PAGE: [u8; 4096] = [0; 4096];
        (0..len).step_by(PAGE.len()).try_for_each(|at| {
            self.write_at(&[&PAGE[..PAGE.len().min(len - at)]], offset + at as u64)
        })
    }

    fn write_out(&self, offset: u64, len: u64) {
        self.platform.write_out(&self.file, offset, len);
    }

    fn drop_cache(&self, offset: u64, len: u64) {
        self.platform.drop_cache(&self.file, offset, len);
    }

    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        self.check()?;
        self.platform.set_len(&self.file, len).map_err(|e| self.poison_unless_full("truncate", e))
    }

    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        self.allocate_range(0, len)
    }

    fn allocate_range(&self, offset: u64, len: u64) -> Result<(), StorageError> {
        self.check()?;
        if len == 0 {
            return Ok(());
        }
        let allocated = self.platform.allocate(&self.file, offset..offset.saturating_add(len));
        allocated.map_err(|e| self.poison_unless_full("allocate", e))
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        self.check()?;
        self.file.sync_data().map_err(|e| self.poison("sync", e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A temporary directory, removed on drop.
    pub(super) struct Scratch(pub PathBuf);
    impl Scratch {
        pub fn new(name: &str) -> Scratch {
            let dir = std::env::temp_dir().join(format!("quorate-{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&dir);
            OsDisk.create_dir_all(&dir).unwrap();
            Scratch(dir)
        }
    }
    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn a_lock_is_released_although_a_child_process_has_its_descriptor() {
        let scratch = Scratch::new("os-lock-inherited");
        let path = scratch.0.join("lock");
        let file = fs::File::create(&path).unwrap();
        file.lock().unwrap();
        let _inherited = file.try_clone().unwrap();
        drop(OsLock(file));
        assert!(OsDisk.lock(&path).is_ok());
    }

    #[test]
    fn writes_reads_and_lists() {
        let scratch = Scratch::new("os-disk");
        let dir = scratch.0.join("a/b");
        OsDisk.create_dir_all(&dir).unwrap();
        let path = dir.join("one");
        let file = OsDisk.open(&path, OpenMode::CreateNew).unwrap();
        file.write_at(&[b"", b"hello", b"", b" world", b""], 3).unwrap();
        let many: Vec<&[u8]> = (0..200).map(|_| b"xy".as_slice()).collect();
        file.write_at(&many, 14).unwrap();
        file.sync_data().unwrap();
        assert_eq!(file.len().unwrap(), 414);
        let mut buf = [0; 14];
        file.read_exact_at(&mut buf, 0).unwrap();
        assert_eq!(&buf, b"\0\0\0hello world");
        assert_eq!(file.read_at(&mut buf, 410).unwrap(), 4);
        assert!(matches!(file.read_exact_at(&mut buf, 410), Err(StorageError::Corrupt { .. })));
        file.allocate(8192).unwrap();
        assert_eq!(file.len().unwrap(), 8192);
        file.set_len(5).unwrap();
        assert_eq!(file.len().unwrap(), 5);
        assert!(OsDisk.open(&path, OpenMode::CreateNew).is_err());
        OsDisk.rename(&path, &dir.join("two")).unwrap();
        OsDisk.sync_dir(&dir).unwrap();
        assert_eq!(OsDisk.list(&dir).unwrap(), ["two"]);
        assert!(!OsDisk.exists(&path).unwrap());
        OsDisk.unlink(&dir.join("two")).unwrap();
        assert!(OsDisk.list(&dir).unwrap().is_empty());
        assert!(OsDisk.free_bytes(&dir).unwrap() > 0);
    }

    #[test]
    fn buffers_of_any_size_are_written_in_order() {
        let scratch = Scratch::new("os-buffers");
        let path = scratch.0.join("a");
        let sizes = [1, 0, 300_000, 0, 300_000, 5, 200_000, 100_000, 0, 7];
        let bufs: Vec<Vec<u8>> = (1..).zip(sizes).map(|(byte, len)| vec![byte; len]).collect();
        let slices: Vec<&[u8]> = bufs.iter().map(Vec::as_slice).collect();
        OsDisk.open(&path, OpenMode::CreateNew).unwrap().write_at(&slices, 0).unwrap();
        assert!(fs::read(&path).unwrap() == bufs.concat());
    }

    /// Reads the variable itself, so that a switch that does nothing fails the test.
    #[test]
    fn the_switch_selects_the_fallback() {
        let is_forced = std::env::var("QUORATE_PORTABLE").is_ok_and(|it| it == "1");
        let expects_fallback = is_forced || !cfg!(target_os = "linux");
        let scratch = Scratch::new("os-switch");
        let file = OsDisk.open(&scratch.0.join("a"), OpenMode::CreateNew).unwrap();
        let name = if expects_fallback { "platform: Portable" } else { "platform: Linux" };
        assert!(format!("{file:?}").contains(name), "{file:?}");
        if expects_fallback {
            file.write_at(&[b"cached"], 0).unwrap();
            assert_eq!(file.read_cached(&mut [0; 6], 0), CachedRead::Unknown);
        }
    }

    #[test]
    fn allocating_fills_holes_keeps_data_and_never_shortens() {
        const MIB: usize = 1 << 20;
        let scratch = Scratch::new("os-allocate");
        let path = scratch.0.join("a");
        let file = OsDisk.open(&path, OpenMode::CreateNew).unwrap();
        let mut expected = vec![0; 4 * MIB + 3];
        for at in [5, MIB + 4090] {
            file.write_at(&[b"some data"], at as u64).unwrap();
            expected[at..at + 9].copy_from_slice(b"some data");
        }
        file.set_len(2 * MIB as u64).unwrap();
        file.allocate(3 * MIB as u64).unwrap();
        file.allocate_range(3 * MIB as u64, MIB as u64 + 3).unwrap();
        file.allocate(10).unwrap();
        assert!(fs::read(&path).unwrap() == expected);
        assert!(fs::metadata(&path).unwrap().blocks() * 512 >= expected.len() as u64);
    }

    #[test]
    fn allocating_does_not_overwrite_what_another_thread_writes() {
        const STEP: u64 = 8192;
        const STEPS: u64 = 1000;
        let scratch = Scratch::new("os-allocate-race");
        let file = OsDisk.open(&scratch.0.join("a"), OpenMode::CreateNew).unwrap();
        let (start, mut written) = (std::sync::Barrier::new(2), Vec::new());
        std::thread::scope(|scope| {
            let allocating = scope.spawn(|| {
                start.wait();
                (0..STEPS).for_each(|step| file.allocate_range(step * STEP, STEP).unwrap());
            });
            start.wait();
            // Write at the end of the file, where the other thread is about to.
            while !allocating.is_finished() {
                written.push(file.len().unwrap());
                file.write_at(&[b"x"], written[written.len() - 1]).unwrap();
            }
        });
        for at in written {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            assert_eq!(&byte, b"x", "at {at}");
        }
    }

    #[test]
    fn direct_reads_take_any_range_and_see_unsynced_writes() {
        let scratch = Scratch::new("os-direct");
        let file = OsDisk.open(&scratch.0.join("a"), OpenMode::CreateNew).unwrap();
        let bytes: Vec<u8> = (0..1_100_003u32).map(|n| (n % 251) as u8).collect();
        file.write_at(&[&bytes], 0).unwrap();
        for range in [0..0, 0..512, 511..4097, 7..bytes.len(), 1_100_000..bytes.len()] {
            let mut buf = vec![0; range.len()];
            file.read_direct(&mut buf, range.start as u64).unwrap();
            assert!(buf == bytes[range]);
        }
        assert!(matches!(
            file.read_direct(&mut [0; 4], 1_100_000),
            Err(StorageError::Corrupt { .. })
        ));
    }

    #[test]
    fn a_deleted_file_is_distinguished_from_one_whose_place_was_taken() {
        let scratch = Scratch::new("os-link");
        let (dir, path) = (scratch.0.join("d"), scratch.0.join("d/a"));
        OsDisk.create_dir_all(&dir).unwrap();
        let first = OsDisk.open(&path, OpenMode::CreateNew).unwrap();
        OsDisk.unlink(&path).unwrap();
        assert_eq!(first.link(), Link::Deleted);
        let second = OsDisk.open(&path, OpenMode::CreateNew).unwrap();
        assert_eq!((first.link(), second.link()), (Link::Displaced, Link::Intact));
        OsDisk.rename(&dir, &scratch.0.join("moved")).unwrap();
        assert_eq!(second.link(), Link::Displaced);
        OsDisk.create_dir_all(&dir).unwrap();
        assert_eq!(second.link(), Link::Displaced);
    }

    #[test]
    fn a_second_lock_is_refused_until_the_first_is_dropped() {
        let scratch = Scratch::new("os-lock");
        let path = scratch.0.join("LOCK");
        let held = OsDisk.lock(&path).unwrap();
        assert!(matches!(OsDisk.lock(&path), Err(StorageError::Locked { .. })));
        drop(held);
        OsDisk.lock(&path).unwrap();
    }
}
