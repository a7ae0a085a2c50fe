//! Reads the variable-length integers in a keyspace's rows. The engine's `codec::varint` writes them, and
//! `postcard` has the same encoding for a `u64` and an `i64`.
//!
//! Unlike the engine's decoder for messages, this one accepts a number in a longer form than
//! necessary, as every release has for stored rows.

/// Reads varints one after another. Its methods return `None` at the end of the input or on overflow.
pub(super) struct VarintReader<'a> {
    /// The bytes that have not been read yet.
    pub rest: &'a [u8],
}

impl VarintReader<'_> {
    #[inline]
    pub fn varint(&mut self) -> Option<u64> {
        let (value, rest) = postcard::take_from_bytes(self.rest).ok()?;
        self.rest = rest;
        Some(value)
    }

    /// Reads a varint that fits in a non-negative `i64`.
    #[inline]
    pub fn non_negative(&mut self) -> Option<i64> {
        i64::try_from(self.varint()?).ok()
    }

    #[inline]
    pub fn signed(&mut self) -> Option<i64> {
        let (value, rest) = postcard::take_from_bytes(self.rest).ok()?;
        self.rest = rest;
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quorate_engine::codec::varint::{put_varint, put_zigzag};

    /// Returns a varint of ten bytes, whose first nine hold 63 ones.
    fn longest(last: u8) -> Vec<u8> {
        [&[0xff; 9][..], &[last]].concat()
    }

    #[test]
    fn the_stored_bytes_are_fixed() {
        let mut out = Vec::new();
        for value in [0, 127, 300, u64::MAX] {
            put_varint(&mut out, value);
        }
        assert_eq!(out, [vec![0, 0x7f, 0xac, 0x02], longest(1)].concat());

        out.clear();
        for value in [-1, 1, 64, i64::MIN] {
            put_zigzag(&mut out, value);
        }
        assert_eq!(out, [vec![1, 2, 0x80, 0x01], longest(1)].concat());
    }

    #[test]
    fn only_truncated_and_overflowing_numbers_are_refused() {
        let read = |rest: &[u8]| VarintReader { rest }.varint();
        assert_eq!(read(&[0x81, 0x80, 0x00]), Some(1));
        assert_eq!(read(&longest(0)), Some(u64::MAX >> 1));
        assert_eq!(read(&longest(1)), Some(u64::MAX));

        for bytes in [vec![], vec![0x80], longest(2), [longest(0x80), vec![0]].concat()] {
            assert_eq!(read(&bytes), None, "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn varints_come_back(value: u64, signed: i64) {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            put_zigzag(&mut out, signed);
            let mut scan = VarintReader { rest: &out };
            prop_assert_eq!(scan.varint(), Some(value));
            prop_assert_eq!(scan.signed(), Some(signed));
            prop_assert_eq!(scan.varint(), None);
        }
    }
}
