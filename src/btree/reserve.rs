//! Reserves disk space before pages are written, because a write that fails cannot be retried.
//!
//! The caller names the extents that it will write. The allocator forecasts where they will go, and the file is
//! extended to cover them with `fallocate`, which can fail without harm. So the file may be a few pages longer than
//! the allocator knows.
//!
//! The *reserve file* beside the store holds space that another program cannot take. It has no contents, and shrinks
//! when a checkpoint finds no other room.

use super::allocator::CHUNK_PAGES;
use super::node::{Child, Node};
use super::page::PAGE_BYTES;
use super::store::{Store, StoreInner, doubt_path, read_metas};
use super::tree::{TreeKind, View};
use crate::io::{Disk, File, OpenMode};
use crate::types::{GroupId, StorageError};
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

const PAGE: u64 = PAGE_BYTES as u64;
/// A node with small entries takes at most this many pages.
const NODE_PAGES: u32 = 2;
/// Fewer entries than a node of the catalogue holds on average.
const CATALOGUE_ENTRIES_PER_NODE: u64 = 48;
/// Catalogue nodes that one checkpoint may move out of the file's tail, and the paths to them.
const CATALOGUE_NODES_MOVED: u64 = 272;
/// Nodes that a bulk loader holds in memory, one per level, and those of the trees that it finishes.
const LOADER_NODES: usize = 32;

/// The extents, in pages, for which space is reserved.
#[derive(Debug, Default)]
pub(super) struct Reserved {
    pub checkpoint: Vec<u32>,
    pub load: Vec<u32>,
}

/// Space inside the file that can take new pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reusable {
    /// Free now.
    pub free_bytes: u64,
    /// Free after the next checkpoint, which may be an empty one.
    pub releasable_bytes: u64,
}

impl StoreInner {
    /// Lock it before `space`.
    pub fn reserved(&self) -> MutexGuard<'_, Reserved> {
        self.reserved.lock().expect("no holder panics")
    }
}

impl Store {
    /// Reserves space for a checkpoint of `trees` that lists `groups` groups. Returns the bytes that are missing: 0
    /// if the checkpoint may begin. With `is_short` it fills every hole before it extends the file.
    pub fn reserve_checkpoint(
        &self,
        trees: &[(GroupId, TreeKind, View)],
        groups: usize,
        is_short: bool,
    ) -> Result<u64, StorageError> {
        let (mut extents, mut changed) = (Vec::new(), groups as u64);
        for (_, _, view) in trees {
            if let Some(Child::Mem(root)) = &view.root().child {
                dirty_extents(root, &mut extents);
                changed += 1;
            }
        }
        let catalogue = self.0.state().catalogue.root.clone();
        let all = (catalogue.entries + changed) / CATALOGUE_ENTRIES_PER_NODE + 3;
        let touched = changed * (u64::from(catalogue.level) + 2) + CATALOGUE_NODES_MOVED;
        extents.extend((0..all.min(touched)).map(|_| NODE_PAGES));
        // The free-space map: every chunk, and their index.
        let pages =
            self.sizes().file_bytes / PAGE + extents.iter().map(|it| u64::from(*it)).sum::<u64>();
        let chunks = pages / CHUNK_PAGES + 2;
        extents.extend((0..chunks).map(|_| 1));
        extents.push(1 + (chunks / 128) as u32);

        let mut reserved = self.0.reserved();
        reserved.checkpoint = extents;
        self.0.space().set_tight(is_short);
        let missing = self.extend_for(&reserved)?;
        if missing > 0 {
            reserved.checkpoint = Vec::new();
        }
        Ok(missing)
    }

    /// Reserves space for bulk loaders to take entries of these sizes and to finish their trees. Returns the bytes
    /// that are missing. The reservation lasts until the next one, or until `end_load`.
    pub fn reserve_load(&self, sizes: impl Iterator<Item = usize>) -> Result<u64, StorageError> {
        let (mut extents, mut small_bytes) = (Vec::new(), 0);
        for bytes in sizes.map(|bytes| bytes + 64) {
            if bytes > PAGE_BYTES / 2 {
                // Its own leaf, and its key in a node above.
                extents.push(bytes.div_ceil(PAGE_BYTES) as u32 + 1);
            } else {
                small_bytes += bytes;
            }
        }
        extents.extend((0..small_bytes / PAGE_BYTES + LOADER_NODES).map(|_| NODE_PAGES));
        let mut reserved = self.0.reserved();
        let before = std::mem::replace(&mut reserved.load, extents);
        let missing = self.extend_for(&reserved)?;
        if missing > 0 {
            // Other loaders may still finish.
            reserved.load = before;
        }
        Ok(missing)
    }

