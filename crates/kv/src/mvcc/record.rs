//! The encoding of one version of a key, in the by-revision and by-key trees.
//!
//! ```text
//! flags (1)   1 tombstone · 2 the value is only in the by-revision tree · 4 has a lease
//!             8 the key is omitted, because it is the tree's key · 16 the value is compressed
//! main, sub                                          varints
//! create revision, version, [lease, zigzag]          varints, absent in a tombstone
//! depth, count, count × (main − ancestor's main, ancestor's sub)     varints
//! [key length (varint), key,] value (the rest)
//! ```
//!
//! A compressed value is its original length (a varint) and a frame (`compression`).
//!
//! The by-revision tree holds every record in full, in write order. A put appends to its right
//! edge, so a value is written once, next to values written at about the same time. The by-key tree
//! holds one *index entry* per key: the record of the key's latest version, without the key. A
//! value of a few bytes is inlined there, which costs little and saves a second lookup. A larger
//! value is replaced by its length (a varint), so that a response can be sized without reading
//! values. This keeps the by-key tree small, which matters because writes change its leaves at
//! random.
//!
//! ## Ancestors: how an old version is found
//!
//! There is no index of old versions. Instead, a record points to older records of its key: first
//! its parent (the version it replaced), then increasingly distant ones. With `depth` numbering the
//! versions of a key from 1, the record at depth `d` points to `d − 1` and to the depths obtained
//! by clearing the lowest set bits of `d − 1` one at a time:
//!
//! ```text
//! depth   9 → 8             13 → 12, 8            16 → 15, 14, 12, 8
//! ```
//!
//! A search hops to the farthest ancestor that is still too new, which halves the distance each
//! time. A key with a million versions is searched in about twenty steps, a put adds no extra tree
//! entry for history, and compaction finds an obsolete version through the record that replaced it.
//!
//! Pointers to ancestors at or below the compact revision are omitted, because no search may reach
//! them. The pointer to the parent is the exception. The pointers depend only on the Raft log, so
//! they are the same on every node.
//!
//! Why not an index entry for each old version? That would double the by-key work of every put and
//! of every compacted revision, only to speed up a rare kind of read: in the common case, a paginated
//! list at a recent revision, most keys have not changed since.
//!
//! # Why does the key index have one entry per key?
//!
//! With one entry per key instead of one per version, a get of a small value is one lookup, a put
//! updates the index in one leaf, and live keys can be counted from subtree counts. Older versions
//! are found in O(log versions) through ancestor pointers in the history tree.
//!
//! In a large index, random overwrites would still dirty one page each. They are therefore
//! collected in a small second tree and merged in key order (`storage/btree/buffered.rs`). Readers
//! see the two trees as one.
//!
//! # Why is an old version not stored as a delta?
//!
//! A delta against the next version would have to be written when that version arrives, so every
//! update would rewrite an old page of the history. A delta against the previous version would make
//! reads of current values follow a chain. In both cases a damaged page would lose versions on
//! other pages too. benches/README.md shows what the first kind would save.

use super::compression::{Codec, Frame};
use super::key::revision_key;
use super::varint::VarintReader;
use crate::codec::key_value::Fields;
use crate::types::reply::KeyValue;
use crate::types::{LeaseId, Revision, StorageError};
use bytes::Bytes;
use quorate_engine::codec::varint::{put_varint, put_zigzag, varint_len};
use quorate_storage::btree::Slice;
use std::ops::{Deref, Range};

const TOMBSTONE: u8 = 1;
const VALUE_APART: u8 = 2;
const LEASED: u8 = 4;
const KEY_APART: u8 = 8;
const COMPRESSED: u8 = 16;

/// Maximum size in bytes of a value that is also stored in the by-key tree. Inlining larger values
/// would slow down keys-only ranges and counts, and enlarge the leaves that each put rewrites.
pub(super) const INLINE_VALUE_MAX: usize = 32;

/// The bytes of a record, which are either shared with their page or borrowed from it.
pub(super) trait Buffer: Deref<Target = [u8]> {
    fn part(&self, range: Range<usize>) -> Self;
    fn shared(&self) -> Bytes;
}

impl Buffer for Bytes {
    fn part(&self, range: Range<usize>) -> Bytes {
        self.slice(range)
    }
    fn shared(&self) -> Bytes {
        self.clone()
    }
}

