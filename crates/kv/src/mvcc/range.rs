//! Iterates over the records of a key range in key order, at the latest or an older revision.

use super::Keyspace;
use super::key::{before_end, bounds, revision_key};
use super::record::Record;
use super::units::read_units;
use crate::types::reply::KeyValue;
use crate::types::skipped::SkippedRevisions;
use crate::types::{ApiError, KeyRange, Revision, StorageError};
use bytes::Bytes;
use quorate_storage::btree::{Cursor, View};

/// Looks up records by revision, which is enough to walk a key's history.
pub(super) trait Versions {
    fn version(&self, revision: Revision) -> Result<Option<Record>, StorageError>;

    /// Returns the version that a key had at the end of revision `main`, by following the pointers
    /// from `record` to the key's older versions. If the key was deleted by then, the result is its
    /// tombstone, or `None` once that is compacted. `main` must not be below the compact revision.
    fn find_at(&self, mut record: Record, main: i64) -> Result<Option<Record>, StorageError> {
        while record.revision.main > main {
            let too_new = record.ancestors().take_while(|a| a.main > main).last();
            let Some(next) = too_new.or_else(|| record.parent()) else { return Ok(None) };
            match self.version(next)? {
                Some(found) => record = found,
                // Compaction has removed the version that was current at `main`. Since `main` is
                // not below the compact revision, that version can only have been a tombstone, so
                // the key did not exist then.
                None if next.main <= main => return Ok(None),
                None => return Err(missing(next)),
            }
        }
        Ok(Some(record))
    }

    /// Returns a record's value, from the by-revision tree if it is not inline.
    fn value_of(&self, record: &Record) -> Result<Bytes, StorageError> {
        if let Some(value) = record.value()? {
            return Ok(value);
        }
        let whole = self.version(record.revision)?.ok_or_else(|| missing(record.revision))?;
        whole.value()?.ok_or_else(|| missing(record.revision))
    }

    /// Returns the length of a record's value in bytes. The value itself is read only if the record
    /// does not store its length.
    fn value_len(&self, record: &Record) -> Result<usize, StorageError> {
        match record.value_len() {
            Some(len) => Ok(len),
            None => Ok(self.value_of(record)?.len()),
        }
    }

    fn key_value(&self, record: &Record) -> Result<KeyValue, StorageError> {
        Ok(record.key_value(self.value_of(record)?))
    }

    /// Returns a key's key-value pair at the end of revision `main`, or `None` if the key did not
    /// exist then. See `find_at`.
    fn key_value_at(&self, record: Record, main: i64) -> Result<Option<KeyValue>, StorageError> {
        let found = self.find_at(record, main)?.filter(|found| !found.tombstone());
        found.map(|found| self.key_value(&found)).transpose()
    }
}

pub(super) fn missing(revision: Revision) -> StorageError {
    StorageError::corrupt("keyspace", 0, format!("a record at revision {revision}"), "none")
}

impl Versions for Keyspace {
    fn version(&self, revision: Revision) -> Result<Option<Record>, StorageError> {
        self.record_at(revision)
    }
}

impl Keyspace {
    /// Returns a reader of the current state that treats `revision` as the latest revision.
    pub(super) fn reads(&self, revision: i64) -> TreeReader {
        TreeReader {
            by_key: self.by_key.view(),
            by_rev: self.by_rev.view(),
            revision,
            compact_revision: self.state.compact_revision,
            skipped: self.skipped.clone(),
            hidden_from: None,
        }
    }
}

/// A consistent, immutable view of the by-key and by-revision trees.
#[derive(Clone, Debug)]
pub(super) struct TreeReader {
    pub by_key: View,
    pub by_rev: View,
    /// The latest revision in `by_key`.
    pub revision: i64,
    pub compact_revision: i64,
    pub skipped: SkippedRevisions,
    /// For a range in the middle of a txn: the first change of that txn that the range must not see.
    pub hidden_from: Option<Revision>,
}

impl Versions for TreeReader {
    fn version(&self, revision: Revision) -> Result<Option<Record>, StorageError> {
        let key = revision_key(revision);
        self.by_rev.get(&key)?.map(|item| Record::decode_at(&key, item.value)).transpose()
    }
}

impl TreeReader {
    /// Validates a request's revision and returns the revision to read. 0 or less means the latest.
    pub fn resolve(&self, revision: i64) -> Result<i64, ApiError> {
        match revision {
            r if r <= 0 => Ok(self.revision),
            r if r > self.revision => Err(ApiError::FutureRevision),
            r if r < self.compact_revision || self.skipped.contains(r) => Err(ApiError::Compacted),
            r => Ok(r),
        }
    }

