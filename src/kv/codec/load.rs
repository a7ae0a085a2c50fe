//! Encoding of a backup chunk: its fields in declaration order, with each list preceded by its
//! length.

use crate::kv::types::load::{End, LoadChunk, Version};
use crate::kv::types::{LeaseId, Revision};
use bytes::BytesMut;
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::varint::{put_bool, put_bytes, put_varint, put_zigzag};

/// Appends a backup chunk.
pub fn encode_chunk(LoadChunk { number, versions, leases, end }: &LoadChunk, out: &mut BytesMut) {
    put_varint(out, *number);
    put_varint(out, versions.len() as u64);
    for Version { revision, create, version, lease, key, value } in versions {
        for number in [revision.main, revision.sub, *create, *version, lease.0] {
            put_zigzag(out, number);
        }
        put_bytes(out, key);
        put_bool(out, value.is_some());
        value.iter().for_each(|value| put_bytes(out, value));
    }
    put_varint(out, leases.len() as u64);
    for (id, ttl_seconds) in leases {
        put_zigzag(out, id.0);
        put_zigzag(out, *ttl_seconds);
    }
    put_bool(out, end.is_some());
    if let Some(End { compact_revision, skip_revisions, users }) = end {
        put_zigzag(out, *compact_revision);
        put_zigzag(out, *skip_revisions);
        put_varint(out, users.len() as u64);
        for (row, value) in users {
            put_bytes(out, row);
            put_bytes(out, value);
        }
    }
}

/// Decodes what `encode_chunk` wrote.
pub fn decode_chunk(r: &mut Reader<'_>) -> Result<LoadChunk, DecodeError> {
    Ok(LoadChunk {
        number: r.varint("chunk number")?,
        versions: r.list(7, "versions", |r| {
            Ok(Version {
                revision: Revision { main: r.zigzag("revision")?, sub: r.zigzag("sub revision")? },
                create: r.zigzag("create revision")?,
                version: r.zigzag("version")?,
                lease: LeaseId(r.zigzag("lease id")?),
                key: r.bytes("key")?,
                value: r.option("value flag", |r| r.bytes("value"))?,
            })
        })?,
        leases: r
            .list(2, "leases", |r| Ok((LeaseId(r.zigzag("lease id")?), r.zigzag("lease ttl")?)))?,
        end: r.option("end flag", |r| {
            Ok(End {
                compact_revision: r.zigzag("compact revision")?,
                skip_revisions: r.zigzag("revisions to skip")?,
                users: r.list(2, "users and roles", |r| {
                    Ok((r.bytes("row")?, r.bytes("user or role record")?))
                })?,
            })
        })?,
    })
}
