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
use super::range::{TreeReader, Versions, Walk, WalkStep, missing};
use super::record::Record;
use super::view::KeyspaceView;
use crate::types::command::{RangeRequest, SortOrder, SortTarget};
use crate::types::reply::{KeyValue, RangeReply};
use crate::types::{ApiError, KeyRange, Revision, StorageError};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_storage::btree::{Finder, cold_reads};

/// Cost of reading one key at a past revision, in steps (units of work of about 0.5 µs). Such a
/// read needs lookups in the by-revision tree.
const PAST_STEPS: usize = 4;
/// Cost in steps (units of work of about 0.5 µs) of an extra lookup in the by-revision tree.
const LOOKUP_STEPS: usize = 4;
/// Number of copied bytes that count as one step (about 0.5 µs of work).
const STEP_BYTES: usize = 128;
/// Number of key bytes that count as one step.
const KEY_STEP_BYTES: usize = 512;
/// A sorted read discards the entries beyond its limit whenever it has collected `2 * limit +
/// SORT_SLACK` of them.
const SORT_SLACK: usize = 64;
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

/// One entry of a range's result. Its value is read on demand.
#[derive(Debug)]
pub struct RangeEntry<'a> {
    reads: &'a TreeReader,
    values: &'a mut Finder,
    record: &'a Record,
    keys_only: bool,
}

impl RangeEntry<'_> {
    pub fn key_value(&mut self) -> Result<KeyValue, StorageError> {
        let value = match self.keys_only {
            // An old version's key would otherwise keep its value in memory, which no limit counts.
            true if self.record.raw().len() > KEY_STEP_BYTES => {
                let key = Bytes::copy_from_slice(self.record.key());
                return Ok(KeyValue { key, ..self.record.key_value(Bytes::new()) });
            }
            true => Some(Bytes::new()),
            false if self.record.has_value() => self.record.value()?,
            false => match self.values.get(&revision_key(self.record.revision))? {
                Some(item) => Record::decode(item.value)?.value()?,
                None => None,
            },
        };
        Ok(self.record.key_value(value.ok_or_else(|| missing(self.record.revision))?))
    }

    /// Returns the entry without its value, and the value's length. Usually does not read the
    /// value.
    pub fn without_value(&self) -> Result<(KeyValue, usize), StorageError> {
        let len = if self.keys_only { 0 } else { self.reads.value_len(self.record)? };
        Ok((self.record.key_value(Bytes::new()), len))
    }
}

