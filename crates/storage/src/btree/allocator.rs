//! The page allocator and its free-space map.
//!
//! On disk the map has one bit per page. It is split into chunks of one page each, and an *index*
//! lists the locations of the chunks. Chunks are copied on write like all other pages: a checkpoint
//! writes the changed chunks and the index. The stored bits also cover the pages of the chunks and
//! the index.
//!
//! In memory there are three bits per page:
//! - *used*: the newest state uses the page;
//! - *held*: the page is free, but the previous checkpoint or a view (a read snapshot of a tree)
//!   may still need it;
//! - *loose*: the page is used by a bulk-loaded tree that is in no checkpoint yet, so a restart
//!   finds it free.
//!
//! A page can be allocated if it is neither used nor held. A page freed by checkpoint `f` stays
//! held until checkpoint `f + 1` is durable, so that neither of the two meta pages references it,
//! and until every view that can reach it has been dropped (see `deferred`).
//!
//! The map takes 32 KiB per GiB of file, and is read at the first allocation.

use super::deferred::{Deferred, Extent};
use super::meta::{META_PAGES, Meta};
use super::page::{HEADER_BYTES, PAGE_BYTES, PageRef, u32_at};
use super::pager::{Pager, unless_damaged};
use crate::io::reread::Source;
use crate::types::StorageError;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering;

/// Number of pages that one chunk of the free-space map covers, about 127 MiB.
const CHUNK_PAGES: u64 = ((PAGE_BYTES - HEADER_BYTES) * 8) as u64;
const CHUNK_MAGIC: u8 = 0xc5;
const INDEX_MAGIC: u8 = 0xd1;
/// Minimum length in pages of a hole (a run of free pages) for it to be reused. Skipping shorter
/// holes lets checkpoints make long sequential writes. The minimum no longer applies once more than
/// a quarter of the file is free, so that the file does not grow needlessly.
const HOLE_PAGES_MIN: u64 = 8;
/// Number of free pages (256 MiB) above which the allocator reuses even short runs of free pages.
/// Below this limit, it reuses them only once a quarter of the file is free. That rule alone would
/// waste a lot of space in a large file, and shrinking the file again would mean moving as much
/// data.
const FREE_PAGES_MAX: u64 = 1 << 16;
/// Minimum number of free pages at the end of the file before it is truncated, so that its length
/// does not oscillate.
const TAIL_PAGES_MIN: u64 = if cfg!(any(test, fuzzing)) { 4 } else { 256 };

/// Returns the number of pages that one chunk covers, which is a multiple of 64. It is part of the
/// file format, so a simulated run must not open a store that another run wrote.
pub(super) fn chunk_pages() -> u64 {
    buggify::limit("free-map-chunk", CHUNK_PAGES, 64)
}

fn tail_pages_min() -> u64 {
    buggify::limit("store-tail", TAIL_PAGES_MIN, 4)
}

/// A set of page numbers, as a bitmap.
#[derive(Clone, Debug, Default)]
pub(super) struct Bits(Vec<u64>);

impl Bits {
    pub fn get(&self, page: u64) -> bool {
        self.0.get((page / 64) as usize).is_some_and(|word| word >> (page % 64) & 1 != 0)
    }
    /// Sets or clears the bit of `page`. Returns true if it changed.
    pub fn set(&mut self, page: u64, value: bool) -> bool {
        let index = (page / 64) as usize;
        if index >= self.0.len() {
            if !value {
                return false;
            }
            self.0.resize(index + 1, 0);
        }

        let old = self.0[index];
        let mask = 1 << (page % 64);
        self.0[index] = if value { old | mask } else { old & !mask };
        old != self.0[index]
    }
    pub fn insert_range(&mut self, pages: Range<u64>) {
        for page in pages {
            self.set(page, true);
        }
    }
    pub fn word(&self, index: usize) -> u64 {
        self.0.get(index).copied().unwrap_or(0)
    }
    /// Returns one past the highest page in the set, or 0 if the set is empty.
    pub fn top(&self) -> u64 {
        let last = self.0.iter().rposition(|word| *word != 0);
        last.map_or(0, |i| i as u64 * 64 + 64 - u64::from(self.0[i].leading_zeros()))
    }
    pub fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }
}

