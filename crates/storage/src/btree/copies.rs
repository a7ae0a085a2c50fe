//! Second copies of the *essential* pages: those of the catalogue, and of one tree that the caller
//! names. A member needs these pages to start and to find its peers, so it cannot ask a peer to
//! repair them.
//!
//! The copies are in the file `<store>.copies`, which is nothing but page images in any order. A
//! node's header has its page and checkpoint numbers, and its parent has its checksum, so the file
//! needs no index or checksum of its own. A copy that is stale, torn or from another store matches
//! no reference, and is ignored. The store is valid without the file.
//!
//! Each checkpoint copies its new essential pages before it writes its meta page. It overwrites only
//! copies that the newest durable checkpoint does not need.

use super::catalogue::{self, TreeKind};
use super::copies_file::{FILE_BYTES_MAX, Images, PAGE, path_for};
use super::node::Root;
use super::page::{PAGE_BYTES, PageRef};
use super::pager::{Pager, unless_damaged};
use super::reserve::extend;
use super::store::{Copies, Store, StoreInner};
use crate::io::reread::Source;
use crate::io::{File, OpenMode};
use crate::types::{GroupId, StorageError};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Calls `visit` for each node of the trees with these `roots`, before reading its children.
fn for_each_node(
    pager: &Pager,
    roots: [Option<Root>; 2],
    mut visit: impl FnMut(PageRef) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut stack: Vec<(PageRef, u8)> =
        roots.iter().flatten().filter_map(Root::page_and_level).collect();
    while let Some((at, level)) = stack.pop() {
        visit(at)?;
        if level > 0
            && let Some(node) = unless_damaged(pager.load_once(&at, level))?
        {
            stack.extend((0..node.body.len()).map(|i| (node.body.record(i).page, level - 1)));
        }
    }
    Ok(())
}

impl Copies {
    /// Writes second copies of the pages that a member needs to start from a new checkpoint.
    /// `roots` are that checkpoint's roots of the catalogue and of `self.tree`.
    pub fn update(
        &mut self,
        store: &StoreInner,
        roots: [Option<Root>; 2],
    ) -> Result<(), StorageError> {
        let mut needed = Vec::new();
        for_each_node(&store.pager, roots, |at| {
            needed.push(at);
            Ok(())
        })?;
        self.add(store, &needed)?;

        // Forget the other copies, so that the next checkpoint may overwrite them.
        self.offsets = needed.iter().filter_map(|at| Some((*at, *self.offsets.get(at)?))).collect();
        Ok(())
    }

    fn open(&mut self, store: &StoreInner) -> Result<Option<Arc<dyn File>>, StorageError> {
        if self.file.is_none() {
            let path = path_for(store.pager.file.path());
            let exists = store.disk.exists(&path)?;
            let mode = if exists { OpenMode::ReadWrite } else { OpenMode::CreateNew };
            let file = match store.disk.open(&path, mode) {
                Err(error) if error.is_no_space() => return Ok(None),
                file => file?,
            };

            // A killed process may have left the file or its last writes only in the page cache.
            file.sync_data()?;
            store.disk.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
            self.file = Some(file);
        }
        Ok(self.file.clone())
    }

