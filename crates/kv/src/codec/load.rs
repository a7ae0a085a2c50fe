//! Encoding of a backup chunk.

use crate::types::Revision;
use crate::types::load::{End, LoadChunk, Version};
use bytes::BytesMut;
use quorate_engine::codec::encoding::{
    ByteString, Encoding, List, Nested, Optional, Varint, Zigzag,
};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::table::wire_table;

/// The encoding of a list of key versions.
pub(super) type Versions = List<Nested, 7>;
/// The encoding of a list of leases, each with a TTL in seconds.
pub(super) type Ttls = List<(Zigzag, Zigzag), 2>;
/// The encoding of the rows that store users and roles.
pub(super) type UserRows = List<(ByteString, ByteString), 2>;

wire_table! {
    struct LoadChunk { number: Varint, versions: Versions, leases: Ttls, end: Optional<Nested> }
}

wire_table! {
    struct Version {
        revision: Nested,
        create: Zigzag,
        version: Zigzag,
        lease: Zigzag,
        key: ByteString,
        value: Optional<ByteString>,
    }
}

wire_table! {
    struct Revision { main: Zigzag, sub: Zigzag }
}

wire_table! {
    struct End { compact_revision: Zigzag, skip_revisions: Zigzag, users: UserRows }
}

/// Appends a backup chunk.
pub fn encode_chunk(chunk: &LoadChunk, out: &mut BytesMut) {
    Nested::put(chunk, out);
}

/// Decodes what `encode_chunk` wrote.
pub fn decode_chunk(r: &mut Reader<'_>) -> Result<LoadChunk, DecodeError> {
    Nested::read(r, "chunk")
}
