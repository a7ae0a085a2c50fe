//! Finds the pages that no tree references. Pages leak only through damage: the children of an
//! unreadable inner node cannot be freed, and a lost free-space map is replaced with a full one.

use super::allocator::Bits;
use super::node::Root;
use super::page::PageRef;
use super::pager::{Pager, unless_damaged};
use crate::types::StorageError;

/// Returns the pages that the trees with these `roots` use, or `None` if an inner node is damaged.
/// Reads only inner nodes.
pub(super) fn referenced<'a>(
    pager: &Pager,
    roots: impl Iterator<Item = &'a Root>,
) -> Result<Option<Bits>, StorageError> {
    let mut pages = Bits::default();
    let mut stack: Vec<(PageRef, u8)> =
        roots.filter_map(|root| Some((root.page()?, root.level))).collect();
    while let Some((at, level)) = stack.pop() {
        (at.page..at.page + u64::from(at.pages)).for_each(|page| _ = pages.set(page, true));
        if level > 0 {
            let Some(node) = unless_damaged(pager.load_once(&at, level))? else { return Ok(None) };
            stack.extend((0..node.body.len()).map(|i| (node.body.record(i).page, level - 1)));
        }
    }
    Ok(Some(pages))
}
