//! One tree in memory: the writer's handle and the readers' views of it.

use super::allocator::Loose;
use super::checkpoint::CheckpointDone;
use super::cursor::Cursor;
use super::epoch::Pin;
use super::lookup::{self, Finder, ValueMode};
use super::node::{Child, Item, Node, Root, make_mut};
use super::page::PAGE_BYTES;
use super::pager::Pager;
use super::store::Store;
use super::{delete, insert, pack, relocate};
use crate::types::{GroupId, StorageError};
use bytes::Bytes;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

/// Distinguishes the trees of one group. Higher layers define what the numbers mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TreeKind(pub u8);

/// The handle of a tree's only writer. A change is visible to views created after it, and durable
/// once such a view has been checkpointed.
///
/// After `remove` fails, the handle's counts may be wrong, so the caller must stop using it.
#[derive(Debug)]
pub struct Tree {
    store: Store,
    group: GroupId,
    kind: TreeKind,
    root: Root,
    /// Pages that a bulk loader wrote for this tree and that are not yet part of a checkpoint.
    loose: Option<Arc<Loose>>,
}

impl Tree {
    pub(super) fn new(
        store: Store,
        group: GroupId,
        kind: TreeKind,
        root: Root,
        loose: Option<Arc<Loose>>,
    ) -> Tree {
        Tree { store, group, kind, root, loose }
    }

    /// Returns the group that the tree belongs to.
    pub fn group(&self) -> GroupId {
        self.group
    }
    /// Returns which of its group's trees this is.
    pub fn kind(&self) -> TreeKind {
        self.kind
    }
    /// Returns the number of entries, whatever their `live` flag.
    pub fn len(&self) -> u64 {
        self.root.entries
    }
    /// Returns true if the tree has no entries.
    pub fn is_empty(&self) -> bool {
        self.root.entries == 0
    }
    /// Returns the number of entries whose `live` flag is set (see `put`).
    pub fn live(&self) -> u64 {
        self.root.live
    }
    /// Returns the bytes that the tree would take in the file if checkpointed now. Older releases
    /// did not store this size, so for a tree that they wrote it covers only the growth since the
    /// upgrade.
    pub fn bytes(&self) -> u64 {
        u64::try_from(self.root.pages).unwrap_or(0) * PAGE_BYTES as u64
    }

    /// Looks up `key` in the tree's current state.
    pub fn get(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        match &self.root.child {
            None => Ok(None),
            Some(Child::Mem(node)) => lookup::get(self.store.pager(), node, key, ValueMode::Copy),
            Some(Child::Page(_)) => {
                let node = self.store.pager().root(&self.root)?.expect("a root with a page");
                lookup::get(self.store.pager(), &node, key, ValueMode::Copy)
            }
        }
    }

    /// Inserts or replaces an entry, and returns the previous item. `live` is a flag that the
    /// caller defines, for example to tell values from tombstones. `Tree::live` and
    /// `View::count_live` count only the entries that have it set.
    pub fn put(
        &mut self,
        key: &[u8],
        value: Bytes,
        live: bool,
    ) -> Result<Option<Item>, StorageError> {
        let before = self.root.pages;
        let old = insert::put(self.store.pager(), &mut self.root, key, &value, live)?;
        self.record_growth(before);
        Ok(old)
    }

    /// Removes an entry and returns its item, if there was one.
    pub fn remove(&mut self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        let before = self.root.pages;
        let old = delete::remove(self.store.pager(), &mut self.root, key)?;
        self.record_growth(before);
        Ok(old)
    }

    /// Merges the leaves between `from` and `to` that removals since the last checkpoint have left
    /// partly empty. This is for trees that only grow at the end, where inserts would never refill
    /// those leaves.
    pub fn pack(&mut self, from: &[u8], to: &[u8]) {
        let before = self.root.pages;
        pack::pack(self.store.pager(), &mut self.root, from, to);
        self.record_growth(before);
    }

    fn record_growth(&self, before: i64) {
        let grown = self.root.pages - before;
        if grown != 0 {
            self.store.0.in_use.fetch_add(grown, Ordering::Relaxed);
        }
    }

