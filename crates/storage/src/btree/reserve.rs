//! Reserves disk space before pages are written, because a write that fails on a full disk cannot
//! be retried.
//!
//! The caller lists the extents (runs of pages) that it will write. The allocator forecasts where
//! they will go, and the file is extended to cover them with `fallocate`, which can fail
//! harmlessly. The file may therefore be a few pages longer than the length that the allocator has
//! recorded.
//!
//! Free pages inside the file need space too if a copy of the file shares their blocks, as after
//! `cp` on XFS. They are unshared before they are written, which can also fail harmlessly.
//!
//! The *reserve file* is a separate file next to the store. It has no contents, and only holds disk
//! space so that other programs cannot take it. It is shrunk when a checkpoint finds no other
//! space.

use super::allocator::chunk_pages;
use super::catalogue::TreeKind;
use super::inline;
use super::meta::META_PAGES;
use super::node::{Child, Node};
use super::page::PAGE_BYTES;
use super::store::{Reserved, Store, read_metas, unsynced_marker_path};
use super::view::View;
use crate::io::{Disk, File, OpenMode};
use crate::types::{GroupId, StorageError};
use std::ops::Range;
use std::path::{Path, PathBuf};

const PAGE: u64 = PAGE_BYTES as u64;
/// Maximum number of pages that a B-tree node takes, unless it holds an oversized entry.
const NODE_PAGES: u32 = 2;
/// Average number of entries in a node of the catalogue tree. The estimate is low on purpose, so
/// that enough disk space is reserved for that tree.
const CATALOGUE_ENTRIES_PER_NODE: u64 = 24;
/// Maximum number of catalogue nodes that one checkpoint rewrites in order to shrink the file. This
/// includes both the nodes that it moves away from the end of the file and their ancestors.
const CATALOGUE_NODES_MOVED: u64 = 272;
/// Number of extra B-tree nodes for which a bulk load reserves disk space. They cover the partly
/// filled nodes, one per tree level, that each loader holds in memory and writes when it finishes.
const LOADER_NODES: usize = 32;
/// With this much free space beyond its needs, a checkpoint leaves unsharing to its writes.
/// Unsharing in advance waits for the device, which delays the entries that are being applied.
const AMPLE_BYTES: u64 = 4 << 30;

/// Space inside the store file that can be reused for new pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reusable {
    /// Bytes that are free now.
    pub free_bytes: u64,
    /// Bytes that become free with the next checkpoint, even an empty one.
    pub releasable_bytes: u64,
}

impl Store {
    /// Reserves disk space for a checkpoint of `trees` and of the metadata of `groups` groups.
    /// Returns the number of bytes that could not be reserved. The checkpoint may begin if that is
    /// 0.
    ///
    /// Set `is_short` if the disk is short of space. Even short runs of free pages are then reused
    /// before the file is extended.
    pub fn reserve_checkpoint(
        &self,
        trees: &[(GroupId, TreeKind, View)],
        groups: usize,
        is_short: bool,
    ) -> Result<u64, StorageError> {
        let mut extents = Vec::new();
        let mut changed = groups as u64;
        let format = self.format();
        for (group, _, view) in trees {
            if let Some(Child::Mem(root)) = &view.root().child {
                if inline::entries_of(*group, view.root(), format).is_none() {
                    dirty_extents(root, &mut extents);
                }
                changed += 1;
            }
        }

        // Each changed entry rewrites a path of the catalogue, but no checkpoint writes more than
        // all of its nodes.
        let catalogue = self.0.state().catalogue.root.clone();
        let all = (catalogue.entries + changed) / CATALOGUE_ENTRIES_PER_NODE + 3;
        let touched = changed * (u64::from(catalogue.level) + 2) + CATALOGUE_NODES_MOVED;
        extents.extend((0..all.min(touched)).map(|_| NODE_PAGES));

        // Also reserve space for rewriting the whole free-space map: all its chunks, and the index
        // that lists them.
        let new_pages: u64 = extents.iter().map(|pages| u64::from(*pages)).sum();
        let pages = self.sizes().file_bytes / PAGE + new_pages;
        let chunks = pages / chunk_pages() + 2;
        extents.extend((0..chunks).map(|_| 1));
        extents.push(1 + (chunks / 128) as u32);

        self.0.space().set_tight(is_short);
        match self.reserve_meta_pages() {
            0 => self.reserve_extents(extents),
            missing => Ok(missing),
        }
    }

