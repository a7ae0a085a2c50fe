//! Damage to the second copy that a sole voter keeps of each log entry.

use quorate_engine::io::MemDisk;
use std::ops::Range;
use std::path::Path;

/// Zeroes the second copy of the intact entry at `data` in the WAL segment `path`, if there is one.
pub fn erase_second_copy(disk: &MemDisk, path: &Path, data: &Range<u64>) {
    let bytes = disk.contents(path).expect("the segment exists");
    let (front, rest) = bytes.split_at(data.end as usize);
    let entry = &front[data.start as usize..];

    if let Some(at) = rest.windows(entry.len()).rposition(|candidate| candidate == entry) {
        disk.overwrite(path, data.end + at as u64, &vec![0; entry.len()]);
    }
}
