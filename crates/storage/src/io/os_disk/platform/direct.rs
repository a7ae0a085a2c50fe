//! Reads that bypass the page cache (`O_DIRECT`).
//!
//! Evicting a range and reading it again is no substitute. Linux caches files in folios of up to
//! 2 MiB, evicts only whole folios, and fails a buffered read if any sector of the folio is bad.

use crate::io::os_disk::identity;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// An alignment that suits all common devices, for kernels that do not report the exact one.
const BLOCK_BYTES: usize = 4096;
/// Maximum size of one read, which limits the size of the aligned buffer.
const READ_BYTES_MAX: usize = 1 << 20;

/// Fills `buf` from the device under `file`. Returns false if that is not possible, because the
/// file system has no direct I/O, `path` no longer leads to `file`, or the file ends too early.
pub(super) fn read(file: &File, path: &Path, buf: &mut [u8], offset: u64) -> io::Result<bool> {
    let Some((direct, unit)) = reopen(file, path) else { return Ok(false) };

    // The buffer's address, the offset and the length must all be aligned. So read whole units into
    // an aligned part of `memory`, and copy out the requested bytes.
    let mut memory = vec![0; buf.len().min(READ_BYTES_MAX) + 2 * unit + BLOCK_BYTES];
    let padding = memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;

    for (part, at) in buf.chunks_mut(READ_BYTES_MAX).zip((offset..).step_by(READ_BYTES_MAX)) {
        let skip = (at % unit as u64) as usize;
        let end = skip + part.len();
        let aligned = &mut memory[padding..][..end.next_multiple_of(unit)];

        let mut done = 0;
        while done < end {
            match direct.read_at(&mut aligned[done..], at - skip as u64 + done as u64) {
                Ok(0) => return Ok(false),
                Ok(read) => done += read,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::InvalidInput => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        part.copy_from_slice(&aligned[skip..end]);
    }
    Ok(true)
}

/// Opens `file` again for direct reads, and returns the alignment that they need. The descriptor is
/// not kept, because opening costs far less than a read from the device.
fn reopen(file: &File, path: &Path) -> Option<(File, usize)> {
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let direct = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let unit = rustix::fs::statx(&direct, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
        .ok()
        .filter(|status| status.stx_mask & StatxFlags::DIOALIGN.bits() != 0)
        .map_or(BLOCK_BYTES, |status| status.stx_dio_offset_align as usize);

    let is_same = identity(&direct.metadata().ok()?) == identity(&file.metadata().ok()?);
    // An alignment of 0 means that the flag is ignored, as on ext4 with `data=journal`.
    (is_same && unit > 0).then_some((direct, unit))
}