    /// No bulk loader is left.
    pub fn end_load(&self) {
        self.0.reserved().load = Vec::new();
    }

    fn extend_for(&self, reserved: &Reserved) -> Result<u64, StorageError> {
        let file = &*self.pager().file;
        loop {
            let mut space = self.0.space();
            space.ensure_read(self.pager())?;
            let pages = space.forecast(reserved.checkpoint.iter().chain(&reserved.load).copied());
            drop(space);
            let missing = extend(&*self.0.disk, file, pages * PAGE)?;
            if missing == 0 || self.0.space().set_tight(true) {
                return Ok(missing);
            }
        }
    }

    pub fn reusable(&self) -> Reusable {
        let (oldest, stored_pages) = (self.0.epochs.oldest(), self.0.state().meta.used);
        let space = self.0.space();
        // Until the map is read, the pages that only the older checkpoint uses count as free.
        let unread = (space.pages().saturating_sub(stored_pages), 0);
        let (free, releasable) = space.reusable(oldest).unwrap_or(unread);
        let beyond = self.pager().file.len().unwrap_or(0).saturating_sub(space.pages() * PAGE);
        Reusable { free_bytes: free * PAGE + beyond, releasable_bytes: releasable * PAGE }
    }

    /// Gives the reserve file this length if the disk has room. Returns the length that it has afterwards.
    pub fn resize_reserve_file(&self, bytes: u64) -> Result<u64, StorageError> {
        let (disk, path) = (&*self.0.disk, reserve_path(self.path()));
        let mode = if disk.exists(&path)? { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        let file = match disk.open(&path, mode) {
            Err(error) if error.is_no_space() => return Ok(0),
            file => file?,
        };
        if file.len()? > bytes {
            file.set_len(bytes)?;
            // Some file systems hand out freed blocks only after their journal is committed.
            file.sync_data()?;
        } else {
            extend(disk, &*file, bytes)?;
        }
        file.len()
    }

    /// The length of the reserve file; 0 if there is none.
    pub fn reserve_file_bytes(&self) -> u64 {
        let file = self.0.disk.open(&reserve_path(self.path()), OpenMode::Read);
        file.and_then(|file| file.len()).unwrap_or(0)
    }

    /// Gives the disk back what the closed store at `path` can do without: the reserve file, and the pages after the
    /// last one that a checkpoint uses.
    pub fn release_unused_space(disk: &dyn Disk, path: &Path) -> Result<(), StorageError> {
        let reserve = reserve_path(path);
        if disk.exists(&reserve)? {
            disk.unlink(&reserve)?;
            disk.sync_dir(directory(path))?;
        }
        let file = disk.open(path, OpenMode::ReadWrite)?;
        let (newest, older) = read_metas(&*file, file.len()? / PAGE)?;
        // If a meta page is unreadable, or may not be durable, it is not known which pages are in use.
        let Some(older) = older else { return Ok(()) };
        let bytes = newest.high.max(older.high) * PAGE;
        if !disk.exists(&doubt_path(path))? && bytes < file.len()? {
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

/// Makes `file` at least `bytes` long, with its blocks allocated. Returns the bytes that are missing.
fn extend(disk: &dyn Disk, file: &dyn File, bytes: u64) -> Result<u64, StorageError> {
    let len = file.len()?;
    let Some(more) = bytes.checked_sub(len).filter(|more| *more > 0) else { return Ok(0) };
    // Asked first, because a failing fallocate takes all that is free until it is undone. With nothing free that does
    // no harm, and it may succeed: the blocks that a file system reserves for root are not counted as free.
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

/// The sizes of the dirty nodes from `node` down, in the order in which a checkpoint writes them.
fn dirty_extents(node: &Node, extents: &mut Vec<u32>) {
    if node.written().is_none() {
        node.kids.iter().flatten().for_each(|kid| dirty_extents(kid, extents));
        extents.push(node.body.pages());
    }
}
