//! Resolves page references to nodes, from the cache or by reading and validating the file.

use super::cache::Cache;
use super::cold;
use super::copies_file::Images;
use super::damage::DamageList;
use super::inline;
use super::node::{Child, Counters, Node, Root, Shape, make_mut};
use super::page::{LEVEL_MAX, PAGE_BYTES, PageRef, Slotted};
use crate::io::File;
use crate::io::operations::Operations;
use crate::io::reread::{Source, is_medium_error};
use crate::types::{Expected, StorageError};
use bytes::Bytes;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

#[derive(Debug)]
pub(super) struct Pager {
    pub file: Arc<dyn File>,
    pub operations: Arc<Operations>,
    pub cache: Cache,
    pub counters: Arc<Counters>,
    pub shape: Shape,
    /// Memory budget for all B-tree nodes, including dirty ones, in bytes.
    pub cache_bytes: AtomicUsize,
    /// Length of the file in pages. References beyond it are invalid.
    pub file_pages: AtomicU64,
    pub damage: DamageList,
    /// Second copies of the pages needed at startup, which reads fall back to if the original is
    /// damaged. Set by `Store::open_or_older`, and cleared when `Store::keep_copies` repairs the
    /// originals.
    pub fallback: Mutex<Option<Images>>,
}

/// Returns `None` if a read failed because a page is damaged.
pub(super) fn unless_damaged<T>(read: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match read {
        Err(error) if error.is_damaged_page() => Ok(None),
        read => read.map(Some),
    }
}

impl Pager {
    /// Returns the size limit of the node cache in bytes. It is the total memory budget minus the
    /// nodes that are not yet written. It is at least an eighth of the total, so that readers still
    /// have a cache when checkpoints lag behind.
    fn clean_limit(&self) -> usize {
        let dirty = self.counters.dirty_bytes.load(Ordering::Relaxed) as usize;
        let budget = self.cache_bytes.load(Ordering::Relaxed);
        budget.saturating_sub(dirty).max(budget / 8)
    }

    /// Evicts cached nodes until the cache is within its limit. The limit shrinks as more of the
    /// memory budget goes to nodes that are not yet written.
    pub fn enforce_cache_limit(&self) {
        self.cache.shrink(self.clean_limit());
    }

    pub fn cache_node(&self, at: PageRef, node: Arc<Node>) {
        debug_assert!(node.children.is_empty(), "a cached node holds no subtree");
        self.cache.insert(at, node, self.clean_limit());
    }

    /// Returns the node at `at`, which must be at `level`, and caches it.
    pub fn load(&self, at: &PageRef, level: u8) -> Result<Arc<Node>, StorageError> {
        if let Some(node) = self.cache.get(at)
            && node.level == level
        {
            return Ok(node);
        }

        let node = Arc::new(self.read(at, level)?);
        self.cache_node(*at, Arc::clone(&node));
        Ok(node)
    }

    /// Like `load`, but does not add the node to the cache. For scans that would only evict useful
    /// nodes.
    pub fn load_once(&self, at: &PageRef, level: u8) -> Result<Arc<Node>, StorageError> {
        match self.cache.get(at) {
            Some(node) if node.level == level => Ok(node),
            _ => Ok(Arc::new(self.read(at, level)?)),
        }
    }

    pub fn read(&self, at: &PageRef, level: u8) -> Result<Node, StorageError> {
        self.read_from(Source::Cache, at, level)
    }

    pub fn read_from(&self, source: Source, at: &PageRef, level: u8) -> Result<Node, StorageError> {
        if level > LEVEL_MAX {
            let found = format!("level {level}");
            return Err(self.corrupt(at.offset(), format!("at most {LEVEL_MAX}"), found));
        }

        let buf = self.read_extent_from(source, at)?;
        let body = Slotted::from_page(buf, level, at.page, at.checkpoint)
            .map_err(|(expected, found)| self.corrupt(at.offset(), expected, found))?;
        Ok(Node::clean(level, body, *at, &self.counters))
    }

    /// Reads an extent, after checking its bounds, and verifies its CRC against the reference.
    pub fn read_extent(&self, at: &PageRef) -> Result<Bytes, StorageError> {
        self.read_extent_from(Source::Cache, at)
    }

    /// Returns whether the extent is damaged on the device, whatever the page cache holds.
    pub fn is_damaged(&self, at: &PageRef) -> Result<bool, StorageError> {
        Ok(unless_damaged(self.read_extent_from(Source::Device, at))?.is_none())
    }