#[derive(Debug)]
pub(super) struct Allocator {
    /// The meta pages of the newest and the previous checkpoint, which locate the free-space maps
    /// to read. `None` once the maps have been read.
    source: Option<(Meta, Option<Meta>)>,
    used: Bits,
    held: Bits,
    loose: Bits,
    /// Length of the file, in pages.
    pages: u64,
    /// Number of pages that can be allocated now, because they are in neither `used` nor `held`.
    free: u64,
    /// The page at which the next search for free pages starts.
    next: u64,
    /// The length in pages to which the file is being shrunk (`Store::pack`), or `None` if it is
    /// not. All data beyond that length must move to lower pages.
    shrink_target: Option<u64>,
    /// Whether even short runs of free pages are reused before the file grows. Set while the disk
    /// is short of space, and just after the file has been shrunk.
    tight: bool,
    /// The pages in `held`.
    deferred: Deferred,
    chunks: Vec<Option<PageRef>>,
    index: Option<PageRef>,
    /// The chunks of the free-space map whose stored bits differ from those in memory.
    dirty: BTreeSet<usize>,
    /// Whether `used` may include leaked pages: pages that nothing references (see `reclaim`).
    pub has_leaks: bool,
    /// The lowest page that `discard` has freed since the search for free pages last went back.
    first_discarded: u64,
}

/// The encoded free-space map of one checkpoint.
pub(super) struct EncodedFreeMap {
    /// The first page number and the encoded bytes of each part of the map that must be written.
    pub images: Vec<(u64, Vec<u8>)>,
    pub index: Option<PageRef>,
    pub chunks: u64,
    pub used: u64,
    pub high: u64,
}

impl Allocator {
    /// Returns an allocator for a file of `pages` pages. Its free-space map is read later, by
    /// `ensure_read`.
    pub fn unread(newest: Meta, older: Option<Meta>, pages: u64) -> Allocator {
        Allocator {
            source: Some((newest, older)),
            used: Bits::default(),
            held: Bits::default(),
            loose: Bits::default(),
            pages,
            free: 0,
            next: META_PAGES,
            shrink_target: None,
            tight: false,
            deferred: Deferred::default(),
            chunks: Vec::new(),
            index: None,
            dirty: BTreeSet::new(),
            has_leaks: false,
            first_discarded: u64::MAX,
        }
    }

    /// Reads the free-space map from the file, unless it has been read already.
    pub fn ensure_read(&mut self, pager: &Pager) -> Result<(), StorageError> {
        let Some((newest, older)) = &self.source else { return Ok(()) };

        // If a checkpoint's free-space map is damaged, assume that the checkpoint uses every page.
        let stored = unless_damaged(StoredMap::read(pager, newest))?;
        self.has_leaks |= stored.is_none();
        let index = if stored.is_some() { newest.space } else { None };
        let mut map = stored.unwrap_or_else(|| {
            probe("recovery/store-free-space-map-assumed-full");
            self.dirty.extend(0..newest.high.div_ceil(chunk_pages()) as usize);
            StoredMap::full(newest)
        });
        for page in 0..META_PAGES {
            if map.used.set(page, true) {
                self.dirty.insert(0);
            }
        }

        // The store falls back to the older checkpoint if the newest meta page is lost, so hold the
        // pages that only the older one uses.
        let mut freed: Vec<(u64, u32)> = Vec::new();
        if let Some(older) = older {
            let before = unless_damaged(StoredMap::read(pager, older))?;
            if before.is_none() {
                probe("recovery/store-older-map-assumed-full");
            }
            let before = before.unwrap_or_else(|| StoredMap::full(older));

            for index in 0..before.used.0.len() {
                let gone = before.used.word(index) & !map.used.word(index);
                for bit in (0..64).filter(|bit| gone >> bit & 1 != 0) {
                    let page = index as u64 * 64 + bit;
                    self.held.set(page, true);
                    match freed.last_mut() {
                        Some((first, pages)) if *first + u64::from(*pages) == page => *pages += 1,
                        _ => freed.push((page, 1)),
                    }
                }
            }
        }

        let checkpoint = newest.checkpoint;
        self.used = map.used;
        self.chunks = map.chunks;
        self.index = index;
        self.pages = self.pages.max(self.used.top()).max(self.held.top());
        self.free = self.pages - self.used.count() - self.held.count();
        for (page, pages) in freed {
            self.deferred.push(checkpoint, Extent { page, pages, written_by: 0 });
        }
        self.source = None;
        Ok(())
    }

