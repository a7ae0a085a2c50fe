//! One entry of a range's result. Its value is looked up and decompressed only on demand.

use super::key::revision_key;
use super::range::missing;
use super::record::{Record, RecordRef};
use crate::codec::key_value::Fields;
use crate::types::StorageError;
use crate::types::reply::KeyValue;
use bytes::Bytes;
use quorate_storage::btree::Finder;

/// Without its value, a record of more bytes does not share them with its key.
const SHARED_RECORD_BYTES_MAX: usize = 512;

/// An entry that a range read lends to its caller.
#[derive(Debug)]
pub struct RangeEntry<'a> {
    /// Looks up the values that only the by-revision tree has.
    pub(super) values: &'a mut Finder,
    pub(super) record: &'a RecordRef<'a>,
    pub(super) keys_only: bool,
}

/// An entry whose value `RangeRead::load` can read later.
#[derive(Debug)]
pub struct KeptEntry(pub(super) Kept);

#[derive(Debug)]
pub(super) enum Kept {
    /// No value is wanted, so the record must not keep one in memory.
    Complete(KeyValue),
    Record(Record),
}

impl<'a> RangeEntry<'a> {
    pub fn keep(&mut self) -> Result<KeptEntry, StorageError> {
        Ok(KeptEntry(match self.keys_only {
            true => Kept::Complete(self.key_value()?),
            false => Kept::Record(self.record.shared()),
        }))
    }

    /// Returns the entry with only its value's length. Usually does not read the value.
    #[inline]
    pub fn fields(&mut self) -> Result<Fields<'a>, StorageError> {
        let value_len = match self.record.value_len() {
            _ if self.keys_only => 0,
            Some(len) => len,
            None => self.with_value(|whole| Ok(whole.stored_value()?.len()))?,
        };
        Ok(self.record.fields(value_len))
    }

    /// Appends the value to `out`.
    #[inline]
    pub fn put_value(&mut self, out: &mut Vec<u8>) -> Result<(), StorageError> {
        if self.keys_only { Ok(()) } else { self.with_value(|whole| whole.put_value(out)) }
    }

    /// Reads the value's page, and so fails if that is damaged.
    pub fn check_value(&mut self) -> Result<(), StorageError> {
        if self.keys_only {
            Ok(())
        } else {
            self.with_value(|whole| whole.stored_value().map(drop))
        }
    }

    pub fn key_value(&mut self) -> Result<KeyValue, StorageError> {
        let record = self.record;
        if !self.keys_only {
            let value = self.with_value(|whole| whole.value())?;
            return Ok(record.key_value(value.ok_or_else(|| missing(record.revision))?));
        }

        let mut kv = record.key_value(Bytes::new());
        // An old version's key would otherwise keep its value in memory, which no limit counts.
        if record.raw().len() > SHARED_RECORD_BYTES_MAX {
            kv.key = Bytes::copy_from_slice(&kv.key);
        }
        Ok(kv)
    }

    /// Calls `read` with the record that holds this entry's value.
    #[inline]
    fn with_value<T>(
        &mut self,
        read: impl FnOnce(&RecordRef<'_>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if self.record.has_value() {
            return read(self.record);
        }

        let revision = self.record.revision;
        let found = self.values.find(&revision_key(revision))?.ok_or_else(|| missing(revision))?;
        read(&Record::decode(found.value)?)
    }
}
