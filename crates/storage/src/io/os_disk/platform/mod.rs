//! The file calls that differ between Linux and other Unix systems.
//!
//! Both implementations keep the durability guarantees of `Disk`. Syncs need no code here: on
//! Apple's systems, where `fsync` leaves data in the drive's cache, the standard library's
//! `sync_data` and `sync_all` call `fcntl(F_FULLFSYNC)`. rustix's `fsync` does not.

#[cfg(target_os = "linux")]
mod direct;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(not(target_os = "linux"), test, feature = "inside"))]
mod portable;
#[cfg(target_os = "linux")]
mod reflink;

use crate::io::disk::CachedRead;
use rustix::io::Errno;
use std::fmt::Debug;
use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;

/// What a read of an unreadable sector reports. A buffered read always says EIO, but on Linux a
/// direct read passes on the block layer's code for a medium or integrity error.
pub(crate) const MEDIUM_ERRORS: &[Errno] = &[
    Errno::IO,
    #[cfg(target_os = "linux")]
    Errno::NODATA,
    #[cfg(target_os = "linux")]
    Errno::ILSEQ,
];

/// The calls for one open file. Those with a default body are optimisations that a platform may
/// lack. A method without a comment is as in `io::File`.
pub(super) trait Platform: Send + Sync + Debug {
    /// Writes a prefix of `bufs`, whose first buffer is not empty, and returns its length.
    fn write(&self, file: &File, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<usize>;
    fn set_len(&self, file: &File, len: u64) -> io::Result<()>;
    /// Reserves blocks for `range`, which is not empty. A failure may leave the file longer, but
    /// changes none of its existing bytes.
    fn allocate(&self, file: &File, range: Range<u64>) -> io::Result<()>;
    fn read_cached(&self, _file: &File, _buf: &mut [u8], _offset: u64) -> CachedRead {
        CachedRead::Unknown
    }
    /// Fills `buf` from the device. Returns false if that is not possible.
    fn read_direct(
        &self,
        _file: &File,
        _path: &Path,
        _buf: &mut [u8],
        _offset: u64,
    ) -> io::Result<bool> {
        Ok(false)
    }
    /// Hints whether reads may fetch more than they ask for.
    fn set_read_ahead(&self, _file: &File, _is_on: bool) {}
    fn prefetch(&self, _file: &File, _offset: u64, _len: u64) {}
    fn write_out(&self, _file: &File, _offset: u64, _len: u64) {}
    fn drop_cache(&self, _file: &File, _offset: u64, _len: u64) {}
    fn shared_ranges(&self, _file: &File, _range: Range<u64>) -> Vec<Range<u64>> {
        Vec::new()
    }
    fn unshare(&self, _file: &File, _range: Range<u64>) -> bool {
        true
    }
}

/// Returns the calls for a newly opened file.
#[cfg(target_os = "linux")]
pub(super) fn select() -> Box<dyn Platform> {
    #[cfg(any(test, feature = "inside"))]
    if is_fallback_forced() {
        return Box::<portable::Portable>::default();
    }
    Box::<linux::Linux>::default()
}

/// Returns the calls for a newly opened file.
#[cfg(not(target_os = "linux"))]
pub(super) fn select() -> Box<dyn Platform> {
    Box::<portable::Portable>::default()
}

/// Returns whether `QUORATE_PORTABLE=1` tells the libraries to use their portable calls on Linux,
/// so that one build can test both implementations.
#[cfg(any(test, feature = "inside"))]
pub fn is_fallback_forced() -> bool {
    static IS_FORCED: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *IS_FORCED
        .get_or_init(|| std::env::var_os("QUORATE_PORTABLE").is_some_and(|value| value == "1"))
}
