//! Cold reads: pages that are in neither the node cache nor the operating system's page cache.
//!
//! A thread that serves many connections must not wait for the disk, so it can make cold reads fail
//! (`without_disk_waits`) and pass the work to another thread. Code that reads many pages watches
//! `cold_reads`, and prefetches only once that count rises. Warm reads therefore pay nothing for
//! read-ahead.

use super::node::Node;
use super::page::PAGE_BYTES;
use super::pager::Pager;
use super::view::View;
use crate::io::{CachedRead, File};
use crate::types::StorageError;
use std::cell::Cell;
use std::ops::Range;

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
    let (before, _restore) = (cold_reads(), Restore(MAY_WAIT.replace(false)));
    Some(read()).filter(|_| cold_reads() == before)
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

impl Pager {
    /// Prefetches those `children` of an inner node that are not in memory, with one hint for each
    /// run of adjacent pages.
    pub(super) fn prefetch_children(&self, node: &Node, children: Range<usize>) {
        let hint = |pages: Range<u64>| {
            if !pages.is_empty() {
                let bytes = |pages: u64| pages.saturating_mul(PAGE_BYTES as u64);
                self.file.prefetch(bytes(pages.start), bytes(pages.end - pages.start));
            }
        };
        let mut run = 0..0;
        for i in children.start..children.end.min(node.body.len()) {
            let at = node.body.record(i).page;
            if node.child_in_memory(i).is_some() || self.cache.get(&at).is_some() {
                continue;
            }
            if at.page != run.end {
                hint(std::mem::replace(&mut run, at.page..at.page));
            }
            run.end = at.page.saturating_add(u64::from(at.pages));
        }
        hint(run);
    }
}

impl View {
    /// Starts reading the leaf that would hold `key`, without waiting for the read. Errors are
    /// ignored here, because a later lookup of the key reports them.
    pub fn prefetch(&self, key: &[u8]) {
        let mut node = self.root_node().ok().flatten();
        while let Some(inner) = node.filter(|node| !node.is_leaf()) {
            let i = inner.body.child_for(key);
            if inner.level == 1 {
                return self.pager().prefetch_children(&inner, i..i + 1);
            }
            node = self.pager().child(&inner, i).ok();
        }
    }
}
