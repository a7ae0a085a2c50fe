//! A checksum of a command that does not depend on the order of its maps and hash sets.
//!
//! A session recognises a retry by its checksum, but two equal `HashMap`s are encoded differently.

use serde::ser::{self, Serialize, Serializer};
use std::fmt;

/// Returns the checksum, which is never 0. Returns `None` if equal commands have equal encodings anyway.
pub(crate) fn unordered_digest(command: &impl Serialize) -> Option<u32> {
    let mut digest = Digest::default();
    command.serialize(&mut digest).ok()?;
    digest.has_unordered.then(|| digest.crc.finalize().max(1))
}

#[derive(Default)]
struct Digest {
    crc: crc32fast::Hasher,
    has_unordered: bool,
}

impl Digest {
    fn add(&mut self, bytes: &[u8]) -> fmt::Result {
        self.crc.update(&bytes.len().to_le_bytes()[..4]);
        self.crc.update(bytes);
        Ok(())
    }

    fn add_variant(&mut self, index: u32) -> Result<&mut Digest, fmt::Error> {
        self.add(&index.to_le_bytes()).map(|()| self)
    }
}

/// The items of a map or a set, each with a checksum of its own.
struct Unordered<'a> {
    parent: &'a mut Digest,
    items: Vec<Digest>,
}

impl Unordered<'_> {
    fn add(&mut self, item: &(impl Serialize + ?Sized)) -> fmt::Result {
        let mut digest = Digest::default();
        item.serialize(&mut digest)?;
        self.items.push(digest);
        Ok(())
    }

    fn finish(self) -> fmt::Result {
        self.parent.has_unordered |=
            self.items.len() > 1 || self.items.iter().any(|item| item.has_unordered);

        let mut checksums = Vec::from_iter(self.items.into_iter().map(|item| item.crc.finalize()));
        checksums.sort_unstable();
        self.parent.add(&Vec::from_iter(checksums.into_iter().flat_map(u32::to_le_bytes)))
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty),*) => {
        $(fn $method(self, number: $type) -> fmt::Result {
            self.add(&number.to_le_bytes())
        })*
    };
}

impl<'a> Serializer for &'a mut Digest {
    type Ok = ();
    type Error = fmt::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Unordered<'a>;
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
    fn serialize_map(self, _: Option<usize>) -> Result<Unordered<'a>, fmt::Error> {
        Ok(Unordered { parent: self, items: Vec::new() })
    }

    /// Serde has one type for lists and sets, so only the collection's name tells them apart.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> fmt::Result {
        let collection = std::any::type_name::<I>().split('<').next().unwrap_or_default();
        if collection.ends_with("::HashSet") {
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
        $(impl ser::$name for &mut Digest {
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

impl ser::SerializeMap for Unordered<'_> {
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
}
