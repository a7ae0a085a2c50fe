//! Checksums of serde values that do not depend on the order of their maps and hash sets.
//!
//! Two equal `HashMap`s are encoded differently. But a session must recognise a retry of a command, and
//! equal replicas must have equal hashes. Both results are stored, so no release may change them.

use quorate_storage::btree::content_hash::mix;
use serde::ser::{self, Serialize, Serializer};
use std::fmt;

/// Returns a command's checksum, which is never 0. Returns `None` if equal commands have equal encodings
/// anyway.
pub(crate) fn unordered_digest(command: &impl Serialize) -> Option<u32> {
    let mut digest = Digest::<CommandChecksum>::default();
    command.serialize(&mut digest).ok()?;
    digest.has_unordered.then(|| digest.checksum.0.finalize().max(1))
}

/// Returns the hash of a whole state, or `None` if that cannot be serialized.
pub(crate) fn state_digest(state: &impl Serialize) -> Option<u64> {
    let mut digest = Digest::<StateChecksum>::default();
    state.serialize(&mut digest).ok()?;
    Some(digest.checksum.0)
}

trait Checksum: Default {
    fn add(&mut self, bytes: &[u8]);
    fn add_unordered(&mut self, items: impl Iterator<Item = Self>);
    /// Returns whether the order of a collection is ignored. `items` is the rest of its type's name.
    fn is_unordered(collection: &str, items: &str) -> bool;
}

#[derive(Default)]
struct CommandChecksum(crc32fast::Hasher);

impl Checksum for CommandChecksum {
    fn add(&mut self, bytes: &[u8]) {
        self.0.update(&bytes.len().to_le_bytes()[..4]);
        self.0.update(bytes);
    }

    fn add_unordered(&mut self, items: impl Iterator<Item = Self>) {
        let mut checksums = Vec::from_iter(items.map(|item| item.0.finalize()));
        checksums.sort_unstable();
        self.add(&Vec::from_iter(checksums.into_iter().flat_map(u32::to_le_bytes)))
    }

    fn is_unordered(collection: &str, _: &str) -> bool {
        collection.ends_with("::HashSet")
    }
}

/// A state has millions of small values, for which a CRC would take several times as long as `save`.
#[derive(Default)]
struct StateChecksum(u64);

impl StateChecksum {
    #[inline]
    fn add_word(&mut self, word: u64) {
        self.0 = mix(self.0.wrapping_add(1) ^ word);
    }
}

impl Checksum for StateChecksum {
    #[inline]
    fn add(&mut self, bytes: &[u8]) {
        let (words, tail) = bytes.as_chunks();
        words.iter().for_each(|word| self.add_word(u64::from_le_bytes(*word)));

        // The leading 1 tells "a" from "\0a".
        self.add_word(tail.iter().fold(1, |word, byte| word << 8 | u64::from(*byte)));
    }

    fn add_unordered(&mut self, items: impl Iterator<Item = Self>) {
        self.add_word(items.fold(0, |sum: u64, item| sum.wrapping_add(item.0)));
    }

    /// A list of tuples or references is what `save` gets if it collects the entries of a hash map.
    fn is_unordered(collection: &str, items: &str) -> bool {
        collection.contains("hash") || items.starts_with(['(', '&'])
    }
}

#[derive(Default)]
struct Digest<C> {
    checksum: C,
    has_unordered: bool,
}

impl<C: Checksum> Digest<C> {
    fn add(&mut self, bytes: &[u8]) -> fmt::Result {
        self.checksum.add(bytes);
        Ok(())
    }

    fn add_variant(&mut self, index: u32) -> Result<&mut Self, fmt::Error> {
        self.add(&index.to_le_bytes()).map(|()| self)
    }
}

/// The items of a map or a set, each with a checksum of its own.
struct Unordered<'a, C> {
    parent: &'a mut Digest<C>,
    items: Vec<Digest<C>>,
}

impl<C: Checksum> Unordered<'_, C> {
    fn add(&mut self, item: &(impl Serialize + ?Sized)) -> fmt::Result {
        let mut digest = Digest::<C>::default();
        item.serialize(&mut digest)?;
        self.items.push(digest);
        Ok(())
    }

    fn finish(self) -> fmt::Result {
        self.parent.has_unordered |=
            self.items.len() > 1 || self.items.iter().any(|item| item.has_unordered);

        self.parent.checksum.add_unordered(self.items.into_iter().map(|item| item.checksum));
        Ok(())
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty),*) => {
        $(fn $method(self, number: $type) -> fmt::Result {
            self.add(&number.to_le_bytes())
        })*
    };
}

impl<'a, C: Checksum> Serializer for &'a mut Digest<C> {
    type Ok = ();
    type Error = fmt::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Unordered<'a, C>;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    numbers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    numbers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    numbers!(serialize_i128: i128, serialize_u128: u128, serialize_f32: f32, serialize_f64: f64);