    /// Reserves disk space for the extents that a checkpoint or a spill will write, given by their
    /// lengths in pages. Returns the number of bytes that could not be reserved.
    pub(super) fn reserve_extents(&self, extents: Vec<u32>) -> Result<u64, StorageError> {
        let mut reserved = self.0.reserved();
        reserved.checkpoint = extents;
        let missing = self.extend_for(&reserved)?;
        if missing > 0 {
            reserved.checkpoint = Vec::new();
        }
        Ok(missing)
    }

    /// Reserves the disk space that bulk loaders need to add entries with the given key and value
    /// lengths, and to finish their trees afterwards. Returns the number of bytes that could not be
    /// reserved. The reservation lasts until the next call of this method or of `end_load`.
    pub fn reserve_load(
        &self,
        lengths: impl Iterator<Item = (usize, usize)>,
    ) -> Result<u64, StorageError> {
        let mut extents = Vec::new();
        let mut small_bytes = 0;
        // A key counts twice, because a parent node may need all of it as a separator.
        for bytes in lengths.map(|(key, value)| 2 * key + value + 64) {
            if bytes > PAGE_BYTES / 2 {
                // A large entry may need a leaf of its own. Reserve that leaf, plus one page for
                // rounding in the parent node.
                extents.push(bytes.div_ceil(PAGE_BYTES) as u32 + 1);
            } else {
                small_bytes += bytes;
            }
        }
        extents.extend((0..small_bytes / PAGE_BYTES + LOADER_NODES).map(|_| NODE_PAGES));

        let mut reserved = self.0.reserved();
        let before = std::mem::replace(&mut reserved.load, extents);
        // Reuse the pages of aborted loads, because an idle member takes no checkpoint that would. A
        // running checkpoint, however, must allocate where its forecast said.
        let mut position = None;
        if reserved.checkpoint.is_empty() {
            position = Some(self.0.space().rewind_to_discarded());
        }

        let missing = self.extend_for(&reserved)?;
        if missing > 0 {
            // The new reservation failed. Restore the previous one, since other loaders may still
            // need it to finish.
            reserved.load = before;
            if let Some(page) = position {
                self.0.space().resume_at(page);
            }
        }
        Ok(missing)
    }

    /// Releases the disk space reservation for bulk loaders. Call this when no loader is left.
    pub fn end_load(&self) {
        self.0.reserved().load = Vec::new();
    }

    fn extend_for(&self, reserved: &Reserved) -> Result<u64, StorageError> {
        let file = &*self.pager().file;
        if reserved.is_file_deleted {
            return file.len();
        }

        // If space is missing, try once more with short runs of free pages reused too.
        loop {
            let mut space = self.0.space();
            space.ensure_read(self.pager())?;
            let (pages, reused) =
                space.forecast(reserved.checkpoint.iter().chain(&reserved.load).copied());
            drop(space);
            let missing =
                self.unshare_free_pages(reused) + extend(&*self.0.disk, file, pages * PAGE)?;
            if missing == 0 || self.0.space().set_tight(true) {
                return Ok(missing);
            }
        }
    }

    /// Unshares those of `pages` that may be allocated next. Returns the bytes that did not fit.
    fn unshare_free_pages(&self, pages: Range<u64>) -> u64 {
        let file = &self.pager().file;
        let span = pages.start * PAGE..pages.end * PAGE;
        if self.free_bytes().unwrap_or(u64::MAX) > AMPLE_BYTES + (span.end - span.start) {
            return 0;
        }

        let mut missing = 0;
        for shared in file.shared_ranges(span) {
            let runs = self.0.space().usable_runs(shared.start / PAGE..shared.end.div_ceil(PAGE));
            for run in runs {
                if missing > 0 || !file.unshare(run.start * PAGE..run.end * PAGE) {
                    missing += (run.end - run.start) * PAGE;
                }
            }
        }
        missing
    }

    /// Reserves the disk space to overwrite a meta page, as even an empty checkpoint does. Returns
    /// the number of bytes that could not be reserved.
    pub fn reserve_meta_pages(&self) -> u64 {
        let bytes = META_PAGES * PAGE;
        if self.pager().file.unshare(0..bytes) { 0 } else { bytes }
    }