impl Buffer for Slice<'_> {
    fn part(&self, range: Range<usize>) -> Self {
        Slice::part(*self, range)
    }
    fn shared(&self) -> Bytes {
        self.share()
    }
}

/// A record that a scan looks at, and usually does not keep.
pub(super) type RecordRef<'a> = Record<Slice<'a>>;

/// The value in a full record.
#[derive(Clone, Copy, Debug)]
pub(super) enum StoredValue<'a> {
    Plain(&'a [u8]),
    Compressed(Frame<'a>),
}

impl StoredValue<'_> {
    pub fn len(&self) -> usize {
        match self {
            StoredValue::Plain(value) => value.len(),
            StoredValue::Compressed(frame) => frame.value_len(),
        }
    }
}

/// A decoded record. Decoding is cheap, because the key and value are slices of the stored bytes.
#[derive(Clone, Debug)]
pub(super) struct Record<B = Bytes> {
    pub revision: Revision,
    pub create: i64,
    pub version: i64,
    pub lease: LeaseId,
    flags: u8,
    parts: Parts,
    key: B,
    raw: B,
}

/// The fields of a record to be written. A tombstone has `value: None`.
#[derive(Clone, Copy, Debug)]
pub struct NewRecord<'a> {
    pub revision: Revision,
    pub create: i64,
    pub version: i64,
    pub lease: LeaseId,
    pub key: &'a [u8],
    pub value: Option<&'a [u8]>,
}

/// How the value of a `NewRecord` is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueForm {
    Plain,
    /// Its original length and a frame, as it is stored.
    Compressed,
}

/// The layout of an encoded record: the offsets of its sections. Also holds `depth`, the record's
/// position in its key's chain of versions, starting at 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parts {
    depth: u64,
    /// Offset and number of the ancestor pointers.
    ancestors: (usize, usize),
    /// Offset at which the record's header (flags, revisions, lease and ancestor pointers) ends,
    /// and its key or value begins.
    metadata_end: usize,
    /// Offset of the value, which extends to the end of the record.
    value_at: usize,
}

impl NewRecord<'_> {
    fn flags(&self) -> u8 {
        let tombstone = if self.value.is_none() { TOMBSTONE } else { 0 };
        tombstone | if self.lease.is_none() { 0 } else { LEASED }
    }

    /// Whether clients can see this version; see [`Record::is_live`].
    pub fn is_live(&self) -> bool {
        self.value.is_some() && !self.key.is_empty()
    }

    /// Encodes this version into `out`, which must be empty.
    ///
    /// The record gets a pointer to `parent`, the key's previous version, unless `parent` is a
    /// tombstone below the compact revision `compact`. It also gets pointers to some older
    /// versions, but only to ones above `compact`.
    pub(super) fn put(&self, parent: Option<&Record>, compact: i64, out: &mut Vec<u8>) -> Parts {
        assert!(out.is_empty(), "record offsets assume an empty buffer");
        let parent = parent.filter(|p| !(p.tombstone() && p.revision.main < compact));
        let (depth, retained) = match parent {
            None => (1, None),
            Some(p) if p.revision.main <= compact => (2, None),
            Some(p) => (p.parts.depth.saturating_add(1), parent),
        };
        let inherited = retained.into_iter().flat_map(|p| p.inherited(compact));

        let value = self.value.unwrap_or_default();
        let count_max = retained.map_or(0, |p| p.parts.ancestors.1);
        out.reserve(48 + 6 * count_max + self.key.len() + value.len());
        out.push(self.flags());
        put_varint(out, self.revision.main as u64);
        put_varint(out, self.revision.sub as u64);
        if self.value.is_some() {
            put_varint(out, self.create as u64);
            put_varint(out, self.version as u64);
            if !self.lease.is_none() {
                put_zigzag(out, self.lease.0);
            }
        }

        put_varint(out, depth);
        // The count, a varint of one byte.
        out.push(0);
        let mut ancestors = (out.len(), 0);
        for ancestor in parent.map(|p| p.revision).into_iter().chain(inherited) {
            assert!(ancestor < self.revision, "a version replaces an older one");
            ancestors.1 += 1;
            put_varint(out, (self.revision.main - ancestor.main) as u64);
            put_varint(out, ancestor.sub as u64);
        }
        out[ancestors.0 - 1] = ancestors.1 as u8;

        let metadata_end = out.len();
        put_varint(out, self.key.len() as u64);
        out.extend_from_slice(self.key);
        let value_at = out.len();
        out.extend_from_slice(value);
        Parts { depth, ancestors, metadata_end, value_at }
    }
}