    fn is_human_readable(&self) -> bool {
        false
    }
    fn serialize_bool(self, value: bool) -> fmt::Result {
        self.serialize_u8(value.into())
    }
    fn serialize_char(self, value: char) -> fmt::Result {
        self.serialize_u32(value.into())
    }
    fn serialize_str(self, text: &str) -> fmt::Result {
        self.add(text.as_bytes())
    }
    fn serialize_bytes(self, bytes: &[u8]) -> fmt::Result {
        self.add(bytes)
    }
    fn serialize_none(self) -> fmt::Result {
        self.add_variant(0).map(drop)
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> fmt::Result {
        value.serialize(self.add_variant(1)?)
    }
    fn serialize_unit(self) -> fmt::Result {
        self.add(&[])
    }
    fn serialize_unit_struct(self, _: &str) -> fmt::Result {
        self.add(&[])
    }
    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> fmt::Result {
        self.add_variant(index).map(drop)
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> fmt::Result {
        value.serialize(self)
    }
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        _: &str,
        value: &T,
    ) -> fmt::Result {
        value.serialize(self.add_variant(index)?)
    }
    fn serialize_seq(self, length: Option<usize>) -> Result<Self, fmt::Error> {
        self.add_variant(length.unwrap_or(0) as u32)
    }
    fn serialize_tuple(self, _: usize) -> Result<Self, fmt::Error> {
        Ok(self)
    }
    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self, fmt::Error> {
        Ok(self)
    }
    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        _: &str,
        _: usize,
    ) -> Result<Self, fmt::Error> {
        self.add_variant(index)
    }
    fn serialize_struct(self, _: &str, _: usize) -> Result<Self, fmt::Error> {
        Ok(self)
    }
    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        _: &str,
        _: usize,
    ) -> Result<Self, fmt::Error> {
        self.add_variant(index)
    }
    fn serialize_map(self, _: Option<usize>) -> Result<Unordered<'a, C>, fmt::Error> {
        Ok(Unordered { parent: self, items: Vec::new() })
    }

    /// Serde has one type for lists and sets, so only the collection's name tells them apart.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> fmt::Result {
        let name = std::any::type_name::<I>();
        let (collection, parameters) = name.split_once('<').unwrap_or((name, ""));
        if C::is_unordered(collection, parameters) {
            let mut set = Unordered { parent: self, items: Vec::new() };
            items.into_iter().try_for_each(|item| set.add(&item))?;
            return set.finish();
        }

        let mut length = 0;
        for item in items {
            item.serialize(&mut *self)?;
            length += 1;
        }
        self.add_variant(length).map(drop)
    }
}

macro_rules! ordered {
    ($($name:ident::$method:ident($($field:ty)?)),*) => {
        $(impl<C: Checksum> ser::$name for &mut Digest<C> {
            type Ok = ();
            type Error = fmt::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $field,)? value: &T) -> fmt::Result {
                value.serialize(&mut **self)
            }
            fn end(self) -> fmt::Result {
                Ok(())
            }
        })*
    };
}

ordered!(SerializeSeq::serialize_element(), SerializeTuple::serialize_element());
ordered!(SerializeTupleStruct::serialize_field(), SerializeTupleVariant::serialize_field());
ordered!(SerializeStruct::serialize_field(&str), SerializeStructVariant::serialize_field(&str));

impl<C: Checksum> ser::SerializeMap for Unordered<'_, C> {
    type Ok = ();
    type Error = fmt::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> fmt::Result {
        self.add(key)
    }
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> fmt::Result {
        value.serialize(self.items.last_mut().ok_or(fmt::Error)?)
    }
    fn end(self) -> fmt::Result {
        self.finish()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_types, reason = "their random order is what is tested")]
mod tests {
    use super::*;
    use std::collections::{HashMap, HashSet};

    #[test]
    fn only_the_order_of_maps_and_hash_sets_is_ignored() {
        let digest = |list: [u8; 2], offset: u8| {
            let map = HashMap::<u8, u8>::from_iter((0..50).map(|key| (key, key ^ offset)));
            let set = HashSet::<u8>::from_iter(0..50);
            unordered_digest(&(list.to_vec(), map, Some(set))).unwrap()
        };

        assert_eq!(digest([1, 2], 0), digest([1, 2], 0));
        assert_ne!(digest([1, 2], 0), digest([2, 1], 0));
        assert_ne!(digest([1, 2], 0), digest([1, 2], 1));
        assert_eq!(unordered_digest(&(vec![1, 2], HashMap::from([(1, 2)]))), None);
    }

    #[test]
    fn the_hash_of_a_state_follows_its_lists_but_not_the_order_of_a_map() {
        let map = || HashMap::<u8, u8>::from_iter((0..50).map(|key| (key, key)));
        let copies = |map: HashMap<u8, u8>| {
            let entries = Vec::from_iter(map.clone());
            state_digest(&(&map, entries, Vec::from_iter(map.values())))
        };
        assert_eq!(copies(map()), copies(map()));

        assert_ne!(state_digest(&"ab"), state_digest(&"ba"));
        assert_ne!(state_digest(&vec![1, 2]), state_digest(&vec![2, 1]));
        let swapped = [[(1, 2), (3, 4)], [(1, 4), (3, 2)]].map(HashMap::from);
        assert_ne!(state_digest(&swapped[0]), state_digest(&swapped[1]));
    }

    #[test]
    fn the_hash_of_a_state_never_changes() {
        assert_eq!(state_digest(&HashMap::from([("alice", 7_u64)])), Some(0x8ae9_973b_6c96_6718));
    }
}
