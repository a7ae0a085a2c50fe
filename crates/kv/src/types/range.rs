//! Key ranges with etcd's semantics.

use bytes::Bytes;

/// A range of keys as written in etcd's requests. An empty `end` means the single key, an `end` of
/// one zero byte means all keys from `key` on, and any other `end` means the half-open `[key,
/// end)`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyRange {
    pub key: Bytes,
    pub end: Bytes,
}

impl KeyRange {
    pub fn single(key: impl Into<Bytes>) -> KeyRange {
        KeyRange { key: key.into(), end: Bytes::new() }
    }
    pub fn new(key: impl Into<Bytes>, end: impl Into<Bytes>) -> KeyRange {
        KeyRange { key: key.into(), end: end.into() }
    }
    pub fn is_single(&self) -> bool {
        self.end.is_empty()
    }
    /// Whether the range has no upper bound.
    pub fn is_from_key(&self) -> bool {
        self.end.as_ref() == [0]
    }
    pub fn contains(&self, key: &[u8]) -> bool {
        if self.is_single() {
            return key == self.key.as_ref();
        }
        key >= self.key.as_ref() && (self.is_from_key() || key < self.end.as_ref())
    }
    /// Whether the range can contain no key, because `end` is not greater than `key`.
    pub fn is_empty_range(&self) -> bool {
        !self.is_single() && !self.is_from_key() && self.end <= self.key
    }
}
