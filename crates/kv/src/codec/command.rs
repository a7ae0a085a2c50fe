//! Encoding of proposals, the payload of a log entry of kind `Command`.
//!
//! `format (1) | origin u64 | seq | command tag | fields in declaration order`
//!
//! A proposal with an authenticated caller has format 2, and `user | auth revision` before the
//! command.
//!
//! The proposer checks a txn's depth before encoding it (`limits::TXN_DEPTH_MAX`). The decoder
//! checks again, because the bytes may come from a peer or a disk.

use super::auth::{decode_auth, encode_auth};
use super::key_range::{decode_range_of_keys, encode_range_of_keys};
use super::load::{decode_chunk, encode_chunk};
use super::migration::{decode_step, encode_step};
use crate::types::auth::Caller;
use crate::types::command::{
    AlarmAction, AlarmKind, AlarmRequest, AnyCommand, Command, CompactRequest, Compare,
    CompareResult, CompareTarget, DeleteRangeRequest, LeaseLeader, Proposal, PutRequest,
    RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
use crate::types::{LeaseId, LogIndex, NodeId, RequestId, Term, limits};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::proposal::FORMAT;
use quorate_engine::codec::proposal::{
    decode_cluster_command, encode_cluster_command, encode_header,
};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::varint::{put_bool, put_bytes, put_varint, put_zigzag};
use quorate_raft::types::variants::{Numbered, numbered};

/// The format byte of a proposal that has an authenticated caller, encoded before the command.
const FORMAT_WITH_CALLER: u8 = 2;

const PUT: u8 = 1;
const DELETE_RANGE: u8 = 2;
const TXN: u8 = 3;
const COMPACT: u8 = 4;
const LEASE_GRANT: u8 = 5;
const LEASE_REVOKE: u8 = 6;
const LEASE_CHECKPOINT: u8 = 7;
const ALARM: u8 = 8;
const AUTH: u8 = 12;
const LOAD: u8 = 19;
const MIGRATION: u8 = 25;

/// Tag of a lease command that carries no leader term and applied index (`LeaseLeader`), such as a
/// client's revoke.
const NO_LEADER: u8 = 0;
/// Tag of the older encoding of `LeaseLeader`, which has a term but no applied index. Decoding sets
/// the applied index to `u64::MAX`, as if the leader had applied every lease grant.
const LEADER_LEGACY: u8 = 1;
const LEADER: u8 = 2;
const ALL: LogIndex = LogIndex(u64::MAX);

/// Tag of a range inside a txn. The other operations use the tags of the corresponding commands.
const OP_RANGE: u8 = 4;

numbered!(SortOrder { 0 => None, 1 => Ascend, 2 => Descend });
numbered!(SortTarget { 0 => Key, 1 => Version, 2 => Create, 3 => Mod, 4 => Value });
numbered!(CompareResult { 0 => Equal, 1 => Greater, 2 => Less, 3 => NotEqual });
numbered!(AlarmAction { 0 => Get, 1 => Activate, 2 => Deactivate });

/// Minimum encoded sizes of a compare and of an operation, for validating list lengths.
const COMPARE_BYTES_MIN: usize = 4;
const OP_BYTES_MIN: usize = 4;

/// Encodes a proposal as the data of a log entry.
pub fn encode_proposal(proposal: &Proposal) -> Bytes {
    match &proposal.command {
        AnyCommand::Keyspace(command) => {
            encode_request(proposal.id, proposal.caller.as_ref(), command)
        }
        AnyCommand::Root(command) => {
            let mut out = BytesMut::new();
            encode_envelope(proposal.id, proposal.caller.as_ref(), &mut out);
            encode_cluster_command(command, &mut out);
            out.freeze()
        }
    }
}

/// Encodes a proposal of a keyspace's command.
pub fn encode_request(id: RequestId, caller: Option<&Caller>, command: &Command) -> Bytes {
    let mut out = BytesMut::with_capacity(64 + payload_bytes(command));
    encode_envelope(id, caller, &mut out);
    encode_command(command, &mut out);
    out.freeze()
}

fn encode_envelope(id: RequestId, caller: Option<&Caller>, out: &mut BytesMut) {
    encode_header(if caller.is_some() { FORMAT_WITH_CALLER } else { FORMAT }, id, out);
    if let Some(Caller { user, auth_revision }) = caller {
        put_bytes(out, user.as_bytes());
        put_varint(out, *auth_revision);
    }
}

/// Decodes what `encode_proposal` wrote. Keys and values share the memory of `bytes`.
pub fn decode_proposal(bytes: &Bytes) -> Result<Proposal, DecodeError> {
    let r = &mut Reader::new(bytes);
    let (format, id) = decode_head(r)?;
    let mut caller = None;
    if format == FORMAT_WITH_CALLER {
        let (user, auth_revision) = (r.string("caller")?, r.varint("caller's auth revision")?);
        caller = Some(Caller { user, auth_revision });
    }
    let unknown = r.error("known command");
    let tag = r.u8("command tag")?;
    let command = match decode_cluster_command(tag, r)? {
        Some(command) => AnyCommand::Root(command),
        None => AnyCommand::Keyspace(decode_command(tag, r)?.ok_or(unknown)?),
    };
    r.finish()?;
    Ok(Proposal { id, caller, command })
}

/// Decodes only a proposal's request ID, to find its waiter without decoding the command.
pub fn decode_request_id(bytes: &Bytes) -> Result<RequestId, DecodeError> {
    Ok(decode_head(&mut Reader::new(bytes))?.1)
}

fn decode_head(r: &mut Reader<'_>) -> Result<(u8, RequestId), DecodeError> {
    let error = r.error("known proposal format");
    let format = r.u8("proposal format")?;
    if format != FORMAT && format != FORMAT_WITH_CALLER {
        return Err(error);
    }
    let id = RequestId { origin: r.u64_le("request origin")?, seq: r.varint("request sequence")? };
    Ok((format, id))
}

/// Estimates the size of a command's keys and values, so that encoding a common command allocates
/// only once.
fn payload_bytes(command: &Command) -> usize {
    match command {
        Command::Put(put) => put.key.len() + put.value.len(),
        Command::DeleteRange(delete) => delete.range.key.len() + delete.range.end.len(),
        Command::Migration(it) => {
            it.step.versions().iter().map(|version| version.cost_bytes()).sum()
        }
        _ => 192,
    }
}

/// Appends a keyspace command, starting with its tag.
pub fn encode_command(command: &Command, out: &mut BytesMut) {
    match command {
        Command::Put(put) => encode_put(put, out),
        Command::DeleteRange(delete) => encode_delete_range(delete, out),
        Command::Txn(txn) => encode_txn(txn, out),
        Command::Compact(CompactRequest { revision, physical }) => {
            out.put_u8(COMPACT);
            put_zigzag(out, *revision);
            put_bool(out, *physical);
        }
        Command::LeaseGrant { id, ttl_seconds } => {
            out.put_u8(LEASE_GRANT);
            out.put_i64_le(id.0);
            put_zigzag(out, *ttl_seconds);
        }
        Command::LeaseRevoke { ids, leader } => {
            out.put_u8(LEASE_REVOKE);
            put_varint(out, ids.len() as u64);
            for id in ids {
                out.put_i64_le(id.0);
            }
            encode_lease_leader(*leader, out);
        }
        Command::LeaseCheckpoint { remaining, leader } => {
            out.put_u8(LEASE_CHECKPOINT);
            encode_lease_leader(*leader, out);
            put_varint(out, remaining.len() as u64);
            for (id, seconds) in remaining {
                out.put_i64_le(id.0);
                put_zigzag(out, *seconds);
            }
        }
        Command::Alarm(alarm) => encode_alarm(alarm, out),
        Command::Load(chunk) => {
            out.put_u8(LOAD);
            encode_chunk(chunk, out);
        }
        Command::Migration(command) => {
            out.put_u8(MIGRATION);
            encode_step(command, out);
        }
        Command::Auth(auth) => {
            out.put_u8(AUTH);
            encode_auth(auth, out);
        }
    }
}

fn encode_lease_leader(leader: Option<LeaseLeader>, out: &mut BytesMut) {
    let Some(LeaseLeader { term, applied }) = leader else {
        return out.put_u8(NO_LEADER);
    };
    out.put_u8(if applied == ALL { LEADER_LEGACY } else { LEADER });
    put_varint(out, term.0);
    if applied != ALL {
        put_varint(out, applied.0);
    }
}

fn decode_lease_leader(r: &mut Reader<'_>) -> Result<Option<LeaseLeader>, DecodeError> {
    let unknown = r.error("lease command origin");
    let tag = r.u8("leader flag")?;
    if tag == NO_LEADER {
        return Ok(None);
    }
    let term = Term(r.varint("leader term")?);
    let applied = match tag {
        LEADER_LEGACY => ALL,
        LEADER => LogIndex(r.varint("leader applied")?),
        _ => return Err(unknown),
    };
    if (applied == ALL) != (tag == LEADER_LEGACY) {
        return Err(unknown);
    }
    Ok(Some(LeaseLeader { term, applied }))
}

/// Decodes a keyspace command. Returns `None` if `tag` does not belong to one.
fn decode_command(tag: u8, r: &mut Reader<'_>) -> Result<Option<Command>, DecodeError> {
    Ok(Some(match tag {
        PUT => Command::Put(decode_put(r)?),
        DELETE_RANGE => Command::DeleteRange(decode_delete_range(r)?),
        TXN => Command::Txn(decode_txn(r, 1)?),
        COMPACT => Command::Compact(CompactRequest {
            revision: r.zigzag("compact revision")?,
            physical: r.bool("physical flag")?,
        }),
        LEASE_GRANT => {
            Command::LeaseGrant { id: decode_lease(r)?, ttl_seconds: r.zigzag("lease ttl")? }
        }
        LEASE_REVOKE => Command::LeaseRevoke {
            ids: r.list(8, "leases to revoke", decode_lease)?,
            leader: decode_lease_leader(r)?,
        },
        LEASE_CHECKPOINT => Command::LeaseCheckpoint {
            leader: decode_lease_leader(r)?,
            remaining: r.list(9, "lease checkpoints", |r| {
                Ok((decode_lease(r)?, r.zigzag("remaining ttl")?))
            })?,
        },
        ALARM => Command::Alarm(decode_alarm(r)?),
        LOAD => Command::Load(Box::new(decode_chunk(r)?)),
        MIGRATION => Command::Migration(Box::new(decode_step(r)?)),
        AUTH => Command::Auth(decode_auth(r)?),
        _ => return Ok(None),
    }))
}

fn decode_lease(r: &mut Reader<'_>) -> Result<LeaseId, DecodeError> {
    Ok(LeaseId(r.u64_le("lease id")? as i64))
}

/// Appends a put, starting with its tag.
fn encode_put(put: &PutRequest, out: &mut BytesMut) {
    let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
    out.put_u8(PUT);
    put_bytes(out, key);
    put_bytes(out, value);
    // The lease ID is a varint because it is usually 0 (no lease), which then takes one byte
    // instead of eight.
    put_varint(out, lease.0 as u64);
    out.put_u8(flags(&[*prev_kv, *ignore_value, *ignore_lease]));
}

fn decode_put(r: &mut Reader<'_>) -> Result<PutRequest, DecodeError> {
    let (key, value) = (r.bytes("key")?, r.bytes("value")?);
    let lease = LeaseId(r.varint("lease id")? as i64);
    let [prev_kv, ignore_value, ignore_lease] = decode_flags(r, "put flags")?;
    Ok(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
}

fn encode_delete_range(delete: &DeleteRangeRequest, out: &mut BytesMut) {
    let DeleteRangeRequest { range, prev_kv } = delete;
    out.put_u8(DELETE_RANGE);
    encode_range_of_keys(range, out);
    put_bool(out, *prev_kv);
}

fn decode_delete_range(r: &mut Reader<'_>) -> Result<DeleteRangeRequest, DecodeError> {
    Ok(DeleteRangeRequest {
        range: decode_range_of_keys(r)?,
        prev_kv: r.bool("previous value flag")?,
    })
}

fn encode_range(range: &RangeRequest, out: &mut BytesMut) {
    let RangeRequest {
        range,
        limit,
        revision,
        sort_order,
        sort_target,
        serializable,
        keys_only,
        count_only,
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    } = range;
    out.put_u8(OP_RANGE);
    encode_range_of_keys(range, out);
    put_zigzag(out, *limit);
    put_zigzag(out, *revision);
    out.put_u8(sort_order.number());
    out.put_u8(sort_target.number());
    out.put_u8(flags(&[*serializable, *keys_only, *count_only]));
    put_zigzag(out, *min_mod_revision);
    put_zigzag(out, *max_mod_revision);
    put_zigzag(out, *min_create_revision);
    put_zigzag(out, *max_create_revision);
}

fn decode_range(r: &mut Reader<'_>) -> Result<RangeRequest, DecodeError> {
    let range = decode_range_of_keys(r)?;
    let limit = r.zigzag("limit")?;
    let revision = r.zigzag("revision")?;
    let sort_order = r.variant("sort order", "known sort order")?;
    let sort_target = r.variant("sort target", "known sort target")?;
    let [serializable, keys_only, count_only] = decode_flags(r, "range flags")?;
    Ok(RangeRequest {
        range,
        limit,
        revision,
        sort_order,
        sort_target,
        serializable,
        keys_only,
        count_only,
        min_mod_revision: r.zigzag("minimum mod revision")?,
        max_mod_revision: r.zigzag("maximum mod revision")?,
        min_create_revision: r.zigzag("minimum create revision")?,
        max_create_revision: r.zigzag("maximum create revision")?,
    })
}

fn encode_txn(txn: &TxnRequest, out: &mut BytesMut) {
    out.put_u8(TXN);
    put_varint(out, txn.compare.len() as u64);
    for compare in &txn.compare {
        encode_compare(compare, out);
    }
    for branch in [&txn.success, &txn.failure] {
        put_varint(out, branch.len() as u64);
        for op in branch {
            match op {
                RequestOp::Put(put) => encode_put(put, out),
                RequestOp::DeleteRange(delete) => encode_delete_range(delete, out),
                RequestOp::Txn(txn) => encode_txn(txn, out),
                RequestOp::Range(range) => encode_range(range, out),
            }
        }
    }
}

fn decode_txn(r: &mut Reader<'_>, depth: usize) -> Result<TxnRequest, DecodeError> {
    if depth > limits::TXN_DEPTH_MAX {
        return Err(r.error("a txn within the nesting limit"));
    }
    Ok(TxnRequest {
        compare: r.list(COMPARE_BYTES_MIN, "compares", decode_compare)?,
        success: r.list(OP_BYTES_MIN, "operations", |r| decode_op(r, depth))?,
        failure: r.list(OP_BYTES_MIN, "operations", |r| decode_op(r, depth))?,
    })
}

fn decode_op(r: &mut Reader<'_>, depth: usize) -> Result<RequestOp, DecodeError> {
    let unknown = r.error("known operation");
    Ok(match r.u8("operation tag")? {
        PUT => RequestOp::Put(decode_put(r)?),
        DELETE_RANGE => RequestOp::DeleteRange(decode_delete_range(r)?),
        TXN => RequestOp::Txn(decode_txn(r, depth + 1)?),
        OP_RANGE => RequestOp::Range(decode_range(r)?),
        _ => return Err(unknown),
    })
}

fn encode_compare(compare: &Compare, out: &mut BytesMut) {
    let Compare { range, result, target } = compare;
    encode_range_of_keys(range, out);
    out.put_u8(result.number());
    let (tag, number) = match target {
        CompareTarget::Version(version) => (0, *version),
        CompareTarget::Create(revision) => (1, *revision),
        CompareTarget::Mod(revision) => (2, *revision),
        CompareTarget::Value(value) => {
            out.put_u8(3);
            return put_bytes(out, value);
        }
        CompareTarget::Lease(lease) => (4, *lease),
        CompareTarget::Unknown => return out.put_u8(5),
    };
    out.put_u8(tag);
    put_zigzag(out, number);
}

fn decode_compare(r: &mut Reader<'_>) -> Result<Compare, DecodeError> {
    let range = decode_range_of_keys(r)?;
    let result = r.variant("compare result", "known compare result")?;
    let unknown = r.error("known compare target");
    let target = match r.u8("compare target")? {
        0 => CompareTarget::Version(r.zigzag("version operand")?),
        1 => CompareTarget::Create(r.zigzag("create revision operand")?),
        2 => CompareTarget::Mod(r.zigzag("mod revision operand")?),
        3 => CompareTarget::Value(r.bytes("value operand")?),
        4 => CompareTarget::Lease(r.zigzag("lease operand")?),
        5 => CompareTarget::Unknown,
        _ => return Err(unknown),
    };
    Ok(Compare { range, result, target })
}

fn encode_alarm(alarm: &AlarmRequest, out: &mut BytesMut) {
    out.put_u8(ALARM);
    out.put_u8(alarm.action.number());
    out.put_u64_le(alarm.member.0);
    out.put_u8(match alarm.kind {
        None => 0,
        Some(AlarmKind::NoSpace) => 1,
        Some(AlarmKind::Corrupt) => 2,
    });
}

fn decode_alarm(r: &mut Reader<'_>) -> Result<AlarmRequest, DecodeError> {
    let action = r.variant("alarm action", "known alarm action")?;
    let member = NodeId(r.u64_le("alarm member")?);
    let unknown = r.error("known alarm");
    let kind = match r.u8("alarm kind")? {
        0 => None,
        1 => Some(AlarmKind::NoSpace),
        2 => Some(AlarmKind::Corrupt),
        _ => return Err(unknown),
    };
    Ok(AlarmRequest { action, member, kind })
}

/// Packs up to eight booleans into a byte, with the first in the lowest bit.
fn flags(bits: &[bool]) -> u8 {
    bits.iter().enumerate().fold(0, |byte, (i, bit)| byte | u8::from(*bit) << i)
}

fn decode_flags<const N: usize>(
    r: &mut Reader<'_>,
    what: &'static str,
) -> Result<[bool; N], DecodeError> {
    let error = r.error(what);
    let byte = r.u8(what)?;
    if u32::from(byte) >> N != 0 {
        return Err(error);
    }
    Ok(std::array::from_fn(|i| byte >> i & 1 == 1))
}