/// A callback that consumes one entry of a range. It returns the cost of its work in steps (about
/// 0.5 µs each), or `usize::MAX` to end the current time slice.
pub type EntryCallback<'a> = &'a mut dyn FnMut(&mut RangeEntry<'_>) -> Result<usize, StorageError>;

/// The state that a range is read from.
#[derive(Clone, Debug)]
pub(super) enum Source {
    View(KeyspaceView),
    /// An earlier revision, read from an old root of the by-key tree that was kept for a paginated
    /// list (`Pins`).
    Pinned(TreeReader),
    /// The state in the middle of a txn, which does not correspond to any revision.
    State(TreeReader),
}

impl Source {
    fn reads(&self) -> &TreeReader {
        match self {
            Source::View(view) => view.reads(),
            Source::Pinned(reads) | Source::State(reads) => reads,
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
    /// The last live key that the read has visited. A resumed read continues after it.
    last: Option<Record>,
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
            last: None,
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
        if let (Stage::Walking, Some(last)) = (stage, &self.last) {
            let key: &[u8] = last.key();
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
        Some(SuspendedRead { request, passed: self.passed, live: self.live, stage })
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
                self.last = None;
                self.prefetched = 0;
            }
        }
    }

    fn walk(&mut self, emit: EntryCallback<'_>) -> Result<usize, StorageError> {
        let reads = self.source.reads();
        if self.request.count_only && !self.is_past {
            let count = self.live_before + reads.count(&self.request.range)?;
            self.stage = Stage::Done(Totals { more: false, count });
            return Ok(1);
        }

        let cost = if self.is_past { PAST_STEPS } else { 1 };
        let mut more_cost = 0;
        if let WalkStep::Live(record) = self.walk.step(reads, &self.request.range)? {
            self.live += 1;
            let is_wanted = !self.request.count_only && self.passed < self.passed_max;
            if is_wanted && passes(&self.request, &record) {
                self.passed += 1;
                if let Some(sorter) = &mut self.sorter {
                    more_cost = sorter.add(reads, &record)?;
                } else if self.passed <= self.limit {
                    let keys_only = self.request.keys_only;
                    let values = &mut self.values;
                    let descents_before = values.descents();
                    let cold_before = cold_reads();
                    more_cost =
                        emit(&mut RangeEntry { reads, values, record: &record, keys_only })?;
                    more_cost = more_cost.saturating_add(self.values.descents() - descents_before);

                    // A value came from the disk, so the next ones probably will too.
                    if cold_reads() != cold_before && self.passed > self.prefetched {
                        let keys = READ_AHEAD_KEYS.min(self.limit - self.passed);
                        self.prefetched = self.passed + keys;
                        prefetch_values(reads, &self.request, &record, keys)?;
                    }
                }
            }
            more_cost = more_cost.saturating_add(record.key().len() / KEY_STEP_BYTES);
            self.last = Some(record);
        }

        if self.walk.is_done() {
            self.end(self.live);
        } else if self.passed == self.passed_max && !self.is_past {
            self.end(self.live_before + reads.count(&self.request.range)?);
        }
        Ok(cost.saturating_add(more_cost))
    }

    fn end(&mut self, count: i64) {
        // A txn may keep thousands of finished reads, so release the pages that this one holds.
        self.last = None;
        self.walk.restart();

        let totals = Totals { more: self.passed > self.limit, count };
        if totals.more
            && !self.is_past
            && let Source::View(view) = &self.source
        {
            view.pin();
        }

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
        let Some((_, revision)) = sorter.entries.get(at) else {
            self.stage = Stage::Done(totals);
            return Ok(1);
        };
        let reads = self.source.reads();
        let record = reads.version(*revision)?.ok_or_else(|| missing(*revision))?;
        self.stage = Stage::Ordered(at + 1, totals);
        let keys_only = self.request.keys_only;
        let values = &mut self.values;
        let cost = emit(&mut RangeEntry { reads, values, record: &record, keys_only })?;
        Ok(cost.saturating_add(LOOKUP_STEPS + record.key().len() / KEY_STEP_BYTES))
    }
}

/// Starts reading the latest values of the `keys` live keys that follow `last` in the request's
/// range. Keys and values are in different trees, so the cursor's own read-ahead does not cover
/// them.
fn prefetch_values(
    reads: &TreeReader,
    request: &RangeRequest,
    last: &Record,
    keys: usize,
) -> Result<(), StorageError> {
    if request.range.is_single() {
        return Ok(());
    }

    let KeyRange { key, end } = request.range.clone();
    let reverse = is_reverse(request);
    let rest = if reverse {
        KeyRange { key, end: last.key().clone() }
    } else {
        KeyRange { key: last.key().clone(), end }
    };

    let mut walk = Walk::new(None, reverse);
    for _ in 0..=keys {
        match walk.step(reads, &rest)? {
            WalkStep::Live(next) if !next.has_value() => {
                reads.by_rev.prefetch(&revision_key(next.revision));
            }
            WalkStep::Live(_) | WalkStep::Absent => {}
            WalkStep::End => break,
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

fn passes(request: &RangeRequest, record: &Record) -> bool {
    let inside = |number: i64, min: i64, max: i64| {
        (min == 0 || number >= min) && (max == 0 || number <= max)
    };
    inside(record.revision.main, request.min_mod_revision, request.max_mod_revision)
        && inside(record.create, request.min_create_revision, request.max_create_revision)
}

/// Sorts entries by a target other than the key, and keeps the first `limit` of them.
#[derive(Debug)]
struct Sorter {
    target: SortTarget,
    descending: bool,
    /// Maximum number of entries to return.
    limit: usize,
    /// For each entry, the value to sort by and the revision of its record. Entries with equal
    /// values stay in key order.
    entries: Vec<(SortKey, Revision)>,
    bytes: usize,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Number(i64),
    Value(Box<[u8]>),
}

impl SortKey {
    fn bytes(&self) -> usize {
        let value = match self {
            SortKey::Number(_) => 0,
            SortKey::Value(value) => value.len(),
        };
        size_of::<(SortKey, Revision)>() + value
    }
}

impl Sorter {
    fn new(request: &RangeRequest, limit: usize) -> Sorter {
        let descending = request.sort_order == SortOrder::Descend;
        Sorter { target: request.sort_target, descending, limit, entries: Vec::new(), bytes: 0 }
    }

    fn add(&mut self, reads: &TreeReader, record: &Record) -> Result<usize, StorageError> {
        let mut cost = 1;
        let by = match self.target {
            SortTarget::Version => SortKey::Number(record.version),
            SortTarget::Create => SortKey::Number(record.create),
            SortTarget::Mod => SortKey::Number(record.revision.main),
            SortTarget::Value => {
                let value = reads.value_of(record)?;
                cost += LOOKUP_STEPS + value.len() / STEP_BYTES;
                SortKey::Value(value.as_ref().into())
            }
            SortTarget::Key => unreachable!("the tree has the keys in order"),
        };

        self.bytes += by.bytes();
        self.entries.push((by, record.revision));
        let slack = buggify::limit("sort-slack", SORT_SLACK, 1);
        if self.entries.len() >= self.limit.saturating_mul(2).saturating_add(slack) {
            self.sort_and_truncate();
        }
        Ok(cost)
    }

    /// Sorts the entries and discards those beyond the limit.
    fn sort_and_truncate(&mut self) {
        let descending = self.descending;
        self.entries.sort_by(|(a, _), (b, _)| if descending { b.cmp(a) } else { a.cmp(b) });
        if self.entries.len() > self.limit {
            self.entries.truncate(self.limit);
            self.bytes = self.entries.iter().map(|(by, _)| by.bytes()).sum();
        }
    }
}

impl KeyspaceView {
    /// Starts reading a range. The request must have passed `check_range`.
    pub fn read(self, request: RangeRequest) -> Result<RangeRead, ApiError> {
        let reads = self.reads();
        let at = reads.resolve(request.revision)?;
        let pinned = if at < reads.revision { self.pinned(at) } else { None };
        let source = match pinned {
            Some(by_key) => Source::Pinned(TreeReader { by_key, revision: at, ..reads.clone() }),
            None => Source::View(self),
        };
        Ok(RangeRead::new(source, request, at))
    }

    /// Reads a whole range in a single call.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, ReadError> {
        Ok(self.clone().read(request.clone())?.read_all()?)
    }
}