    /// Counts the live keys of a range at the latest revision.
    pub fn count(&self, range: &KeyRange) -> Result<i64, StorageError> {
        if range.is_empty_range() {
            return Ok(0);
        }
        let (lower, upper) = bounds(range);
        Ok(self.by_key.count_live(lower, upper)? as i64)
    }

    /// Returns the latest versions of a range's first live keys, for about `budget` units of `work`,
    /// and whether the range is known to have no more.
    pub fn live(
        &self,
        range: &KeyRange,
        mut budget: usize,
    ) -> Result<(Vec<Record>, bool), StorageError> {
        let mut walk = Walk::new(None, false);
        let mut records = Vec::new();
        while budget > 0 && !walk.is_done() {
            if let WalkStep::Live(record) = walk.step(self, range)? {
                budget = budget.saturating_sub(read_units(&record, false));
                records.push(record);
            }
        }
        Ok((records, walk.is_done()))
    }

    /// Like `find_at`, but also skips the changes from `hidden_from` on.
    fn visible_at(&self, record: Record, main: i64) -> Result<Option<Record>, StorageError> {
        let is_hidden =
            |record: &mut Record| self.hidden_from.is_some_and(|from| record.revision >= from);
        let mut found = self.find_at(record, main)?;
        while let Some(hidden) = found.take_if(is_hidden) {
            // A parent that is gone was a tombstone, which compaction has removed.
            found = hidden.parent().map(|parent| self.version(parent)).transpose()?.flatten();
        }
        Ok(found)
    }
}

/// A cursor that visits the keys of a range, one key per step.
#[derive(Debug)]
pub(super) struct Walk {
    /// The revision to read at. `None` means the latest, which needs only the by-key tree.
    past: Option<i64>,
    reverse: bool,
    place: Place,
}

#[derive(Debug)]
enum Place {
    Start,
    At(Cursor),
    End,
}

/// The result of visiting one key of a range (`Walk::step`).
#[derive(Debug)]
pub(super) enum WalkStep {
    /// A key that exists at the revision, with its version there.
    Live(Record),
    /// A key that does not exist at the revision.
    Absent,
    End,
}

impl Walk {
    pub fn new(past: Option<i64>, reverse: bool) -> Walk {
        Walk { past, reverse, place: Place::Start }
    }

    /// Moves back to the start of the range.
    pub fn restart(&mut self) {
        self.place = Place::Start;
    }

    /// Whether the walk is known to have reached the end of the range.
    pub fn is_done(&self) -> bool {
        matches!(self.place, Place::End)
    }

    /// Visits the next key. `reads` and `range` must be the same in every call.
    pub fn step(&mut self, reads: &TreeReader, range: &KeyRange) -> Result<WalkStep, StorageError> {
        if let Place::Start = self.place {
            if range.is_single() || range.is_empty_range() {
                self.place = Place::End;
            }
            if range.is_single()
                && let Some(item) = reads.by_key.get(&range.key)?
            {
                return self.visit(reads, range.key.clone(), item.value, item.live);
            }
            if self.is_done() {
                return Ok(WalkStep::End);
            }

            let mut cursor = reads.by_key.cursor();
            match (self.reverse, range.is_from_key()) {
                (false, _) => cursor.seek(&range.key)?,
                (true, true) => cursor.seek_last()?,
                (true, false) => cursor.seek(&range.end)?,
            }
            self.place = Place::At(cursor);
        }

        let Place::At(cursor) = &mut self.place else { return Ok(WalkStep::End) };
        let entry = if self.reverse { cursor.prev()? } else { cursor.next()? };
        let is_inside =
            |key: &Bytes| if self.reverse { *key >= range.key } else { before_end(range, key) };
        match entry {
            Some((key, index_entry, live)) if is_inside(&key) => {
                self.visit(reads, key, index_entry, live)
            }
            _ => {
                self.place = Place::End;
                Ok(WalkStep::End)
            }
        }
    }

    fn visit(
        &self,
        reads: &TreeReader,
        key: Bytes,
        index_entry: Bytes,
        live: bool,
    ) -> Result<WalkStep, StorageError> {
        let record = match self.past {
            None if live => Some(Record::decode_index_entry(key, index_entry)?),
            None => None,
            Some(at) => reads
                .visible_at(Record::decode_index_entry(key, index_entry)?, at)?
                .filter(|r| !r.tombstone()),
        };
        Ok(record.map_or(WalkStep::Absent, WalkStep::Live))
    }
}
