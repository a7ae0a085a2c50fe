//! Helpers that retry a failed read, or skip unreadable sectors. Unlike a write, a failed read can
//! safely be repeated.

use super::{File, SECTOR_BYTES};
use crate::types::StorageError;
use std::ops::Range;

const EIO: i32 = 5;
/// Maximum number of unreadable sectors that one call of `read_around_errors` skips. With more, the
/// whole device has probably failed, and each further attempt may take seconds.
const UNREADABLE_SECTORS_MAX: usize = 64;

/// Returns whether `error` is what a read of an unreadable sector reports.
pub(crate) fn is_medium_error(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { op: "read", source, .. } if source.raw_os_error() == Some(EIO))
}

/// Fills `buf`, and tries a second time if the medium reports an error.
pub(crate) fn read_twice(file: &dyn File, buf: &mut [u8], offset: u64) -> Result<(), StorageError> {
    match file.read_exact_at(buf, offset) {
        Err(error) if is_medium_error(&error) => file.read_exact_at(buf, offset),
        result => result,
    }
}

/// Fills `buf`, with zeros in place of unreadable sectors. Returns the file offsets of those
/// sectors. `offset` must be the start of a sector.
pub(crate) fn read_around_errors(
    file: &dyn File,
    buf: &mut [u8],
    offset: u64,
) -> Result<Vec<Range<u64>>, StorageError> {
    let mut unreadable = Vec::new();
    bisect(file, buf, offset, &mut unreadable)?;
    Ok(unreadable)
}

fn bisect(
    file: &dyn File,
    buf: &mut [u8],
    offset: u64,
    unreadable: &mut Vec<Range<u64>>,
) -> Result<(), StorageError> {
    let is_sector = buf.len() <= SECTOR_BYTES;
    let read =
        if is_sector { read_twice(file, buf, offset) } else { file.read_exact_at(buf, offset) };
    match read {
        Err(error) if is_medium_error(&error) && unreadable.len() < UNREADABLE_SECTORS_MAX => {}
        result => return result,
    }
    if is_sector {
        buf.fill(0);
        unreadable.push(offset..offset + buf.len() as u64);
        return Ok(());
    }
    let middle = buf.len().div_ceil(SECTOR_BYTES) / 2 * SECTOR_BYTES;
    let (first, second) = buf.split_at_mut(middle);
    bisect(file, first, offset, unreadable)?;
    bisect(file, second, offset + middle as u64, unreadable)
}
