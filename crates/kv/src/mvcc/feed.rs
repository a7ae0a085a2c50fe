//! The feed: past changes as events, for watchers that start in the past or have fallen behind.

use super::error::ReadError;
use super::key::revision_key;
use super::range::{TreeReader, Versions};
use super::record::Record;
use super::units::units;
use super::view::KeyspaceView;
use crate::types::reply::{Event, EventKind, KeyValue};
use crate::types::{ApiError, Revision, StorageError};
use bytes::Bytes;
use quorate_storage::btree::Cursor;
use std::sync::Arc;

/// A larger key-value pair fills a good part of its page.
const DETACHED_BYTES_MAX: usize = 4 << 10;

/// The events of one revision that passed the key filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedRevision {
    pub revision: i64,
    pub events: Arc<[Event]>,
}

/// The events of a range of revisions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Feed {
    pub revisions: Vec<FeedRevision>,
    /// The first revision that has not been read.
    pub next: i64,
}

/// When a read of the feed stops.
#[derive(Clone, Copy, Debug)]
pub struct FeedLimits {
    /// It stops at the end of a revision once it has scanned this many records.
    pub records: usize,
    /// It stops at the end of a revision once it has collected this many bytes.
    pub bytes: usize,
    /// It stops before a revision whose events exceed this many bytes.
    pub revision_bytes: usize,
}

/// Why a read of the feed stopped.
#[derive(Debug)]
pub enum FeedEnd {
    BetweenRevisions,
    /// The events of revision `Feed::next` exceeded their limit at this key.
    LargeRevision(Bytes),
}

impl KeyspaceView {
    /// Like `feed_within`, but without a limit on the size of one revision.
    #[cfg(any(test, feature = "inside"))]
    pub fn feed(
        &self,
        from: i64,
        until: i64,
        records_max: usize,
        bytes_max: usize,
        prev_kv: bool,
        wanted: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Feed, ReadError> {
        let limits =
            FeedLimits { records: records_max, bytes: bytes_max, revision_bytes: usize::MAX };
        Ok(self.feed_within(from, until, limits, prev_kv, &mut |key, _| wanted(key))?.0)
    }

    /// Returns the events in revisions `from..=until` for the changes whose key and revision `wanted`
    /// accepts, in order. Stops early at one of the `limits`.
    ///
    /// With `prev_kv`, events include previous values that are not compacted. Fails with
    /// `Compacted` if `from` is below the compact revision.
    pub fn feed_within(
        &self,
        from: i64,
        until: i64,
        limits: FeedLimits,
        prev_kv: bool,
        wanted: &mut dyn FnMut(&[u8], i64) -> bool,
    ) -> Result<(Feed, FeedEnd), ReadError> {
        let mut read = FeedRead::new(self, from, until, limits, prev_kv)?;
        let feed = read.advance(usize::MAX, wanted)?;
        Ok(feed.expect("an unlimited step budget runs to completion"))
    }
}

/// An incremental read of the feed, which can pause within a revision.
#[derive(Debug)]
pub(super) struct FeedRead {
    view: KeyspaceView,
    until: i64,
    limits: FeedLimits,
    prev_kv: bool,
    /// `None` until the first step, so that creating the read touches no page.
    cursor: Option<Cursor>,
    feed: Feed,
    records: usize,
    bytes: usize,
    /// The revision that is being read, with its events so far and their size.
    revision: i64,
    events: Vec<Event>,
    revision_bytes: usize,
}

impl FeedRead {
    pub fn new(
        view: &KeyspaceView,
        from: i64,
        until: i64,
        limits: FeedLimits,
        prev_kv: bool,
    ) -> Result<FeedRead, ApiError> {
        let until = until.min(view.revision());
        let from = from.max(0);
        if from < view.compact_revision() {
            return Err(ApiError::Compacted);
        }
        Ok(FeedRead {
            view: view.clone(),
            until,
            limits,
            prev_kv,
            cursor: None,
            feed: Feed { revisions: Vec::new(), next: from.max(until + 1) },
            records: 0,
            bytes: 0,
            revision: from,
            events: Vec::new(),
            revision_bytes: 0,
        })
    }

