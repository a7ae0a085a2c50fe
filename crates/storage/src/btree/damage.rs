//! The list of pages that reads have found damaged. Any thread may add a page, and the `repair`
//! module examines the listed pages.

use super::page::PageRef;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

/// Maximum number of pages in the list of damaged pages. A page that does not fit can be added
/// later, when it is read again.
const PAGES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct DamageList {
    /// Each page's reference, and whether it has been examined.
    pages: Mutex<BTreeMap<u64, (PageRef, bool)>>,
    is_new: AtomicBool,
    /// The damaged inner nodes at the last attempt to rebuild them from their children.
    inner_nodes: Mutex<Vec<PageRef>>,
}

impl DamageList {
    fn pages(&self) -> MutexGuard<'_, BTreeMap<u64, (PageRef, bool)>> {
        self.pages.lock().expect("no holder panics")
    }

    pub fn add(&self, at: PageRef) {
        let mut pages = self.pages();
        if pages.len() < PAGES_MAX && pages.get(&at.page).is_none_or(|known| known.0 != at) {
            pages.insert(at.page, (at, false));
            self.is_new.store(true, Ordering::Release);
        }
    }

    /// Returns whether the list has a damaged page that `Store::examine_damage` has not examined
    /// yet.
    pub fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Acquire)
    }

    /// Empties the list. Pages that are still damaged return to it when they are read again.
    pub fn take(&self) -> BTreeMap<u64, PageRef> {
        let mut pages = self.pages();
        self.is_new.store(false, Ordering::Release);
        std::mem::take(&mut *pages).into_iter().map(|(page, (at, _))| (page, at)).collect()
    }

    pub fn mark_examined(&self, examined: impl Iterator<Item = u64>) {
        let mut pages = self.pages();
        for page in examined {
            pages.entry(page).and_modify(|known| known.1 = true);
        }
        self.is_new.store(pages.values().any(|known| !known.1), Ordering::Release);
    }

    /// Records which inner nodes are damaged, and returns whether that has changed. The search for
    /// their children is expensive, so it is repeated only then.
    pub fn note_inner_nodes(&self, nodes: Vec<PageRef>) -> bool {
        let mut known = self.inner_nodes.lock().expect("no holder panics");
        let has_changed = *known != nodes;
        *known = nodes;
        has_changed
    }

    pub fn forget(&self, at: &PageRef) {
        self.inner_nodes.lock().expect("no holder panics").retain(|node| node != at);
        self.pages().remove(&at.page);
    }
}
