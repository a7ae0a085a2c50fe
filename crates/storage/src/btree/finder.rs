//! `Finder`: point lookups that reuse the previous lookup's leaf.

use super::node::{Item, Node};
use super::slice::Entry;
use super::view::View;
use crate::types::StorageError;
use bytes::Bytes;
use std::sync::Arc;

/// Looks up a series of keys in a view. A lookup is cheap if its key is in the same leaf as the
/// previous one.
#[derive(Debug)]
pub struct Finder {
    view: View,
    /// The leaf that the previous lookup reached. The next lookup reuses it if the key is within
    /// `bounds`.
    leaf: Option<Arc<Node>>,
    /// The key range of `leaf`: an inclusive lower bound and an optional exclusive upper bound.
    bounds: (Bytes, Option<Bytes>),
    descents: usize,
    /// How many more bytes of leaves this finder may add to the node cache. The limit keeps a long
    /// series of lookups from evicting other readers' nodes.
    bytes_left: usize,
}

impl View {
    /// Returns a `Finder`, which speeds up a series of lookups of nearby keys.
    pub fn finder(&self) -> Finder {
        Finder::new(self.clone(), self.pager().walk_bytes())
    }
}

impl Finder {
    pub(super) fn new(view: View, bytes_left: usize) -> Finder {
        Finder { view, leaf: None, bounds: Default::default(), descents: 0, bytes_left }
    }

    /// Returns how many lookups could not reuse the previous lookup's leaf, and had to descend from
    /// the root.
    pub fn descents(&self) -> usize {
        self.descents
    }

    /// Looks up `key`.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        if let Some(buffered) = self.view.buffered(key)? {
            return Ok(Some(buffered));
        }
        Ok(self.find(key)?.map(|entry| Item { value: entry.value.share(), live: entry.live }))
    }

    /// Like `get`, but borrows the entry. The view must have no overwrite buffer.
    pub fn find(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, StorageError> {
        let (from, below) = &self.bounds;
        let is_in_leaf =
            self.leaf.is_some() && key >= from && below.as_ref().is_none_or(|below| key < below);
        if !is_in_leaf {
            self.descents += 1;
            let Some(mut node) = self.view.root_node()? else { return Ok(None) };
            let (mut from, mut below) = Default::default();
            while !node.is_leaf() {
                let i = node.body.child_for(key);
                // An inner node's keys are the lower bounds of its children. The first key is
                // stored as empty, so the first child keeps the lower bound of the node itself.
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
        Ok(leaf.body.search(key).ok().map(|i| leaf.body.entry(i)))
    }
}
