//! The file calls on Linux.

use super::{Platform, direct, reflink};
use crate::io::disk::CachedRead;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, ReadWriteFlags, retry_on_intr};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;

/// Maximum size of a folio, the unit in which Linux caches a file, with pages of 4 KiB.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct Linux {
    can_unshare: OnceLock<bool>,
}

impl Platform for Linux {
    fn write(&self, file: &File, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        Ok(rustix::io::pwritev(file, bufs, offset)?)
    }

    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        file.set_len(len)
    }

    fn allocate(&self, file: &File, range: Range<u64>) -> io::Result<()> {
        let len = range.end - range.start;
        match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), range.start, len)) {
            // The file system does not support fallocate, so only extend the file.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                if file.metadata()?.len() < range.end {
                    file.set_len(range.end)
                } else {
                    Ok(())
                }
            }
            result => Ok(result?),
        }
    }

    fn read_cached(&self, file: &File, buf: &mut [u8], offset: u64) -> CachedRead {
        let len = buf.len();
        match rustix::io::preadv2(file, &mut [IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT)
        {
            Ok(read) if read == len => CachedRead::Hit,
            Ok(_) | Err(Errno::AGAIN) => CachedRead::Miss,
            Err(_) => CachedRead::Unknown,
        }
    }

    fn read_direct(
        &self,
        file: &File,
        path: &Path,
        buf: &mut [u8],
        offset: u64,
    ) -> io::Result<bool> {
        direct::read(file, path, buf, offset)
    }

    fn set_read_ahead(&self, file: &File, is_on: bool) {
        let _ = fadvise(file, 0, None, if is_on { Advice::Normal } else { Advice::Random });
    }

    fn prefetch(&self, file: &File, offset: u64, len: u64) {
        // Ignore the result, because this is only a hint and the read reports any error.
        let _ = fadvise(file, offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    fn write_out(&self, file: &File, offset: u64, len: u64) {
        // `DontNeed` makes the kernel start writing the range back. Ignore the result, because this
        // is only a hint and the later sync reports any write error.
        let _ = fadvise(file, offset, NonZeroU64::new(len), Advice::DontNeed);
    }

    fn drop_cache(&self, file: &File, offset: u64, len: u64) {
        // `write_out` uses `POSIX_FADV_DONTNEED`, which also evicts the clean folios that lie
        // wholly inside the range.
        let start = offset - offset % FOLIO_BYTES_MAX;
        self.write_out(file, start, (offset + len).next_multiple_of(FOLIO_BYTES_MAX) - start);
    }

    fn shared_ranges(&self, file: &File, range: Range<u64>) -> Vec<Range<u64>> {
        let can_unshare = *self.can_unshare.get_or_init(|| reflink::can_unshare(file));
        if can_unshare { reflink::shared_ranges(file, range) } else { Vec::new() }
    }

    fn unshare(&self, file: &File, range: Range<u64>) -> bool {
        let flags = FallocateFlags::UNSHARE_RANGE | FallocateFlags::KEEP_SIZE;
        self.shared_ranges(file, range).into_iter().all(|shared| {
            let call = || fallocate(file, flags, shared.start, shared.end - shared.start);
            // Other errors are left to the write, which may even cure them: it replaces a bad sector.
            !matches!(retry_on_intr(call), Err(Errno::NOSPC | Errno::DQUOT))
        })
    }
}
