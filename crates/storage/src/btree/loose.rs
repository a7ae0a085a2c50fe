//! Ownership of the pages that a bulk loader has written, until a checkpoint takes them over.

use super::page::PageRef;
use super::store::StoreInner;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Weak};

/// The pages of a bulk-loaded tree that are not yet part of a checkpoint. If the tree and all its
/// views are dropped before a checkpoint includes it, the pages are freed.
#[derive(Debug)]
pub(super) struct BulkLoadedPages {
    pub store: Weak<StoreInner>,
    pub extents: Mutex<Vec<(u64, u32)>>,
    /// The root reference and level of the loaded tree, once loading has finished.
    pub root: std::sync::OnceLock<(PageRef, u8)>,
    pub owned: AtomicBool,
}

impl BulkLoadedPages {
    pub fn is_owned(&self) -> bool {
        self.owned.load(Ordering::Acquire)
    }
}

impl Drop for BulkLoadedPages {
    fn drop(&mut self) {
        let Some(store) = self.store.upgrade().filter(|_| !self.is_owned()) else { return };
        let mut space = store.space.lock().expect("no holder panics");
        for (page, pages) in self.extents.get_mut().expect("no holder panics").drain(..) {
            space.discard(page, pages);
        }
    }
}