    /// Returns an immutable view of the tree's current state, for readers and checkpoints. Creating
    /// it is cheap. While it exists, the writer copies each shared node that it modifies.
    pub fn view(&self) -> View {
        self.view_with_buffer(None)
    }

    /// Returns a view in which the values in `buffer` override the tree's own; see `buffered`.
    pub(super) fn view_with_buffer(&self, buffer: Option<View>) -> View {
        let (store, root, loose) = (self.store.clone(), self.root.clone(), self.loose.clone());
        let (node, pin) = (OnceLock::new(), store.pin());
        View(Arc::new(ViewInner { store, root, node, pin, loose, buffer }))
    }

    /// Marks the nodes beyond file offset `offset` as dirty, so that the next checkpoint rewrites
    /// them to lower pages and the file's tail can be truncated. This is useful when much of the
    /// file is unused.
    ///
    /// Each call examines about `budget` pages of nodes, starting at key `from`. Returns the key at
    /// which to continue, or `None` at the end of the tree.
    pub fn relocate(
        &mut self,
        offset: u64,
        from: &[u8],
        budget: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let limit = offset / PAGE_BYTES as u64;
        relocate::relocate(self.store.pager(), &mut self.root, limit, from, budget)
    }

    /// Returns true if the tree is unchanged since the newest checkpoint.
    pub fn is_stored(&self) -> bool {
        let state = self.store.0.state();
        let stored = state.catalogue.trees.get(&(self.group, self.kind)).and_then(Root::page);
        self.loose.is_none()
            && stored == self.root.page()
            && stored.is_some() == self.root.child.is_some()
    }

    /// Evicts the root node, which for a small tree is the whole tree, from the cache. Call this
    /// when the tree will not be read for a while.
    pub fn evict_from_cache(&self) {
        if let Some(at) = self.root.page() {
            self.store.pager().cache.remove(&at);
        }
    }

    /// Replaces the in-memory nodes that the checkpoint `done` has written with page references, so
    /// that their memory can be freed. Visits only the nodes that changed since the checkpoint
    /// began.
    pub fn adopt(&mut self, done: &CheckpointDone) {
        let upto = done.checkpoint();
        if self.loose.as_ref().is_some_and(|loose| loose.is_owned()) {
            self.loose = None;
        }
        let Some(Child::Mem(node)) = &mut self.root.child else { return };
        match node.written() {
            Some(page) if page.checkpoint <= upto => self.root.child = Some(Child::Page(page)),
            Some(_) => {}
            None => adopt_below(node, upto),
        }
    }
}

fn adopt_below(slot: &mut Arc<Node>, upto: u64) {
    let is_done = |kid: &Arc<Node>| kid.written().is_some_and(|page| page.checkpoint <= upto);
    if slot.is_leaf() || !slot.kids.iter().flatten().any(|kid| is_done(kid) || !kid.is_leaf()) {
        return;
    }
    let node = make_mut(slot);
    for i in 0..node.kids.len() {
        let Some(kid) = &mut node.kids[i] else { continue };
        if let Some(page) = kid.written().filter(|page| page.checkpoint <= upto) {
            let mut record = node.body.record(i);
            record.page = page;
            node.body.set_record(i, &record);
            node.kids[i] = None;
        } else if kid.written().is_none() {
            adopt_below(kid, upto);
        }
    }
    node.recharge();
}

#[derive(Debug)]
struct ViewInner {
    store: Store,
    root: Root,
    /// The root node, kept after the first read because every lookup needs it.
    node: OnceLock<Arc<Node>>,
    /// Keeps the pages that this view can reach from being reused.
    pin: Arc<Pin>,
    loose: Option<Arc<Loose>>,
    /// A view of the tree's overwrite buffer (see `buffered`), which readers check first. A
    /// checkpoint ignores this field, because it receives the buffer as a separate tree.
    buffer: Option<View>,
}

/// An immutable snapshot of a tree. It is cheap to clone and can be read from any thread.
#[derive(Clone, Debug)]
pub struct View(Arc<ViewInner>);

