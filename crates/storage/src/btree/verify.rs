//! A full consistency check of the store.
//!
//! It reads the newest checkpoint from the file, bypassing the cache, and checks that:
//! - every page matches the reference to it;
//! - keys are in order and within their parents' bounds;
//! - recorded counts match the subtrees;
//! - no page is referenced twice;
//! - the referenced pages are exactly those that the free-space map marks as used.

use super::allocator::{Bits, StoredMap};
use super::catalogue;
use super::meta::{META_PAGES, Meta};
use super::page::{LEVEL_MAX, PAGE_BYTES, PageRef};
use super::store::{Store, StoreInner};
use crate::io::reread::Source;
use crate::types::StorageError;
use std::ops::Range;

/// Maximum number of problems listed in a report. Any more are only counted.
const PROBLEMS_LISTED_MAX: usize = 100;

/// One inconsistency found by `Store::verify`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The byte offset in the store file.
    pub offset: u64,
    /// A description of the inconsistency.
    pub what: String,
}

/// The result of `Store::verify`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The number of the checkpoint that was checked.
    pub checkpoint: u64,
    /// Number of trees in the checkpoint.
    pub trees: u64,
    /// Number of entries in all trees.
    pub entries: u64,
    /// Number of entries in all trees whose `live` flag is set.
    pub live: u64,
    /// Number of referenced pages, including the meta pages and the free-space map.
    pub pages: u64,
    /// The problems found, limited to the first 100.
    pub problems: Vec<Problem>,
    /// Total number of problems found, including those not listed.
    pub problem_count: u64,
}

impl VerifyReport {
    /// Returns true if no problem was found.
    pub fn is_clean(&self) -> bool {
        self.problem_count == 0
    }

    fn problem(&mut self, offset: u64, what: String) {
        self.problem_count += 1;
        if self.problems.len() < PROBLEMS_LISTED_MAX {
            self.problems.push(Problem { offset, what });
        }
    }

