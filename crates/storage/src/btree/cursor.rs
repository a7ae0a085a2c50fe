//! Iterating over a view (an immutable snapshot of a tree) in key order, in both directions.

use super::cold::{READ_AHEAD_LEAVES, cold_reads};
use super::finder::Finder;
use super::node::Node;
use super::slice::Entry;
use super::view::View;
use crate::types::StorageError;
use bytes::Bytes;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

/// Iterates over a view in key order, in both directions.
///
/// A cursor is positioned in the gap between two entries. `next` returns the entry after the gap
/// and moves past it, and `prev` returns the entry before the gap and moves back past it. So `next`
/// followed by `prev` returns the same entry twice.
///
/// Until it is dropped, the cursor holds its view, which keeps the view's pages from being reused.
#[derive(Debug)]
pub struct Cursor {
    view: View,
    /// The inner nodes from the root down, each with the position of the child that contains the
    /// cursor.
    path: Vec<(Arc<Node>, usize)>,
    /// The current leaf and the cursor's position between its entries, in `0..=len`. `None` before
    /// the first seek and in an empty tree.
    leaf: Option<(Arc<Node>, usize)>,
    /// Bytes of leaves that this cursor may still add to the cache.
    bytes_left: usize,
    buffer: Option<Box<Finder>>,
}

/// The way in which a cursor moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Towards higher keys.
    Forward,
    /// Towards lower keys.
    Backward,
}

/// The entries at which a cursor stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visit {
    /// Every entry.
    All,
    /// Those whose `live` flag is set. A subtree that has none is not read.
    Live,
}

impl Visit {
    /// Returns the nearest position among `candidates` of an entry or a child of `node` that is wanted.
    #[inline]
    fn first(self, node: &Node, mut candidates: Range<usize>, way: Direction) -> Option<usize> {
        let is_wanted = |i: &usize| match self {
            Visit::All => true,
            Visit::Live if node.is_leaf() => node.body.is_live(*i),
            Visit::Live => node.body.record(*i).live > 0,
        };
        match way {
            Direction::Forward => candidates.find(is_wanted),
            Direction::Backward => candidates.rfind(is_wanted),
        }
    }
}

impl View {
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

    /// Returns the keys in `keys` and their values, in ascending order. The iterator ends after an
    /// error.
    pub fn range<K: AsRef<[u8]>, R: RangeBounds<K>>(
        &self,
        keys: R,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), StorageError>> + use<K, R> {
        let mut cursor = Some(self.cursor());
        let mut is_first = true;
        std::iter::from_fn(move || {
            // The cursor is put back only after an entry in the range, so an error or the end of
            // the range ends the iterator.
            let mut walk = cursor.take()?;
            if std::mem::take(&mut is_first) {
                let sought = match keys.start_bound() {
                    Bound::Included(key) => walk.seek(key.as_ref()),
                    // Appending a zero gives the lowest key that is greater.
                    Bound::Excluded(key) => walk.seek(&[key.as_ref(), &[0]].concat()),
                    Bound::Unbounded => walk.seek_first(),
                };
                if let Err(error) = sought {
                    return Some(Err(error));
                }
            }

            let (key, value, _) = match walk.next().transpose()? {
                Ok(entry) => entry,
                Err(error) => return Some(Err(error)),
            };
            let is_inside = match keys.end_bound() {
                Bound::Included(end) => key[..] <= *end.as_ref(),
                Bound::Excluded(end) => key[..] < *end.as_ref(),
                Bound::Unbounded => true,
            };
            if !is_inside {
                return None;
            }

            cursor = Some(walk);
            Some(Ok((key, value)))
        })
    }
}

impl Cursor {
    fn new(view: View, bytes_left: usize) -> Cursor {
        let buffer = view.buffer().map(|buffer| Box::new(Finder::new(buffer.clone(), bytes_left)));
        Cursor { view, path: Vec::new(), leaf: None, bytes_left, buffer }
    }

    /// Positions the cursor so that `next` returns the first entry at or above `key`, and `prev`
    /// the last entry below it.
    pub fn seek(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.descend_from_root(|node| {
            if node.is_leaf() {
                node.body.search(key).unwrap_or_else(|i| i)
            } else {
                node.body.child_for(key)
            }
        })
    }

    /// Positions the cursor before the first entry.
    pub fn seek_first(&mut self) -> Result<(), StorageError> {
        self.descend_from_root(|_| 0)
    }

    /// Positions the cursor after the last entry.
    pub fn seek_last(&mut self) -> Result<(), StorageError> {
        self.descend_from_root(end_of)
    }

    /// Positions the cursor after the first `position` entries. It reads only the pages that lead
    /// to the next entry, so the earlier entries may be damaged.
    pub fn seek_position(&mut self, mut position: u64) -> Result<(), StorageError> {
        self.descend_from_root(|node| {
            if node.is_leaf() {
                return position.min(node.body.len() as u64) as usize;
            }

            let mut child = 0;
            while child < end_of(node) && position >= node.body.record(child).entries {
                position -= node.body.record(child).entries;
                child += 1;
            }
            child
        })
    }

