//! etcd's HashKV: a checksum of the history up to a revision.

use super::crc_concatenation::concatenate;
use super::error::ReadError;
use super::history;
use super::range::{TreeReader, Versions};
use super::record::{Record, RecordRef, StoredValue};
use super::units::read_units;
use super::view::KeyspaceView;
use crate::types::{ApiError, StorageError};
use quorate_storage::btree::{Cursor, Direction, Visit};

/// The result of HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    pub compact_revision: i64,
    pub hash_revision: i64,
}

impl KeyspaceView {
    /// Starts etcd's HashKV at `revision` (0 means the latest): a CRC-32C over the history up to
    /// that revision, in etcd's encoding. Members that have the revision and the same compact
    /// revision get the same hash, regardless of the progress of physical compaction. Reads the
    /// whole history.
    pub fn read_hash(&self, revision: i64) -> Result<HashRead, ApiError> {
        // Unlike a range, HashKV takes a negative revision literally, and hashes an empty history.
        let at = if revision < 0 { revision } else { self.reads().resolve(revision)? };
        let crc = crc32c::crc32c(b"key");
        Ok(HashRead { view: self.clone(), at, cursor: None, keep_at: None, crc })
    }

    /// Computes HashKV at `revision` in a single call.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        let hash = self.read_hash(revision)?.advance(usize::MAX)?;
        Ok(hash.expect("an unlimited step budget runs to completion"))
    }
}

/// A HashKV computation in progress.
#[derive(Debug)]
pub struct HashRead {
    view: KeyspaceView,
    at: i64,
    cursor: Option<Cursor>,
    /// The revision that decides which old versions are hashed. A version at or below the compact
    /// revision is hashed only if it was its key's latest at `keep_at`. Computed on first use
    /// (`TreeReader::keep_revision`).
    keep_at: Option<i64>,
    crc: u32,
}

impl HashRead {
    /// Hashes up to `steps` more records, or fewer if they are large. Returns the hash once all
    /// records are done.
    pub fn advance(&mut self, mut steps: usize) -> Result<Option<HashKv>, StorageError> {
        let reads = self.view.reads();
        let at = self.at;
        let compact_revision = reads.compact_revision;
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            None => {
                let cursor = self.cursor.insert(reads.by_rev.cursor());
                cursor.seek_first()?;
                cursor
            }
        };

        let mut scratch = Vec::new();
        while steps > 0 {
            let entry = cursor.step(Direction::Forward, Visit::All)?;
            let record = entry.map(|entry| Record::decode(entry.value)).transpose()?;
            let Some(record) = record.filter(|record| record.revision.main <= at) else {
                return Ok(Some(HashKv { hash: self.crc, compact_revision, hash_revision: at }));
            };
            steps = steps.saturating_sub(read_units(&record, true));

            // Skip the versions that compaction removes, so that the hash does not depend on its
            // progress.
            if record.revision.main <= compact_revision {
                let keep_at = match self.keep_at {
                    Some(keep_at) => keep_at,
                    None => *self.keep_at.insert(reads.keep_revision(at)?),
                };
                if record.tombstone() || !reads.is_newest_at(&record.shared(), keep_at)? {
                    continue;
                }
            }

            self.crc = append_row(self.crc, &record, &mut scratch)?;
        }
        Ok(None)
    }
}

/// Continues `crc` over the key and the value of a record's row.
fn append_row(
    mut crc: u32,
    record: &RecordRef<'_>,
    scratch: &mut Vec<u8>,
) -> Result<u32, StorageError> {
    let row = history::row_of(record)?;
    scratch.clear();
    history::put_key(record.revision, record.tombstone(), scratch);
    row.put_before_value(scratch);

    match record.stored_value()? {
        _ if row.value_len == 0 => {}
        StoredValue::Compressed(frame) if let Some(of_value) = frame.stated_crc() => {
            crc = concatenate(crc32c::crc32c_append(crc, scratch), of_value, row.value_len as u32);
            scratch.clear();
        }
        _ => record.put_value(scratch)?,
    }

    row.put_after_value(scratch);
    Ok(crc32c::crc32c_append(crc, scratch))
}

impl TreeReader {
    /// Returns the revision that decides which old versions HashKV includes. A version at or below
    /// the compact revision is included only if it was its key's latest at the returned revision.
    /// As in etcd, the result is the requested revision `at`, or the compact revision if no key is
    /// live at `at`.
    fn keep_revision(&self, at: i64) -> Result<i64, StorageError> {
        let any_live =
            if at == self.revision { self.by_key.live() > 0 } else { self.any_live_at(at)? };
        Ok(if any_live { at } else { self.compact_revision })
    }

    fn any_live_at(&self, at: i64) -> Result<bool, StorageError> {
        let mut cursor = self.by_key.cursor();
        cursor.seek(b"\0")?;
        while let Some((key, index_entry, _)) = cursor.next()? {
            if self
                .find_at(Record::decode_index_entry(key, index_entry)?, at)?
                .is_some_and(|r| !r.tombstone())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether `record` was its key's latest version at the end of revision `main`.
    pub(super) fn is_newest_at(&self, record: &Record, main: i64) -> Result<bool, StorageError> {
        let Some(item) = self.by_key.get(record.key())? else { return Ok(false) };
        let latest = Record::decode_index_entry(record.key().clone(), item.value)?;
        let newest = self.find_at(latest, main)?;
        Ok(newest.is_some_and(|newest| newest.revision == record.revision))
    }
}
