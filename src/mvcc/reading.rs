//! One range, read a turn at a time.
//!
//! ```text
//! keys of the range ─► live at the revision ─► filters ─► (order) ─► limit ─► handed out
//! ```
//!
//! A range may hold ten keys or ten million. Whoever reads one says how many steps a turn may have,
//! and does something else between turns: the state that is read does not move meanwhile. What is
//! held is a place in the tree; only an order that the tree does not have is made in memory
//! (`RangeRead::held_bytes`), and of that no more than the request's limit can show.
//!
//! A step is about half a microsecond. It knows nothing of threads, answers on the wire, or who
//! may read what.

use super::key::revision_key;
use super::range::{Met, Reads, Versions, Walk, missing};
use super::record::Record;
use super::view::KeyspaceView;
use crate::btree::Finder;
use crate::types::command::{RangeRequest, SortOrder, SortTarget};
use crate::types::reply::{KeyValue, RangeReply};
use crate::types::{ApiError, Revision, StorageError};
use bytes::Bytes;

/// What a version in the past costs: it is looked for by revision.
const PAST_STEPS: usize = 4;
/// What an entry costs that has to be looked up again.
const LOOKUP_STEPS: usize = 4;
/// Bytes that are copied in the time of a step.
const STEP_BYTES: usize = 128;
/// Entries that an order gathers beyond those it needs before it throws the rest away.
const ORDER_SLACK: usize = 64;

/// How a range ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// Whether the limit has left something out.
    pub more: bool,
    /// Keys of the range, whatever limit and filters have left out.
    pub count: i64,
}

/// An entry of an answer.
#[derive(Debug)]
pub struct Found<'a> {
    reads: &'a Reads,
    values: &'a mut Finder,
    record: &'a Record,
    keys_only: bool,
}

impl Found<'_> {
    pub fn key_value(&mut self) -> Result<KeyValue, StorageError> {
        let value = match self.record.value() {
            _ if self.keys_only => Bytes::new(),
            Some(value) => value,
            None => {
                let item = self.values.get(&revision_key(self.record.revision))?;
                let whole = item.map(|item| Record::decode(item.value)).transpose()?;
                let value = whole.and_then(|whole| whole.value());
                value.ok_or_else(|| missing(self.record.revision))?
            }
        };
        Ok(self.record.key_value(value))
    }

    /// The entry without its value, and how long that is: mostly without a look at it.
    pub fn outline(&self) -> Result<(KeyValue, usize), StorageError> {
        let len = if self.keys_only { 0 } else { self.reads.value_len(self.record)? };
        Ok((self.record.key_value(Bytes::new()), len))
    }
}

