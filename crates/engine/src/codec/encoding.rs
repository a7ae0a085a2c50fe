//! The encodings that a `wire_table!` can give to a field.
//!
//! An encoding is a type that is never instantiated. It is separate from the field's type, because
//! one type can have several encodings: a `u64` is a `Varint` if it counts, and a `Fixed64` if it is
//! random.

use super::varint::{put_bool, put_bytes, put_varint, put_zigzag};
use super::{DecodeError, Reader};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, GroupId, Incarnation, LogIndex, NodeId, Term};
use bytes::{BufMut, Bytes, BytesMut};
#[cfg(test)]
use proptest::prelude::{BoxedStrategy, Strategy, any};
use quorate_raft::types::variants::Numbered;
use quorate_storage::btree::TreeKind;
use std::fmt::Debug;
use std::marker::PhantomData;

/// A type that can be a field of a message. Property tests need these bounds.
pub trait Value: Clone + Debug + 'static {}

impl<T: Clone + Debug + 'static> Value for T {}

/// One way to encode values of type `T`.
pub trait Encoding<T: Value> {
    /// Appends `value`.
    fn put(value: &T, out: &mut BytesMut);

    /// Reads what `put` wrote. `what` names the field in an error.
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError>;

    /// Generates values that this encoding can represent.
    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T>;
}

/// The encoding that a struct or an enum declares for itself, usually in its own `wire_table!`.
pub struct Nested;

/// An unsigned number in LEB128.
pub struct Varint;

