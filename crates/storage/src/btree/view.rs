//! `View`: an immutable snapshot of a tree, for readers and checkpoints.
//!
//! The methods that return a `Cursor` or a `Finder` are in `cursor` and `finder`.

use super::epoch::Pin;
use super::lookup::{self, ValueMode};
use super::loose::LoosePages;
use super::node::{Child, Item, Node, Root};
use super::pager::Pager;
use super::store::Store;
use crate::types::StorageError;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

#[derive(Debug)]
struct ViewInner {
    store: Store,
    root: Root,
    /// The root node, kept after the first read because every lookup needs it.
    node: OnceLock<Arc<Node>>,
    /// Keeps the pages that this view can reach from being reused.
    pin: Arc<Pin>,
    loose: Vec<Arc<LoosePages>>,
    /// A snapshot of the tree's overwrite buffer (see the `buffered` module), whose values take
    /// precedence over the tree's own. Checkpoints ignore this field, because the caller passes
    /// them the buffer as a separate tree.
    buffer: Option<View>,
}

/// An immutable snapshot of a tree. It is cheap to clone and can be read from any thread.
#[derive(Clone, Debug)]
pub struct View(Arc<ViewInner>);

impl View {
    pub(super) fn new(
        store: Store,
        root: Root,
        pin: Arc<Pin>,
        loose: Vec<Arc<LoosePages>>,
        buffer: Option<View>,
    ) -> View {
        View(Arc::new(ViewInner { store, root, node: OnceLock::new(), pin, loose, buffer }))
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
    pub(super) fn loose(&self) -> &[Arc<LoosePages>] {
        &self.0.loose
    }

    pub(super) fn buffer(&self) -> Option<&View> {
        self.0.buffer.as_ref()
    }
    /// Looks up `key` in the overwrite buffer.
    pub(super) fn buffered(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        self.buffer().map_or(Ok(None), |buffer| buffer.get(key))
    }

    /// Returns a view of the same store with no entries. Unlike other views, it does not keep any
    /// pages of the file from being reused.
    pub fn emptied(&self) -> View {
        View::new(
            self.0.store.clone(),
            Root::default(),
            Arc::new(Pin { epoch: u64::MAX }),
            Vec::new(),
            None,
        )
    }

    /// Returns a view with the same contents that counts as created now, because `begin_checkpoint`
    /// does not accept old views. The caller must ensure that no newer state of the tree has been
    /// checkpointed since this view was created.
    pub fn renewed(&self) -> View {
        let ViewInner { store, root, loose, buffer, .. } = &*self.0;
        View::new(store.clone(), root.clone(), store.pin(), loose.clone(), buffer.clone())
    }

    fn node(&self) -> Result<Option<&Arc<Node>>, StorageError> {
        match &self.0.root.child {
            None => Ok(None),
            Some(Child::Mem(node)) => Ok(Some(node)),
            Some(Child::Page(_) | Child::Inline(_)) => {
                if self.0.node.get().is_none() {
                    let node = self.pager().root(&self.0.root)?.expect("the tree is not empty");
                    // Ignore the result: another thread may have loaded and stored the root node
                    // first.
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
    /// Returns the number of entries, including those whose `live` flag is not set (see
    /// `Tree::put`).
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
    /// Returns the size of the tree's pages in bytes, without its overwrite buffer.
    pub fn bytes(&self) -> u64 {
        self.0.root.pages.unsigned_abs() * super::page::PAGE_BYTES as u64
    }

    /// Counts the entries between the bounds whose `live` flag is set. This takes at most two
    /// root-to-leaf descents, however large the range is.
    pub fn count_live(
        &self,
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
    ) -> Result<u64, StorageError> {
        Ok(self.count(lower, upper)?.1)
    }

    /// Like `count_live`, but first returns the number of all entries between the bounds.
    #[doc(hidden)]
    pub fn count(
        &self,
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
    ) -> Result<(u64, u64), StorageError> {
        let Some(node) = self.node()? else { return Ok((0, 0)) };
        let below = |key, or_equal| lookup::count_below(self.pager(), node, key, or_equal);

        let skipped = match lower {
            Bound::Unbounded => (0, 0),
            Bound::Included(key) => below(key, false)?,
            Bound::Excluded(key) => below(key, true)?,
        };
        let upto = match upper {
            Bound::Unbounded => (self.len(), self.live()),
            Bound::Included(key) => below(key, true)?,
            Bound::Excluded(key) => below(key, false)?,
        };
        Ok((upto.0.saturating_sub(skipped.0), upto.1.saturating_sub(skipped.1)))
    }

    /// Like `get`, but also caches the nodes with which a removal of `key` might merge.
    pub fn load_for_removal(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        let Some(mut node) = self.root_node()? else { return Ok(None) };
        while !node.is_leaf() {
            let i = node.body.child_for(key);
            let child = self.pager().child(&node, i)?;
            if child.body.len() > 1 && node.body.len() > 1 {
                let neighbour = if i + 1 < node.body.len() { i + 1 } else { i - 1 };
                self.pager().child(&node, neighbour)?;
            }
            node = child;
        }
        lookup::get(self.pager(), &node, key, ValueMode::Slice)
    }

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