    /// Adds a corruption error to the report and returns `None`. Any other error is passed on and
    /// ends the check.
    fn report_corruption<T>(
        &mut self,
        result: Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(StorageError::Corrupt { offset, expected, found, .. }) => {
                self.problem(offset, format!("expected {expected}, found {found}"));
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

struct Verifier<'a> {
    store: &'a StoreInner,
    seen: Bits,
    report: VerifyReport,
}

impl Store {
    /// Reads every page of the newest checkpoint and checks the structure for consistency.
    /// Corruption is listed in the report; an error means that the disk failed.
    pub fn verify(&self) -> Result<VerifyReport, StorageError> {
        verify(&self.0)
    }
}

fn verify(store: &StoreInner) -> Result<VerifyReport, StorageError> {
    // The pin keeps this checkpoint's pages from being reused during the walk.
    let (meta, stored, _pin) = {
        let state = store.state();
        (state.meta.clone(), state.catalogue.trees.clone(), store.epochs.durable())
    };

    let mut verifier = Verifier { store, seen: Bits::default(), report: VerifyReport::default() };
    verifier.report.checkpoint = meta.checkpoint;
    verifier.seen.insert_range(0..META_PAGES);
    verifier.meta_page(&meta)?;

    let root = catalogue::root_of(&meta);
    if let Some(at) = root.page() {
        let found = verifier.node(&at, root.level, b"", None)?;
        verifier.compare(&at, "catalogue entries", root.entries, found.0);
    }

    let listed = catalogue::read(&store.pager, &meta);
    if let Some(listed) = verifier.report.report_corruption(listed)? {
        if listed.trees.keys().ne(stored.keys()) {
            verifier.report.problem(
                0,
                "the list of B-trees in the store file differs from the list in memory".into(),
            );
        }

        for root in listed.trees.values() {
            verifier.report.trees += 1;
            let (mut entries, mut live) = (root.entries, root.live);
            if let Some(at) = root.page() {
                (entries, live) = verifier.node(&at, root.level, b"", None)?;
                verifier.compare(&at, "entries", root.entries, entries);
                verifier.compare(&at, "live entries", root.live, live);
            }
            verifier.report.entries += entries;
            verifier.report.live += live;
        }
    }

    verifier.space(&meta)?;
    Ok(verifier.report)
}

impl Verifier<'_> {
    fn compare(&mut self, at: &PageRef, what: &str, recorded: u64, found: u64) {
        if recorded != found {
            let line = format!(
                "a B-tree has {found} {what}, but the store file records a count of {recorded}"
            );
            self.report.problem(at.offset(), line);
        }
    }

    /// Rereads the newest meta page, which may have been corrupted since the store was opened.
    fn meta_page(&mut self, meta: &Meta) -> Result<(), StorageError> {
        let mut bytes = vec![0; PAGE_BYTES];
        let offset = meta.page() * PAGE_BYTES as u64;
        Source::Cache.read_around_errors(&*self.store.pager.file, &mut bytes, offset)?;

        match Meta::decode(&bytes, meta.page()) {
            Ok(found) if found == *meta || found.checkpoint > meta.checkpoint => {}
            Ok(found) => {
                let line = format!(
                    "the store file's meta page on disk differs from the copy in memory (the page \
                     on disk records checkpoint {})",
                    found.checkpoint
                );
                self.report.problem(offset, line);
            }
            Err(what) => self.report.problem(offset, what),
        }
        Ok(())
    }

    /// Records that the pages at `at` are referenced. Reports a problem and returns false if they
    /// are not data pages of the file, or if any of them was already referenced.
    fn reach(&mut self, at: &PageRef) -> bool {
        let pages: Range<u64> = at.page..at.page.saturating_add(u64::from(at.pages));
        let inside = self.store.pager.file_pages.load(std::sync::atomic::Ordering::Acquire);
        if at.page < META_PAGES || pages.end > inside {
            let line = format!(
                "the store file refers to pages {pages:?}, but some of them are reserved \
                 or lie beyond the end of the file, which has {inside} pages"
            );
            self.report.problem(at.offset(), line);
            return false;
        }

        let again = pages.clone().any(|page| self.seen.get(page));
        if again {
            self.report.problem(at.offset(), format!("pages {pages:?} are referenced twice"));
            return false;
        }

        self.seen.insert_range(pages);
        true
    }

    /// Checks a subtree whose keys must be in `[lower, upper)`. Returns its number of entries and
    /// of live entries.
    fn node(
        &mut self,
        at: &PageRef,
        level: u8,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<(u64, u64), StorageError> {
        if level > LEVEL_MAX || !self.reach(at) {
            return Ok((0, 0));
        }
        let read = self.store.pager.read(at, level);
        let Some(node) = self.report.report_corruption(read)? else { return Ok((0, 0)) };

        let body = &node.body;
        if !body.entries_are_disjoint() {
            self.report.problem(at.offset(), "entries overlap".into());
        }
        for i in 0..body.len() {
            let key = body.key(i);
            let first_of_inner = level > 0 && i == 0;
            let ordered = i == 0 || body.key(i - 1) < key;
            let inside = if first_of_inner { key.is_empty() } else { key >= lower };
            if !ordered || !inside || upper.is_some_and(|upper| key >= upper) {
                self.report.problem(at.offset(), format!("key {i} is out of order"));
            }
        }
        if level == 0 {
            return Ok((body.len() as u64, body.live() as u64));
        }

        let (mut entries, mut live) = (0u64, 0u64);
        for i in 0..body.len() {
            let record = body.record(i);
            let from = if i == 0 { lower } else { body.key(i) };
            let to = if i + 1 < body.len() { Some(body.key(i + 1)) } else { upper };

            let found = self.node(&record.page, level - 1, from, to)?;
            self.compare(&record.page, "entries in a subtree", record.entries, found.0);
            self.compare(&record.page, "live entries in a subtree", record.live, found.1);
            entries = entries.saturating_add(found.0);
            live = live.saturating_add(found.1);
        }
        Ok((entries, live))
    }

    fn space(&mut self, meta: &Meta) -> Result<(), StorageError> {
        let read = StoredMap::read(&self.store.pager, meta);
        let Some(mut map) = self.report.report_corruption(read)? else { return Ok(()) };
        for at in map.chunks.iter().flatten().chain(&meta.space) {
            self.reach(at);
        }
        self.report.pages = self.seen.count();

        // The free-space map is missing if no tree was ever written to the store. In that case only
        // the meta pages are in use.
        if meta.space.is_none() {
            map.used.insert_range(0..META_PAGES);
        }

        for page in 0..self.seen.top().max(map.used.top()) {
            let what = match (self.seen.get(page), map.used.get(page)) {
                (true, false) => {
                    "the free-space map marks this page as free, but the store file still uses it"
                }
                (false, true) => {
                    "the free-space map marks this page as used, but nothing in the store file \
                     refers to it"
                }
                _ => continue,
            };
            self.report.problem(page * PAGE_BYTES as u64, format!("page {page}: {what}"));
        }

        if map.used.count() != meta.used {
            let line = format!(
                "the store file's free-space map marks {} pages as in use, but its meta page says \
                 that {} pages are in use",
                map.used.count(),
                meta.used
            );
            self.report.problem(0, line);
        }
        Ok(())
    }
}
