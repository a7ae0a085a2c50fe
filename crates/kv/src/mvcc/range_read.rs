//! Reads a range incrementally, in time slices.
//!
//! ```text
//! keys of the range ─► live at the revision ─► filters ─► (sort) ─► limit ─► callback
//! ```
//!
//! A range may hold ten keys or ten million. The caller gives each slice a budget of steps and can
//! do other work between slices, because the read uses an immutable view. A read in key order holds
//! only a tree cursor. Any other order is sorted in memory (`RangeRead::held_bytes`), which keeps
//! only about as many entries as the request's limit needs.
//!
//! A step takes about half a microsecond. Threads, response encoding and permission checks are left
//! to the caller.

use super::error::ReadError;
use super::key::revision_key;
use super::known_counts::KnownCounts;
use super::past_count::PastCount;
use super::range::{TreeReader, Versions, Walk, missing};
use super::range_entry::{Kept, KeptEntry, RangeEntry};
use super::record::RecordRef;
use super::sorter::{LOOKUP_STEPS, Sorter};
use super::view::KeyspaceView;
use crate::types::command::{RangeRequest, SortOrder, SortTarget};
use crate::types::reply::{KeyValue, RangeReply};
use crate::types::{ApiError, KeyRange, StorageError};
use bytes::Bytes;
use quorate_storage::btree::{Finder, cold_reads};

/// Number of key bytes that count as one step.
const KEY_STEP_BYTES: usize = 512;
/// Number of keys whose values are prefetched after a value has had to come from the disk.
const READ_AHEAD_KEYS: usize = 64;

/// The summary of a completed range read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// Whether the limit cut off any entries.
    pub more: bool,
    /// Number of keys in the range, regardless of the limit and the filters.
    pub count: i64,
}