    /// Returns how much space inside the store file can be reused.
    pub fn reusable(&self) -> Reusable {
        let oldest = self.0.epochs.oldest();
        let stored_pages = self.0.state().meta.used;
        let space = self.0.space();

        // If the free-space map has not been read yet, use an estimate: every page that the newest
        // checkpoint does not use counts as free. That is too high if the previous checkpoint still
        // uses some of those pages.
        let unread = (space.pages().saturating_sub(stored_pages), 0);
        let (free, releasable) = space.reusable(oldest).unwrap_or(unread);

        let beyond = self.pager().file.len().unwrap_or(0).saturating_sub(space.pages() * PAGE);
        Reusable { free_bytes: free * PAGE + beyond, releasable_bytes: releasable * PAGE }
    }

    /// Resizes the reserve file, which sets disk space aside for checkpoints, to `bytes` if the
    /// disk has space. Returns the resulting length.
    pub fn resize_reserve_file(&self, bytes: u64) -> Result<u64, StorageError> {
        let disk = &*self.0.disk;
        let path = reserve_path(self.path());
        let mode = if disk.exists(&path)? { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        let file = match disk.open(&path, mode) {
            Err(error) if error.is_no_space() => return Ok(0),
            file => file?,
        };

        if file.len()? > bytes {
            file.set_len(bytes)?;
            // Sync the truncation, because some file systems make the freed blocks available only
            // after a journal commit.
            file.sync_data()?;
        } else {
            extend(disk, &*file, bytes)?;
        }
        file.len()
    }

    /// Returns the length of the reserve file, which sets disk space aside for checkpoints, or 0 if
    /// there is none.
    pub fn reserve_file_bytes(&self) -> u64 {
        let file = self.0.disk.open(&reserve_path(self.path()), OpenMode::Read);
        file.and_then(|file| file.len()).unwrap_or(0)
    }

    /// Frees the disk space that the closed store at `path` does not need. Deletes the reserve
    /// file, which only sets space aside, and truncates the store file after the last page that one
    /// of its two checkpoints uses.
    pub fn release_unused_space(disk: &dyn Disk, path: &Path) -> Result<(), StorageError> {
        let reserve = reserve_path(path);
        if disk.exists(&reserve)? {
            disk.unlink(&reserve)?;
            disk.sync_dir(directory(path))?;
        }

        let file = disk.open(path, OpenMode::ReadWrite)?;
        let (newest, older) = read_metas(&*file, file.len()? / PAGE)?;
        // Truncation must keep the pages of both the newest and the previous checkpoint. So do not
        // truncate unless the meta pages of both are readable and known to be durable.
        let Some(older) = older else { return Ok(()) };
        let bytes = newest.high.max(older.high) * PAGE;
        if !disk.exists(&unsynced_marker_path(path))? && bytes < file.len()? {
            file.sync_data()?;
            file.set_len(bytes)?;
            file.sync_data()?;
        }
        Ok(())
    }
}

fn reserve_path(store: &Path) -> PathBuf {
    store.with_file_name("reserve")
}

fn directory(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new("."))
}

/// Extends `file` to at least `bytes`, with its blocks allocated. Returns the number of bytes that
/// could not be allocated.
pub(super) fn extend(disk: &dyn Disk, file: &dyn File, bytes: u64) -> Result<u64, StorageError> {
    let len = file.len()?;
    if bytes <= len {
        return Ok(0);
    }
    let more = bytes - len;

    // Check the free space first. A fallocate that fails keeps the blocks that it got, so the disk
    // would be full until the file is truncated again. If the free space is reported as zero, try
    // anyway: the disk is already full, and the call may succeed with the blocks that the file
    // system reserves for root.
    let free = disk.free_bytes(directory(file.path())).unwrap_or(u64::MAX);
    if (1..more).contains(&free) {
        return Ok(more - free);
    }

    match file.allocate_range(len, more) {
        Err(error) if error.is_no_space() => {
            if file.len()? > len {
                file.set_len(len)?;
            }
            Ok(more)
        }
        done => done.map(|()| 0),
    }
}

/// Collects the sizes in pages of the dirty nodes in this subtree, in the order in which a
/// checkpoint writes them.
fn dirty_extents(node: &Node, extents: &mut Vec<u32>) {
    if node.written().is_none() {
        node.children.iter().flatten().for_each(|child| dirty_extents(child, extents));
        extents.push(node.body.pages());
    }
}
