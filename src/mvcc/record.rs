//! One version of one key, as both trees store it.
//!
//! ```text
//! flags (1)   1 tombstone · 2 the value is not here but in the by-revision tree · 4 has a lease
//!             8 the key is not here but the tree's
//! main, sub                                          varints
//! create revision, version, [lease, zigzag]          varints, absent in a tombstone
//! depth, count, count × (main − ancestor's main, ancestor's sub)     varints
//! [key length (varint), key,] value (the rest)
//! ```
//!
//! The by-revision tree has every record whole, in the order in which they came: a put adds to its
//! right edge, so a value is written once and near its neighbours in time. The by-key tree has one
//! record per key, its *head*: what there is to say of the newest version, without the key. A value
//! of a few bytes is in the head as well, which then costs no more and saves the second lookup; any
//! other is named by its length (a varint), so that what measures an answer need not look at values.
//! So the by-key tree, whose leaves are changed all over the place, is a small part of the whole.
//!
//! ## Ancestors: how an old version is found
//!
//! There is no index of old versions. A record names older records of its key: its parent (the
//! version it replaced) first, then ever farther ones. With `depth` counting the versions of a
//! key from 1, the record at depth `d` names the depths that remain when the lowest set bits of
//! `d − 1` are cleared one after the other:
//!
//! ```text
//! depth   9 → 8             13 → 12, 8            16 → 15, 14, 12, 8
//! ```
//!
//! A search hops to the farthest ancestor that is still too new, and halves the distance each
//! time: a key with a million versions is searched in about twenty steps, a put adds no
//! tree entry for its history, and a compaction finds the version to drop in the record that
//! replaced it. Ancestors at or below the compact revision, the parent aside, are left out:
//! no search may go there. All of it depends on the log alone, so it is the same on every node.
//!
//! Why not a tree entry for each old version? It would double the by-key work of every put and
//! of every compacted revision to speed up a read that is rare: lists at a recent revision are
//! served from pinned roots.

use crate::types::reply::KeyValue;
use crate::types::{LeaseId, Revision, StorageError};
use bytes::Bytes;

const TOMBSTONE: u8 = 1;
const VALUE_APART: u8 = 2;
const LEASED: u8 = 4;
const KEY_APART: u8 = 8;

/// Values up to this size are stored by key as well. Larger ones would make ranges without values,
/// counts and the by-key leaves that a put rewrites pay for values.
pub(super) const INLINE_VALUE_MAX: usize = 32;

/// A decoded record. Cheap to make: key and value stay slices of what is stored.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub revision: Revision,
    pub create: i64,
    pub version: i64,
    pub lease: LeaseId,
    flags: u8,
    parts: Parts,
    key: Bytes,
    raw: Bytes,
}

/// What a new record says. A tombstone has `value: None`.
#[derive(Clone, Copy, Debug)]
pub struct NewRecord<'a> {
    pub revision: Revision,
    pub create: i64,
    pub version: i64,
    pub lease: LeaseId,
    pub key: &'a [u8],
    pub value: Option<&'a [u8]>,
}

/// Where the parts of an encoded record begin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parts {
    depth: u64,
    /// Offset, count.
    ancestors: (usize, usize),
    /// The end of what is neither key nor value.
    about: usize,
    /// The value is the rest.
    value_at: usize,
}

impl NewRecord<'_> {
    fn flags(&self) -> u8 {
        let tombstone = if self.value.is_none() { TOMBSTONE } else { 0 };
        tombstone | if self.lease.is_none() { 0 } else { LEASED }
    }

    /// As [`Record::is_live`].
    pub fn is_live(&self) -> bool {
        self.value.is_some() && !self.key.is_empty()
    }

    /// Encodes a version that replaces `parent`, into `out`, which must be empty. Ancestors at or below
    /// `compact` are left out, the parent aside; a parent that is a tombstone before `compact` is gone
    /// already.
    pub(super) fn put(&self, parent: Option<&Record>, compact: i64, out: &mut Vec<u8>) -> Parts {
        assert!(out.is_empty(), "a record's parts are counted from its beginning");
        let parent = parent.filter(|p| !(p.tombstone() && p.revision.main < compact));
        let (depth, inherited) = match parent {
            None => (1, Vec::new()),
            Some(p) if p.revision.main <= compact => (2, Vec::new()),
            Some(p) => (p.parts.depth.saturating_add(1), p.inherited(compact)),
        };
        let value = self.value.unwrap_or_default();
        out.reserve(48 + 6 * inherited.len() + self.key.len() + value.len());
        out.push(self.flags());
        put_varint(out, self.revision.main as u64);
        put_varint(out, self.revision.sub as u64);
        if self.value.is_some() {
            put_varint(out, self.create as u64);
            put_varint(out, self.version as u64);
            if !self.lease.is_none() {
                put_varint(out, zigzag(self.lease.0));
            }
        }
        put_varint(out, depth);
        let count = usize::from(parent.is_some()) + inherited.len();
        put_varint(out, count as u64);
        let ancestors = (out.len(), count);
        for ancestor in parent.map(|p| p.revision).iter().chain(&inherited) {
            assert!(*ancestor < self.revision, "a version replaces an older one");
            put_varint(out, (self.revision.main - ancestor.main) as u64);
            put_varint(out, ancestor.sub as u64);
        }
        let about = out.len();
        put_varint(out, self.key.len() as u64);
        out.extend_from_slice(self.key);
        let value_at = out.len();
        out.extend_from_slice(value);
        Parts { depth, ancestors, about, value_at }
    }
}