impl Parts {
    /// Returns the record `raw` with its value compressed, or `None` if it should be stored as it
    /// is.
    pub fn compress(&self, codec: Codec, raw: &[u8]) -> Option<Vec<u8>> {
        let (head, value) = raw.split_at(self.value_at);
        if head[0] & (COMPRESSED | VALUE_APART) != 0 {
            return None;
        }
        let frame = codec.compress(value)?;
        let mut out = Vec::with_capacity(head.len() + 4 + frame.len());
        out.extend_from_slice(head);
        out[0] |= COMPRESSED;
        put_varint(&mut out, value.len() as u64);
        out.extend_from_slice(&frame);
        Some(out)
    }

    /// Appends the by-key index entry for the full, uncompressed record `raw` to `out`.
    pub fn put_index_entry(&self, raw: &[u8], out: &mut Vec<u8>) {
        self.put_index_entry_of(raw, raw.len() - self.value_at, out);
    }

    fn put_index_entry_of(&self, raw: &[u8], value_len: usize, out: &mut Vec<u8>) {
        let flags = out.len();
        out.extend_from_slice(&raw[..self.metadata_end]);
        out[flags] = out[flags] & !COMPRESSED | KEY_APART;

        if value_len > INLINE_VALUE_MAX {
            out[flags] |= VALUE_APART;
            put_varint(out, value_len as u64);
        } else {
            out.extend_from_slice(&raw[self.value_at..]);
        }
    }
}

impl Record {
    /// Encodes `new` as a record. `parent` is the key's previous version, and `compact` is the
    /// compact revision; see [`NewRecord::put`].
    pub fn encode(new: &NewRecord<'_>, parent: Option<&Record>, compact: i64) -> Record {
        Record::encode_as(ValueForm::Plain, new, parent, compact)
    }

    pub fn encode_as(
        form: ValueForm,
        new: &NewRecord<'_>,
        parent: Option<&Record>,
        compact: i64,
    ) -> Record {
        let mut out = Vec::new();
        let parts = new.put(parent, compact, &mut out);
        if form == ValueForm::Compressed {
            out[0] |= COMPRESSED;
        }

        let raw = Bytes::from(out);
        Record {
            revision: new.revision,
            create: new.create,
            version: new.version,
            lease: new.lease,
            flags: raw[0],
            key: raw.slice(parts.value_at - new.key.len()..parts.value_at),
            parts,
            raw,
        }
    }

    /// Returns the pointers to older versions that the key's next version copies from this record
    /// (see "Ancestors" in the module documentation).
    fn inherited(&self, compact: i64) -> impl Iterator<Item = Revision> {
        let skip = self.parts.depth.trailing_zeros() as usize;
        self.ancestors().skip(skip).take_while(move |a| a.main > compact)
    }

    pub fn borrowed(&self) -> RecordRef<'_> {
        self.with_bytes(Slice::from(&self.key), Slice::from(&self.raw))
    }
}

impl<B: Buffer> Record<B> {
    /// Returns this record in a form that keeps its page alive.
    pub fn shared(&self) -> Record {
        self.with_bytes(self.key.shared(), self.raw.shared())
    }

    fn with_bytes<C>(&self, key: C, raw: C) -> Record<C> {
        let Record { revision, create, version, lease, flags, parts, .. } = *self;
        Record { revision, create, version, lease, flags, parts, key, raw }
    }

    /// Decodes a record from the by-revision tree.
    #[inline]
    pub fn decode(raw: B) -> Result<Record<B>, StorageError> {
        Record::parse(None, raw).ok_or_else(|| {
            StorageError::corrupt("keyspace", 0, "a key version record", "invalid data")
        })
    }

    /// Like `decode`, but also checks that the record belongs under `tree_key` in the by-revision
    /// tree. A scan that continues from a record's revision could otherwise loop forever.
    pub fn decode_at(tree_key: &[u8], raw: B) -> Result<Record<B>, StorageError> {
        let record = Record::decode(raw)?;
        if tree_key != revision_key(record.revision) {
            let found = format!("revision {} in another place", record.revision);
            return Err(StorageError::corrupt("keyspace", 0, "records in revision order", found));
        }
        Ok(record)
    }

