//! Encodes the history in etcd's storage format, which HashKV hashes and snapshots contain.
//!
//! ```text
//! key     main (8, big endian)  _  sub (8, big endian)  [t for a tombstone]
//! value   an mvccpb.KeyValue in canonical form: fields ascending, zero fields omitted;
//!         only the user key for a tombstone; empty for a version of the empty key
//! ```

use super::record::Record;
use super::view::KeyspaceView;
use crate::types::{Revision, StorageError};
use bytes::Bytes;
use quorate_engine::codec::varint::{put_varint, varint_len};
use quorate_storage::btree::Cursor;

pub(super) fn put_key(revision: Revision, is_tombstone: bool, out: &mut Vec<u8>) {
    out.extend_from_slice(&revision.main.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&revision.sub.to_be_bytes());
    if is_tombstone {
        out.push(b't');
    }
}

/// Returns the number of bytes that `put_value` appends.
fn value_bytes(record: &Record, value: &[u8]) -> usize {
    if record.key().is_empty() {
        return 0;
    }
    let bytes = |bytes: &[u8]| match bytes.len() {
        0 => 0,
        length => 1 + varint_len(length as u64) + length,
    };
    let number = |number: i64| if number == 0 { 0 } else { 1 + varint_len(number as u64) };
    if record.tombstone() {
        return bytes(record.key());
    }
    let numbers = [record.create, record.revision.main, record.version, record.lease.0];
    bytes(record.key()) + bytes(value) + numbers.map(number).iter().sum::<usize>()
}

pub(super) fn put_value(record: &Record, value: &[u8], out: &mut Vec<u8>) {
    if record.key().is_empty() {
        return;
    }

    // Protobuf omits a field that is empty or zero.
    let bytes = |out: &mut Vec<u8>, field: u8, bytes: &[u8]| {
        if !bytes.is_empty() {
            out.push(field << 3 | 2);
            put_varint(out, bytes.len() as u64);
            out.extend_from_slice(bytes);
        }
    };
    let number = |out: &mut Vec<u8>, field: u8, number: i64| {
        if number != 0 {
            out.push(field << 3);
            put_varint(out, number as u64);
        }
    };

    bytes(out, 1, record.key());
    if !record.tombstone() {
        number(out, 2, record.create);
        number(out, 3, record.revision.main);
        number(out, 4, record.version);
        bytes(out, 5, value);
        number(out, 6, record.lease.0);
    }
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

/// The value of one row in etcd's storage format, not yet encoded. It holds `None` if the row is
/// not a stored record, but a generated marker for revisions that a restore skipped (see
/// `HistoryRead::next`).
#[derive(Debug)]
pub struct HistoryValue(Option<(Record, Bytes)>);

impl HistoryValue {
    fn parts(&self) -> Option<(&Record, &[u8])> {
        self.0.as_ref().map(|(record, value)| (record, &value[..]))
    }

    /// Returns the encoded length in bytes.
    pub fn size(&self) -> usize {
        self.parts().map_or(0, |(record, value)| value_bytes(record, value))
    }

    /// Appends the encoded value to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        if let Some((record, value)) = self.parts() {
            put_value(record, value, out);
        }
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
            return Ok(Some(HistoryValue(None)));
        };

        let record = Record::decode(stored)?;
        let Some(value) = record.value()? else {
            let expected = "a key version with a value";
            return Err(StorageError::corrupt(
                "keyspace",
                0,
                expected,
                "a key version without one",
            ));
        };

        put_key(record.revision, record.tombstone(), key);
        self.last_returned = record.revision.main;
        Ok(Some(HistoryValue(Some((record, value)))))
    }
}