impl Parts {
    /// Appends what the by-key tree stores for the whole record `raw`.
    pub fn put_head(&self, raw: &[u8], out: &mut Vec<u8>) {
        let value = &raw[self.value_at..];
        let is_apart = value.len() > INLINE_VALUE_MAX;
        let flags = out.len();
        out.extend_from_slice(&raw[..self.about]);
        out[flags] |= KEY_APART;
        if is_apart {
            out[flags] |= VALUE_APART;
            put_varint(out, value.len() as u64);
        } else {
            out.extend_from_slice(value);
        }
    }
}

impl Record {
    /// A version that replaces `parent`; see [`NewRecord::put`].
    pub fn encode(new: &NewRecord<'_>, parent: Option<&Record>, compact: i64) -> Record {
        let mut out = Vec::new();
        let parts = new.put(parent, compact, &mut out);
        let raw = Bytes::from(out);
        Record {
            revision: new.revision,
            create: new.create,
            version: new.version,
            lease: new.lease,
            flags: new.flags(),
            key: raw.slice(parts.value_at - new.key.len()..parts.value_at),
            parts,
            raw,
        }
    }

    /// What a child inherits of this record's ancestors.
    fn inherited(&self, compact: i64) -> Vec<Revision> {
        let skip = self.parts.depth.trailing_zeros() as usize;
        self.ancestors().skip(skip).take_while(|a| a.main > compact).collect()
    }

    /// One of the by-revision tree.
    pub fn decode(raw: Bytes) -> Result<Record, StorageError> {
        Record::parse(None, raw).ok_or_else(|| {
            StorageError::corrupt("keyspace", 0, "a key version record", "invalid data")
        })
    }

    /// The one that the by-key tree has under `key`.
    pub fn decode_head(key: Bytes, raw: Bytes) -> Result<Record, StorageError> {
        Record::parse(Some(key), raw).ok_or_else(no_head)
    }

    fn parse(key: Option<Bytes>, raw: Bytes) -> Option<Record> {
        let mut reader = Scan { bytes: &raw, at: 1 };
        let flags = *raw.first()?;
        let main = reader.positive()?;
        let sub = reader.positive()?;
        let (mut create, mut version, mut lease) = (0, 0, LeaseId::NONE);
        if flags & TOMBSTONE == 0 {
            create = reader.positive()?;
            version = reader.positive()?;
            if flags & LEASED != 0 {
                lease = LeaseId(unzigzag(reader.varint()?));
            }
        }
        let depth = reader.varint()?;
        let count = reader.varint()?;
        if depth == 0 || count > 64 {
            return None;
        }
        let ancestors = (reader.at, count as usize);
        for _ in 0..count {
            if reader.positive()? > main {
                return None;
            }
            reader.positive()?;
        }
        let about = reader.at;
        let key = if flags & KEY_APART != 0 {
            key?
        } else {
            let length = usize::try_from(reader.varint()?).ok()?;
            let from = reader.at;
            reader.at = from.checked_add(length).filter(|end| *end <= raw.len())?;
            raw.slice(from..reader.at)
        };
        let (revision, value_at) = (Revision::new(main, sub), reader.at);
        Some(Record {
            revision,
            create,
            version,
            lease,
            flags,
            parts: Parts { depth, ancestors, about, value_at },
            key,
            raw,
        })
    }

