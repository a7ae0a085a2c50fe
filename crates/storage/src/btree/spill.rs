//! Spilling: writes a tree's dirty leaves to the file without running a checkpoint.
//!
//! Spilling limits the memory used by a change that is too large for the cache, but must not be
//! checkpointed until it is complete. The pages that it writes belong to no checkpoint yet (see
//! `loose`), so a crash leaves them free. The parents of the spilled leaves stay dirty. The tree's
//! next checkpoint therefore sees which spilled leaves are still referenced, and frees the others.
//!
//! Inner nodes are normally a hundredth of a tree. With very long keys they are as large as the
//! leaves, so an oversized inner node is spilled too, with the nodes below it.

use super::loose::LoosePages;
use super::node::{Child, Node, Root};
use super::page::{ChildRecord, PageRef};
use super::store::Store;
use super::writer::RunWriter;
use crate::types::StorageError;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// An inner node with more pages counts as oversized.
const INNER_PAGES_MAX: u32 = 1;

/// Called for each node that can be spilled. Returns where it has written the node, or `None` to
/// leave the node in memory.
type Visitor<'a> = dyn FnMut(&Node) -> Result<Option<PageRef>, StorageError> + 'a;

/// Writes the dirty leaves below `root` to the file to free their memory. Adds the pages that it
/// wrote to `written`. Returns false if the disk lacks the space.
pub(super) fn spill(
    store: &Store,
    root: &mut Root,
    written: &mut Vec<Arc<LoosePages>>,
) -> Result<bool, StorageError> {
    // A spill would take the pages for which a running checkpoint has reserved disk space. After a
    // failed checkpoint, no later one could take over the spilled pages.
    if store.0.busy.load(Ordering::Acquire) || store.0.poisoned.load(Ordering::Acquire) {
        return Ok(true);
    }
    let Some(Child::Mem(root)) = &mut root.child else { return Ok(true) };

    // A write that fails on a full disk cannot be retried, so reserve all the space first.
    let extents = spillable_extents(root)?;
    if extents.is_empty() {
        return Ok(true);
    }
    let missing_bytes = store.reserve_extents(extents)?;
    if missing_bytes > 0 {
        return Ok(false);
    }

    written.push(write_spillable(store, root)?);

    // The reservation is used up. It was recorded in the place of a checkpoint's.
    store.0.reserved().checkpoint = Vec::new();
    Ok(true)
}

/// Returns the length in pages of each node that `write_spillable` would write, in the same order.
fn spillable_extents(root: &mut Arc<Node>) -> Result<Vec<u32>, StorageError> {
    let mut extents = Vec::new();
    visit_spillable(root, false, &mut |node| {
        extents.push(node.body.pages());
        Ok(None)
    })?;
    Ok(extents)
}

/// Moves the spillable nodes below `root` from memory to the file, and returns their pages.
fn write_spillable(store: &Store, root: &mut Arc<Node>) -> Result<Arc<LoosePages>, StorageError> {
    let loose = LoosePages::new(store);
    let mut writer = RunWriter::new(store.checkpoint() + 1, true);
    let mut subtrees = Vec::new();
    let mut inner_nodes = Vec::new();

    visit_spillable(root, false, &mut |node| {
        // Its children were written before it, so an inner node's records need no update.
        let at = writer.node(&store.0, node.level, &node.body, |_| None)?;
        loose.add(at);

        // List even an inner node at level 0. Its children are listed too, and a checkpoint that
        // descended into it would free them twice.
        subtrees.push((at, 0));
        if !node.is_leaf() {
            let children = (0..node.body.len()).map(|i| node.body.record(i).page.page);
            inner_nodes.push((at.page, children.collect()));
        }
        Ok(Some(at))
    })?;
    writer.flush(&store.0)?;

    loose.inner_nodes.get_or_init(|| inner_nodes);
    loose.finish(subtrees);
    Ok(loose)
}

/// Calls `visit` for each spillable node below `slot`, children first, and replaces the nodes that
/// it writes with references to their pages. Returns whether the node in `slot` is spillable itself.
/// Only its parent can replace a node, so the root is never visited.
///
/// A node is spillable if all of these hold:
/// - It is dirty, and no view shares it or one of its ancestors.
/// - It is a leaf, is oversized, or lies below an oversized node.
/// - All of its children that are in memory are spillable.
fn visit_spillable(
    slot: &mut Arc<Node>,
    is_below_oversized: bool,
    visit: &mut Visitor<'_>,
) -> Result<bool, StorageError> {
    // A view would keep a shared node in memory anyway.
    let Some(node) = Arc::get_mut(slot) else { return Ok(false) };
    if node.written().is_some() {
        return Ok(false);
    }

    let spills_subtree = is_below_oversized || node.body.pages() > INNER_PAGES_MAX;
    let mut are_children_spillable = true;
    for (i, child_slot) in node.children.iter_mut().enumerate() {
        let Some(child) = child_slot else { continue };
        if !visit_spillable(child, spills_subtree, visit)? {
            are_children_spillable = false;
            continue;
        }

        if let Some(page) = visit(child)? {
            node.body.set_record(i, &ChildRecord { page, ..node.body.record(i) });
            *child_slot = None;
        }
    }

    Ok((node.is_leaf() || spills_subtree) && are_children_spillable)
}
