//! Tracks *loose* pages: pages that were written outside a checkpoint, and that no checkpoint
//! includes yet. A bulk loader and `Tree::spill` write such pages.

use super::page::PageRef;
use super::store::{Store, StoreInner};
use crate::types::map::{Map, Set};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

/// Pages of a tree that are not yet part of a checkpoint. If the tree and all its views are dropped
/// before a checkpoint includes it, the pages are freed.
#[derive(Debug)]
pub(super) struct LoosePages {
    store: Weak<StoreInner>,
    pub extents: Mutex<Vec<(u64, u32)>>,
    /// The root reference and level of each subtree that is stored in these pages. Set once all the
    /// pages are written.
    subtrees: OnceLock<Vec<(PageRef, u8)>>,
    /// The page of each spilled inner node, and those of its children. Such a node is in `subtrees`
    /// as if it were a leaf, because its children are tracked by themselves.
    pub inner_nodes: OnceLock<Vec<(u64, Vec<u64>)>>,
    pub owned: AtomicBool,
}

impl LoosePages {
    pub fn new(store: &Store) -> Arc<LoosePages> {
        Arc::new(LoosePages {
            store: Arc::downgrade(&store.0),
            extents: Mutex::default(),
            subtrees: OnceLock::new(),
            inner_nodes: OnceLock::new(),
            owned: AtomicBool::new(false),
        })
    }

    pub fn add(&self, at: PageRef) {
        let mut extents = self.extents.lock().expect("no holder panics");
        match extents.last_mut() {
            Some((start, pages)) if *start + u64::from(*pages) == at.page => *pages += at.pages,
            _ => extents.push((at.page, at.pages)),
        }
    }

    pub fn finish(&self, subtrees: Vec<(PageRef, u8)>) {
        assert!(self.subtrees.set(subtrees).is_ok(), "loose pages are finished once");
    }

    pub fn subtrees(&self) -> &[(PageRef, u8)] {
        self.subtrees.get().map_or(&[], Vec::as_slice)
    }

    pub fn is_owned(&self) -> bool {
        self.owned.load(Ordering::Acquire)
    }
}

/// Adds to `kept` the pages that its members or `root` reference through spilled inner nodes.
pub(super) fn keep_children(loose: &[Arc<LoosePages>], root: u64, kept: &mut Set<u64>) {
    let nodes = loose.iter().filter_map(|pages| pages.inner_nodes.get()).flatten();
    let children: Map<u64, &[u64]> = nodes.map(|(page, children)| (*page, &children[..])).collect();

    let mut stack: Vec<u64> =
        children.keys().copied().filter(|page| *page == root || kept.contains(page)).collect();
    while let Some(page) = stack.pop() {
        kept.insert(page);
        stack.extend_from_slice(children.get(&page).copied().unwrap_or_default());
    }
}

impl Drop for LoosePages {
    fn drop(&mut self) {
        if self.is_owned() {
            return;
        }
        let Some(store) = self.store.upgrade() else { return };

        let mut space = store.space.lock().expect("no holder panics");
        for (page, pages) in self.extents.get_mut().expect("no holder panics").drain(..) {
            space.discard(page, pages);
        }
    }
}
