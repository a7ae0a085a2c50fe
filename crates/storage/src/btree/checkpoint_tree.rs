//! What a checkpoint does with one tree: it writes the new nodes, and frees the old ones.

use super::node::{Child, Node, Root};
use super::page::PageRef;
use super::pager::unless_damaged;
use super::store::StoreInner;
use super::writer::{RunWriter, written_record};
use crate::types::StorageError;
use crate::types::map::Set;
use quorate_raft::probes::probe;
use std::sync::Arc;

/// Writes the dirty nodes of one tree, children before parents.
#[derive(Debug)]
pub(super) struct Walk {
    pub stack: Vec<(Arc<Node>, usize)>,
    /// The root page of each unchanged subtree that a newly written node references. These subtrees
    /// must not be freed.
    pub kept: Set<u64>,
    /// Whether written leaves are cached. False for the catalogue, which is in memory anyway.
    pub caches_leaves: bool,
}

impl Walk {
    pub fn new(root: &Root) -> Walk {
        let mut walk = Walk { stack: Vec::new(), kept: Set::default(), caches_leaves: true };
        if let Some(Child::Mem(node)) = &root.child
            && node.written().is_none()
        {
            walk.stack.push((Arc::clone(node), 0));
        }
        walk
    }

    /// Finds the tree's next dirty node, children before parents, and writes it. Returns true when
    /// the whole tree is written.
    pub fn advance(
        &mut self,
        store: &StoreInner,
        writer: &mut RunWriter,
    ) -> Result<bool, StorageError> {
        loop {
            let Some((node, next)) = self.stack.last_mut() else { return Ok(true) };
            if node.is_leaf() || *next == node.body.len() {
                let (node, _) = self.stack.pop().expect("the top was just there");
                write_node(store, writer, &node, self.caches_leaves)?;
                return Ok(self.stack.is_empty());
            }

            // Descend into a dirty child. Any other child is the root of an unchanged subtree.
            let i = *next;
            *next += 1;
            let page = match node.child_in_memory(i) {
                Some(child) => match child.written() {
                    Some(page) => page,
                    None => {
                        let child = Arc::clone(child);
                        self.stack.push((child, 0));
                        continue;
                    }
                },
                None => node.body.record(i).page,
            };
            self.kept.insert(page.page);
        }
    }
}

fn write_node(
    store: &StoreInner,
    writer: &mut RunWriter,
    node: &Arc<Node>,
    caches_leaves: bool,
) -> Result<(), StorageError> {
    let record = |i| written_record(node, i);
    let at = writer.node(store, node.level, &node.body, record)?;
    node.set_written(at);

    if !node.is_leaf() {
        // Cache a copy of the inner node that refers to its children only by page. `node` itself
        // points to its children in memory, and a cached node must not keep them alive.
        let mut body = node.body.unshared();
        for i in 0..body.len() {
            if let Some(record) = record(i) {
                body.set_record(i, &record);
            }
        }
        let clean = Node::clean(node.level, body, at, &store.pager.counters);
        store.pager.cache_node(at, Arc::new(clean));
    } else if caches_leaves {
        store.pager.cache_node(at, Arc::clone(node));
    }
    Ok(())
}

/// Compares a tree's new version with its old one, and frees the pages that only the old one uses.
/// The old version consists of the tree in the previous checkpoint and of any loose pages.
#[derive(Debug)]
pub(super) struct Diff {
    /// The root and level of each subtree of the old tree that remains to be compared with the new
    /// tree.
    pub old: Vec<(PageRef, u8)>,
    pub kept: Set<u64>,
    /// Root of the new tree.
    pub new: Option<PageRef>,
}

impl Diff {
    /// Examines the next node of the old tree, and frees its pages unless the new tree uses the
    /// same node. Returns `None` if no node is left. Otherwise the flag tells whether the call may
    /// have read from the disk.
    pub fn advance(
        &mut self,
        store: &StoreInner,
        checkpoint: u64,
    ) -> Result<Option<bool>, StorageError> {
        let Some((at, level)) = self.old.pop() else { return Ok(None) };
        if self.keeps(&at) {
            return Ok(Some(false));
        }

        let mut freed = vec![at];
        let mut is_damaged = false;
        if level > 0 {
            match unless_damaged(store.pager.load_once(&at, level))? {
                Some(node) => self.examine_children(&node, &mut freed),
                None => is_damaged = true,
            }
        }

        // Evict the freed nodes from the cache. They are unlikely to be read again, since only read
        // snapshots from before this checkpoint can reach them.
        freed.iter().for_each(|at| store.pager.cache.remove(at));

        let mut space = store.space();
        space.ensure_read(&store.pager)?;
        if is_damaged {
            probe("repair/children-of-damaged-node-kept");
            // The children of a damaged node are unknown, so they cannot be freed here.
            space.has_leaks = true;
        }
        for page in freed {
            space.defer(checkpoint, page.into());
        }
        Ok(Some(level > 0))
    }

    /// Queues the children of an inner node of the old tree. Leaves need not be read, so those that
    /// the new tree does not use go to `freed` at once.
    fn examine_children(&mut self, node: &Node, freed: &mut Vec<PageRef>) {
        for i in 0..node.body.len() {
            let child = node.body.record(i).page;
            if node.level > 1 {
                self.old.push((child, node.level - 1));
            } else if !self.keeps(&child) {
                freed.push(child);
            }
        }
    }

    fn keeps(&self, at: &PageRef) -> bool {
        self.new.is_some_and(|new| new.page == at.page) || self.kept.contains(&at.page)
    }
}