/// A callback that consumes one entry of a range. It returns the cost of its work in steps (about
/// 0.5 µs each), or `usize::MAX` to end the current time slice.
pub type EntryCallback<'a> = &'a mut dyn FnMut(&mut RangeEntry<'_>) -> Result<usize, StorageError>;

/// The state that a range is read from.
#[derive(Clone, Debug)]
pub(super) enum Source {
    View(KeyspaceView),
    /// The state in the middle of a txn, which does not correspond to any revision.
    State(TreeReader),
}

impl Source {
    fn reads(&self) -> &TreeReader {
        match self {
            Source::View(view) => view.reads(),
            Source::State(reads) => reads,
        }
    }

    fn known_counts(&self) -> Option<&KnownCounts> {
        match self {
            Source::View(view) => view.known_counts(),
            Source::State(_) => None,
        }
    }
}

/// A range read in progress, which the caller advances in slices of bounded work.
#[derive(Debug)]
pub struct RangeRead {
    source: Source,
    /// Looks up large values, which are stored only in the by-revision tree. Successive lookups
    /// often hit the same leaf, because keys that were written together have adjacent values.
    values: Finder,
    request: RangeRequest,
    walk: Walk,
    /// The revision being read.
    at: i64,
    is_past: bool,
    /// Maximum number of entries to return; `usize::MAX` if the request has no limit.
    limit: usize,
    /// Number of keys that passed the filters. Counting stops at `passed_max`, which is usually one
    /// more than the limit, to detect whether the result is truncated.
    passed: usize,
    passed_max: usize,
    live: i64,
    /// The last live key that the read has visited, if it may have more. A resumed read continues after it.
    last: Vec<u8>,
    counting: Option<Box<PastCount>>,
    /// The count that an earlier pass has found.
    count: Option<i64>,
    /// Number of live keys that were counted before the read was suspended. A resumed read's
    /// `request.range` covers only the remaining keys, so these are added to its count.
    live_before: i64,
    /// The value of `passed` up to which values have been prefetched.
    prefetched: usize,
    sorter: Option<Sorter>,
    stage: Stage,
}

/// A paused range read. It holds no view of the store, so it does not keep pages from being reused.
/// It can resume in a newer `KeyspaceView`, where it still reads its original revision.
#[derive(Debug)]
pub struct SuspendedRead {
    /// The request, narrowed to the remaining keys and fixed at the revision being read.
    request: RangeRequest,
    passed: usize,
    live: i64,
    count: Option<i64>,
    stage: Stage,
}

impl SuspendedRead {
    /// Resumes the read in `view`. Fails if the revision being read has been compacted since the
    /// read was suspended. `RangeRead::rewind` must not be called on the result.
    pub fn resume(self, view: KeyspaceView) -> Result<RangeRead, ApiError> {
        let mut read = view.read(self.request)?;
        read.passed = self.passed;
        read.live = self.live;
        read.live_before = self.live;
        read.count = self.count;
        read.stage = self.stage;
        Ok(read)
    }
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Walking,
    /// Sorting is complete. Holds the index of the next entry to emit.
    Ordered(usize, Totals),
    Done(Totals),
}

impl RangeRead {
    /// Starts a read at revision `at`, which is `request.revision` as resolved by `source`.
    pub(super) fn new(source: Source, request: RangeRequest, at: i64) -> RangeRead {
        let is_past = at < source.reads().revision || source.reads().hidden_from.is_some();
        let by_key = request.sort_target == SortTarget::Key;
        let reverse = is_reverse(&request);
        let limit = match request.limit {
            ..=0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };

        // If a request has a sort target but no sort order and no filters, etcd applies the limit
        // before it sorts. So only the first `limit + 1` keys, in key order, are sorted.
        let cuts_first = request.sort_order == SortOrder::None && !has_filters(&request);
        let passed_max = if by_key || cuts_first { limit.saturating_add(1) } else { usize::MAX };
        let sorter = (!by_key && !request.count_only).then(|| Sorter::new(&request, limit));

        RangeRead {
            walk: Walk::new(is_past.then_some(at), reverse),
            values: source.reads().by_rev.finder(),
            source,
            request,
            at,
            is_past,
            limit,
            passed: 0,
            passed_max,
            live: 0,
            last: Vec::new(),
            counting: None,
            count: None,
            live_before: 0,
            prefetched: 0,
            sorter,
            stage: Stage::Walking,
        }
    }

    /// Returns the latest revision of the state being read.
    pub fn revision(&self) -> i64 {
        self.source.reads().revision
    }

    /// Returns the bytes of memory used for sorting.
    pub fn held_bytes(&self) -> usize {
        self.sorter.as_ref().map_or(0, |sorter| sorter.bytes)
    }

    /// Continues the read for up to about `*left` steps of work, and subtracts the steps used from
    /// `*left`. Passes each entry to `emit`. Returns the totals once the read is complete.
    pub fn advance(
        &mut self,
        left: &mut usize,
        emit: EntryCallback<'_>,
    ) -> Result<Option<Totals>, StorageError> {
        loop {
            let cost = match self.stage {
                Stage::Done(totals) => return Ok(Some(totals)),
                _ if *left == 0 => return Ok(None),
                Stage::Walking => self.walk(emit)?,
                Stage::Ordered(at, totals) => self.next_ordered(at, totals, emit)?,
            };
            *left = left.saturating_sub(cost);
        }
    }

    /// Saves the read's position, so that it can resume after the last emitted entry. Returns
    /// `None` if the read cannot resume: it sorts in memory, or it reads an intermediate state of a
    /// txn.
    pub fn suspend(&self) -> Option<SuspendedRead> {
        if self.sorter.is_some() || matches!(self.source, Source::State(_)) {
            return None;
        }

        let mut request = self.request.clone();
        let mut stage = self.stage;
        request.revision = self.at;
        if matches!(stage, Stage::Walking) && !self.last.is_empty() {
            let key = &self.last[..];
            if !is_reverse(&request) {
                request.range.key = [key, &[0]].concat().into();
            } else if key > &request.range.key[..] {
                request.range.end = Bytes::copy_from_slice(key);
            } else {
                // The reverse read has reached the range's start key, so it is done. Setting the
                // range end to this key would be wrong for the key "\0", because that end means "no
                // upper bound".
                stage = Stage::Done(Totals { more: self.passed > self.limit, count: self.live });
            }
        }
        Some(SuspendedRead {
            request,
            passed: self.passed,
            live: self.live,
            count: self.count,
            stage,
        })
    }

    /// Reads the values of entries that this read has emitted.
    pub fn load(&mut self, entries: Vec<KeptEntry>) -> Result<Vec<KeyValue>, StorageError> {
        let mut kvs = Vec::with_capacity(entries.len());
        let mut entries = entries.into_iter();
        let mut cold_before = Some(cold_reads());

        while let Some(KeptEntry(entry)) = entries.next() {
            kvs.push(match entry {
                Kept::Complete(kv) => kv,
                Kept::Record(record) => {
                    let (values, record) = (&mut self.values, &record.borrowed());
                    RangeEntry { values, record, keys_only: false }.key_value()?
                }
            });

            // A value came from the disk, so the next ones probably will too.
            if cold_before.take_if(|before| *before != cold_reads()).is_some() {
                for KeptEntry(next) in entries.as_slice() {
                    if let Kept::Record(next) = next
                        && !next.has_value()
                    {
                        self.source.reads().by_rev.prefetch(&revision_key(next.revision));
                    }
                }
            }
        }
        Ok(kvs)
    }

    /// Runs the read to completion and returns all entries.
    pub(super) fn read_all(mut self) -> Result<RangeReply, StorageError> {
        let mut kvs = Vec::new();
        let totals = self.advance(&mut { usize::MAX }, &mut |found| {
            kvs.push(found.key_value()?);
            Ok(0)
        })?;
        let Totals { more, count } = totals.expect("an unlimited step budget runs to completion");
        Ok(RangeReply { kvs, more, count })
    }

    /// Returns this read as it was before its first step. Unlike `rewind`, it works after an error.
    pub fn restarted(&self) -> RangeRead {
        assert_eq!(self.live_before, 0, "a resumed read cannot be restarted");
        RangeRead::new(self.source.clone(), self.request.clone(), self.at)
    }

    /// Restarts from the first entry. A completed sort is reused.
    pub fn rewind(&mut self) {
        assert_eq!(self.live_before, 0, "a resumed read cannot be rewound");
        match (self.stage, &self.sorter) {
            (Stage::Ordered(_, totals) | Stage::Done(totals), Some(_)) => {
                self.stage = Stage::Ordered(0, totals);
            }
            // The read is still collecting entries to sort and has emitted none, so there is
            // nothing to rewind.
            (_, Some(_)) => {}
            (_, None) => {
                self.walk.restart();
                self.passed = 0;
                self.live = 0;
                self.stage = Stage::Walking;
                self.last.clear();
                self.counting = None;
                self.prefetched = 0;
            }
        }
    }

    fn walk(&mut self, emit: EntryCallback<'_>) -> Result<usize, StorageError> {
        let RangeRead { request, values, sorter, passed, last, .. } = self;
        let is_single = request.range.is_single();
        if (request.count_only || *passed == self.passed_max) && !is_single {
            return self.count_keys();
        }

        let reads = self.source.reads();
        let cold_before = cold_reads();
        let (visited, searching) = self.walk.visit(reads, &request.range, |record| {
            if !is_single {
                record.key()[..].clone_into(last);
            }
            let cost = record.key().len() / KEY_STEP_BYTES;
            if request.count_only || !passes(request, record) {
                return Ok(cost);
            }

            *passed += 1;
            let descents_before = values.descents();
            let keys_only = request.keys_only && sorter.is_none();
            let mut entry = RangeEntry { values, record, keys_only };
            let own = match sorter {
                Some(sorter) => sorter.add(&mut entry)?,
                None if *passed <= self.limit => emit(&mut entry)?,
                None => 0,
            };
            Ok::<_, StorageError>(own.saturating_add(cost + values.descents() - descents_before))
        })?;
        self.live += i64::from(visited.is_some());
        let cost = visited.transpose()?.unwrap_or(0).saturating_add(1 + searching);

        if self.walk.is_done() {
            self.end(self.live);
        } else if cold_reads() != cold_before && self.values.descents() > 0 {
            self.read_ahead()?;
        }
        Ok(cost)
    }

    /// Called after a page has had to come from the disk, as the next values probably will too.
    fn read_ahead(&mut self) -> Result<(), StorageError> {
        if self.sorter.is_some() || self.passed <= self.prefetched {
            return Ok(());
        }
        let keys = READ_AHEAD_KEYS.min(self.limit.saturating_sub(self.passed));
        self.prefetched = self.passed + keys;
        prefetch_values(self.source.reads(), &self.request, &self.last, keys)
    }

    /// Takes a step towards the number of keys in the range, once no more entries are wanted.
    fn count_keys(&mut self) -> Result<usize, StorageError> {
        let (reads, range) = (self.source.reads(), &self.request.range);
        let known_counts = self.source.known_counts();

        let (cost, count) = match &mut self.counting {
            None if self.count.is_some() => (1, self.count),
            None if !self.is_past || range.is_empty_range() => {
                (1, Some(self.live_before + reads.count(range)?))
            }
            None => {
                let earlier_page = known_counts.and_then(|known| known.before(self.at, range));
                self.counting = Some(PastCount::new(reads, range, self.at, earlier_page)?.into());
                (LOOKUP_STEPS, None)
            }
            Some(counting) => {
                let (cost, count) = counting.step(reads)?;
                (cost, count.map(|count| self.live_before + count))
            }
        };
        let Some(count) = count else { return Ok(cost) };

        let has_next_page =
            self.passed > self.limit && self.sorter.is_none() && !is_reverse(&self.request);
        if let Some(known) = known_counts.filter(|_| has_next_page && self.count.is_none()) {
            known.add(self.at, range, count - self.live_before);
        }
        self.end(count);
        Ok(cost)
    }

    fn end(&mut self, count: i64) {
        // A txn may keep thousands of finished reads, so release the pages that this one holds.
        self.last = Vec::new();
        self.counting = None;
        self.walk.restart();

        self.count = Some(count);
        let totals = Totals { more: self.passed > self.limit, count };
        self.stage = match &mut self.sorter {
            Some(sorter) => {
                sorter.sort_and_truncate();
                Stage::Ordered(0, totals)
            }
            None => Stage::Done(totals),
        };
    }

    fn next_ordered(
        &mut self,
        at: usize,
        totals: Totals,
        emit: EntryCallback<'_>,
    ) -> Result<usize, StorageError> {
        let sorter = self.sorter.as_ref().expect("a sorted read has a sorter");
        let Some(revision) = sorter.get(at) else {
            self.stage = Stage::Done(totals);
            return Ok(1);
        };
        let reads = self.source.reads();
        let record = reads.version(revision)?.ok_or_else(|| missing(revision))?;
        self.stage = Stage::Ordered(at + 1, totals);
        let keys_only = self.request.keys_only;
        let values = &mut self.values;
        let cost = emit(&mut RangeEntry { values, record: &record.borrowed(), keys_only })?;
        Ok(cost.saturating_add(LOOKUP_STEPS + record.key().len() / KEY_STEP_BYTES))
    }
}

/// Starts reading the latest values of the `keys` live keys that follow `last` in the request's
/// range. Keys and values are in different trees, so the cursor's own read-ahead does not cover
/// them.
fn prefetch_values(
    reads: &TreeReader,
    request: &RangeRequest,
    last: &[u8],
    keys: usize,
) -> Result<(), StorageError> {
    let KeyRange { key, end } = request.range.clone();
    let (reverse, last) = (is_reverse(request), Bytes::copy_from_slice(last));
    let rest = if reverse { KeyRange { key, end: last } } else { KeyRange { key: last, end } };

    let mut walk = Walk::new(None, reverse);
    for _ in 0..=keys {
        let Some(next) = walk.step(reads, &rest)? else { break };
        if !next.has_value() {
            reads.by_rev.prefetch(&revision_key(next.revision));
        }
    }
    Ok(())
}

fn is_reverse(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Key && request.sort_order == SortOrder::Descend
}

fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn passes(request: &RangeRequest, record: &RecordRef<'_>) -> bool {
    let inside = |number: i64, min: i64, max: i64| {
        (min == 0 || number >= min) && (max == 0 || number <= max)
    };
    inside(record.revision.main, request.min_mod_revision, request.max_mod_revision)
        && inside(record.create, request.min_create_revision, request.max_create_revision)
}

impl KeyspaceView {
    /// Starts reading a range. The request must have passed `check_range`.
    pub fn read(self, request: RangeRequest) -> Result<RangeRead, ApiError> {
        let at = self.reads().resolve(request.revision)?;
        Ok(RangeRead::new(Source::View(self), request, at))
    }

    /// Reads a whole range in a single call.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, ReadError> {
        Ok(self.clone().read(request.clone())?.read_all()?)
    }
}
