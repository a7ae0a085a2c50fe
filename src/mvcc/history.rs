//! The history as etcd stores it: what HashKV covers, and what a backup holds.
//!
//! ```text
//! key     main (8, big endian)  _  sub (8, big endian)  [t for a tombstone]
//! value   an mvccpb.KeyValue in canonical form: fields ascending, zeros left out;
//!         a tombstone's has the user's key alone; a version of no key has nothing
//! ```

use super::record::{Record, put_varint};
use super::view::KeyspaceView;
use crate::btree::Cursor;
use crate::codec::varint::varint_len;
use crate::types::{Revision, StorageError};

pub(super) fn put_key(revision: Revision, is_tombstone: bool, out: &mut Vec<u8>) {
    out.extend_from_slice(&revision.main.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&revision.sub.to_be_bytes());
    if is_tombstone {
        out.push(b't');
    }
}

/// How long what `put_value` adds is.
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

/// The whole history, version by version.
#[derive(Debug)]
pub struct HistoryRead {
    cursor: Cursor,
    /// The newest revision told so far.
    told: i64,
    revision: i64,
}

impl KeyspaceView {
    /// The file that the history is read from.
    pub fn store_path(&self) -> &std::path::Path {
        self.reads().by_rev.store_path()
    }

    /// Begins to read the history, versions included that a compaction has yet to remove.
    pub fn read_history(&self) -> Result<HistoryRead, StorageError> {
        let mut cursor = self.reads().by_rev.cursor_once();
        cursor.seek_first()?;
        // An empty store is at revision 1.
        Ok(HistoryRead { cursor, told: 1, revision: self.revision() })
    }
}

/// A version's value, to be measured or written. That of a version of no key may be missing.
#[derive(Debug)]
pub struct HistoryValue(Option<Record>);

impl HistoryValue {
    fn parts(&self) -> Option<(&Record, &[u8])> {
        let record = self.0.as_ref()?;
        Some((record, record.value_bytes().expect("it was there when the version was read")))
    }

    /// How long it is.
    pub fn size(&self) -> usize {
        self.parts().map_or(0, |(record, value)| value_bytes(record, value))
    }

    /// Appends it.
    pub fn put(&self, out: &mut Vec<u8>) {
        if let Some((record, value)) = self.parts() {
            put_value(record, value, out);
        }
    }
}

impl HistoryRead {
    /// Replaces `key` by the next version's and returns its value; `None` at the end.
    ///
    /// A store of before may have skipped revisions without a version that says so: it is told here.
    pub fn next(&mut self, key: &mut Vec<u8>) -> Result<Option<HistoryValue>, StorageError> {
        key.clear();
        let Some((_, stored, _)) = self.cursor.next()? else {
            if self.told >= self.revision {
                return Ok(None);
            }
            put_key(Revision::new(self.revision, 0), false, key);
            self.told = self.revision;
            return Ok(Some(HistoryValue(None)));
        };
        let record = Record::decode(stored)?;
        if record.value_bytes().is_none() {
            let expected = "a key version with a value";
            return Err(StorageError::corrupt(
                "keyspace",
                0,
                expected,
                "a key version without one",
            ));
        }
        put_key(record.revision, record.tombstone(), key);
        self.told = record.revision.main;
        Ok(Some(HistoryValue(Some(record))))
    }
}
