//! B-tree nodes in memory: sharing, copy-on-write, and the accounting of dirty (unwritten) bytes.

use super::page::{ChildRecord, PageRef, Slotted};
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Approximate memory of a node besides its buffer: the struct, its counters and allocator
/// overhead.
const NODE_OVERHEAD_BYTES: usize = 160;

/// The sizes in bytes at which B-tree nodes split. A node may be larger if a single entry is.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub leaf_bytes: usize,
    pub inner_bytes: usize,
    /// A higher size limit for the tree's last leaf while entries are appended to it. It applies
    /// only if the leaf would otherwise end with much of its last page unused.
    pub appended_leaf_bytes: usize,
}

impl Shape {
    /// The node sizes used in production. A leaf takes two pages (8 KiB), which hold about 25
    /// entries of 300 bytes or a hundred small ones. An inner node takes only one page (about 70
    /// children), because it is rewritten whenever a leaf below it changes.
    pub const DEFAULT: Shape =
        Shape { leaf_bytes: 8192, inner_bytes: 4096, appended_leaf_bytes: 24576 };
    #[cfg(test)]
    pub const TINY: Shape = Shape { leaf_bytes: 192, inner_bytes: 320, appended_leaf_bytes: 256 };

    pub fn max_bytes(&self, level: u8) -> usize {
        if level == 0 { self.leaf_bytes } else { self.inner_bytes }
    }
}

/// Counts the bytes of B-tree nodes not yet written to the file, across all trees and views of a
/// store.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub dirty_bytes: AtomicU64,
}

/// One B-tree node. A node never changes once it is shared (its `Arc` count is above one) or
/// written to the file. The writer modifies all other nodes in place.
#[derive(Debug)]
pub(super) struct Node {
    /// 0 for a leaf. The children of a node at level n are at level n - 1.
    pub level: u8,
    pub body: Slotted,
    /// In-memory pointers to the children that are or were dirty (changed and not yet written).
    /// `children[i]` belongs to entry `i` of `body`. If it is `Some`, it overrides the page
    /// reference in that entry, which is stale. The vector is empty in leaves and in nodes read
    /// from the file.
    pub children: Vec<Option<Arc<Node>>>,
    /// The node's location in the file, once a checkpoint or bulk loader has assigned one.
    written: OnceLock<PageRef>,
    charged: u64,
    counters: Arc<Counters>,
}

impl Node {
    pub fn dirty(
        level: u8,
        body: Slotted,
        children: Vec<Option<Arc<Node>>>,
        counters: &Arc<Counters>,
    ) -> Node {
        assert_eq!(children.len(), if level == 0 { 0 } else { body.len() }, "children per entry");
        let mut node = Node {
            level,
            body,
            children,
            written: OnceLock::new(),
            charged: 0,
            counters: Arc::clone(counters),
        };
        node.update_dirty_bytes();
        node
    }

    pub fn clean(level: u8, body: Slotted, at: PageRef, counters: &Arc<Counters>) -> Node {
        let written = OnceLock::from(at);
        Node {
            level,
            body,
            children: Vec::new(),
            written,
            charged: 0,
            counters: Arc::clone(counters),
        }
    }

    /// Returns a leaf that is stored, but has no page. It counts as dirty only once it changes.
    pub fn inline(body: Slotted, counters: &Arc<Counters>) -> Node {
        Node {
            level: 0,
            body,
            children: Vec::new(),
            written: OnceLock::new(),
            charged: 0,
            counters: Arc::clone(counters),
        }
    }

    /// Returns a modifiable copy of this node, marked as not yet written. The children are not
    /// copied.
    fn copy(&self) -> Node {
        let mut children = self.children.clone();
        if self.level > 0 {
            children.resize(self.body.len(), None);
        }
        Node::dirty(self.level, self.body.unshared(), children, &self.counters)
    }

    pub fn is_leaf(&self) -> bool {
        self.level == 0
    }
    pub fn written(&self) -> Option<PageRef> {
        self.written.get().copied()
    }
    pub fn child_in_memory(&self, i: usize) -> Option<&Arc<Node>> {
        self.children.get(i).and_then(Option::as_ref)
    }
    /// Returns the memory used by this node, excluding its children.
    pub fn bytes(&self) -> usize {
        self.body.buffer_bytes() + 8 * self.children.capacity() + NODE_OVERHEAD_BYTES
    }

