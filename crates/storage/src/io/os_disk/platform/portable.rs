//! The file calls on other Unix systems. No branch depends on the system, so tests on Linux run all
//! of this code.
//!
//! Blocks are reserved by writing to them. rustix's `fallocate` is no substitute on macOS: it
//! truncates a file that is longer than the range.

use super::Platform;
use rustix::fs::{SeekFrom, seek};
use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard};

/// Maximum size of a write that joins buffers or reserves blocks.
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Portable {
    /// Held during each change. Otherwise `allocate` could overwrite what another thread has
    /// written since it found the hole or the end of the file.
    changing: Mutex<()>,
}

impl Portable {
    fn lock(&self) -> MutexGuard<'_, ()> {
        self.changing.lock().expect("no holder panics")
    }

    /// Calls `write` for the parts of `range` that have no blocks.
    fn fill(
        &self,
        file: &File,
        mut range: Range<u64>,
        mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        while !range.is_empty() {
            let _changing = self.lock();
            let len = file.metadata()?.len();
            let gap = next_gap(file, range.start, len);
            if gap.start >= range.end {
                break;
            }

            let end = gap.end.min(range.end).min(gap.start + CHUNK_BYTES as u64);
            let mut bytes = vec![0; (end - gap.start) as usize];
            // Write back what a hole reads as, so that a wrongly reported hole loses no data.
            file.read_exact_at(&mut bytes[..(end.min(len) - gap.start) as usize], gap.start)?;
            write(&bytes, gap.start)?;
            range.start = end;
        }
        Ok(())
    }
}

/// Returns the first range from `offset` on that has no blocks: a hole, or else everything after
/// the file's `len` bytes.
fn next_gap(file: &File, offset: u64, len: u64) -> Range<u64> {
    // Both calls fail if they find nothing, or if the file system does not report holes.
    let start = seek(file, SeekFrom::Hole(offset)).map_or(len, |hole| hole.min(len));
    let end = seek(file, SeekFrom::Data(start)).ok().filter(|data| *data > start);
    start..end.unwrap_or(u64::MAX)
}

impl Platform for Portable {
    fn write(&self, file: &File, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        // POSIX has no pwritev, and copying small buffers costs less than a system call for each.
        let mut total = 0;
        let fitting = bufs.iter().take_while(|buf| {
            total += buf.len();
            total <= CHUNK_BYTES
        });
        let parts: Vec<&[u8]> = fitting.map(|buf| &**buf).collect();
        let joined = (parts.len() > 1).then(|| parts.concat());

        let _changing = self.lock();
        file.write_at(joined.as_deref().unwrap_or(&bufs[0]), offset)
    }

    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        let _changing = self.lock();
        file.set_len(len)
    }

    fn allocate(&self, file: &File, range: Range<u64>) -> io::Result<()> {
        self.fill(file, range, |bytes, offset| file.write_all_at(bytes, offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::os_disk::tests::Scratch;

    #[test]
    fn running_out_of_space_keeps_the_data_and_a_second_attempt_does_the_rest() {
        let scratch = Scratch::new("os-portable-full");
        let path = scratch.0.join("a");
        let file = File::create_new(&path).unwrap();
        file.write_all_at(b"data", 0).unwrap();
        let (portable, len) = (Portable::default(), 3 * CHUNK_BYTES as u64);
        let full = portable.fill(&file, 0..len, |bytes, offset| {
            file.write_all_at(&bytes[..1000], offset)?;
            Err(io::ErrorKind::StorageFull.into())
        });
        assert_eq!(full.unwrap_err().kind(), io::ErrorKind::StorageFull);
        let mut written = 0;
        let rest = portable.fill(&file, 0..len, |bytes, offset| {
            written += bytes.len() as u64;
            file.write_all_at(bytes, offset)
        });
        rest.unwrap();
        assert_eq!(written, len - 1004);
        let mut expected = b"data".to_vec();
        expected.resize(len as usize, 0);
        assert!(std::fs::read(&path).unwrap() == expected);
    }
}
