//! Iterates over the records of a key range in key order, at the latest or an older revision.

use super::Keyspace;
use super::key::{before_end, bounds, revision_key};
use super::record::{Record, RecordRef};
use super::units::read_units;
use crate::types::reply::KeyValue;
use crate::types::skipped::SkippedRevisions;
use crate::types::{ApiError, KeyRange, Revision, StorageError};
use bytes::Bytes;
use quorate_storage::btree::{Cursor, Direction, Entry, Slice, View, Visit};

/// Cost of searching a key's history, in steps of a range read.
const SEARCH_STEPS: usize = 4;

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
            if let Some(record) = walk.step(self, range)? {
                budget = budget.saturating_sub(read_units(&record, false));
                records.push(record);
            }
        }
        Ok((records, walk.is_done()))
    }

    /// Returns the first change that a read at revision `main` must not see.
    pub fn first_hidden(&self, main: i64) -> Revision {
        let next = Revision::new(main.saturating_add(1), 0);
        self.hidden_from.map_or(next, |from| from.min(next))
    }

    /// Passes the version that a key had at revision `main` to `visit`, if the key existed. `latest` is its
    /// index entry. Also returns the steps that searching the history took.
    #[inline]
    pub fn visit_at<R>(
        &self,
        latest: &RecordRef<'_>,
        main: i64,
        visit: impl FnOnce(&RecordRef<'_>) -> R,
    ) -> Result<(Option<R>, usize), StorageError> {
        if latest.revision < self.first_hidden(main) {
            return Ok(((!latest.tombstone()).then(|| visit(latest)), 0));
        }
        if latest.parent().is_none() {
            return Ok((None, 0));
        }

        let found = self.visible_at(latest.shared(), main)?.filter(|found| !found.tombstone());
        Ok((found.map(|found| visit(&found.borrowed())), SEARCH_STEPS))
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

    /// Returns the latest version of the next live key, or `None` at the end. `reads` and `range` must be
    /// the same in every call.
    pub fn step(
        &mut self,
        reads: &TreeReader,
        range: &KeyRange,
    ) -> Result<Option<Record>, StorageError> {
        debug_assert!(self.past.is_none(), "a walk in the past also stops at absent keys");
        Ok(self.visit(reads, range, |record| record.shared())?.0)
    }

    /// Moves to the next key, and lends its version to `visit` if the key exists at the revision. Also
    /// returns the steps that searching the history took.
    #[inline]
    pub fn visit<R>(
        &mut self,
        reads: &TreeReader,
        range: &KeyRange,
        visit: impl FnOnce(&RecordRef<'_>) -> R,
    ) -> Result<(Option<R>, usize), StorageError> {
        let item;
        if let Place::Start = self.place {
            self.place = self.first_place(reads, range)?;
            item = range.is_single().then(|| reads.by_key.get(&range.key)).transpose()?.flatten();
        } else {
            item = None;
        }

        // A key that is deleted now may have existed in the past.
        let keys = if self.past.is_some() { Visit::All } else { Visit::Live };
        let entry = match &mut self.place {
            Place::At(cursor) if self.reverse => cursor
                .step(Direction::Backward, keys)?
                .filter(|entry| entry.key[..] >= range.key[..]),
            Place::At(cursor) => {
                cursor.step(Direction::Forward, keys)?.filter(|entry| before_end(range, &entry.key))
            }
            Place::Start | Place::End => item.as_ref().map(|item| Entry {
                key: Slice::from(&range.key),
                value: Slice::from(&item.value),
                live: item.live,
            }),
        };
        let Some(entry) = entry.filter(|entry| entry.live || keys == Visit::All) else {
            self.place = Place::End;
            return Ok((None, 0));
        };

        let latest = Record::decode_index_entry(entry.key, entry.value)?;
        match self.past {
            None => Ok((Some(visit(&latest)), 0)),
            Some(at) => reads.visit_at(&latest, at, visit),
        }
    }

    fn first_place(&self, reads: &TreeReader, range: &KeyRange) -> Result<Place, StorageError> {
        if range.is_single() || range.is_empty_range() {
            return Ok(Place::End);
        }

        let mut cursor = reads.by_key.cursor();
        match (self.reverse, range.is_from_key()) {
            (false, _) => cursor.seek(&range.key)?,
            (true, true) => cursor.seek_last()?,
            (true, false) => cursor.seek(&range.end)?,
        }
        Ok(Place::At(cursor))
    }
}