impl<T: Number<u64>> Encoding<T> for Varint {
    #[inline]
    fn put(value: &T, out: &mut BytesMut) {
        put_varint(out, value.get());
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError> {
        r.varint(what).map(T::new)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T> {
        any_number().prop_map(T::new).boxed()
    }
}

/// A `Varint` for a type of fewer than 64 bits. The decoder refuses a number that does not fit.
pub struct NarrowVarint;

impl<T: Value + Copy + Into<u64> + TryFrom<u64>> Encoding<T> for NarrowVarint {
    fn put(value: &T, out: &mut BytesMut) {
        put_varint(out, (*value).into());
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError> {
        let too_large = r.error(what);
        T::try_from(r.varint(what)?).map_err(|_| too_large)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T> {
        let shorten = |number: u64| (0..64).find_map(|shift| T::try_from(number >> shift).ok());
        any_number().prop_filter_map("one bit always fits", shorten).boxed()
    }
}

/// A signed number as a zigzag varint.
pub struct Zigzag;

impl<T: Number<i64>> Encoding<T> for Zigzag {
    #[inline]
    fn put(value: &T, out: &mut BytesMut) {
        put_zigzag(out, value.get());
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError> {
        r.zigzag(what).map(T::new)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T> {
        any::<i64>().prop_map(T::new).boxed()
    }
}

/// A number in one byte.
pub struct Byte;

impl<T: Number<u8>> Encoding<T> for Byte {
    #[inline]
    fn put(value: &T, out: &mut BytesMut) {
        out.put_u8(value.get());
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError> {
        r.u8(what).map(T::new)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T> {
        any::<u8>().prop_map(T::new).boxed()
    }
}

/// A number in 4 bytes, little-endian.
pub struct Fixed32;

impl<T: Number<u32>> Encoding<T> for Fixed32 {
    #[inline]
    fn put(value: &T, out: &mut BytesMut) {
        out.put_u32_le(value.get());
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError> {
        r.u32_le(what).map(T::new)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T> {
        any::<u32>().prop_map(T::new).boxed()
    }
}

/// A number in 8 bytes, little-endian.
pub struct Fixed64;

impl<T: Number<u64>> Encoding<T> for Fixed64 {
    #[inline]
    fn put(value: &T, out: &mut BytesMut) {
        out.put_u64_le(value.get());
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError> {
        r.u64_le(what).map(T::new)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T> {
        any::<u64>().prop_map(T::new).boxed()
    }
}

/// A boolean in one byte, 0 or 1.
pub struct Flag;

impl Encoding<bool> for Flag {
    #[inline]
    fn put(value: &bool, out: &mut BytesMut) {
        put_bool(out, *value);
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<bool, DecodeError> {
        r.bool(what)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<bool> {
        any::<bool>().boxed()
    }
}

/// A variant of an enum without fields, as its number in one byte.
pub struct Variant;

impl<T: Numbered + Value> Encoding<T> for Variant {
    #[inline]
    fn put(value: &T, out: &mut BytesMut) {
        out.put_u8(value.number());
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<T, DecodeError> {
        r.variant(what, what)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<T> {
        proptest::sample::select(T::ALL).boxed()
    }
}

/// A length and that many bytes. Decoding does not copy them.
pub struct ByteString;

impl Encoding<Bytes> for ByteString {
    #[inline]
    fn put(value: &Bytes, out: &mut BytesMut) {
        put_bytes(out, value);
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Bytes, DecodeError> {
        r.bytes(what)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Bytes> {
        any_bytes().boxed()
    }
}

/// A length and that many bytes of UTF-8.
pub struct Text;

impl Encoding<String> for Text {
    fn put(value: &String, out: &mut BytesMut) {
        put_bytes(out, value.as_bytes());
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<String, DecodeError> {
        r.string(what)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<String> {
        ".{0,12}".boxed()
    }
}

/// A count and that many elements in the encoding `E`. No element may be shorter than `BYTES_MIN`,
/// because the decoder uses it to reject a count that the input cannot hold.
pub struct List<E, const BYTES_MIN: usize>(PhantomData<E>);

impl<T: Value, E: Encoding<T>, const BYTES_MIN: usize> Encoding<Vec<T>> for List<E, BYTES_MIN> {
    #[inline]
    fn put(list: &Vec<T>, out: &mut BytesMut) {
        put_varint(out, list.len() as u64);
        for element in list {
            E::put(element, out);
        }
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Vec<T>, DecodeError> {
        r.list(BYTES_MIN, what, |r| E::read(r, what))
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Vec<T>> {
        proptest::collection::vec(E::arbitrary(), 0..5).boxed()
    }
}

/// 0 for `None`, or 1 and the value in the encoding `E`.
pub struct Optional<E>(PhantomData<E>);

impl<T: Value, E: Encoding<T>> Encoding<Option<T>> for Optional<E> {
    #[inline]
    fn put(option: &Option<T>, out: &mut BytesMut) {
        put_bool(out, option.is_some());
        if let Some(value) = option {
            E::put(value, out);
        }
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Option<T>, DecodeError> {
        r.option(what, |r| E::read(r, what))
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Option<T>> {
        proptest::option::of(E::arbitrary()).boxed()
    }
}

/// The content of a `Box`, in the encoding `E`.
pub struct Boxed<E>(PhantomData<E>);

impl<T: Value, E: Encoding<T>> Encoding<Box<T>> for Boxed<E> {
    #[inline]
    fn put(value: &Box<T>, out: &mut BytesMut) {
        E::put(value, out);
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Box<T>, DecodeError> {
        E::read(r, what).map(Box::new)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Box<T>> {
        E::arbitrary().prop_map(Box::new).boxed()
    }
}

/// A tuple of encodings encodes a tuple of values, one after the other.
impl<T: Value, U: Value, E: Encoding<T>, F: Encoding<U>> Encoding<(T, U)> for (E, F) {
    #[inline]
    fn put((first, second): &(T, U), out: &mut BytesMut) {
        E::put(first, out);
        F::put(second, out);
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<(T, U), DecodeError> {
        Ok((E::read(r, what)?, F::read(r, what)?))
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<(T, U)> {
        (E::arbitrary(), F::arbitrary()).boxed()
    }
}

impl<T: Value, U: Value, V: Value, E, F, G> Encoding<(T, U, V)> for (E, F, G)
where
    E: Encoding<T>,
    F: Encoding<U>,
    G: Encoding<V>,
{
    #[inline]
    fn put((first, second, third): &(T, U, V), out: &mut BytesMut) {
        E::put(first, out);
        F::put(second, out);
        G::put(third, out);
    }

    #[inline]
    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<(T, U, V), DecodeError> {
        Ok((E::read(r, what)?, F::read(r, what)?, G::read(r, what)?))
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<(T, U, V)> {
        (E::arbitrary(), F::arbitrary(), G::arbitrary()).boxed()
    }
}

/// The integer type `N`, or a newtype of it.
pub trait Number<N>: Value {
    fn new(number: N) -> Self;
    fn get(&self) -> N;
}

impl<N: Copy + Value> Number<N> for N {
    fn new(number: N) -> N {
        number
    }
    fn get(&self) -> N {
        *self
    }
}

/// A signed number can be sent as its two's complement.
impl Number<u64> for i64 {
    fn new(number: u64) -> i64 {
        number as i64
    }
    fn get(&self) -> u64 {
        *self as u64
    }
}

impl Number<u64> for ClusterId {
    fn new(number: u64) -> ClusterId {
        ClusterId(number)
    }
    fn get(&self) -> u64 {
        self.0
    }
}

impl Number<u64> for GroupId {
    fn new(number: u64) -> GroupId {
        GroupId(number)
    }
    fn get(&self) -> u64 {
        self.0
    }
}

impl Number<u64> for Incarnation {
    fn new(number: u64) -> Incarnation {
        Incarnation(number)
    }
    fn get(&self) -> u64 {
        self.0
    }
}

impl Number<u64> for LogIndex {
    fn new(number: u64) -> LogIndex {
        LogIndex(number)
    }
    fn get(&self) -> u64 {
        self.0
    }
}

impl Number<u64> for NodeId {
    fn new(number: u64) -> NodeId {
        NodeId(number)
    }
    fn get(&self) -> u64 {
        self.0
    }
}

impl Number<u64> for Term {
    fn new(number: u64) -> Term {
        Term(number)
    }
    fn get(&self) -> u64 {
        self.0
    }
}

impl Number<u32> for ClusterVersion {
    fn new(number: u32) -> ClusterVersion {
        ClusterVersion(number)
    }
    fn get(&self) -> u32 {
        self.0
    }
}

impl Number<u8> for TreeKind {
    fn new(number: u8) -> TreeKind {
        TreeKind(number)
    }
    fn get(&self) -> u8 {
        self.0
    }
}

/// The encoding of a position in a snapshot: a tree kind and a key, or none for the beginning.
pub(crate) type Cursor = Optional<(Byte, ByteString)>;

#[cfg(test)]
pub(crate) fn any_bytes() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

/// Generates numbers of every varint length.
#[cfg(test)]
pub(crate) fn any_number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0_u32..64).prop_map(|(n, shift)| n >> shift)
}
