//! The feed: past changes as events, for watchers that start in the past or have fallen behind.

use super::error::ReadError;
use super::key::revision_key;
use super::range::{TreeReader, Versions};
use super::record::Record;
use super::view::KeyspaceView;
use super::write::event_of;
use crate::kv::types::reply::{Event, KeyValue};
use crate::kv::types::{ApiError, Revision, StorageError};
use std::sync::Arc;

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

impl KeyspaceView {
    /// Returns the events in revisions `from..=until` for the keys that `wanted` accepts, in order.
    /// Stops early once it has scanned `records_max` records or collected `bytes_max` bytes of
    /// events, but never in the middle of a revision.
    ///
    /// With `prev_kv`, events include previous values that are not compacted. Fails with
    /// `Compacted` if `from` is below the compact revision.
    pub fn feed(
        &self,
        from: i64,
        until: i64,
        records_max: usize,
        bytes_max: usize,
        prev_kv: bool,
        wanted: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Feed, ReadError> {
        let reads = self.reads();
        let until = until.min(reads.revision);
        let from = from.max(0);
        if from < reads.compact_revision {
            return Err(ApiError::Compacted.into());
        }
        let mut feed = Feed { revisions: Vec::new(), next: from.max(until + 1) };
        let mut cursor = reads.by_rev.cursor();
        cursor.seek(&revision_key(Revision::new(from, 0)))?;
        let (mut seen, mut bytes, mut main) = (0, 0, from);
        let mut events = Vec::new();
        while let Some((key, value, _)) = cursor.next()? {
            let record = Record::decode_at(&key, value)?;
            if record.revision.main != main {
                flush(&mut feed, main, &mut events);
                main = record.revision.main;
                if main <= until && (seen >= records_max || bytes >= bytes_max) {
                    feed.next = main;
                    return Ok(feed);
                }
            }
            if main > until {
                break;
            }
            seen += 1;
            if wanted(record.key()) && reads.in_feed(&record)? {
                let prev_kv = if prev_kv { reads.prev_kv(&record)? } else { None };
                let event = event_of(&record, prev_kv)?;
                bytes += event_bytes(&event);
                events.push(event);
            }
        }
        flush(&mut feed, main, &mut events);
        Ok(feed)
    }
}

fn flush(feed: &mut Feed, revision: i64, events: &mut Vec<Event>) {
    if !events.is_empty() {
        let events = std::mem::take(events).into();
        feed.revisions.push(FeedRevision { revision, events });
    }
}

/// Returns the approximate size of an event in bytes, for buffer accounting.
pub(super) fn event_bytes(event: &Event) -> usize {
    let kv = |kv: &KeyValue| kv.key.len() + kv.value.len() + 32;
    32 + kv(&event.kv) + event.prev_kv.as_ref().map_or(0, kv)
}

impl TreeReader {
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
