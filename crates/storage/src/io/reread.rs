//! Reads that verify the device, retry a failed read, or skip unreadable sectors. Unlike a write, a
//! failed read can safely be repeated.
//!
//! Every retry bypasses the page cache, through which one bad sector makes its neighbours
//! unreadable too.

use super::os_disk::MEDIUM_ERRORS;
use super::{File, SECTOR_BYTES};
use crate::types::StorageError;
use quorate_raft::probes::probe;
use rustix::io::Errno;
use std::ops::Range;

/// Size of a physical sector on most drives, which fails as a whole.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// Number of unreadable sectors after which a read skips whole blocks instead of single sectors.
const SINGLE_SECTORS_MAX: usize = 64;
/// Maximum number of sectors and blocks that one read skips, which covers 1 MiB. With more, the
/// whole device has probably failed, and each further attempt may take seconds.
const UNREADABLE_MAX: usize = SINGLE_SECTORS_MAX + 256;

/// Returns whether `error` is what a read of an unreadable sector reports.
pub(crate) fn is_medium_error(error: &StorageError) -> bool {
    let StorageError::Io { op: "read", source, .. } = error else { return false };
    Errno::from_io_error(source).is_some_and(|errno| MEDIUM_ERRORS.contains(&errno))
}

/// Which copy of a file's contents a read asks for first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The page cache, if it has the data.
    Cache,
    /// The device, in order to find damage that the page cache hides.
    Device,
}

impl Source {
    pub fn read(self, file: &dyn File, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
        match self {
            Source::Cache => file.read_exact_at(buf, offset),
            Source::Device => file.read_direct(buf, offset),
        }
    }

    /// Fills `buf`, and tries a second time if the medium reports an error.
    pub fn read_twice(
        self,
        file: &dyn File,
        buf: &mut [u8],
        offset: u64,
    ) -> Result<(), StorageError> {
        match self.read(file, buf, offset) {
            Err(error) if is_medium_error(&error) => retry(file, buf, offset),
            result => result,
        }
    }

    /// Fills `buf`, with zeros in place of unreadable sectors. Returns the file offsets of those
    /// sectors, in ascending order. `offset` must be the start of a sector.
    pub fn read_around_errors(
        self,
        file: &dyn File,
        buf: &mut [u8],
        offset: u64,
    ) -> Result<Vec<Range<u64>>, StorageError> {
        let mut unreadable = Vec::new();
        match self.read(file, buf, offset) {
            Err(error) if is_medium_error(&error) => bisect(file, buf, offset, &mut unreadable)?,
            result => result?,
        }
        Ok(unreadable)
    }
}

fn retry(file: &dyn File, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
    file.read_direct(buf, offset)
}

fn bisect(
    file: &dyn File,
    buf: &mut [u8],
    offset: u64,
    unreadable: &mut Vec<Range<u64>>,
) -> Result<(), StorageError> {
    match retry(file, buf, offset) {
        Err(error) if is_medium_error(&error) && unreadable.len() < UNREADABLE_MAX => {}
        result => return result,
    }

    let unit = if unreadable.len() < SINGLE_SECTORS_MAX { SECTOR_BYTES } else { BLOCK_BYTES };
    let skip = (offset % unit as u64) as usize;
    let units = (skip + buf.len()).div_ceil(unit);
    if units <= 1 {
        return match retry(file, buf, offset) {
            Err(error) if is_medium_error(&error) => {
                probe("recovery/unreadable-sector-skipped");
                buf.fill(0);
                unreadable.push(offset..offset + buf.len() as u64);
                Ok(())
            }
            result => result,
        };
    }

    let middle = units / 2 * unit - skip;
    let (first, second) = buf.split_at_mut(middle);
    bisect(file, first, offset, unreadable)?;
    bisect(file, second, offset + middle as u64, unreadable)
}
