//! Cold reads: pages that are in neither the node cache nor the operating system's page cache.
//!
//! A thread that serves many connections must not wait for the disk, so it can make cold reads fail
//! (`without_disk_waits`) and pass the work to another thread. Code that reads many pages watches
//! `cold_reads`, and prefetches only once that count rises. Warm reads therefore pay nothing for
//! read-ahead.

use crate::io::{CachedRead, File};
use crate::types::StorageError;
use std::cell::Cell;

/// Number of leaves that a scan prefetches after a cold read.
pub(super) const READ_AHEAD_LEAVES: usize = 32;

thread_local! {
    static MAY_WAIT: Cell<bool> = const { Cell::new(true) };
    static COLD_READS: Cell<u64> = const { Cell::new(0) };
}

/// Returns how many cold reads (of pages that must come from the disk) this thread has attempted,
/// in all stores. This includes the reads that `without_disk_waits` made fail.
pub fn cold_reads() -> u64 {
    COLD_READS.get()
}

/// Runs `read`, in which a cold read fails instead of waiting for the disk. Returns `None` if that
/// happened. Any cursor that `read` was using is then in an unspecified position.
pub fn without_disk_waits<T>(read: impl FnOnce() -> T) -> Option<T> {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            MAY_WAIT.set(self.0);
        }
    }

    let before = cold_reads();
    let _restore = Restore(MAY_WAIT.replace(false));
    let result = read();
    if cold_reads() == before { Some(result) } else { None }
}

/// Fills `buf` from the page cache and returns true, or returns false if the caller must read it.
pub(super) fn read_cached(
    file: &dyn File,
    buf: &mut [u8],
    offset: u64,
) -> Result<bool, StorageError> {
    let found = file.read_cached(buf, offset);
    if found == CachedRead::Miss {
        COLD_READS.set(cold_reads() + 1);
        if !MAY_WAIT.get() {
            let source = std::io::ErrorKind::WouldBlock.into();
            return Err(StorageError::io("read", file.path(), source));
        }
    }
    Ok(found == CachedRead::Hit)
}
