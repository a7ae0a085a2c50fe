//! The page cache of a `MemDisk`. It is off until `MemDisk::set_folio_bytes` is called.
//!
//! As on Linux, a file is cached in *folios* of many sectors. A cached folio hides damage on the
//! device, only whole folios are evicted, and one bad sector fails every buffered read of its
//! folio. The cache outlives the process, but not a power failure.

use super::image::{Image, PAGE_BYTES};
use super::{Inode, MemDisk, sector_range};
use std::collections::BTreeSet;
use std::ops::Range;

/// The cached part of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Cache {
    folios: BTreeSet<u64>,
    /// The contents of `folios`, once the device has been changed behind the cache. Until then,
    /// they equal `Inode::live`.
    pub contents: Option<Image>,
}

fn covering(folio_bytes: u64, offset: u64, len: u64) -> Range<u64> {
    offset / folio_bytes..(offset + len).div_ceil(folio_bytes)
}

impl Inode {
    pub(super) fn is_readable(&self, offset: u64, len: u64) -> bool {
        self.bad_sectors.range(sector_range(offset, len)).next().is_none()
    }

    /// Brings the folios that cover a range into the cache. Returns false if one is unreadable.
    pub(super) fn load(&mut self, folio_bytes: u64, offset: u64, len: u64) -> bool {
        for folio in covering(folio_bytes, offset, len) {
            let start = folio * folio_bytes;
            if !self.cache.folios.contains(&folio) {
                if !self.is_readable(start, folio_bytes) {
                    return false;
                }
                self.cache.folios.insert(folio);
                if let Some(contents) = &mut self.cache.contents {
                    contents.share_pages(&self.live, start, folio_bytes);
                }
            }
        }
        true
    }

    /// Evicts the folios that lie wholly inside a range.
    pub(super) fn evict(&mut self, folio_bytes: u64, offset: u64, len: u64) {
        let inside = offset.div_ceil(folio_bytes)..(offset + len) / folio_bytes;
        self.cache.folios.retain(|folio| !inside.contains(folio));
    }

    /// Prepares the cache for damage to the device, which it either hides or lets reads see.
    pub(super) fn before_damage(&mut self, is_hidden: bool) {
        if is_hidden {
            self.cache.contents.get_or_insert_with(|| self.live.clone());
        } else {
            self.cache = Cache::default();
        }
    }
}

impl MemDisk {
    /// Turns the page cache on, with folios of `bytes`, which must be a multiple of 4096.
    pub fn set_folio_bytes(&self, bytes: u64) {
        assert!(bytes > 0 && bytes.is_multiple_of(PAGE_BYTES as u64), "a folio of {bytes} bytes");
        let mut state = self.state();
        if state.folio_bytes.replace(bytes) != Some(bytes) {
            state.inodes.values_mut().for_each(|inode| inode.cache = Cache::default());
        }
    }

    /// Runs `access` behind the page cache: its reads see the device, and the damage that it
    /// injects stays hidden where the file is cached. Other damage evicts the file.
    pub fn on_device<T>(&self, access: impl FnOnce() -> T) -> T {
        let before = std::mem::replace(&mut self.state().is_on_device, true);
        let result = access();
        self.state().is_on_device = before;
        result
    }
}