    /// Decodes the index entry that the by-key tree stores under `key`.
    #[inline]
    pub fn decode_index_entry(key: B, raw: B) -> Result<Record<B>, StorageError> {
        Record::parse(Some(key), raw).ok_or_else(invalid_index_entry)
    }

    #[inline]
    fn parse(key: Option<B>, raw: B) -> Option<Record<B>> {
        let (&flags, rest) = raw.split_first()?;
        let mut reader = VarintReader { rest };
        let offset = |reader: &VarintReader<'_>| raw.len() - reader.rest.len();

        let main = reader.non_negative()?;
        let sub = reader.non_negative()?;

        let mut create = 0;
        let mut version = 0;
        let mut lease = LeaseId::NONE;
        if flags & TOMBSTONE == 0 {
            create = reader.non_negative()?;
            version = reader.non_negative()?;
            if flags & LEASED != 0 {
                lease = LeaseId(reader.signed()?);
            }
        }

        let depth = reader.varint()?;
        let count = reader.varint()?;
        if depth == 0 || count > 64 {
            return None;
        }
        let ancestors = (offset(&reader), count as usize);
        for _ in 0..count {
            let distance = reader.non_negative()?;
            let ancestor_sub = reader.non_negative()?;
            // An ancestor must be older, or following the pointers would never end.
            if distance > main || (distance == 0 && ancestor_sub >= sub) {
                return None;
            }
        }

        let metadata_end = offset(&reader);
        let key = if flags & KEY_APART != 0 {
            key?
        } else {
            let length = usize::try_from(reader.varint()?).ok()?;
            let from = offset(&reader);
            reader.rest = reader.rest.get(length..)?;
            raw.part(from..from + length)
        };

        let revision = Revision::new(main, sub);
        let value_at = offset(&reader);
        Some(Record {
            revision,
            create,
            version,
            lease,
            flags,
            parts: Parts { depth, ancestors, metadata_end, value_at },
            key,
            raw,
        })
    }

