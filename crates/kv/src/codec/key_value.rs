//! Encodes etcd's `mvccpb.KeyValue`, as responses, snapshots and hashes contain it: with its fields in
//! ascending order, and without those that are zero. The value is left to the caller, who can decompress it
//! in place.

use crate::types::LeaseId;
use crate::types::reply::KeyValue;
use bytes::BufMut;
use quorate_engine::codec::varint::{put_varint, varint_len};

/// A key-value pair with only the length of its value.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fields<'a> {
    pub key: &'a [u8],
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub value_len: usize,
    pub lease: LeaseId,
}

impl<'a> From<&'a KeyValue> for Fields<'a> {
    fn from(kv: &'a KeyValue) -> Fields<'a> {
        let KeyValue { create_revision, mod_revision, version, lease, .. } = *kv;
        let value_len = kv.value.len();
        Fields { key: &kv.key, create_revision, mod_revision, version, value_len, lease }
    }
}

impl Fields<'_> {
    /// Returns the length of the whole message.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let (key, value) = (self.key.len(), self.value_len);
        let numbers = [self.create_revision, self.mod_revision, self.version, self.lease.0];

        key + value
            + field_len(key as u64)
            + field_len(value as u64)
            + numbers.iter().map(|number| field_len(*number as u64)).sum::<usize>()
    }

    /// Appends all that precedes the value's bytes.
    #[inline]
    pub fn put_before_value(&self, out: &mut impl BufMut) {
        put_field(1, LENGTH, self.key.len() as u64, out);
        out.put_slice(self.key);
        put_field(2, NUMBER, self.create_revision as u64, out);
        put_field(3, NUMBER, self.mod_revision as u64, out);
        put_field(4, NUMBER, self.version as u64, out);
        put_field(5, LENGTH, self.value_len as u64, out);
    }

    #[inline]
    pub fn put_after_value(&self, out: &mut impl BufMut) {
        put_field(6, NUMBER, self.lease.0 as u64, out);
    }
}

// Protobuf's wire types.
const NUMBER: u8 = 0;
const LENGTH: u8 = 2;

#[inline]
fn put_field(field: u8, wire_type: u8, number: u64, out: &mut impl BufMut) {
    if number != 0 {
        out.put_u8(field << 3 | wire_type);
        put_varint(out, number);
    }
}

#[inline]
fn field_len(number: u64) -> usize {
    if number == 0 { 0 } else { 1 + varint_len(number) }
}
