//! Moves a tree's nodes away from the end of the file, so that the file can be truncated.
//!
//! A checkpoint writes dirty nodes to the lowest free pages. To move a node, it is therefore enough
//! to mark it and its ancestors as dirty, without changing their contents. This must be done
//! through the tree's writer handle (`Tree`). If a checkpoint moved nodes by itself, that handle
//! would still reference their old pages.

use super::node::{Child, Node, Root, make_mut};
use super::page::PageRef;
use super::pager::Pager;
use crate::types::StorageError;
use std::sync::Arc;

/// A node to move, identified by its level and a key in its range.
struct NodeToMove {
    level: u8,
    key: Vec<u8>,
}

struct Search<'a> {
    pager: &'a Pager,
    /// A page number. Nodes that extend beyond that page of the file must move to lower pages.
    limit: u64,
    from: &'a [u8],
    budget: usize,
    victims: Vec<NodeToMove>,
}

/// Marks the nodes stored beyond page `limit` as dirty, so that the next checkpoint moves them to
/// lower pages. One call starts at key `from` and examines about `budget` pages. Returns the key at
/// which to continue, or `None` at the end of the tree.
pub(super) fn relocate(
    pager: &Pager,
    root: &mut Root,
    limit: u64,
    from: &[u8],
    budget: usize,
) -> Result<Option<Vec<u8>>, StorageError> {
    let Some(mut node) = pager.root(root)? else { return Ok(None) };

    // Each call rewrites a path from the root to a leaf, and should get further than that.
    let budget = budget.max(2 * usize::from(node.level) + 2);
    let mut search = Search { pager, limit, from, budget, victims: Vec::new() };
    if node.written().is_some_and(|at| search.is_beyond(&at)) {
        search.victims.push(NodeToMove { level: node.level, key: from.to_vec() });
    }
    let next = search.collect_victims(&node, b"")?;

    if !search.victims.is_empty() {
        // Drop the `Arc` in `root`. Otherwise the node would look shared and be copied needlessly.
        root.child = None;
        let touched = search.victims.iter().try_for_each(|victim| touch(pager, &mut node, victim));
        root.child = Some(Child::Mem(node));
        touched?;
    }
    Ok(next)
}

impl Search<'_> {
    fn is_beyond(&self, at: &PageRef) -> bool {
        at.page.saturating_add(u64::from(at.pages)) > self.limit
    }

    /// Adds the descendants of `node` that are stored beyond page `self.limit` to `self.victims`.
    /// If `self.budget` runs out, returns the key at which to continue. Leaves are not read,
    /// because their parents hold their locations.
    fn collect_victims(
        &mut self,
        node: &Node,
        lower: &[u8],
    ) -> Result<Option<Vec<u8>>, StorageError> {
        if node.is_leaf() {
            return Ok(None);
        }

        let first = if self.from > lower { node.body.child_for(self.from) } else { 0 };
        for i in first..node.body.len() {
            let lower = if i == 0 { lower } else { node.body.key(i) };
            // With long keys, the nodes on the path to `from` can use up the whole budget.
            if self.budget == 0 && lower > self.from {
                return Ok(Some(lower.to_vec()));
            }

            let child = node.child_in_memory(i);
            let at = child.map_or_else(|| Some(node.body.record(i).page), |child| child.written());
            if let Some(at) = at
                && self.is_beyond(&at)
            {
                let key = if self.from > lower { self.from } else { lower };
                self.victims.push(NodeToMove { level: node.level - 1, key: key.to_vec() });
                self.budget = self.budget.saturating_sub(at.pages as usize);
            }

            if node.level > 1 {
                self.budget = self.budget.saturating_sub(1);
                let next = match (child, at) {
                    (Some(child), _) => self.collect_victims(child, lower)?,
                    (None, at) => {
                        let at = at.expect("a child that is not in memory has a page");
                        let child = self.pager.load_once(&at, node.level - 1)?;
                        self.collect_victims(&child, lower)?
                    }
                };
                if next.is_some() {
                    return Ok(next);
                }
            }
        }
        Ok(None)
    }
}

/// Marks a node and its ancestors as dirty.
fn touch(pager: &Pager, slot: &mut Arc<Node>, victim: &NodeToMove) -> Result<(), StorageError> {
    if slot.level <= victim.level {
        make_mut(slot);
        return Ok(());
    }

    let i = slot.body.child_for(&victim.key);
    let node = pager.parent_mut(slot, i)?;
    touch(pager, node.children[i].as_mut().expect("the child is in memory"), victim)
}