    pub fn tombstone(&self) -> bool {
        self.flags & TOMBSTONE != 0
    }
    /// Whether clients can see this version. They cannot see a tombstone, or a record with an empty
    /// key. Such a record marks the revision that a recovery has skipped to (`skip`). etcd
    /// writes the same marker and includes it in its hashes.
    pub fn is_live(&self) -> bool {
        !self.tombstone() && !self.key.is_empty()
    }
    pub fn raw(&self) -> &B {
        &self.raw
    }
    pub fn key(&self) -> &B {
        &self.key
    }
    /// Returns whether this record holds its value. An index entry may not.
    pub fn has_value(&self) -> bool {
        self.flags & VALUE_APART == 0
    }
    /// Returns the value, or `None` if it is stored only in the by-revision tree.
    pub fn value(&self) -> Result<Option<Bytes>, StorageError> {
        if !self.has_value() {
            return Ok(None);
        }
        Ok(Some(match self.stored_value()? {
            StoredValue::Plain(_) => self.raw.part(self.parts.value_at..self.raw.len()).shared(),
            StoredValue::Compressed(frame) => {
                frame.decompress().ok_or_else(|| self.invalid_value())?.into()
            }
        }))
    }
    /// Returns the value as it is stored. Fails if this record does not hold it.
    pub fn stored_value(&self) -> Result<StoredValue<'_>, StorageError> {
        let mut reader = VarintReader { rest: &self.raw[self.parts.value_at..] };
        let stored = match self.flags & (VALUE_APART | COMPRESSED) {
            0 => Some(StoredValue::Plain(reader.rest)),
            COMPRESSED => {
                let len = reader.varint().and_then(|len| usize::try_from(len).ok());
                len.and_then(|len| Frame::new(reader.rest, len)).map(StoredValue::Compressed)
            }
            _ => None,
        };
        stored.ok_or_else(|| self.invalid_value())
    }
    /// Appends the value to `out`. Fails if this record does not hold it.
    pub fn put_value(&self, out: &mut Vec<u8>) -> Result<(), StorageError> {
        match self.stored_value()? {
            StoredValue::Plain(value) => out.extend_from_slice(value),
            StoredValue::Compressed(frame) => {
                frame.decompress_into(out).ok_or_else(|| self.invalid_value())?
            }
        }
        Ok(())
    }
    #[cold]
    fn invalid_value(&self) -> StorageError {
        let expected = format!("a compressed value at revision {}", self.revision);
        StorageError::corrupt("keyspace", 0, expected, "invalid data")
    }
    /// Borrows the value of a new record, in the form in which it was given.
    pub fn new_value(&self) -> &[u8] {
        assert!(self.has_value(), "a new record contains its value");
        &self.raw[self.parts.value_at..]
    }
    /// Returns this record with its value compressed, or `None` if it should be stored as it is.
    pub fn compressed(&self, codec: Codec) -> Option<Bytes> {
        self.parts.compress(codec, &self.raw).map(Bytes::from)
    }
    /// Returns this record as a keyspace stores it that compresses with `codec`, or `None` if it is like
    /// that already. A frame of an older codec stays as it is.
    pub fn converted(&self, codec: Option<Codec>) -> Result<Option<Bytes>, StorageError> {
        match self.stored_value()? {
            StoredValue::Plain(_) => return Ok(codec.and_then(|codec| self.compressed(codec))),
            StoredValue::Compressed(frame) if Some(frame.codec()) <= codec => return Ok(None),
            StoredValue::Compressed(_) => {}
        }

        let value = self.value()?.unwrap_or_default();
        let mut raw = [&self.raw[..self.parts.value_at], &value].concat();
        raw[0] &= !COMPRESSED;
        Ok(Some(codec.and_then(|codec| self.parts.compress(codec, &raw)).unwrap_or(raw).into()))
    }
    /// Returns the length of the value in bytes, or `None` if this record holds neither the value
    /// nor its length.
    pub fn value_len(&self) -> Option<usize> {
        if self.flags & (VALUE_APART | COMPRESSED) == 0 {
            return Some(self.raw.len() - self.parts.value_at);
        }
        usize::try_from(VarintReader { rest: &self.raw[self.parts.value_at..] }.varint()?).ok()
    }
    /// Returns the number of bytes by which compression has shortened this record.
    pub fn saved_bytes(&self) -> u64 {
        let len = self.value_len().filter(|_| self.flags & COMPRESSED != 0).unwrap_or(0);
        len.saturating_sub(self.raw.len() - self.parts.value_at) as u64
    }
    /// Returns the revision of the key's previous version. Returns `None` if there was none, or if
    /// it was a tombstone that was already compacted when this version was written.
    pub fn parent(&self) -> Option<Revision> {
        self.ancestors().next()
    }
    /// Older versions of the key, newest (the parent) first.
    pub fn ancestors(&self) -> impl Iterator<Item = Revision> + '_ {
        let mut reader = VarintReader { rest: &self.raw[self.parts.ancestors.0..] };
        (0..self.parts.ancestors.1).map_while(move |_| {
            let main = self.revision.main - reader.non_negative()?;
            Some(Revision::new(main, reader.non_negative()?))
        })
    }
    /// Returns the by-key index entry for this full record.
    pub fn index_entry(&self) -> Bytes {
        // `Bytes` with spare capacity would take a second allocation.
        let value = self.value_len().unwrap_or(0);
        let tail = if value > INLINE_VALUE_MAX { varint_len(value as u64) } else { value };
        let mut out = Vec::with_capacity(self.parts.metadata_end + tail);
        self.parts.put_index_entry_of(&self.raw, value, &mut out);
        Bytes::from(out)
    }
    /// Returns the key-value pair that a client sees, with the given value.
    pub fn key_value(&self, value: Bytes) -> KeyValue {
        KeyValue {
            key: self.key.shared(),
            value,
            create_revision: self.create,
            mod_revision: self.revision.main,
            version: self.version,
            lease: self.lease,
        }
    }
    /// Like `key_value`, but with only the value's length.
    pub fn fields(&self, value_len: usize) -> Fields<'_> {
        Fields {
            key: &self.key,
            create_revision: self.create,
            mod_revision: self.revision.main,
            version: self.version,
            value_len,
            lease: self.lease,
        }
    }
}

/// Returns whether an encoded index entry is a tombstone, and its lease.
pub(super) fn tombstone_and_lease(raw: &[u8]) -> Result<(bool, LeaseId), StorageError> {
    let read = || {
        let (&flags, rest) = raw.split_first()?;
        if flags & (TOMBSTONE | LEASED) != LEASED {
            return Some((flags & TOMBSTONE != 0, LeaseId::NONE));
        }
        let mut scan = VarintReader { rest };
        for _ in ["main", "sub", "create", "version"] {
            scan.non_negative()?;
        }
        Some((false, LeaseId(scan.signed()?)))
    };
    read().ok_or_else(invalid_index_entry)
}

