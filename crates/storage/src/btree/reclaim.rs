//! Finds leaked pages: those that are marked as used, although no tree references them.
//!
//! Pages leak only through damage, in two ways. The children of an unreadable inner node are
//! unknown, so they cannot be freed. And a lost free-space map is replaced with one that marks
//! every page as used.

use super::allocator::Bits;
use super::meta::{META_PAGES, Meta};
use super::node::Root;
use super::page::PageRef;
use super::pager::{Pager, unless_damaged};
use super::store::Store;
use crate::types::StorageError;
use quorate_raft::buggify;

/// Returns the pages that the trees with these `roots` use, or `None` if an inner node is damaged.
/// Reads only inner nodes.
pub(super) fn referenced<'a>(
    pager: &Pager,
    roots: impl Iterator<Item = &'a Root>,
) -> Result<Option<Bits>, StorageError> {
    let mut pages = Bits::default();
    let mut stack: Vec<(PageRef, u8)> = roots.filter_map(Root::page_and_level).collect();
    while let Some((at, level)) = stack.pop() {
        pages.insert_range(at.page..at.page + u64::from(at.pages));
        if level > 0 {
            let Some(node) = unless_damaged(pager.load_once(&at, level))? else { return Ok(None) };
            stack.extend((0..node.body.len()).map(|i| (node.body.record(i).page, level - 1)));
        }
    }
    Ok(Some(pages))
}

impl Store {
    /// Returns whether the newest checkpoint, `meta`, has leaked pages (marked as used, but not
    /// referenced). If so, makes the next checkpoint free them. Checkpoints normally free such
    /// pages by themselves, but other damage or a restart can prevent that.
    pub(super) fn find_leaks(
        &self,
        meta: &Meta,
        map_pages: u64,
        catalogue_pages: u64,
    ) -> Result<bool, StorageError> {
        let trees: Vec<Root> = self.0.state().catalogue.trees.values().cloned().collect();
        let in_trees = meta.used.saturating_sub(META_PAGES + map_pages + catalogue_pages);

        // No page has leaked if the page counts that the trees record add up to `in_trees`. A
        // mismatch does not prove a leak, because old releases did not store those counts. In that
        // case, walk the trees to count their pages.
        if trees.iter().map(|root| root.pages).sum::<i64>() == in_trees as i64
            && !buggify::sometimes("leak-walk", 2)
        {
            return Ok(false);
        }

        let referenced = referenced(self.pager(), trees.iter())?;
        let has_leaks = referenced.is_some_and(|pages| pages.count() < in_trees);
        self.0.space().has_leaks |= has_leaks;
        Ok(has_leaks)
    }
}
