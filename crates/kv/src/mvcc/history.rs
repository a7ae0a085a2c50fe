//! Encodes the history in etcd's storage format, which HashKV hashes and snapshots contain.
//!
//! ```text
//! key     main (8, big endian)  _  sub (8, big endian)  [t for a tombstone]
//! value   an mvccpb.KeyValue in canonical form: fields ascending, zero fields omitted;
//!         only the user key for a tombstone; empty for a version of the empty key
//! ```

use super::record::{Buffer, Record};
use super::view::KeyspaceView;
use crate::codec::key_value::Fields;
use crate::types::{Revision, StorageError};
use quorate_storage::btree::Cursor;

pub(super) fn put_key(revision: Revision, is_tombstone: bool, out: &mut Vec<u8>) {
    out.extend_from_slice(&revision.main.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&revision.sub.to_be_bytes());
    if is_tombstone {
        out.push(b't');
    }
}

/// Returns the fields of the row of a record from the by-revision tree.
pub(super) fn row_of<B: Buffer>(record: &Record<B>) -> Result<Fields<'_>, StorageError> {
    let value_len = record.stored_value()?.len();
    let only_key = Fields { key: record.key(), ..Fields::default() };
    Ok(if record.is_live() { record.fields(value_len) } else { only_key })
}

/// A cursor over all stored versions, in revision order.
#[derive(Debug)]
pub struct HistoryRead {
    cursor: Cursor,
    /// The highest revision returned so far.
    last_returned: i64,
    revision: i64,
}

impl KeyspaceView {
    /// Returns the path of the store file that holds the history.
    pub fn store_path(&self) -> &std::path::Path {
        self.reads().by_rev.store_path()
    }

    /// Starts reading the history, including versions that a pending compaction has yet to remove.
    pub fn read_history(&self) -> Result<HistoryRead, StorageError> {
        let mut cursor = self.reads().by_rev.cursor_once();
        cursor.seek_first()?;
        // An empty store is at revision 1.
        Ok(HistoryRead { cursor, last_returned: 1, revision: self.revision() })
    }
}

/// The value of one row in etcd's storage format, not yet encoded. It has no record if the row is
/// not a stored record, but a generated marker for revisions that a restore skipped (see
/// `HistoryRead::next`).
#[derive(Debug)]
pub struct HistoryValue {
    record: Option<Record>,
    size: usize,
}

impl HistoryValue {
    /// Returns the encoded length in bytes. That needs no decompression.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Appends the encoded value to `out`.
    pub fn put(&self, out: &mut Vec<u8>) -> Result<(), StorageError> {
        let Some(record) = &self.record else { return Ok(()) };
        let row = row_of(record)?;

        row.put_before_value(out);
        if row.value_len > 0 {
            record.put_value(out)?;
        }
        row.put_after_value(out);
        Ok(())
    }
}

impl HistoryRead {
    /// Reads the next row: writes its key into `key` and returns its value. Returns `None` at the
    /// end.
    ///
    /// A recovery stores a marker at the revision that it skips to (`skip`): a record
    /// whose user key is empty. A store written by an older release may lack the marker. In that
    /// case, this method generates it as the final row.
    pub fn next(&mut self, key: &mut Vec<u8>) -> Result<Option<HistoryValue>, StorageError> {
        key.clear();
        let Some((_, stored, _)) = self.cursor.next()? else {
            if self.last_returned >= self.revision {
                return Ok(None);
            }
            put_key(Revision::new(self.revision, 0), false, key);
            self.last_returned = self.revision;
            return Ok(Some(HistoryValue { record: None, size: 0 }));
        };

        let record = Record::decode(stored)?;
        let size = row_of(&record)?.encoded_len();
        put_key(record.revision, record.tombstone(), key);
        self.last_returned = record.revision.main;
        Ok(Some(HistoryValue { record: Some(record), size }))
    }
}