    /// Returns the feed, or `None` after `budget` units of work.
    pub fn advance(
        &mut self,
        mut budget: usize,
        wanted: &mut dyn FnMut(&[u8], i64) -> bool,
    ) -> Result<Option<(Feed, FeedEnd)>, StorageError> {
        let reads = self.view.reads();
        let is_first = self.cursor.is_none();
        let cursor = self.cursor.get_or_insert_with(|| reads.by_rev.cursor());
        if is_first {
            cursor.seek(&revision_key(Revision::new(self.revision, 0)))?;
        }

        let mut end = FeedEnd::BetweenRevisions;
        while let Some((key, value, _)) = cursor.next()? {
            let record = Record::decode_at(&key, value)?;
            if record.revision.main > self.until {
                break;
            }

            // The limits on records and bytes apply only between revisions, so that none is split.
            if record.revision.main != self.revision {
                flush(&mut self.feed, self.revision, &mut self.events);
                self.revision = record.revision.main;
                self.revision_bytes = 0;
                if self.records >= self.limits.records || self.bytes >= self.limits.bytes {
                    self.feed.next = self.revision;
                    break;
                }
            }

            self.records += 1;
            let mut bytes = record.raw().len();
            if wanted(record.key(), self.revision)
                && let Some(event) = reads.event(&record, self.prev_kv)?
            {
                bytes = event_bytes(&event);
                self.bytes += bytes;
                self.revision_bytes += bytes;
                if self.revision_bytes > self.limits.revision_bytes {
                    self.events.clear();
                    self.feed.next = self.revision;
                    end = FeedEnd::LargeRevision(event.kv.key);
                    break;
                }
                self.events.push(event);
            }

            budget = budget.saturating_sub(units(bytes));
            if budget == 0 {
                return Ok(None);
            }
        }

        flush(&mut self.feed, self.revision, &mut self.events);
        Ok(Some((std::mem::take(&mut self.feed), end)))
    }
}

fn flush(feed: &mut Feed, revision: i64, events: &mut Vec<Event>) {
    if !events.is_empty() {
        let events = std::mem::take(events).into();
        feed.revisions.push(FeedRevision { revision, events });
    }
}

/// Returns the approximate size of an event in bytes, for buffer accounting.
pub fn event_bytes(event: &Event) -> usize {
    let kv = |kv: &KeyValue| kv.key.len() + kv.value.len() + 32;
    32 + kv(&event.kv) + event.prev_kv.as_ref().map_or(0, kv)
}

/// Copies a small key-value pair out of the page that it was read from. It would otherwise keep the
/// whole page in memory, while buffers count only its own size.
pub(super) fn detached(kv: KeyValue) -> KeyValue {
    if kv.key.len() + kv.value.len() > DETACHED_BYTES_MAX {
        return kv;
    }
    let mut key = Bytes::from([&kv.key[..], &kv.value[..]].concat());
    let value = key.split_off(kv.key.len());
    KeyValue { key, value, ..kv }
}

impl TreeReader {
    /// Returns the event that watchers get for a record, if any.
    pub(super) fn event(
        &self,
        record: &Record,
        prev_kv: bool,
    ) -> Result<Option<Event>, StorageError> {
        if !self.in_feed(record)? {
            return Ok(None);
        }
        let prev_kv = if prev_kv { self.prev_kv(record)?.map(detached) } else { None };
        let event = event_of(record, prev_kv)?;
        Ok(Some(Event { kv: detached(event.kv), ..event }))
    }

    /// Whether a record is reported to watchers as an event. A record at the compact revision is
    /// reported only if the compaction keeps it, so that the result does not depend on the progress
    /// of physical removal.
    fn in_feed(&self, record: &Record) -> Result<bool, StorageError> {
        if record.revision.main > self.compact_revision {
            return Ok(true);
        }
        self.is_newest_at(record, self.compact_revision)
    }

    /// Returns the version of `record`'s key at the preceding main revision. Returns `None` if the
    /// key did not exist then, or if that revision is compacted.
    fn prev_kv(&self, record: &Record) -> Result<Option<KeyValue>, StorageError> {
        let before = record.revision.main - 1;
        if before < self.compact_revision || record.parent().is_none() {
            return Ok(None);
        }
        self.key_value_at(record.clone(), before)
    }
}

/// Builds the watch event for a change. A delete event has only the key and the revision. An event
/// that creates a key has no `prev_kv`, even if the key was deleted earlier in the same revision
/// (etcd's `IsCreateEvent`).
pub(super) fn event_of(record: &Record, prev_kv: Option<KeyValue>) -> Result<Event, StorageError> {
    if record.tombstone() {
        let kv = KeyValue {
            key: record.key().clone(),
            mod_revision: record.revision.main,
            ..KeyValue::default()
        };
        return Ok(Event { kind: EventKind::Delete, kv, prev_kv });
    }
    let value = record.value()?.unwrap_or_default();
    let kv = record.key_value(value);
    let prev_kv = prev_kv.filter(|_| kv.create_revision < kv.mod_revision);
    Ok(Event { kind: EventKind::Put, kv, prev_kv })
}