    /// Returns the number of entries in this node's subtree, and how many of them have their `live`
    /// flag set.
    pub fn totals(&self) -> (u64, u64) {
        if self.is_leaf() {
            return (self.body.len() as u64, self.body.live() as u64);
        }
        (0..self.body.len()).map(|i| self.body.record(i)).fold((0, 0), |(entries, live), r| {
            (entries.saturating_add(r.entries), live.saturating_add(r.live))
        })
    }

    /// Returns the record that a parent stores for this node: the node's location in the file and
    /// its subtree's entry counts. If the node is not written yet, the location is a placeholder.
    pub fn record(&self) -> ChildRecord {
        let (entries, live) = self.totals();
        ChildRecord { page: self.written().unwrap_or(ChildRecord::UNWRITTEN), entries, live }
    }

    /// Updates the store's count of dirty bytes after this node's size has changed.
    pub fn update_dirty_bytes(&mut self) {
        assert!(self.written.get().is_none(), "a written node has changed");
        let bytes = self.bytes() as u64;
        if bytes == self.charged {
            return;
        }

        if bytes > self.charged {
            self.counters.dirty_bytes.fetch_add(bytes - self.charged, Ordering::Relaxed);
        } else {
            self.counters.dirty_bytes.fetch_sub(self.charged - bytes, Ordering::Relaxed);
        }
        self.charged = bytes;
    }

    /// Records the location that a checkpoint has assigned to this node, which makes the node
    /// clean.
    pub fn set_written(&self, at: PageRef) {
        assert!(self.written.set(at).is_ok(), "a node is written twice");
        self.counters.dirty_bytes.fetch_sub(self.charged, Ordering::Relaxed);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.written.get().is_none() {
            self.counters.dirty_bytes.fetch_sub(self.charged, Ordering::Relaxed);
        }
    }
}

/// Returns the node in `slot` for modification, after replacing it with a copy if it is shared or
/// written.
pub(super) fn make_mut(slot: &mut Arc<Node>) -> &mut Node {
    // There are no weak references, so with a count of one no other thread can obtain the node.
    let alone = Arc::strong_count(slot) == 1 && slot.written.get().is_none();
    if !alone {
        *slot = Arc::new(slot.copy());
    }
    Arc::get_mut(slot).expect("nobody else has seen this node")
}

/// A reference to a node, either in memory or in the file.
#[derive(Clone, Debug)]
pub(super) enum Child {
    Mem(Arc<Node>),
    Page(PageRef),
    /// A whole tree, as the catalogue stores it (`inline`).
    Inline(Arc<[u8]>),
}

/// The root and the totals of one version of a tree. `child` is `None` exactly when the tree is
/// empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Root {
    pub child: Option<Child>,
    /// Level of the root node.
    pub level: u8,
    pub entries: u64,
    pub live: u64,
    /// Number of pages that the tree would take in the file if checkpointed now. Older releases did
    /// not store this count. For a tree that such a release wrote, the count starts at zero and
    /// covers only the growth since the upgrade.
    pub pages: i64,
}

impl Root {
    /// Returns the root's location in the file, or `None` if the root is dirty or the tree is
    /// inline or empty.
    pub fn page(&self) -> Option<PageRef> {
        match &self.child {
            Some(Child::Mem(node)) => node.written(),
            Some(Child::Page(page)) => Some(*page),
            Some(Child::Inline(_)) | None => None,
        }
    }

    /// Like `page`, and adds the root's level, which is needed to read it.
    pub fn page_and_level(&self) -> Option<(PageRef, u8)> {
        Some((self.page()?, self.level))
    }

    pub fn inline(&self) -> Option<&Arc<[u8]>> {
        match &self.child {
            Some(Child::Inline(entries)) => Some(entries),
            _ => None,
        }
    }
}

/// Returns the `Root` of a tree that is not in memory, from its root node's location in the file
/// and its totals.
pub(super) fn stored_root(
    page: PageRef,
    level: u8,
    (entries, live): (u64, u64),
    pages: i64,
) -> Root {
    Root { child: Some(Child::Page(page)), level, entries, live, pages }
}

/// The value and live flag that a tree holds for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The stored value.
    pub value: Bytes,
    /// The flag that the caller passed to `Tree::put`, for example to tell a value from a
    /// tombstone. Trees count live entries separately; see `View::count_live`.
    pub live: bool,
}
