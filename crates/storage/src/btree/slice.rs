//! Keys and values that are borrowed from their node. A scan looks at many that it does not keep, and
//! would otherwise change a reference count for each.

use bytes::Bytes;
use std::ops::{Deref, Range};

/// Bytes that are borrowed from a shared buffer, and can be made to outlive the borrow.
#[derive(Clone, Copy, Debug)]
pub struct Slice<'a> {
    bytes: &'a [u8],
    owner: &'a Bytes,
}

impl<'a> Slice<'a> {
    /// Returns a part of these bytes.
    #[inline]
    pub fn part(self, range: Range<usize>) -> Slice<'a> {
        Slice { bytes: &self.bytes[range], owner: self.owner }
    }

    /// Returns the same bytes as a slice that keeps their buffer alive.
    #[inline]
    pub fn share(self) -> Bytes {
        self.owner.slice_ref(self.bytes)
    }
}

impl<'a> From<&'a Bytes> for Slice<'a> {
    #[inline]
    fn from(owner: &'a Bytes) -> Slice<'a> {
        Slice { bytes: owner, owner }
    }
}

impl Deref for Slice<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.bytes
    }
}

/// One entry of a tree, borrowed from its leaf.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The entry's key.
    pub key: Slice<'a>,
    /// The stored value.
    pub value: Slice<'a>,
    /// The flag that the caller passed to `Tree::put`.
    pub live: bool,
}
