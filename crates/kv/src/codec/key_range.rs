//! Encoding of a key range, which commands and permissions share: `key | range end`.

use crate::types::KeyRange;
use bytes::BytesMut;
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::varint::put_bytes;

pub(super) fn encode_range_of_keys(range: &KeyRange, out: &mut BytesMut) {
    put_bytes(out, &range.key);
    put_bytes(out, &range.end);
}

pub(super) fn decode_range_of_keys(r: &mut Reader<'_>) -> Result<KeyRange, DecodeError> {
    Ok(KeyRange { key: r.bytes("key")?, end: r.bytes("range end")? })
}
