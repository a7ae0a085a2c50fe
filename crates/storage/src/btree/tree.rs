//! `Tree`: the handle through which a tree's only writer changes it in memory.

use super::catalogue::TreeKind;
use super::checkpoint::CheckpointDone;
use super::lookup::{self, ValueMode};
use super::loose::LoosePages;
use super::node::{Child, Item, Node, Root, make_mut};
use super::page::PAGE_BYTES;
use super::store::Store;
use super::trail::Trail;
use super::view::View;
use super::{content_hash, delete, inline, insert, pack, relocate, spill};
use crate::types::{GroupId, StorageError};
use bytes::Bytes;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Number of keys that `Tree::remove_range` looks up at a time.
const REMOVALS_PER_VIEW: usize = 1024;

/// The handle through which one tree is modified. Each tree has only one. A change is visible to
/// read snapshots (`View`) created after it, and is durable once such a snapshot has been
/// checkpointed.
///
/// If `remove` fails, the tree's entry counts may be wrong, so the caller must stop using the
/// handle.
#[derive(Debug)]
pub struct Tree {
    store: Store,
    group: GroupId,
    kind: TreeKind,
    root: Root,
    /// Pages that a bulk loader or `spill` wrote, and that are not yet part of a checkpoint.
    loose: Vec<Arc<LoosePages>>,
    trail: Trail,
    /// By how much the hash of the content has changed, if `hash_changes` has asked for that.
    hash_change: Option<u64>,
}

impl Store {
    /// Returns the handle for modifying a tree, starting from the tree's state in the newest
    /// checkpoint. The tree is empty if that checkpoint does not contain it. There must be only one
    /// handle per tree at a time.
    ///
    /// # Panics
    ///
    /// Panics if the newest checkpoint contains the tree and another checkpoint of its group is
    /// running. The running checkpoint may be about to free the tree's pages.
    pub fn tree(&self, group: GroupId, kind: TreeKind) -> Tree {
        let state = self.0.state();
        let root = state.catalogue.trees.get(&(group, kind)).cloned();
        let is_excluded = state.part.as_ref().is_some_and(|part| !part.contains(&group));
        drop(state);

        assert!(
            root.is_none() || is_excluded || !self.0.busy.load(Ordering::Acquire),
            "a stored tree is opened while a checkpoint runs"
        );
        Tree::new(self.clone(), group, kind, root.unwrap_or_default(), Vec::new())
    }

    /// Returns a handle to an empty tree, even if the store has a tree for this `group` and `kind`.
    /// Checkpointing the returned tree replaces the stored one, so do that only on purpose.
    pub fn empty_tree(&self, group: GroupId, kind: TreeKind) -> Tree {
        Tree::new(self.clone(), group, kind, Root::default(), Vec::new())
    }
}