/// Takes an entry and says how many steps that has cost; `usize::MAX` ends the turn.
pub type Hand<'a> = &'a mut dyn FnMut(&mut Found<'_>) -> Result<usize, StorageError>;

/// The state that is read.
#[derive(Clone, Debug)]
pub(super) enum Source {
    View(KeyspaceView),
    /// An earlier revision whose root is pinned.
    Pinned(Reads),
    /// The state in the middle of a txn, which no revision names.
    State(Reads),
}

impl Source {
    fn reads(&self) -> &Reads {
        match self {
            Source::View(view) => view.reads(),
            Source::Pinned(reads) | Source::State(reads) => reads,
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct RangeRead {
    source: Source,
    /// Looks up what heads do not say. Keys that came together have their values side by side.
    values: Finder,
    request: RangeRequest,
    walk: Walk,
    /// The revision that is read.
    at: i64,
    is_past: bool,
    /// The newest state knows the number of keys without a look at each.
    limit: usize,
    /// Passed the filters, up to the one that shows that there is more.
    passed: usize,
    enough: usize,
    live: i64,
    /// The last live key of the walk, after which a resumed read continues.
    last: Option<Record>,
    /// Live keys that were counted before the read was resumed. They are outside `request.range`.
    live_before: i64,
    order: Option<Order>,
    stage: Stage,
}

/// The position of a range read that holds no pages. It continues at the same revision in a later view.
#[derive(Debug)]
pub struct SuspendedRead {
    /// Narrowed to the keys that are left, and fixed at the revision.
    request: RangeRequest,
    passed: usize,
    live: i64,
    stage: Stage,
}

impl SuspendedRead {
    /// Fails if the revision has been compacted in the meantime. The read cannot be rewound.
    pub fn resume(self, view: KeyspaceView) -> Result<RangeRead, ApiError> {
        let mut read = view.read(self.request)?;
        (read.passed, read.live, read.live_before) = (self.passed, self.live, self.live);
        read.stage = self.stage;
        Ok(read)
    }
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Walking,
    /// The order is complete, and handed out from this entry on.
    Ordered(usize, Totals),
    Over(Totals),
}

impl RangeRead {
    /// `at` is the revision that the source resolves the request's to.
    pub(super) fn new(source: Source, request: RangeRequest, at: i64) -> RangeRead {
        let is_past = at < source.reads().revision;
        let by_key = request.sort_target == SortTarget::Key;
        let reverse = is_reverse(&request);
        let limit = match request.limit {
            ..=0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        // An unsorted range with another target than the key is sorted, but among the first
        // `limit + 1` keys only: etcd cuts before it notices the target.
        let cuts_first = request.sort_order == SortOrder::None && !has_filters(&request);
        let enough = if by_key || cuts_first { limit.saturating_add(1) } else { usize::MAX };
        let order = (!by_key && !request.count_only).then(|| Order::new(&request, limit));
        RangeRead {
            walk: Walk::new(is_past.then_some(at), reverse),
            values: source.reads().by_rev.finder(),
            source,
            request,
            at,
            is_past,
            limit,
            passed: 0,
            enough,
            live: 0,
            last: None,
            live_before: 0,
            order,
            stage: Stage::Walking,
        }
    }

    /// The newest revision of the state that is read.
    pub fn revision(&self) -> i64 {
        self.source.reads().revision
    }

    /// What an order takes in memory.
    pub fn held_bytes(&self) -> usize {
        self.order.as_ref().map_or(0, |order| order.bytes)
    }

    /// Goes on for about as many steps as are left and hands out what is found. Gives the totals once
    /// all is.
    pub fn turn(
        &mut self,
        left: &mut usize,
        hand: Hand<'_>,
    ) -> Result<Option<Totals>, StorageError> {
        loop {
            let cost = match self.stage {
                Stage::Over(totals) => return Ok(Some(totals)),
                _ if *left == 0 => return Ok(None),
                Stage::Walking => self.walk(hand)?,
                Stage::Ordered(at, totals) => self.next_ordered(at, totals, hand)?,
            };
            *left = left.saturating_sub(cost);
        }
    }

    /// The position after what has been handed out. `None` for a read that is sorted in memory or
    /// that sees the middle of a txn.
    pub fn suspend(&self) -> Option<SuspendedRead> {
        if self.order.is_some() || matches!(self.source, Source::State(_)) {
            return None;
        }
        let (mut request, mut stage) = (self.request.clone(), self.stage);
        request.revision = self.at;
        if let (Stage::Walking, Some(last)) = (stage, &self.last) {
            let key: &[u8] = last.key();
            if !is_reverse(&request) {
                request.range.key = [key, &[0]].concat().into();
            } else if key > &request.range.key[..] {
                request.range.end = Bytes::copy_from_slice(key);
            } else {
                // No key is left, and an end of one zero byte would mean all of them.
                stage = Stage::Over(Totals { more: self.passed > self.limit, count: self.live });
            }
        }
        Some(SuspendedRead { request, passed: self.passed, live: self.live, stage })
    }

    /// Everything at once.
    pub(super) fn whole(mut self) -> Result<RangeReply, StorageError> {
        let mut kvs = Vec::new();
        let totals = self.turn(&mut { usize::MAX }, &mut |found| {
            kvs.push(found.key_value()?);
            Ok(0)
        })?;
        let Totals { more, count } = totals.expect("nothing has ended the turn");
        Ok(RangeReply { kvs, more, count })
    }

    /// The same entries once more, from the first. An order is not made again.
    pub fn rewind(&mut self) {
        assert_eq!(self.live_before, 0, "a resumed read has forgotten its first keys");
        match (self.stage, &self.order) {
            (Stage::Ordered(_, totals) | Stage::Over(totals), Some(_)) => {
                self.stage = Stage::Ordered(0, totals);
            }
            // Still gathering: nothing was handed out.
            (_, Some(_)) => {}
            (_, None) => {
                self.walk.restart();
                (self.passed, self.live, self.stage) = (0, 0, Stage::Walking);
                self.last = None;
            }
        }
    }

    fn walk(&mut self, hand: Hand<'_>) -> Result<usize, StorageError> {
        let reads = self.source.reads();
        if self.request.count_only && !self.is_past {
            let count = self.live_before + reads.count(&self.request.range)?;
            self.stage = Stage::Over(Totals { more: false, count });
            return Ok(1);
        }
        let cost = if self.is_past { PAST_STEPS } else { 1 };
        let mut more_cost = 0;
        if let Met::Live(record) = self.walk.step(reads, &self.request.range)? {
            self.live += 1;
            let is_wanted = !self.request.count_only && self.passed < self.enough;
            if is_wanted && passes(&self.request, &record) {
                self.passed += 1;
                if let Some(order) = &mut self.order {
                    more_cost = order.add(reads, &record)?;
                } else if self.passed <= self.limit {
                    let (keys_only, values) = (self.request.keys_only, &mut self.values);
                    let before = values.descents();
                    more_cost = hand(&mut Found { reads, values, record: &record, keys_only })?;
                    more_cost = more_cost.saturating_add(self.values.descents() - before);
                }
            }
            self.last = Some(record);
        }
        if self.walk.is_over() {
            self.end(self.live);
        } else if self.passed == self.enough && !self.is_past {
            self.end(self.live_before + reads.count(&self.request.range)?);
        }
        Ok(cost.saturating_add(more_cost))
    }

    fn end(&mut self, count: i64) {
        let totals = Totals { more: self.passed > self.limit, count };
        if totals.more
            && !self.is_past
            && let Source::View(view) = &self.source
        {
            view.pin();
        }
        self.stage = match &mut self.order {
            Some(order) => {
                order.cut();
                Stage::Ordered(0, totals)
            }
            None => Stage::Over(totals),
        };
    }

    fn next_ordered(
        &mut self,
        at: usize,
        totals: Totals,
        hand: Hand<'_>,
    ) -> Result<usize, StorageError> {
        let order = self.order.as_ref().expect("what is handed out in order has one");
        let Some((_, revision)) = order.entries.get(at) else {
            self.stage = Stage::Over(totals);
            return Ok(1);
        };
        let reads = self.source.reads();
        let record = reads.version(*revision)?.ok_or_else(|| missing(*revision))?;
        self.stage = Stage::Ordered(at + 1, totals);
        let (keys_only, values) = (self.request.keys_only, &mut self.values);
        let cost = hand(&mut Found { reads, values, record: &record, keys_only })?;
        Ok(cost.saturating_add(LOOKUP_STEPS))
    }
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

/// The first entries in an order of the request's.
#[derive(Debug)]
struct Order {
    target: SortTarget,
    descending: bool,
    /// How many can be shown.
    limit: usize,
    /// Equal ones in key order.
    entries: Vec<(By, Revision)>,
    bytes: usize,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum By {
    Number(i64),
    Value(Box<[u8]>),
}

impl By {
    fn bytes(&self) -> usize {
        let value = match self {
            By::Number(_) => 0,
            By::Value(value) => value.len(),
        };
        size_of::<(By, Revision)>() + value
    }
}

impl Order {
    fn new(request: &RangeRequest, limit: usize) -> Order {
        let descending = request.sort_order == SortOrder::Descend;
        Order { target: request.sort_target, descending, limit, entries: Vec::new(), bytes: 0 }
    }

    fn add(&mut self, reads: &Reads, record: &Record) -> Result<usize, StorageError> {
        let mut cost = 1;
        let by = match self.target {
            SortTarget::Version => By::Number(record.version),
            SortTarget::Create => By::Number(record.create),
            SortTarget::Mod => By::Number(record.revision.main),
            SortTarget::Value => {
                let value = reads.value_of(record)?;
                cost += LOOKUP_STEPS + value.len() / STEP_BYTES;
                By::Value(value.as_ref().into())
            }
            SortTarget::Key => unreachable!("the tree has the keys in order"),
        };
        self.bytes += by.bytes();
        self.entries.push((by, record.revision));
        if self.entries.len() >= self.limit.saturating_mul(2).saturating_add(ORDER_SLACK) {
            self.cut();
        }
        Ok(cost)
    }

    /// Sorts, and lets go of what the limit does not show.
    fn cut(&mut self) {
        let descending = self.descending;
        self.entries.sort_by(|(a, _), (b, _)| if descending { b.cmp(a) } else { a.cmp(b) });
        if self.entries.len() > self.limit {
            self.entries.truncate(self.limit);
            self.bytes = self.entries.iter().map(|(by, _)| by.bytes()).sum();
        }
    }
}
