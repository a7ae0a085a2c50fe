//! Reading one key, and counting without reading.

use super::node::{Item, Node};
use super::pager::Pager;
use super::tree::View;
use crate::types::StorageError;
use bytes::Bytes;
use std::sync::Arc;

/// Whether a found value is handed out as a slice of the node or as a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hand {
    /// For readers: the node is not going to change.
    Slice,
    /// For the writer: a slice of a node that is about to change would make it copy the whole
    /// node at the next change.
    Copy,
}

/// Above this, copying a value costs more than copying a node at the next change.
const COPY_BYTES_MAX: usize = 2048;

pub(super) fn item(node: &Node, i: usize, hand: Hand) -> Item {
    let value = node.body.value(i);
    let copy = hand == Hand::Copy && node.written().is_none() && value.len() <= COPY_BYTES_MAX;
    let value = if copy { value.to_vec().into() } else { node.body.value_shared(i) };
    Item { value, live: node.body.is_live(i) }
}

pub(super) fn get(
    pager: &Pager,
    node: &Node,
    key: &[u8],
    hand: Hand,
) -> Result<Option<Item>, StorageError> {
    if node.is_leaf() {
        return Ok(node.body.search(key).ok().map(|i| item(node, i, hand)));
    }
    let i = node.body.child_for(key);
    match node.kid(i) {
        Some(kid) => get(pager, kid, key, hand),
        None => {
            let kid = pager.load(&node.body.record(i).page, node.level - 1)?;
            get(pager, &kid, key, hand)
        }
    }
}

/// Looks up one key after the other. Cheap where a key lies near the one before it.
#[derive(Debug)]
pub struct Finder {
    view: View,
    /// Where the last key was, or would have been.
    leaf: Option<Arc<Node>>,
    /// The keys that belong there: from the first on, and below the second if there is one.
    bounds: (Bytes, Option<Bytes>),
    descents: usize,
    /// What it may still add to the cache.
    bytes_left: usize,
}

impl Finder {
    pub(super) fn new(view: View, bytes_left: usize) -> Finder {
        Finder { view, leaf: None, bounds: Default::default(), descents: 0, bytes_left }
    }

    /// How many keys were not near the one before them.
    pub fn descents(&self) -> usize {
        self.descents
    }

    pub fn get(&mut self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        if let Some(waiting) = self.view.waiting(key)? {
            return Ok(Some(waiting));
        }
        let (from, below) = &self.bounds;
        if self.leaf.is_none() || key < from || below.as_ref().is_some_and(|below| key >= below) {
            self.descents += 1;
            let Some(mut node) = self.view.root_node()? else { return Ok(None) };
            let (mut from, mut below) = Default::default();
            while !node.is_leaf() {
                let i = node.body.child_for(key);
                // The first child's key is empty: it begins where its parent does.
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
        Ok(leaf.body.search(key).ok().map(|i| item(leaf, i, Hand::Slice)))
    }
}

/// Live entries with keys below `key`; with `or_equal`, below or equal. One path down.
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