    pub fn read_extent_from(&self, source: Source, at: &PageRef) -> Result<Bytes, StorageError> {
        let pages = self.file_pages.load(Ordering::Acquire);
        let end = at.page.checked_add(u64::from(at.pages));
        if at.page < 2 || at.pages == 0 || end.is_none_or(|end| end > pages) {
            let found = format!("a reference to {} pages starting at page {}", at.pages, at.page);
            return Err(self.corrupt(at.offset(), format!("an extent below page {pages}"), found));
        }

        let mut buf = vec![0; at.pages as usize * PAGE_BYTES];
        let is_cached =
            source == Source::Cache && cold::read_cached(&*self.file, &mut buf, at.offset())?;
        let read = if is_cached {
            Ok(())
        } else {
            let _operation = self.operations.begin();
            source.read_twice(&*self.file, &mut buf, at.offset())
        };

        let found = match read.map(|()| crc32fast::hash(&buf)) {
            Ok(crc) if crc == at.crc => return Ok(Bytes::from(buf)),
            Ok(crc) => format!("checksum {crc:08x}"),
            Err(error) if is_medium_error(&error) => "an unreadable sector".to_owned(),
            Err(error) => return Err(error),
        };

        let fallback = self.fallback.lock().expect("no holder panics");
        if let Some((_, image)) = fallback.as_ref().and_then(|copies| copies.find(at)) {
            return Ok(image);
        }
        self.damage.add(*at);
        Err(StorageError::corrupt(
            self.file.path(),
            at.offset(),
            Expected::PageChecksum(at.crc),
            found,
        ))
    }

    pub fn read_copies_from(&self, copies: Option<Images>) {
        *self.fallback.lock().expect("no holder panics") = copies;
    }

    pub fn corrupt(&self, offset: u64, expected: String, found: String) -> StorageError {
        StorageError::corrupt(self.file.path(), offset, expected, found)
    }

    /// Returns the root node of a tree, or `None` if the tree is empty.
    pub fn root(&self, root: &Root) -> Result<Option<Arc<Node>>, StorageError> {
        match &root.child {
            None => Ok(None),
            Some(Child::Mem(node)) => Ok(Some(Arc::clone(node))),
            Some(Child::Inline(entries)) => Ok(Some(inline::node(entries, &self.counters).into())),
            Some(Child::Page(at)) => self.load(at, root.level).map(Some),
        }
    }

    /// Returns child `i` of an inner node.
    pub fn child(&self, node: &Node, i: usize) -> Result<Arc<Node>, StorageError> {
        assert!(node.level > 0, "a leaf has no children");
        match node.child_in_memory(i) {
            Some(child) => Ok(Arc::clone(child)),
            None => self.load(&node.body.record(i).page, node.level - 1),
        }
    }

    /// Returns how many bytes of leaves one scan may add to the node cache. The limit keeps a full
    /// scan from evicting other readers' nodes. A scan that is repeated adds this much each time,
    /// so its range can still become fully cached.
    pub fn walk_bytes(&self) -> usize {
        self.cache_bytes.load(Ordering::Relaxed) / 24
    }

    /// Returns child `i` of an inner node during a scan. A leaf that is read from the file is
    /// cached only while `bytes_left`, the scan's remaining cache allowance, is above zero.
    pub fn child_on_walk(
        &self,
        node: &Node,
        i: usize,
        bytes_left: &mut usize,
    ) -> Result<Arc<Node>, StorageError> {
        if node.level != 1 || node.child_in_memory(i).is_some() {
            return self.child(node, i);
        }

        let at = node.body.record(i).page;
        if let Some(leaf) = self.cache.get(&at).filter(|leaf| leaf.is_leaf()) {
            return Ok(leaf);
        }

        let leaf = Arc::new(self.read(&at, 0)?);
        if *bytes_left > 0 {
            *bytes_left = bytes_left.saturating_sub(leaf.bytes());
            self.cache_node(at, Arc::clone(&leaf));
        }
        Ok(leaf)
    }

    /// Makes the inner node `slot` modifiable, loads its child `i` into memory, and returns the
    /// node. The child is read first, so a read error leaves the node unchanged.
    pub fn parent_mut<'a>(
        &self,
        slot: &'a mut Arc<Node>,
        i: usize,
    ) -> Result<&'a mut Node, StorageError> {
        let loaded =
            if slot.child_in_memory(i).is_none() { Some(self.child(slot, i)?) } else { None };
        let node = make_mut(slot);
        if loaded.is_some() {
            node.children[i] = loaded;
        }
        Ok(node)
    }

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