    /// Returns the extents that hold the stored free-space map.
    pub fn map_pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        self.chunks.iter().chain([&self.index]).flatten().copied()
    }

    /// Makes the next checkpoint write the whole free-space map to new pages.
    pub fn rewrite_map(&mut self) {
        self.dirty.extend(0..self.chunks.len());
    }

    /// Frees every used page that is not in `referenced`, the pages of all trees in checkpoint
    /// number `checkpoint`.
    pub fn free_unreferenced(&mut self, checkpoint: u64, mut referenced: Bits) {
        for at in self.map_pages() {
            referenced.insert_range(at.page..at.page + u64::from(at.pages));
        }

        for page in META_PAGES..self.used.top() {
            if self.used.get(page) && !self.loose.get(page) && !referenced.get(page) {
                self.defer(checkpoint, Extent { page, pages: 1, written_by: 0 });
            }
        }
    }

    fn is_free(&self, page: u64) -> bool {
        !self.used.get(page) && !self.held.get(page)
    }

    /// Restarts the search for free pages at the beginning of the file. Preferring low pages lets
    /// the end of the file become free, so that it can be truncated.
    pub fn rewind(&mut self) {
        self.next = META_PAGES;
        self.first_discarded = u64::MAX;
    }

    /// Moves the search for free pages back to those that `discard` has freed. Returns its previous
    /// position, for `resume_at`.
    pub fn rewind_to_discarded(&mut self) -> u64 {
        let first = std::mem::replace(&mut self.first_discarded, u64::MAX).min(self.next);
        std::mem::replace(&mut self.next, first)
    }

    pub fn resume_at(&mut self, page: u64) {
        self.next = page;
    }

    /// Starts shrinking the file to `page` pages, or stops with `None`. While data beyond `page` is
    /// moved to lower pages, even short runs of free pages are reused, and any free pages at the
    /// end of the file are truncated.
    pub fn set_shrink_target(&mut self, page: Option<u64>) {
        // Disk space may have been reserved on the assumption that short runs are reused. Keep
        // reusing them until the next reservation, or the file could outgrow the reserved space.
        self.tight |= self.shrink_target.is_some() && page.is_none();
        self.shrink_target = page;
    }

    /// Allocates `pages` contiguous pages, directly after the previous allocation if possible.
    /// Returns the first page.
    pub fn allocate(&mut self, pages: u32) -> u64 {
        assert!(self.source.is_none(), "a page is asked for before the map is read");
        let want = u64::from(pages);
        let start = self.find(want);
        for page in start..start + want {
            assert!(self.is_free(page), "page {page} is handed out twice");
            self.set_used(page, true);
        }

        if start + want > self.pages {
            self.free += start + want - self.pages;
            self.pages = start + want;
        }
        self.free -= want;

        // Start the next search for free pages after this allocation. The exception is an
        // allocation of more than two pages while the disk is short of space: it may have skipped
        // short runs of free pages, which smaller allocations should still find.
        if !self.tight || want <= 2 {
            self.next = start + want;
        }
        start
    }

    /// Sets whether the disk is short of space, in which case even short runs of free pages are
    /// reused before the file grows. Returns the previous setting.
    pub fn set_tight(&mut self, tight: bool) -> bool {
        std::mem::replace(&mut self.tight, tight)
    }

    /// Returns the length in pages that the file would have after allocating extents of these sizes
    /// in this order, and the range in which the allocations would lie.
    pub fn forecast(&self, extents: impl Iterator<Item = u32>) -> (u64, Range<u64>) {
        let mut copy = Allocator {
            source: None,
            used: self.used.clone(),
            held: self.held.clone(),
            loose: Bits::default(),
            deferred: Deferred::default(),
            chunks: Vec::new(),
            dirty: BTreeSet::new(),
            ..*self
        };

        let end = extents.map(|pages| copy.allocate(pages) + u64::from(pages)).max();
        let end = end.unwrap_or(0);
        (copy.pages, self.next.min(end)..end)
    }

    /// Returns the runs of free pages within `pages`, except those that are too short to be reused.
    pub fn usable_runs(&self, pages: Range<u64>) -> Vec<Range<u64>> {
        let mut runs = Vec::new();
        let mut page = pages.start;
        while page < pages.end {
            let end = (page..pages.end).find(|page| !self.is_free(*page)).unwrap_or(pages.end);

            // A run at either end may continue outside `pages`.
            let is_usable =
                page == pages.start || end == pages.end || end - page >= self.hole_min();
            if end > page && is_usable {
                runs.push(page..end);
            }
            page = end + 1;
        }
        runs
    }

    /// Returns the length in pages below which a run of free pages is not reused.
    fn hole_min(&self) -> u64 {
        let is_much_free = self.free > (self.pages / 4).min(FREE_PAGES_MAX);
        if self.tight || self.shrink_target.is_some() || is_much_free { 1 } else { HOLE_PAGES_MIN }
    }

    /// Returns the number of pages that can be allocated now, and the number that the next
    /// checkpoint will make reusable. Returns `None` if the free-space map has not been read.
    ///
    /// `oldest` is the number of the oldest checkpoint that a read snapshot (`View`) may still
    /// read. Pages freed by later checkpoints are not counted, because that snapshot may need them.
    pub fn reusable(&self, oldest: u64) -> Option<(u64, u64)> {
        self.source.is_none().then(|| (self.free, self.deferred.pages_freed_up_to(oldest)))
    }

    fn find(&self, want: u64) -> u64 {
        if self.run_at(self.next, want) == want {
            return self.next;
        }

        let hole = want.max(self.hole_min());
        let mut page = self.next;
        while page < self.pages {
            // Skip a whole word of the bitmaps if none of its pages is free.
            if page.is_multiple_of(64) {
                let index = (page / 64) as usize;
                if self.used.word(index) | self.held.word(index) == u64::MAX {
                    page += 64;
                    continue;
                }
            }

            let run = self.run_at(page, hole);
            // A run of free pages at the end of the file is always long enough, because the file
            // can grow.
            if run >= hole || (run > 0 && page + run >= self.pages) {
                return page;
            }
            page += run + 1;
        }

        // No suitable run of free pages was found, so append to the file. Do not wrap around to the
        // pages before `next`: appending keeps this checkpoint's writes sequential, and the next
        // checkpoint will use those pages.
        let mut end = self.pages;
        while end > self.next.max(META_PAGES) && self.is_free(end - 1) {
            end -= 1;
        }
        end
    }

    /// Counts the consecutive free pages from `page` on within the file, up to `limit`.
    fn run_at(&self, page: u64, limit: u64) -> u64 {
        let mut run = 0;
        while run < limit && page + run < self.pages && self.is_free(page + run) {
            run += 1;
        }
        run
    }

    fn set_used(&mut self, page: u64, used: bool) {
        if self.used.set(page, used) {
            self.dirty.insert((page / chunk_pages()) as usize);
        }
    }

    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// Marks pages as belonging to a bulk loader. Checkpoints record them as free in the on-disk
    /// map, so that a crash during the load leaks no pages.
    pub fn set_loose(&mut self, page: u64, pages: u32) {
        for page in page..page + u64::from(pages) {
            assert!(self.used.get(page), "page {page} is loose but not used");
            self.loose.set(page, true);
        }
    }

    /// Transfers pages that a bulk loader wrote to the running checkpoint, which will record them
    /// as used in the on-disk free-space map.
    pub fn own(&mut self, page: u64, pages: u32) {
        for page in page..page + u64::from(pages) {
            // The `loose` bit marks bulk-loaded pages that no checkpoint owns. It is already clear
            // if the page was freed because the tree changed after the load. Skip such pages.
            if self.loose.set(page, false) {
                self.dirty.insert((page / chunk_pages()) as usize);
            }
        }
    }

    /// Frees those of the given pages that a bulk loader wrote and that no checkpoint includes.
    pub fn discard(&mut self, page: u64, pages: u32) {
        for page in page..page + u64::from(pages) {
            if self.loose.get(page) {
                self.free_now(page, 1);
                self.first_discarded = self.first_discarded.min(page);
            }
        }
    }

    /// Makes pages reusable immediately. The caller must ensure that no checkpoint and no view of a
    /// tree has ever referenced them.
    pub fn free_now(&mut self, page: u64, pages: u32) {
        for page in page..page + u64::from(pages) {
            assert!(self.used.get(page), "page {page} is freed twice");
            self.set_used(page, false);
            self.loose.set(page, false);
            self.free += 1;
        }
    }

    /// Frees pages that checkpoint number `checkpoint` no longer uses. The previous checkpoint or a
    /// reader may still need them, so they cannot be reused until `Allocator::release` allows it.
    pub fn defer(&mut self, checkpoint: u64, extent: Extent) {
        for page in extent.page..extent.page + u64::from(extent.pages) {
            assert!(self.used.get(page), "page {page} is freed twice");
            self.set_used(page, false);
            self.loose.set(page, false);
            self.held.set(page, true);
        }
        self.deferred.push(checkpoint, extent);
    }

    pub fn pages_freed_by(&self, checkpoint: u64) -> u64 {
        self.deferred.pages_freed_up_to(checkpoint)
            - self.deferred.pages_freed_up_to(checkpoint - 1)
    }

    /// Makes the pages that were freed by checkpoints up to number `checkpoint` reusable, except
    /// those that a view from one of the ascending `epochs` may need.
    pub fn release(&mut self, checkpoint: u64, epochs: &[u64]) {
        for Extent { page, pages, .. } in self.deferred.release(checkpoint, epochs) {
            for page in page..page + u64::from(pages) {
                let was_held = self.held.set(page, false);
                assert!(was_held, "page {page} is released twice");
                self.free += 1;
            }
        }
    }

    /// Returns the page number from which on the file should be emptied, so that it can be
    /// truncated there. Returns `None` unless the file is being shrunk or is mostly free. The next
    /// checkpoint moves the catalogue and the free-space map below that page.
    pub fn tail_start(&self) -> Option<u64> {
        if let Some(page) = self.shrink_target {
            return (self.source.is_none() && page < self.pages).then_some(page);
        }
        let mostly_free = self.source.is_none() && self.free > self.pages / 2;
        (mostly_free && self.pages > 2 * tail_pages_min()).then_some(self.pages / 2)
    }

    /// Drops the free pages at the end of the file, if there are enough. Returns the new length in
    /// pages, to which the caller must truncate the file.
    pub fn trim(&mut self) -> Option<u64> {
        let top = self.used.top().max(self.held.top()).max(META_PAGES);
        let least = if self.shrink_target.is_some() { 1 } else { tail_pages_min() };
        if self.source.is_some() || self.pages < top + least {
            return None;
        }

        self.free -= self.pages - top;
        self.pages = top;
        Some(top)
    }

    /// Encodes the changed chunks of the free-space map and their index for `checkpoint`, and
    /// allocates new pages for them.
    pub fn encode_free_map(&mut self, checkpoint: u64) -> EncodedFreeMap {
        let mut placed: BTreeMap<usize, u64> = BTreeMap::new();
        let mut index_at: Option<(u64, u32)> = None;
        if let Some(tail) = self.tail_start() {
            let is_there = |at: &Option<PageRef>| at.is_some_and(|at| at.page >= tail);
            let chunks = self.chunks.iter().enumerate().filter(|(_, at)| is_there(at));
            self.dirty.extend(chunks.map(|(chunk, _)| chunk));
            if is_there(&self.index) {
                // The free-space map's index is in the part of the file to be truncated, so it must
                // be rewritten elsewhere. It is rewritten whenever any chunk of the map is, so mark
                // one chunk as dirty.
                self.dirty.insert(0);
            }
        }

        // Allocating and freeing the map's own pages changes the map, so repeat until no more
        // chunks become dirty.
        loop {
            let count = (self.stored_top().div_ceil(chunk_pages()) as usize).max(1);
            while self.chunks.len() > count {
                let gone = self.chunks.len() - 1;
                if let Some(old) = self.chunks.pop().flatten() {
                    self.defer(checkpoint, old.into());
                }
                // The free-space map no longer needs chunk `gone`. If an earlier pass of this loop
                // allocated a page for that chunk, free the page.
                if let Some(page) = placed.remove(&gone) {
                    self.free_now(page, 1);
                }
                self.dirty.insert(gone);
            }

            let pending: Vec<usize> = self
                .dirty
                .iter()
                .filter(|chunk| **chunk < count && !placed.contains_key(*chunk))
                .copied()
                .collect();
            if self.dirty.is_empty() && self.index.is_some() {
                return self.encoded_map(Vec::new());
            }

            let need = u32::try_from((HEADER_BYTES + PageRef::BYTES * count).div_ceil(PAGE_BYTES))
                .expect("an index of 16 TiB");
            if pending.is_empty() && index_at.is_some_and(|(_, pages)| pages >= need) {
                break;
            }

            self.chunks.resize(self.chunks.len().max(count), None);
            for chunk in pending {
                if let Some(old) = self.chunks[chunk].take() {
                    self.defer(checkpoint, old.into());
                }
                placed.insert(chunk, self.allocate(1));
            }

            match index_at {
                Some((_, pages)) if pages >= need => {}
                Some((page, pages)) => {
                    self.free_now(page, pages);
                    index_at = Some((self.allocate(need), need));
                }
                None => {
                    if let Some(old) = self.index.take() {
                        self.defer(checkpoint, old.into());
                    }
                    index_at = Some((self.allocate(need), need));
                }
            }
        }

        let mut images = Vec::new();
        for (chunk, page) in &placed {
            let image = self.encode_chunk(*chunk, *page, checkpoint);
            self.chunks[*chunk] = Some(reference(&image, *page, checkpoint));
            images.push((*page, image));
        }

        let (page, pages) = index_at.expect("the loop ends with an index");
        let mut image = vec![0; pages as usize * PAGE_BYTES];
        header(&mut image, INDEX_MAGIC, self.chunks.len() as u32, page, checkpoint);
        for (i, chunk) in self.chunks.iter().enumerate() {
            let at = HEADER_BYTES + PageRef::BYTES * i;
            chunk.unwrap_or(NO_PAGE).encode(&mut image[at..at + PageRef::BYTES]);
        }
        self.index = Some(reference(&image, page, checkpoint));
        images.push((page, image));

        images.sort_by_key(|(page, _)| *page);
        self.dirty.clear();
        self.encoded_map(images)
    }

    fn encoded_map(&self, images: Vec<(u64, Vec<u8>)>) -> EncodedFreeMap {
        let (used, held) = (self.used.count(), self.held.count());

        // Every page is used, held (freed but not yet reusable) or free, and every held page is
        // listed in `deferred`, so it will be released.
        assert_eq!(used + held + self.free, self.pages, "pages used, held and free");
        // Summing the pages in `deferred` can be slow, because a long-lived read snapshot keeps
        // many pages there. The sum is therefore checked only in debug builds.
        debug_assert_eq!(
            held,
            self.deferred.pages_freed_up_to(u64::MAX),
            "pages held, and those that a checkpoint did without"
        );

        EncodedFreeMap {
            images,
            index: self.index,
            chunks: self.chunks.len() as u64,
            used: used - self.loose.count(),
            high: self.stored_top(),
        }
    }

    /// Returns the number of the highest used page plus one. Bulk-loaded pages that are in no
    /// checkpoint yet do not count as used.
    fn stored_top(&self) -> u64 {
        let word = |index: usize| self.used.word(index) & !self.loose.word(index);
        let last = (0..self.used.0.len()).rfind(|index| word(*index) != 0);
        last.map_or(0, |i| i as u64 * 64 + 64 - u64::from(word(i).leading_zeros()))
    }

    fn encode_chunk(&self, chunk: usize, page: u64, checkpoint: u64) -> Vec<u8> {
        let mut image = vec![0; PAGE_BYTES];
        header(&mut image, CHUNK_MAGIC, chunk as u32, page, checkpoint);

        // A chunk holds a whole number of the bitmap's `u64`s, starting with the one at `first`.
        let words = chunk_pages() as usize / 64;
        let first = chunk * words;
        for (i, out) in image[HEADER_BYTES..].chunks_exact_mut(8).take(words).enumerate() {
            let word = self.used.word(first + i) & !self.loose.word(first + i);
            out.copy_from_slice(&word.to_le_bytes());
        }
        image
    }
}

