//! Two ways in which a `MemDisk` has less space than it seems to: blocks that are shared with a
//! copy, and a quota.

use super::image::PAGE_BYTES;
use super::{FaultKind, Inode, MemDisk, State};
use std::io;
use std::ops::Range;
use std::path::Path;

const BLOCK: u64 = PAGE_BYTES as u64;

fn blocks(range: &Range<u64>) -> Range<u64> {
    if range.is_empty() { 0..0 } else { range.start / BLOCK..range.end.div_ceil(BLOCK) }
}

impl Inode {
    pub(super) fn shared_ranges(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let part = |block: &u64| range.start.max(block * BLOCK)..range.end.min((block + 1) * BLOCK);
        self.shared.range(blocks(range)).map(part).collect()
    }
}

impl State {
    /// Gives a file its own blocks for `range`. Returns false if they do not fit.
    pub(super) fn unshare(&mut self, id: u64, range: &Range<u64>) -> bool {
        let blocks = blocks(range);
        let bytes = self.inodes[&id].shared.range(blocks.clone()).count() as u64 * BLOCK;
        if bytes > 0 {
            if !self.has_space(bytes) {
                return false;
            }
            self.copy_bytes += bytes;
            self.inodes
                .entry(id)
                .and_modify(|inode| inode.shared.retain(|at| !blocks.contains(at)));
        }
        true
    }

    /// Leaves a file's shared blocks beyond `len` to the copy. Cutting them off frees no space.
    pub(super) fn truncate_shared(&mut self, id: u64, len: u64) {
        let inode = self.inodes.get_mut(&id).expect("the file exists");
        self.copy_bytes += inode.shared.split_off(&len.div_ceil(BLOCK)).len() as u64 * BLOCK;
    }

    /// Returns the error of an operation that exceeds the capacity.
    pub(super) fn full_error(&self) -> io::Error {
        if self.is_quota { rustix::io::Errno::DQUOT.into() } else { FaultKind::NoSpace.error() }
    }
}

impl MemDisk {
    /// Simulates `cp -r` of `path` on XFS. The copy takes no space, but the next write to each
    /// block of the original does.
    pub fn share_blocks(&self, path: impl AsRef<Path>) {
        let State { names, inodes, .. } = &mut *self.state();
        for (_, id) in names.iter().filter(|(name, _)| name.starts_with(&path)) {
            inodes
                .entry(*id)
                .and_modify(|inode| inode.shared.extend(blocks(&(0..inode.live.len()))));
        }
    }

    /// Simulates deleting the copies that `share_blocks` made.
    pub fn delete_copies(&self) {
        let mut state = self.state();
        state.copy_bytes = 0;
        state.inodes.values_mut().for_each(|inode| inode.shared.clear());
    }

    /// Like `set_capacity`, but as a user's quota: `free_bytes` does not show the limit, and
    /// exceeding it gives EDQUOT.
    pub fn set_quota(&self, bytes: u64) {
        let mut state = self.state();
        state.capacity = Some(bytes);
        state.is_quota = true;
    }
}
