//! Point lookups, and counting live entries from subtree counts.

use super::node::{Item, Node};
use super::pager::Pager;
use super::tree::View;
use crate::types::StorageError;
use bytes::Bytes;
use std::sync::Arc;

/// Whether a value is returned as a slice of its node or as a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueMode {
    /// Return a slice of the node. For readers, whose nodes never change.
    Slice,
    /// Return a copy. For the writer, because holding a slice of a dirty node would force the next
    /// change to copy the whole node.
    Copy,
}

/// Maximum size in bytes of a value that `ValueMode::Copy` copies. A larger value is returned as a
/// slice of its node, because copying the node at the next change is cheaper than copying the
/// value.
const COPY_BYTES_MAX: usize = 2048;

pub(super) fn item(node: &Node, i: usize, mode: ValueMode) -> Item {
    let value = node.body.value(i);
    let copy = mode == ValueMode::Copy && node.written().is_none() && value.len() <= COPY_BYTES_MAX;
    let value = if copy { value.to_vec().into() } else { node.body.value_shared(i) };
    Item { value, live: node.body.is_live(i) }
}

pub(super) fn get(
    pager: &Pager,
    node: &Node,
    key: &[u8],
    mode: ValueMode,
) -> Result<Option<Item>, StorageError> {
    if node.is_leaf() {
        return Ok(node.body.search(key).ok().map(|i| item(node, i, mode)));
    }
    let i = node.body.child_for(key);
    match node.kid(i) {
        Some(kid) => get(pager, kid, key, mode),
        None => {
            let kid = pager.load(&node.body.record(i).page, node.level - 1)?;
            get(pager, &kid, key, mode)
        }
    }
}

/// Looks up a series of keys in a view. A lookup is cheap if its key is in the same leaf as the
/// previous one.
#[derive(Debug)]
pub struct Finder {
    view: View,
    /// The leaf that covers the previous key.
    leaf: Option<Arc<Node>>,
    /// The key range of `leaf`: an inclusive lower bound and an optional exclusive upper bound.
    bounds: (Bytes, Option<Bytes>),
    descents: usize,
    /// Bytes of leaves that this finder may still add to the cache.
    bytes_left: usize,
}

impl Finder {
    pub(super) fn new(view: View, bytes_left: usize) -> Finder {
        Finder { view, leaf: None, bounds: Default::default(), descents: 0, bytes_left }
    }

    /// Returns how many lookups had to descend from the root.
    pub fn descents(&self) -> usize {
        self.descents
    }

    /// Looks up `key`.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        if let Some(buffered) = self.view.buffered(key)? {
            return Ok(Some(buffered));
        }
        let (from, below) = &self.bounds;
        if self.leaf.is_none() || key < from || below.as_ref().is_some_and(|below| key >= below) {
            self.descents += 1;
            let Some(mut node) = self.view.root_node()? else { return Ok(None) };
            let (mut from, mut below) = Default::default();
            while !node.is_leaf() {
                let i = node.body.child_for(key);
                // The first child's key is empty, so it inherits its parent's lower bound.
                if i > 0 {
                    from = node.body.key_shared(i);
                }
                if i + 1 < node.body.len() {
                    below = Some(node.body.key_shared(i + 1));
                }
                node = self.view.pager().child_on_walk(&node, i, &mut self.bytes_left)?;
            }
            self.bounds = (from, below);
            self.leaf = Some(node);
        }
        let leaf = self.leaf.as_ref().expect("it was found a moment ago");
        Ok(leaf.body.search(key).ok().map(|i| item(leaf, i, ValueMode::Slice)))
    }
}

/// Counts the live entries with keys below `key`, or up to and including it with `or_equal`. Takes
/// one descent.
pub(super) fn live_below(
    pager: &Pager,
    node: &Node,
    key: &[u8],
    or_equal: bool,
) -> Result<u64, StorageError> {
    if node.is_leaf() {
        let end = match node.body.search(key) {
            Ok(i) => i + usize::from(or_equal),
            Err(i) => i,
        };
        return Ok(node.body.live_before(end) as u64);
    }
    let i = node.body.child_for(key);
    let mut below = 0u64;
    for left in 0..i {
        below = below.saturating_add(node.body.record(left).live);
    }
    let kid = pager.child(node, i)?;
    Ok(below.saturating_add(live_below(pager, &kid, key, or_equal)?))
}