    fn descend_from_root(
        &mut self,
        choose: impl FnMut(&Node) -> usize,
    ) -> Result<(), StorageError> {
        self.path.clear();
        self.leaf = None;
        match self.view.root_node()? {
            Some(root) => self.descend(root, choose),
            None => Ok(()),
        }
    }

    fn descend(
        &mut self,
        mut node: Arc<Node>,
        mut choose: impl FnMut(&Node) -> usize,
    ) -> Result<(), StorageError> {
        loop {
            let at = choose(&node);
            if node.is_leaf() {
                self.leaf = Some((node, at));
                return Ok(());
            }

            let child = self.view.pager().child_on_walk(&node, at, &mut self.bytes_left)?;
            self.path.push((node, at));
            node = child;
        }
    }

    /// Returns the key, value and live flag of the next entry, or `None` at the end.
    // Not an `Iterator`, which would have to wrap every entry in a `Result` to report a damaged
    // page.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<(Bytes, Bytes, bool)>, StorageError> {
        Ok(self.step(Direction::Forward, Visit::All)?.map(shared))
    }

    /// Returns the key, value and live flag of the previous entry, or `None` at the beginning.
    pub fn prev(&mut self) -> Result<Option<(Bytes, Bytes, bool)>, StorageError> {
        Ok(self.step(Direction::Backward, Visit::All)?.map(shared))
    }

    /// Moves past the nearest entry that `visit` selects, and borrows it.
    #[doc(hidden)]
    #[inline]
    pub fn step(
        &mut self,
        way: Direction,
        visit: Visit,
    ) -> Result<Option<Entry<'_>>, StorageError> {
        let found = loop {
            let Some((leaf, gap)) = &mut self.leaf else { return Ok(None) };
            let is_forward = way == Direction::Forward;
            let ahead = if is_forward { *gap..leaf.body.len() } else { 0..*gap };
            if let Some(found) = visit.first(leaf, ahead, way) {
                *gap = found + usize::from(is_forward);
                break found;
            }
            if !self.change_leaf(way, visit)? {
                return Ok(None);
            }
        };

        let (leaf, _) = self.leaf.as_ref().expect("the entry was found in it");
        let mut entry = leaf.body.entry(found);
        if let Some(buffer) = &mut self.buffer
            && let Some(buffered) = buffer.find(&entry.key)?
        {
            entry.value = buffered.value;
        }
        Ok(Some(entry))
    }

    /// Returns child `at` of the inner node at `depth`. If that is a leaf that had to come from the
    /// disk, also prefetches the children in `ahead`.
    fn sibling(
        &mut self,
        depth: usize,
        at: usize,
        ahead: Range<usize>,
    ) -> Result<Arc<Node>, StorageError> {
        let pager = self.view.pager();
        let parent = &self.path[depth].0;
        let cold_before = cold_reads();
        let child = pager.child_on_walk(parent, at, &mut self.bytes_left);

        // Prefetch even if the read has failed because this thread may not wait.
        if parent.level == 1 && cold_reads() != cold_before {
            pager.prefetch_children(parent, ahead);
        }
        child
    }

    /// Moves to the nearest leaf that has an entry which `visit` selects. Returns false if there is none.
    fn change_leaf(&mut self, way: Direction, visit: Visit) -> Result<bool, StorageError> {
        let is_forward = way == Direction::Forward;
        let branch = self.path.iter().enumerate().rev().find_map(|(depth, (node, at))| {
            let siblings = if is_forward { at + 1..node.body.len() } else { 0..*at };
            Some((depth, visit.first(node, siblings, way)?))
        });
        let Some((depth, at)) = branch else { return Ok(false) };

        let ahead = match way {
            Direction::Forward => at + 1..at + 1 + READ_AHEAD_LEAVES,
            Direction::Backward => at.saturating_sub(READ_AHEAD_LEAVES)..at,
        };
        let child = self.sibling(depth, at, ahead)?;
        self.path.truncate(depth + 1);
        self.path[depth].1 = at;
        self.leaf = None;

        self.descend(child, |node| {
            let edge = if is_forward { 0 } else { end_of(node) };
            let children = if node.is_leaf() { 0 } else { node.body.len() };
            visit.first(node, 0..children, way).unwrap_or(edge)
        })?;
        Ok(true)
    }
}

/// Returns the position after a leaf's last entry, or the position of an inner node's last child.
fn end_of(node: &Node) -> usize {
    if node.is_leaf() { node.body.len() } else { node.body.len() - 1 }
}

fn shared(entry: Entry<'_>) -> (Bytes, Bytes, bool) {
    (entry.key.share(), entry.value.share(), entry.live)
}