impl View {
    pub(super) fn new(store: Store, root: Root, pin: Arc<Pin>, loose: Option<Arc<Loose>>) -> View {
        View(Arc::new(ViewInner { store, root, node: OnceLock::new(), pin, loose, buffer: None }))
    }

    /// Returns the path of the store file that holds the tree.
    pub fn store_path(&self) -> &std::path::Path {
        self.0.store.path()
    }

    pub(super) fn pager(&self) -> &Pager {
        self.0.store.pager()
    }
    pub(super) fn root(&self) -> &Root {
        &self.0.root
    }
    pub(super) fn epoch(&self) -> u64 {
        self.0.pin.epoch
    }
    pub(super) fn loose(&self) -> Option<&Arc<Loose>> {
        self.0.loose.as_ref()
    }

    pub(super) fn buffer(&self) -> Option<&View> {
        self.0.buffer.as_ref()
    }
    /// Looks up `key` in the overwrite buffer.
    pub(super) fn buffered(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        self.buffer().map_or(Ok(None), |buffer| buffer.get(key))
    }

    /// Returns an empty view of the same store, which does not prevent any page from being reused.
    pub fn emptied(&self) -> View {
        View::new(self.0.store.clone(), Root::default(), Arc::new(Pin { epoch: u64::MAX }), None)
    }

    fn node(&self) -> Result<Option<&Arc<Node>>, StorageError> {
        match &self.0.root.child {
            None => Ok(None),
            Some(Child::Mem(node)) => Ok(Some(node)),
            Some(Child::Page(_)) => {
                if self.0.node.get().is_none() {
                    let node = self.pager().root(&self.0.root)?.expect("a root with a page");
                    // Another thread may have set the same node first.
                    let _ = self.0.node.set(node);
                }
                Ok(self.0.node.get())
            }
        }
    }

    pub(super) fn root_node(&self) -> Result<Option<Arc<Node>>, StorageError> {
        Ok(self.node()?.cloned())
    }

    /// Looks up `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        if let Some(buffered) = self.buffered(key)? {
            return Ok(Some(buffered));
        }
        match self.node()? {
            Some(node) => lookup::get(self.pager(), node, key, ValueMode::Slice),
            None => Ok(None),
        }
    }
    /// Returns the number of entries, whatever their `live` flag.
    pub fn len(&self) -> u64 {
        self.0.root.entries
    }
    /// Returns true if the view has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.root.entries == 0
    }
    /// Returns the number of entries whose `live` flag is set (see `Tree::put`).
    pub fn live(&self) -> u64 {
        self.0.root.live
    }

    /// Counts the entries between the bounds whose `live` flag is set. This takes at most two
    /// root-to-leaf descents, however large the range is.
    pub fn count_live(
        &self,
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
    ) -> Result<u64, StorageError> {
        let Some(node) = self.node()? else { return Ok(0) };
        let below = |key, or_equal| lookup::live_below(self.pager(), node, key, or_equal);
        let skipped = match lower {
            Bound::Unbounded => 0,
            Bound::Included(key) => below(key, false)?,
            Bound::Excluded(key) => below(key, true)?,
        };
        let upto = match upper {
            Bound::Unbounded => self.live(),
            Bound::Included(key) => below(key, true)?,
            Bound::Excluded(key) => below(key, false)?,
        };
        Ok(upto.saturating_sub(skipped))
    }

    /// Returns a `Finder`, which speeds up a series of lookups of nearby keys.
    pub fn finder(&self) -> Finder {
        Finder::new(self.clone(), self.pager().walk_bytes())
    }

    /// Returns a cursor over this view. The cursor yields nothing until it is positioned with a
    /// seek.
    pub fn cursor(&self) -> Cursor {
        Cursor::new(self.clone(), self.pager().walk_bytes())
    }

    /// Like `cursor`, but adds no leaves to the cache. Use it for a one-time full scan, so that
    /// other readers' nodes are not evicted.
    pub fn cursor_once(&self) -> Cursor {
        Cursor::new(self.clone(), 0)
    }
}
