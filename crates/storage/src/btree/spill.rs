//! Spilling: writes a tree's dirty leaves to the file without running a checkpoint.
//!
//! Spilling limits the memory used by a change that is too large for the cache, but must not be
//! checkpointed until it is complete. The pages that it writes belong to no checkpoint yet (see
//! `loose`), so a crash leaves them free. The parents of the spilled leaves stay dirty. The tree's
//! next checkpoint therefore sees which spilled leaves are still referenced, and frees the others.

use super::loose::LoosePages;
use super::node::{Child, Node, Root};
use super::page::{ChildRecord, PageRef};
use super::store::Store;
use super::writer::RunWriter;
use crate::types::StorageError;
use std::sync::Arc;
use std::sync::atomic::Ordering;

type Visit<'a> = &'a mut dyn FnMut(&Node) -> Result<Option<PageRef>, StorageError>;

/// Writes the dirty leaves below `root` to the file to free their memory. Returns the pages that it
/// wrote, or `None` if it wrote nothing.
pub(super) fn spill(
    store: &Store,
    root: &mut Root,
) -> Result<Option<Arc<LoosePages>>, StorageError> {
    // Do not spill while a checkpoint is running. The spill would take the pages for which that
    // checkpoint has reserved disk space.
    let is_busy = store.0.busy.load(Ordering::Acquire) || store.0.poisoned.load(Ordering::Acquire);
    let Some(Child::Mem(node)) = root.child.as_mut().filter(|_| !is_busy) else { return Ok(None) };
    let mut extents = Vec::new();
    each_private_leaf(node, &mut |leaf| {
        extents.push(leaf.body.pages());
        Ok(None)
    })?;
    if extents.is_empty() || store.reserve_extents(extents)? > 0 {
        return Ok(None);
    }
    let (loose, mut leaves) = (LoosePages::new(store), Vec::new());
    let mut writer = RunWriter::new(store.checkpoint() + 1, true);
    each_private_leaf(node, &mut |leaf| {
        let at = writer.node(&store.0, 0, &leaf.body, |_| None)?;
        loose.add(at);
        leaves.push((at, 0));
        Ok(Some(at))
    })?;
    writer.flush(&store.0)?;
    store.0.reserved().checkpoint = Vec::new();
    loose.finish(leaves);
    Ok(Some(loose))
}

/// Visits the dirty leaves below `slot` that are not shared with any view of the tree. If `visit`
/// returns a page, the leaf is replaced with a reference to that page.
fn each_private_leaf(slot: &mut Arc<Node>, visit: Visit<'_>) -> Result<(), StorageError> {
    let Some(node) = private(slot) else { return Ok(()) };
    for i in 0..node.children.len() {
        let Some(child) = &mut node.children[i] else { continue };
        if !child.is_leaf() {
            each_private_leaf(child, visit)?;
        } else if let Some(leaf) = private(child)
            && let Some(page) = visit(leaf)?
        {
            node.body.set_record(i, &ChildRecord { page, ..node.body.record(i) });
            node.children[i] = None;
        }
    }
    Ok(())
}

fn private(slot: &mut Arc<Node>) -> Option<&mut Node> {
    Arc::get_mut(slot).filter(|node| node.written().is_none())
}