    pub fn tombstone(&self) -> bool {
        self.flags & TOMBSTONE != 0
    }
    /// Whether clients can see it. A version of no key is the last of the revisions that a restore has
    /// left out: etcd leaves it behind and counts it in its hashes.
    pub fn is_live(&self) -> bool {
        !self.tombstone() && !self.key.is_empty()
    }
    pub fn raw(&self) -> &Bytes {
        &self.raw
    }
    pub fn key(&self) -> &Bytes {
        &self.key
    }
    /// The value, unless it is kept by revision only.
    pub fn value(&self) -> Option<Bytes> {
        (self.flags & VALUE_APART == 0).then(|| self.raw.slice(self.parts.value_at..))
    }
    /// The value's bytes without sharing them, unless it is kept by revision only.
    pub fn value_bytes(&self) -> Option<&[u8]> {
        (self.flags & VALUE_APART == 0).then(|| &self.raw[self.parts.value_at..])
    }
    /// How long the value is, if that is known here.
    pub fn value_len(&self) -> Option<usize> {
        if self.flags & VALUE_APART == 0 {
            return Some(self.raw.len() - self.parts.value_at);
        }
        usize::try_from(Scan { bytes: &self.raw, at: self.parts.value_at }.varint()?).ok()
    }
    /// The version that this one replaced, unless that was gone already.
    pub fn parent(&self) -> Option<Revision> {
        self.ancestors().next()
    }
    /// Older versions of the key, newest (the parent) first.
    pub fn ancestors(&self) -> impl Iterator<Item = Revision> + '_ {
        let mut reader = Scan { bytes: &self.raw, at: self.parts.ancestors.0 };
        (0..self.parts.ancestors.1).map_while(move |_| {
            let main = self.revision.main - reader.positive()?;
            Some(Revision::new(main, reader.positive()?))
        })
    }
    /// What the by-key tree stores for this whole record.
    pub fn head(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.parts.about + INLINE_VALUE_MAX);
        self.parts.put_head(&self.raw, &mut out);
        Bytes::from(out)
    }
    /// As a client sees it, with the given value.
    pub fn key_value(&self, value: Bytes) -> KeyValue {
        KeyValue {
            key: self.key.clone(),
            value,
            create_revision: self.create,
            mod_revision: self.revision.main,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// Of a head: whether it is a tombstone's, and its lease.
pub(super) fn about_head(raw: &[u8]) -> Result<(bool, LeaseId), StorageError> {
    let read = || {
        let flags = *raw.first()?;
        if flags & (TOMBSTONE | LEASED) != LEASED {
            return Some((flags & TOMBSTONE != 0, LeaseId::NONE));
        }
        let mut scan = Scan { bytes: raw, at: 1 };
        for _ in ["main", "sub", "create", "version"] {
            scan.positive()?;
        }
        Some((false, LeaseId(scan.signed()?)))
    };
    read().ok_or_else(no_head)
}

fn no_head() -> StorageError {
    StorageError::corrupt("keyspace", 0, "the record of a key's newest version", "invalid data")
}

pub(super) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub(super) fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

pub(super) fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

/// Reads varints; `None` at the end of the bytes or for a number that does not fit.
pub(super) struct Scan<'a> {
    pub bytes: &'a [u8],
    pub at: usize,
}

impl Scan<'_> {
    pub fn varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.bytes.get(self.at)?;
            self.at += 1;
            if shift == 63 && byte > 1 {
                return None;
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }
    /// A varint that fits a non-negative i64.
    pub fn positive(&mut self) -> Option<i64> {
        i64::try_from(self.varint()?).ok()
    }
    pub fn signed(&mut self) -> Option<i64> {
        self.varint().map(unzigzag)
    }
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

    /// Stores of format 1 repeat the key in the head, and values of up to half a kilobyte.
    #[test]
    fn heads_of_before_are_read() {
        let whole = make(9, None, -1);
        let head = Record::decode_head(Bytes::from_static(b"key"), whole.raw().clone()).unwrap();
        assert_eq!((head.key(), head.value()), (whole.key(), whole.value()));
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
            let head = Record::decode_head(Bytes::from(key.clone()), record.head()).unwrap();
            prop_assert_eq!(head.key(), &key[..]);
            prop_assert_eq!(head.value_len(), value.as_ref().map(Vec::len).or(Some(0)));
            if value.as_ref().is_none_or(|value| value.len() <= INLINE_VALUE_MAX) {
                prop_assert_eq!(head.value(), record.value());
            } else {
                prop_assert_eq!(head.value(), None);
            }
            prop_assert_eq!(head.ancestors().collect::<Vec<_>>(), record.ancestors().collect::<Vec<_>>());
            if let Some(value) = value {
                prop_assert_eq!(record.create, create);
                prop_assert_eq!(record.version, version);
                prop_assert_eq!(record.value_bytes(), Some(&value[..]));
            }
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let raw = Bytes::from(bytes);
            let found = [Record::decode(raw.clone()), Record::decode_head(Bytes::new(), raw)];
            for record in found.into_iter().flatten() {
                let _ = (record.ancestors().count(), record.value_len(), record.head());
            }
        }

        #[test]
        fn varints_come_back(value: u64, signed: i64) {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            put_varint(&mut out, zigzag(signed));
            let mut scan = Scan { bytes: &out, at: 0 };
            prop_assert_eq!(scan.varint(), Some(value));
            prop_assert_eq!(scan.signed(), Some(signed));
            prop_assert_eq!(scan.varint(), None);
        }
    }
}
