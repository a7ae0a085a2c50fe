//! Finds the blocks that a file shares with its copies on XFS, where `cp` copies no data.
//!
//! Unsharing a range without asking first is no substitute: on a full disk, that fails even for
//! blocks that are not shared.

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use std::fs::File;
use std::ops::Range;

const XFS_MAGIC: rustix::fs::FsWord = 0x5846_5342;
/// The opcode includes the size of `Map` without its extents.
const FS_IOC_FIEMAP: Opcode = opcode::read_write::<[u64; 4]>(b'f', 11);
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
const EXTENTS_PER_CALL: usize = 32;

/// The kernel's `struct fiemap`.
#[derive(Default)]
#[repr(C)]
struct Map {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    capacity: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL],
}

/// The kernel's `struct fiemap_extent`.
#[derive(Default)]
#[repr(C)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// Returns whether `file` is on XFS. Btrfs and ZFS share blocks too, but they never overwrite in
/// place, so unsharing would not help.
pub(super) fn can_unshare(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|status| status.f_type == XFS_MAGIC)
}

/// Returns the shared parts of `range`, in ascending order.
pub(super) fn shared_ranges(file: &File, mut range: Range<u64>) -> Vec<Range<u64>> {
    let mut shared = Vec::new();
    while !range.is_empty() {
        let (start, length) = (range.start, range.end - range.start);
        let mut map = Map { start, length, capacity: EXTENTS_PER_CALL as u32, ..Map::default() };
        // SAFETY: `Map` has the layout that the opcode expects, and the kernel writes at most
        // `capacity` extents.
        #[expect(unsafe_code, reason = "rustix has no wrapper for this ioctl")]
        let result = unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Map>::new(&mut map)) };
        let mapped = result.map_or(0, |()| map.mapped as usize);

        for extent in &map.extents[..mapped] {
            let end = range.end.min(extent.logical + extent.length);
            if extent.flags & FIEMAP_EXTENT_SHARED != 0 {
                shared.push(range.start.max(extent.logical)..end);
            }
            range.start = end;
        }
        if mapped < EXTENTS_PER_CALL {
            break;
        }
    }
    shared
}