const NO_PAGE: PageRef = PageRef { page: 0, checkpoint: 0, crc: 0, pages: 0 };

fn reference(image: &[u8], page: u64, checkpoint: u64) -> PageRef {
    let pages = (image.len() / PAGE_BYTES) as u32;
    PageRef { page, checkpoint, crc: crc32fast::hash(image), pages }
}

fn header(image: &mut [u8], magic: u8, number: u32, page: u64, checkpoint: u64) {
    image[0] = magic;
    image[4..8].copy_from_slice(&number.to_le_bytes());
    image[8..16].copy_from_slice(&page.to_le_bytes());
    image[16..24].copy_from_slice(&checkpoint.to_le_bytes());
}

/// The free-space map as read from the file.
pub(super) struct StoredMap {
    pub used: Bits,
    pub chunks: Vec<Option<PageRef>>,
}

impl StoredMap {
    /// Returns a map that marks every page up to the checkpoint's highest page as used. It replaces
    /// a free-space map that is damaged.
    fn full(meta: &Meta) -> StoredMap {
        let mut used = Bits::default();
        used.insert_range(0..meta.high);
        StoredMap { used, chunks: Vec::new() }
    }

    pub fn read(pager: &Pager, meta: &Meta) -> Result<StoredMap, StorageError> {
        StoredMap::read_from(Source::Cache, pager, meta)
    }