    /// Durably writes a second copy of each of `pages` that has none yet. If the disk is too full,
    /// the copying is left to a later checkpoint.
    fn add(&mut self, store: &StoreInner, pages: &[PageRef]) -> Result<(), StorageError> {
        let mut taken: Vec<(u64, u64)> =
            self.offsets.iter().map(|(at, offset)| (*offset, u64::from(at.pages) * PAGE)).collect();
        taken.sort_unstable();
        let mut taken = taken.into_iter().peekable();

        // Place each new copy in the next gap that fits it, between the copies that are still needed.
        let mut end = 0;
        let mut writes = Vec::new();
        for at in pages.iter().filter(|at| !self.offsets.contains_key(at)) {
            let Some(image) = unless_damaged(store.pager.read_extent(at))? else { continue };
            let length = image.len() as u64;
            while let Some((start, bytes)) = taken.next_if(|(start, _)| *start < end + length) {
                end = end.max(start + bytes);
            }
            writes.push((*at, end, image));
            end += length;
        }

        if writes.is_empty() || end > FILE_BYTES_MAX {
            return Ok(());
        }
        let Some(file) = self.open(store)? else { return Ok(()) };
        if extend(&*store.disk, &*file, end)? > 0 || !file.unshare(0..end) {
            probe("repair/second-copies-lack-space");
            return Ok(());
        }

        for (at, offset, image) in writes {
            debug_assert!(
                self.offsets.iter().all(|(other, start)| offset + image.len() as u64 <= *start
                    || start + u64::from(other.pages) * PAGE <= offset),
                "a copy that is still needed is overwritten"
            );
            file.write_at(&[&image], offset)?;
            self.offsets.insert(at, offset);
        }
        file.sync_data()
    }
}

impl Store {
    /// From now on, keeps a second copy of each page of the catalogue (the store's list of trees)
    /// and of the tree (`group`, `kind`). Also compares those pages with any existing copies, and
    /// repairs whichever side is damaged. Returns whether it found damage.
    pub fn keep_copies(&self, group: GroupId, kind: TreeKind) -> Result<bool, StorageError> {
        *self.0.copies() =
            Some(Copies { tree: (group, kind), file: None, offsets: BTreeMap::new() });
        self.compare_copies()
    }

    /// Reads each page that has a second copy, and that copy, from the disk. If one of the two is
    /// damaged, rewrites it from the other. Returns whether it found any damage.
    ///
    /// If the disk has no space to rewrite a page, reads fall back on the copies until the next call.
    pub(super) fn compare_copies(&self) -> Result<bool, StorageError> {
        let mut copies = self.0.copies();
        let Some(copies) = copies.as_mut() else { return Ok(false) };

        // End any fallback on the copies, which would hide a damaged original.
        self.pager().read_copies_from(None);
        if !self.0.disk.exists(&path_for(self.path()))? {
            copies.file = None;
        }
        let Some(file) = copies.open(&self.0)? else { return Ok(false) };
        let pager = self.pager();
        let images = Images::read(&*file)?;

        let state = self.0.state();
        let roots = [
            Some(catalogue::root_of(&state.meta)),
            state.catalogue.trees.get(&copies.tree).cloned(),
        ];
        drop(state);

        let mut needed = Vec::new();
        let mut was_damaged = false;
        let mut needs_copies = false;
        for_each_node(pager, roots, |at| {
            needed.push(at);
            let Some((offset, image)) = images.find(&at) else {
                if copies.offsets.remove(&at).is_some() {
                    probe("repair/second-copy-damaged");
                    was_damaged = true;
                }
                return Ok(());
            };

            copies.offsets.insert(at, offset);
            if pager.is_damaged(&at)? {
                probe("repair/essential-page-rewritten");
                let is_rewritten = self.rewrite(&at, &image)?;
                was_damaged |= is_rewritten;
                needs_copies |= !is_rewritten;
            }
            Ok(())
        })?;

        pager.read_copies_from(needs_copies.then_some(images));
        copies.add(&self.0, &needed)?;
        Ok(was_damaged)
    }

    /// Rewrites the damaged page at `at` from its second copy in `<store>.copies`. Returns false if
    /// the page has no intact copy.
    pub(super) fn rewrite_from_copy(&self, at: &PageRef) -> Result<bool, StorageError> {
        let copies = self.0.copies();
        let place = copies.as_ref().and_then(|it| it.file.as_ref().zip(it.offsets.get(at)));
        let Some((file, &offset)) = place else { return Ok(false) };

        probe("repair/page-taken-from-second-copy");
        let mut image = vec![0; at.pages as usize * PAGE_BYTES];
        Source::Cache.read_around_errors(&**file, &mut image, offset)?;
        self.rewrite(at, &image)
    }
}
