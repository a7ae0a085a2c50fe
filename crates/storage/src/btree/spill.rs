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

type Visit<'a> = &'a mut dyn FnMut(&Node) -> Result<Option<PageRef>, StorageError>;

/// Writes the dirty leaves below `root` to the file to free their memory. Adds the pages that it
/// wrote to `written`. Returns false if the disk lacks the space.
pub(super) fn spill(
    store: &Store,
    root: &mut Root,
    written: &mut Vec<Arc<LoosePages>>,
) -> Result<bool, StorageError> {
    // Do not spill while a checkpoint is running. The spill would take the pages for which that
    // checkpoint has reserved disk space.
    let is_busy = store.0.busy.load(Ordering::Acquire) || store.0.poisoned.load(Ordering::Acquire);
    let Some(Child::Mem(node)) = root.child.as_mut().filter(|_| !is_busy) else { return Ok(true) };
    let mut extents = Vec::new();
    each_spillable(node, false, &mut |node| {
        extents.push(node.body.pages());
        Ok(None)
    })?;
    if extents.is_empty() {
        return Ok(true);
    }
    if store.reserve_extents(extents)? > 0 {
        return Ok(false);
    }
    let (loose, mut leaves) = (LoosePages::new(store), Vec::new());
    let mut writer = RunWriter::new(store.checkpoint() + 1, true);
    let mut inner_nodes = Vec::new();
    each_spillable(node, false, &mut |node| {
        let at = writer.node(&store.0, node.level, &node.body, |_| None)?;
        if !node.is_leaf() {
            inner_nodes.push((
                at.page,
                (0..node.body.len()).map(|i| node.body.record(i).page.page).collect(),
            ));
        }
        loose.add(at);
        leaves.push((at, 0));
        Ok(Some(at))
    })?;
    writer.flush(&store.0)?;
    store.0.reserved().checkpoint = Vec::new();
    loose.inner_nodes.get_or_init(|| inner_nodes);
    loose.finish(leaves);
    written.push(loose);
    Ok(true)
}

/// Visits the dirty nodes below `slot` that should be spilled and are not shared with any view of the
/// tree, children first. If `visit` returns a page, the node is replaced with a reference to that
/// page. Returns whether the node in `slot` should be spilled itself.
fn each_spillable(
    slot: &mut Arc<Node>,
    is_below_oversized: bool,
    visit: Visit<'_>,
) -> Result<bool, StorageError> {
    let Some(node) = private(slot) else { return Ok(false) };
    let is_oversized = is_below_oversized || node.body.pages() > INNER_PAGES_MAX;
    let mut is_spillable = node.is_leaf() || is_oversized;
    for i in 0..node.children.len() {
        let Some(child) = &mut node.children[i] else { continue };
        if !each_spillable(child, is_oversized, visit)? {
            is_spillable = false;
        } else if let Some(page) = visit(child)? {
            node.body.set_record(i, &ChildRecord { page, ..node.body.record(i) });
            node.children[i] = None;
        }
    }
    Ok(is_spillable)
}

fn private(slot: &mut Arc<Node>) -> Option<&mut Node> {
    Arc::get_mut(slot).filter(|node| node.written().is_none())
}