    pub fn read_from(
        source: Source,
        pager: &Pager,
        meta: &Meta,
    ) -> Result<StoredMap, StorageError> {
        let mut map = StoredMap { used: Bits::default(), chunks: Vec::new() };
        let Some(index) = meta.space else { return Ok(map) };
        let image = pager.read_extent_from(source, &index)?;
        let check = |image: &[u8], magic: u8, number: u32, at: &PageRef, what: &str| {
            if image[0] == magic && u32_at(image, 4) == number {
                return Ok(());
            }
            Err(pager.corrupt(at.offset(), format!("{what} {number}"), "invalid data".into()))
        };

        let capacity = (image.len() - HEADER_BYTES) / PageRef::BYTES;
        if meta.chunks > capacity as u64 {
            let found = format!("{} chunks", meta.chunks);
            return Err(pager.corrupt(
                index.offset(),
                format!("at most {capacity} free-space map chunks"),
                found,
            ));
        }
        check(
            &image,
            INDEX_MAGIC,
            meta.chunks as u32,
            &index,
            "an index page of the free-space map with a chunk count of",
        )?;

        for chunk in 0..meta.chunks as usize {
            let at = PageRef::decode(&image[HEADER_BYTES + PageRef::BYTES * chunk..]);
            if at.page == 0 {
                map.chunks.push(None);
                continue;
            }

            let bits = pager.read_extent_from(source, &at)?;
            check(&bits, CHUNK_MAGIC, chunk as u32, &at, "free-space map chunk")?;
            let first = chunk as u64 * chunk_pages();
            for (i, word) in bits[HEADER_BYTES..PAGE_BYTES].as_chunks().0.iter().enumerate() {
                let mut word = u64::from_le_bytes(*word);
                while word != 0 {
                    map.used.set(first + i as u64 * 64 + u64::from(word.trailing_zeros()), true);
                    word &= word - 1;
                }
            }
            map.chunks.push(Some(at));
        }

        let pages = pager.file_pages.load(Ordering::Acquire);
        if map.used.top() > pages {
            let found = format!("page {} marked as used", map.used.top() - 1);
            return Err(pager.corrupt(
                index.offset(),
                format!("page numbers below {pages}"),
                found,
            ));
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_file_does_not_grow_while_much_of_it_is_free() {
        let pages = 16 * FREE_PAGES_MAX;
        let mut space = Allocator::unread(Meta::empty(Default::default(), 1), None, pages);
        space.source = None;
        let is_hole = |page| page % 16 == 8 || page % 16 == 9;
        (0..pages).filter(|page| !is_hole(*page)).for_each(|page| space.set_used(page, true));
        space.free = pages / 8;
        assert_eq!((space.allocate(2), space.allocate(2), space.pages()), (8, 24, pages));
    }

    #[test]
    fn a_forecast_holds_if_shrinking_ends_before_the_pages_are_allocated() {
        let mut space = Allocator::unread(Meta::empty(Default::default(), 1), None, 64);
        (space.source, space.free) = (None, 4);
        (0..64).filter(|page| page % 16 != 8).for_each(|page| space.set_used(page, true));
        space.set_shrink_target(Some(60));
        assert_eq!(space.forecast([1; 3].into_iter()), (64, 2..41));
        space.set_shrink_target(None);
        assert_eq!([1; 3].map(|pages| space.allocate(pages)), [8, 24, 40]);
    }

    /// In this test, the only used page that the free-space map's last chunk covers is the page of
    /// the map's own index. Rewriting the map moves the index to a lower page. The last chunk then
    /// covers no used page, and must be dropped.
    #[test]
    fn a_chunk_that_is_given_up_while_it_is_placed_has_no_page() {
        let at = |page| PageRef { page, checkpoint: 1, crc: 0, pages: 1 };
        let newest = Meta::empty(Default::default(), 1);
        let mut space = Allocator::unread(newest, None, CHUNK_PAGES + 10);
        space.source = None;
        space.free = CHUNK_PAGES + 10;
        let index = CHUNK_PAGES + 5;
        for page in [0, 1, 2, 3, index] {
            space.set_used(page, true);
            space.free -= 1;
        }
        space.next = 4;
        (space.chunks, space.index) = (vec![Some(at(2)), Some(at(3))], Some(at(index)));
        let encoded_map = space.encode_free_map(2);
        assert_eq!(
            (encoded_map.chunks, encoded_map.images.len()),
            (1, 2),
            "one chunk, and the index"
        );
        // Four pages are in use: the two meta pages, and the free-space map's new chunk and new
        // index. They end at page 7 because the old map's pages are not reusable yet; the previous
        // checkpoint needs them.
        assert_eq!((encoded_map.used, encoded_map.high), (4, 7));
        space.release(2, &[]);
        assert_eq!(space.free, CHUNK_PAGES + 10 - 4);
    }

    #[test]
    fn shrinking_moves_the_index_even_if_no_chunk_has_changed() {
        let at = |page| PageRef { page, checkpoint: 1, crc: 0, pages: 1 };
        let mut space = Allocator::unread(Meta::empty(Default::default(), 1), None, 20);
        (space.source, space.free) = (None, 16);
        [0, 1, 2, 19].into_iter().for_each(|page| space.set_used(page, true));
        (space.chunks, space.index) = (vec![Some(at(2))], Some(at(19)));
        space.dirty.clear();
        space.set_shrink_target(Some(10));
        assert_eq!(space.encode_free_map(2).high, 5);
        space.release(2, &[]);
        assert_eq!(space.trim(), Some(5));
    }

    /// The file is full, and has as many chunks as an index of one page can list. The map's own
    /// pages then need one more chunk, after the index has been allocated.
    #[test]
    fn the_index_grows_when_the_map_itself_needs_another_chunk() {
        let chunks = (PAGE_BYTES - HEADER_BYTES) / PageRef::BYTES;
        let pages = chunks as u64 * CHUNK_PAGES;
        let mut space = Allocator::unread(Meta::empty(Default::default(), 1), None, pages);
        (space.source, space.used) = (None, Bits(vec![u64::MAX; pages as usize / 64]));
        (space.chunks, space.next) = (vec![None; chunks], pages);
        space.dirty.insert(0);
        let encoded_map = space.encode_free_map(2);
        assert_eq!((encoded_map.chunks, encoded_map.index.unwrap().pages), (chunks as u64 + 1, 2));
        assert_eq!(encoded_map.used, pages + 4, "two chunks and the index");
    }
}