impl Tree {
    pub(super) fn new(
        store: Store,
        group: GroupId,
        kind: TreeKind,
        root: Root,
        loose: Vec<Arc<LoosePages>>,
    ) -> Tree {
        Tree { store, group, kind, root, loose, trail: Trail::default(), hash_change: None }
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
        let pager = self.store.pager();
        let get = |root: &Node| lookup::get_marking(pager, root, key, ValueMode::Copy, &self.trail);

        match &self.root.child {
            None => Ok(None),
            Some(Child::Mem(node)) => get(node),
            Some(Child::Page(_) | Child::Inline(_)) => {
                let node = pager.root(&self.root)?.expect("the tree is not empty");
                get(&node)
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
        self.insert(key, &value, live, ValueMode::Copy)
    }

    /// Like `put`, but returns only whether it has replaced a live entry.
    pub fn set(&mut self, key: &[u8], value: &[u8], live: bool) -> Result<bool, StorageError> {
        Ok(self.insert(key, value, live, ValueMode::Omit)?.is_some_and(|old| old.live))
    }

    fn insert(
        &mut self,
        key: &[u8],
        value: &[u8],
        live: bool,
        mode: ValueMode,
    ) -> Result<Option<Item>, StorageError> {
        let before = self.root.pages;
        let pager = self.store.pager();

        // The change of the hash depends on the replaced value.
        let mode = if self.hash_change.is_some() { ValueMode::Copy } else { mode };
        let old = insert::put(pager, &mut self.root, key, value, live, &self.trail, mode)?;

        self.record_growth(before);
        self.record_hash_change(key, old.as_ref(), Some((value, live)));
        Ok(old)
    }

    /// Removes an entry and returns its item, if there was one.
    pub fn remove(&mut self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        let before = self.root.pages;
        let old = delete::remove(self.store.pager(), &mut self.root, key)?;
        self.record_growth(before);
        self.record_hash_change(key, old.as_ref(), None);
        Ok(old)
    }

    /// Removes the entries whose keys are in `keys`, and returns their number. The time is proportional to
    /// that number, but the memory is not.
    pub fn remove_range<K: AsRef<[u8]>>(
        &mut self,
        keys: impl RangeBounds<K>,
    ) -> Result<u64, StorageError> {
        let bounds = (keys.start_bound().map(K::as_ref), keys.end_bound().map(K::as_ref));
        let before = self.len();

        // A view that outlived the removals would make each of them copy its pages.
        loop {
            let rows = self.view().range::<&[u8], _>(bounds).take(REMOVALS_PER_VIEW);
            let found: Vec<Vec<u8>> =
                rows.map(|row| row.map(|(key, _)| key.to_vec())).collect::<Result<_, _>>()?;
            found.iter().try_for_each(|key| self.remove(key).map(drop))?;

            if found.len() < REMOVALS_PER_VIEW {
                return Ok(before - self.len());
            }
        }
    }

    /// Starts or stops following how `put` and `remove` change the hash of the tree's content.
    pub fn hash_changes(&mut self, is_on: bool) {
        self.hash_change = is_on.then_some(0);
    }

    /// Returns what must be added to that hash for the changes since the last call.
    pub fn take_hash_change(&mut self) -> u64 {
        self.hash_change.as_mut().map_or(0, std::mem::take)
    }

    #[inline]
    fn record_hash_change(&mut self, key: &[u8], old: Option<&Item>, new: Option<(&[u8], bool)>) {
        let Some(change) = &mut self.hash_change else { return };
        let hash = |value, live| content_hash::of_entry(self.kind, key, value, live);

        let removed = old.map_or(0, |item| hash(&item.value, item.live));
        let added = new.map_or(0, |(value, live)| hash(value, live));
        *change = change.wrapping_add(added).wrapping_sub(removed);
    }

    /// Merges leaves that removals since the last checkpoint have left partly empty, within the key
    /// range `from` to `to`. Use this for a tree whose new keys are always the highest, because
    /// inserts never refill its older leaves.
    pub fn pack(&mut self, from: &[u8], to: &[u8]) {
        let before = self.root.pages;
        pack::pack(self.store.pager(), &mut self.root, from, to);
        self.record_growth(before);
    }

    /// Frees memory by writing the changed leaves that no view shares to the file. They become
    /// durable only with the next checkpoint that includes this state of the tree. Does nothing
    /// while a checkpoint is running. Returns false if the disk lacks the space.
    ///
    /// After an error, the caller must stop using the handle.
    pub fn spill(&mut self) -> Result<bool, StorageError> {
        spill::spill(&self.store, &mut self.root, &mut self.loose)
    }

    fn record_growth(&self, before: i64) {
        let grown = self.root.pages - before;
        if grown != 0 {
            self.store.0.in_use.fetch_add(grown, Ordering::Relaxed);
        }
    }

    /// Returns an immutable snapshot of the tree, for readers and checkpoints. Creating it is
    /// cheap, because it shares the tree's nodes. While the snapshot exists, a change to the tree
    /// first copies the shared nodes that it touches.
    pub fn view(&self) -> View {
        self.view_with_buffer(None)
    }

    /// Returns a snapshot of the tree in which the values in `buffer`, the tree's overwrite buffer,
    /// take precedence. See the `buffered` module.
    pub(super) fn view_with_buffer(&self, buffer: Option<View>) -> View {
        View::new(
            self.store.clone(),
            self.root.clone(),
            self.store.pin(),
            self.loose.clone(),
            buffer,
        )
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
        let stored = state.catalogue.trees.get(&(self.group, self.kind));
        let is_same = |stored: &Root| match stored.inline() {
            Some(entries) => {
                inline::entries_of(self.group, &self.root, state.format).as_ref() == Some(entries)
            }
            None => stored.page() == self.root.page(),
        };
        self.loose.is_empty() && stored.map_or(self.root.child.is_none(), is_same)
    }

    /// Evicts the root node, which for a small tree is the whole tree, from the cache. Call this
    /// when the tree will not be read for a while.
    pub fn evict_from_cache(&self) {
        if let Some(at) = self.root.page() {
            self.store.pager().cache.remove(&at);
        }
    }

    /// Adopts the pages that the finished checkpoint `done` wrote for this tree. Each node that was
    /// written is replaced with a reference to its page, so that the node's memory can be freed.
    /// Visits only the nodes that changed since that checkpoint began.
    pub fn adopt(&mut self, done: &CheckpointDone) {
        let upto = done.checkpoint();
        self.loose.retain(|pages| !pages.is_owned());

        let Some(Child::Mem(node)) = &mut self.root.child else { return };
        match node.written() {
            Some(page) if page.checkpoint <= upto => self.root.child = Some(Child::Page(page)),
            Some(_) => {}
            None if !node.is_leaf() => adopt_below(node, upto),
            // The checkpoint has stored this leaf inline, so it has no page.
            None if self.is_stored() => {
                self.root = self.store.0.state().catalogue.trees[&(self.group, self.kind)].clone()
            }
            None => {}
        }
    }
}

fn adopt_below(slot: &mut Arc<Node>, upto: u64) {
    let is_done = |child: &Arc<Node>| child.written().is_some_and(|page| page.checkpoint <= upto);
    let may_have_work = |child: &Arc<Node>| is_done(child) || !child.is_leaf();
    // Check first, because `make_mut` copies a node that a view shares.
    if slot.is_leaf() || !slot.children.iter().flatten().any(may_have_work) {
        return;
    }

    let node = make_mut(slot);
    for i in 0..node.children.len() {
        let Some(child) = &mut node.children[i] else { continue };
        if let Some(page) = child.written().filter(|page| page.checkpoint <= upto) {
            let mut record = node.body.record(i);
            record.page = page;
            node.body.set_record(i, &record);
            node.children[i] = None;
        } else if child.written().is_none() {
            adopt_below(child, upto);
        }
    }
    node.update_dirty_bytes();
}
