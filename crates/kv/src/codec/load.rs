//! Encoding of a backup chunk: its fields in declaration order, with each list preceded by its
//! length.

use crate::types::load::{End, LoadChunk, Version};
use crate::types::{LeaseId, Revision};
use bytes::{Bytes, BytesMut};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::varint::{put_bool, put_bytes, put_varint, put_zigzag};

/// Appends a backup chunk.
pub fn encode_chunk(LoadChunk { number, versions, leases, end }: &LoadChunk, out: &mut BytesMut) {
    put_varint(out, *number);
    encode_versions(versions, out);
    encode_ttls(leases, out);
    put_bool(out, end.is_some());
    if let Some(End { compact_revision, skip_revisions, users }) = end {
        put_zigzag(out, *compact_revision);
        put_zigzag(out, *skip_revisions);
        encode_users(users, out);
    }
}

/// Decodes what `encode_chunk` wrote.
pub fn decode_chunk(r: &mut Reader<'_>) -> Result<LoadChunk, DecodeError> {
    Ok(LoadChunk {
        number: r.varint("chunk number")?,
        versions: decode_versions(r)?,
        leases: decode_ttls(r)?,
        end: r.option("end flag", |r| {
            Ok(End {
                compact_revision: r.zigzag("compact revision")?,
                skip_revisions: r.zigzag("revisions to skip")?,
                users: decode_users(r)?,
            })
        })?,
    })
}

pub(super) fn encode_versions(versions: &[Version], out: &mut BytesMut) {
    put_varint(out, versions.len() as u64);
    for Version { revision, create, version, lease, key, value } in versions {
        for number in [revision.main, revision.sub, *create, *version, lease.0] {
            put_zigzag(out, number);
        }
        put_bytes(out, key);
        put_bool(out, value.is_some());
        if let Some(value) = value {
            put_bytes(out, value);
        }
    }
}

pub(super) fn decode_versions(r: &mut Reader<'_>) -> Result<Vec<Version>, DecodeError> {
    r.list(7, "versions", |r| {
        Ok(Version {
            revision: Revision { main: r.zigzag("revision")?, sub: r.zigzag("sub revision")? },
            create: r.zigzag("create revision")?,
            version: r.zigzag("version")?,
            lease: LeaseId(r.zigzag("lease id")?),
            key: r.bytes("key")?,
            value: r.option("value flag", |r| r.bytes("value"))?,
        })
    })
}

pub(super) fn encode_ttls(leases: &[(LeaseId, i64)], out: &mut BytesMut) {
    put_varint(out, leases.len() as u64);
    for (id, ttl_seconds) in leases {
        put_zigzag(out, id.0);
        put_zigzag(out, *ttl_seconds);
    }
}

pub(super) fn decode_ttls(r: &mut Reader<'_>) -> Result<Vec<(LeaseId, i64)>, DecodeError> {
    r.list(2, "leases", |r| Ok((LeaseId(r.zigzag("lease id")?), r.zigzag("lease ttl")?)))
}

pub(super) fn encode_users(rows: &[(Bytes, Bytes)], out: &mut BytesMut) {
    put_varint(out, rows.len() as u64);
    for (row, value) in rows {
        put_bytes(out, row);
        put_bytes(out, value);
    }
}

pub(super) fn decode_users(r: &mut Reader<'_>) -> Result<Vec<(Bytes, Bytes)>, DecodeError> {
    r.list(2, "users and roles", |r| Ok((r.bytes("row")?, r.bytes("user or role record")?)))
}