fn invalid_index_entry() -> StorageError {
    StorageError::corrupt("keyspace", 0, "a valid key index entry", "invalid data")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn make(main: i64, parent: Option<&Record>, compact: i64) -> Record {
        let new = NewRecord {
            revision: Revision::new(main, 0),
            create: 2,
            version: main - 1,
            lease: LeaseId(-3),
            key: b"key",
            value: Some(b"value"),
        };
        Record::encode(&new, parent, compact)
    }

    #[test]
    fn ancestors_are_the_cleared_bits_of_depth() {
        let mut records: Vec<Record> = Vec::new();
        for depth in 1..=200_u64 {
            let record = make(depth as i64 + 1, records.last(), -1);
            let mut expected = Vec::new();
            let mut d = depth - 1;
            while d > 0 {
                expected.push(Revision::new(d as i64 + 1, 0));
                d &= d - 1;
            }
            assert_eq!(record.ancestors().collect::<Vec<_>>(), expected, "depth {depth}");
            records.push(record);
        }
    }

    /// In store format 1, an index entry includes the key, and values of up to 512 bytes.
    #[test]
    fn format_1_index_entries_are_read() {
        let whole = make(9, None, -1);
        let index_entry =
            Record::decode_index_entry(Bytes::from_static(b"key"), whole.raw().clone()).unwrap();
        assert_eq!(index_entry.key(), whole.key());
        assert_eq!(index_entry.value().unwrap(), whole.value().unwrap());
    }

    #[test]
    fn compaction_cuts_ancestors() {
        let mut last: Option<Record> = None;
        for main in 2..40 {
            last = Some(make(main, last.as_ref(), -1));
        }
        let next = make(40, last.as_ref(), 35);
        assert!(next.ancestors().skip(1).all(|a| a.main > 35));
        assert_eq!(next.parent(), Some(Revision::new(39, 0)));
        let alone = make(41, Some(&next), 40);
        assert_eq!(alone.ancestors().collect::<Vec<_>>(), [Revision::new(40, 0)]);
    }

    proptest! {
        #[test]
        fn comes_back(
            main in 0..i64::MAX, sub in 0..1000_i64, create in 0..i64::MAX, version in 0..i64::MAX,
            lease in any::<i64>(), key in prop::collection::vec(any::<u8>(), 0..20),
            value in prop::option::of(prop::collection::vec(any::<u8>(), 0..60)),
        ) {
            let lease = if value.is_some() { LeaseId(lease) } else { LeaseId::NONE };
            let revision = Revision::new(main, sub);
            let new = NewRecord {
                revision, create, version, lease, key: &key, value: value.as_deref(),
            };
            let record = Record::decode(Record::encode(&new, None, 0).raw().clone()).unwrap();
            prop_assert_eq!(record.revision, revision);
            prop_assert_eq!(record.lease, lease);
            prop_assert_eq!(record.key(), &key[..]);
            prop_assert_eq!(record.tombstone(), value.is_none());
            let index_entry = Record::decode_index_entry(Bytes::from(key.clone()), record.index_entry()).unwrap();
            prop_assert_eq!(index_entry.key(), &key[..]);
            prop_assert_eq!(index_entry.value_len(), value.as_ref().map(Vec::len).or(Some(0)));
            if value.as_ref().is_none_or(|value| value.len() <= INLINE_VALUE_MAX) {
                prop_assert_eq!(index_entry.value().unwrap(), record.value().unwrap());
            } else {
                prop_assert_eq!(index_entry.value().unwrap(), None);
            }
            prop_assert_eq!(index_entry.ancestors().collect::<Vec<_>>(), record.ancestors().collect::<Vec<_>>());
            if let Some(value) = value {
                prop_assert_eq!(record.create, create);
                prop_assert_eq!(record.version, version);
                prop_assert_eq!(record.value().unwrap(), Some(value.into()));
            }
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let raw = Bytes::from(bytes);
            let found = [Record::decode(raw.clone()), Record::decode_index_entry(Bytes::new(), raw)];
            for record in found.into_iter().flatten() {
                let _ = (record.ancestors().count(), record.value_len(), record.index_entry());
                let _ = (record.value(), record.compressed(Codec::Lz4));
            }
        }
    }
}
