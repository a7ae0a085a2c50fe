//! Encoding of proposals, the payload of a log entry of kind `Command`.
//!
//! `format (1) | origin u64 | seq | command tag | the command's fields`
//!
//! A proposal with an authenticated caller has format 2, and `user | auth revision` before the
//! command. Format 3 has an origin there instead, and format 4 the caller and then an origin.
//!
//! The proposer checks a txn's depth before encoding it (`limits::TXN_DEPTH_MAX`). The decoder
//! checks again, because the bytes may come from a peer or a disk.

use crate::types::audit::Origin;
use crate::types::auth::Caller;
use crate::types::command::{
    AlarmAction, AlarmKind, AlarmRequest, AnyCommand, Command, CompactRequest, Compare,
    CompareResult, CompareTarget, DeleteRangeRequest, LeaseLeader, Proposal, PutRequest,
    RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
use crate::types::{LeaseId, LogIndex, RequestId, Term, limits};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::encoding::{
    Boxed, ByteString, Encoding, Fixed64, Flag, List, Nested, Variant, Zigzag,
};
use quorate_engine::codec::proposal::{FORMAT, decode_cluster_command, encode_header};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::table::{Tagged, Versioned, wire_table};
use quorate_engine::codec::varint::{put_bytes, put_varint, put_zigzag, varint_len};
use quorate_engine::types::version::ClusterVersion;
use quorate_raft::types::variants::{Numbered, numbered};

/// The format byte of a proposal that has an authenticated caller, encoded before the command.
const FORMAT_WITH_CALLER: u8 = 2;
const FORMAT_WITH_ORIGIN: u8 = 3;
const FORMAT_WITH_BOTH: u8 = 4;

// A new tag must not be one of the engine's cluster commands, which share this range.
wire_table! {
    enum Command {
        1 => Put(put: Nested), since ClusterVersion::V1;
        2 => DeleteRange(delete: Nested), since ClusterVersion::V1;
        3 => Txn(txn: Nested), since ClusterVersion::V1;
        4 => Compact(compact: Nested), since ClusterVersion::V1;
        5 => LeaseGrant { id: Fixed64, ttl_seconds: Zigzag }, since ClusterVersion::V1;
        6 => LeaseRevoke { ids: List<Fixed64, 8>, leader: OptionalLeader }, since ClusterVersion::V1;
        7 => LeaseCheckpoint {
            leader: OptionalLeader,
            remaining: List<(Fixed64, Zigzag), 9>,
        }, since ClusterVersion::V1;
        8 => Alarm(alarm: Nested), since ClusterVersion::V1;
        12 => Auth(command: Nested), since command.since();
        19 => Load(chunk: Boxed<Nested>), since ClusterVersion::V1;
        25 => Migration(command: Boxed<Nested>), since command.step.since();
        26 => Compressed(write: CompressedWrite), since ClusterVersion::V5;
        31 => SkipRevisions { target: Zigzag, is_unawaited: Flag }, since ClusterVersion::V6;
        32 => Audit(command: Boxed<Nested>), since ClusterVersion::V6;
    }
}

wire_table! {
    struct DeleteRangeRequest { range: Nested, prev_kv: Flag }
}

wire_table! {
    struct CompactRequest { revision: Zigzag, physical: Flag }
}

wire_table! {
    struct AlarmRequest { action: Variant, member: Fixed64, kind: OptionalAlarm }
}

wire_table! {
    struct Compare { range: Nested, result: Variant, target: Nested }
}

wire_table! {
    enum CompareTarget {
        0 => Version(version: Zigzag);
        1 => Create(revision: Zigzag);
        2 => Mod(revision: Zigzag);
        3 => Value(value: ByteString);
        4 => Lease(lease: Zigzag);
        5 => Unknown;
        6 => Changed(revision: Zigzag);
    }
}

/// Tag of a lease command that carries no leader term and applied index (`LeaseLeader`), such as a
/// client's revoke.
const NO_LEADER: u8 = 0;
/// Tag of the older encoding of `LeaseLeader`, which has a term but no applied index. Decoding sets
/// the applied index to `u64::MAX`, as if the leader had applied every lease grant.
const LEADER_LEGACY: u8 = 1;
const LEADER: u8 = 2;
const ALL: LogIndex = LogIndex(u64::MAX);

// The tags of a txn's operations. They have no table, because their decoder counts the depth.
const OP_PUT: u8 = 1;
const OP_DELETE_RANGE: u8 = 2;
const OP_TXN: u8 = 3;
const OP_RANGE: u8 = 4;

numbered!(SortOrder { 0 => None, 1 => Ascend, 2 => Descend });
numbered!(SortTarget { 0 => Key, 1 => Version, 2 => Create, 3 => Mod, 4 => Value });
numbered!(CompareResult { 0 => Equal, 1 => Greater, 2 => Less, 3 => NotEqual });
numbered!(AlarmAction { 0 => Get, 1 => Activate, 2 => Deactivate });

/// Minimum encoded sizes of a compare and of an operation, for validating list lengths.
const COMPARE_BYTES_MIN: usize = 4;
const OP_BYTES_MIN: usize = 4;

type Compares = List<Nested, COMPARE_BYTES_MIN>;

impl Command {
    /// Returns the oldest cluster version at which every member can apply this command.
    pub fn min_version(&self) -> ClusterVersion {
        if self.has_lz4_frame() || self.is_revert() { ClusterVersion::V6 } else { self.since() }
    }
}

impl AnyCommand {
    /// Returns the lowest cluster version at which this command may be proposed. The match has no
    /// wildcard, so that every new command must declare its version.
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            AnyCommand::Keyspace(command) => command.min_version(),
            AnyCommand::Root(command) => command.min_version(),
        }
    }
}

/// Encodes a proposal as the data of a log entry.
#[cfg(any(test, feature = "inside"))]
pub fn encode_proposal(proposal: &Proposal) -> Bytes {
    let (caller, origin) = (proposal.caller.as_ref(), proposal.origin.as_ref());
    match &proposal.command {
        AnyCommand::Keyspace(command) => encode_request(proposal.id, caller, origin, command),
        AnyCommand::Root(command) => {
            let mut out = BytesMut::new();
            encode_envelope(proposal.id, caller, origin, &mut out);
            quorate_engine::codec::proposal::encode_cluster_command(command, &mut out);
            out.freeze()
        }
    }
}

/// Encodes a proposal of a keyspace's command.
pub fn encode_request(
    id: RequestId,
    caller: Option<&Caller>,
    origin: Option<&Origin>,
    command: &Command,
) -> Bytes {
    let mut out = BytesMut::with_capacity(64 + origin_bytes(origin) + payload_bytes(command));
    encode_envelope(id, caller, origin, &mut out);
    encode_command(command, &mut out);
    out.freeze()
}

/// Returns how many bytes `origin` adds to a proposal.
pub(crate) fn origin_bytes(origin: Option<&Origin>) -> usize {
    origin.map_or(0, |Origin { time_ms, author }| {
        let numbers = [*time_ms, author.identity.len() as u64, author.port.into()];
        numbers.into_iter().map(varint_len).sum::<usize>() + author.identity.len()
    })
}

fn encode_envelope(
    id: RequestId,
    caller: Option<&Caller>,
    origin: Option<&Origin>,
    out: &mut BytesMut,
) {
    let format = match (caller, origin) {
        (None, None) => FORMAT,
        (Some(_), None) => FORMAT_WITH_CALLER,
        (None, Some(_)) => FORMAT_WITH_ORIGIN,
        (Some(_), Some(_)) => FORMAT_WITH_BOTH,
    };
    encode_header(format, id, out);

    if let Some(Caller { user, auth_revision }) = caller {
        put_bytes(out, user.as_bytes());
        put_varint(out, *auth_revision);
    }
    if let Some(origin) = origin {
        Nested::put(origin, out);
    }
}

/// Decodes what `encode_proposal` wrote. Keys and values share the memory of `bytes`.
pub fn decode_proposal(bytes: &Bytes) -> Result<Proposal, DecodeError> {
    let r = &mut Reader::new(bytes);
    let (format, id) = decode_head(r)?;
    let mut caller = None;
    if matches!(format, FORMAT_WITH_CALLER | FORMAT_WITH_BOTH) {
        let (user, auth_revision) = (r.string("caller")?, r.varint("caller's auth revision")?);
        caller = Some(Caller { user, auth_revision });
    }
    let has_origin = matches!(format, FORMAT_WITH_ORIGIN | FORMAT_WITH_BOTH);
    let origin = has_origin.then(|| Nested::read(r, "origin")).transpose()?;

    let unknown = r.error("known command");
    let tag = r.u8("command tag")?;
    let command = match decode_cluster_command(tag, r)? {
        Some(command) => AnyCommand::Root(command),
        None => AnyCommand::Keyspace(Command::read_fields(tag, r)?.ok_or(unknown)?),
    };
    r.finish()?;
    Ok(Proposal { id, caller, origin, command })
}

fn decode_head(r: &mut Reader<'_>) -> Result<(u8, RequestId), DecodeError> {
    let error = r.error("known proposal format");
    let format = r.u8("proposal format")?;
    if !(FORMAT..=FORMAT_WITH_BOTH).contains(&format) {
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
        Command::Txn(_) => 256 + command.value_bytes(),
        Command::Compressed(write) => payload_bytes(write),
        Command::Migration(it) => {
            it.step.versions().iter().map(|version| version.cost_bytes()).sum()
        }
        _ => 192,
    }
}

/// Appends a keyspace command, starting with its tag.
pub fn encode_command(command: &Command, out: &mut BytesMut) {
    Nested::put(command, out);
}

/// The encoding of a put or a txn with compressed values, which is that of an operation in a txn,
/// followed by any padding.
struct CompressedWrite;

impl Encoding<Box<Command>> for CompressedWrite {
    fn put(write: &Box<Command>, out: &mut BytesMut) {
        match &**write {
            Command::Put(put) => {
                out.put_u8(OP_PUT);
                Nested::put(put, out);
            }
            Command::Txn(txn) => {
                out.put_u8(OP_TXN);
                Nested::put(txn, out);
            }
            other => unreachable!("a {} has no values to compress", other.name()),
        }

        out.put_bytes(0, write.padding_bytes().unwrap_or(0));
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Box<Command>, DecodeError> {
        let invalid = r.error("a put or a txn with compressed values");
        let write = match r.u8(what)? {
            OP_PUT => Command::Put(Nested::read(r, what)?),
            OP_TXN => Command::Txn(Nested::read(r, what)?),
            _ => return Err(invalid),
        };

        r.raw(write.padding_bytes().ok_or(invalid)?, "padding")?;
        Ok(Box::new(write))
    }
}

/// The encoding of the leader that has proposed a lease command, if one has.
struct OptionalLeader;

impl Encoding<Option<LeaseLeader>> for OptionalLeader {
    fn put(leader: &Option<LeaseLeader>, out: &mut BytesMut) {
        let Some(LeaseLeader { term, applied }) = *leader else {
            return out.put_u8(NO_LEADER);
        };

        out.put_u8(if applied == ALL { LEADER_LEGACY } else { LEADER });
        put_varint(out, term.0);
        if applied != ALL {
            put_varint(out, applied.0);
        }
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Option<LeaseLeader>, DecodeError> {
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
}

impl Encoding<PutRequest> for Nested {
    fn put(put: &PutRequest, out: &mut BytesMut) {
        let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
        put_bytes(out, key);
        put_bytes(out, value);
        // The lease ID is a varint because it is usually 0 (no lease), which then takes one byte
        // instead of eight.
        put_varint(out, lease.0 as u64);
        out.put_u8(flags(&[*prev_kv, *ignore_value, *ignore_lease]));
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<PutRequest, DecodeError> {
        let key = r.bytes("key")?;
        let value = r.bytes("value")?;
        let lease = LeaseId(r.varint("lease id")? as i64);
        let [prev_kv, ignore_value, ignore_lease] = decode_flags(r, "put flags")?;
        Ok(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
    }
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
    Nested::put(range, out);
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
    let range = Nested::read(r, "range")?;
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

impl Encoding<TxnRequest> for Nested {
    fn put(txn: &TxnRequest, out: &mut BytesMut) {
        Compares::put(&txn.compare, out);
        for branch in [&txn.success, &txn.failure] {
            put_varint(out, branch.len() as u64);
            branch.iter().for_each(|op| encode_op(op, out));
        }
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<TxnRequest, DecodeError> {
        decode_txn(r, 1)
    }
}

fn decode_txn(r: &mut Reader<'_>, depth: usize) -> Result<TxnRequest, DecodeError> {
    if depth > limits::TXN_DEPTH_MAX {
        return Err(r.error("a txn within the nesting limit"));
    }
    Ok(TxnRequest {
        compare: Compares::read(r, "compares")?,
        success: r.list(OP_BYTES_MIN, "operations", |r| decode_op(r, depth))?,
        failure: r.list(OP_BYTES_MIN, "operations", |r| decode_op(r, depth))?,
    })
}

fn encode_op(op: &RequestOp, out: &mut BytesMut) {
    match op {
        RequestOp::Put(put) => {
            out.put_u8(OP_PUT);
            Nested::put(put, out);
        }
        RequestOp::DeleteRange(delete) => {
            out.put_u8(OP_DELETE_RANGE);
            Nested::put(delete, out);
        }
        RequestOp::Txn(txn) => {
            out.put_u8(OP_TXN);
            Nested::put(txn, out);
        }
        RequestOp::Range(range) => {
            out.put_u8(OP_RANGE);
            encode_range(range, out);
        }
    }
}

fn decode_op(r: &mut Reader<'_>, depth: usize) -> Result<RequestOp, DecodeError> {
    let unknown = r.error("known operation");
    Ok(match r.u8("operation tag")? {
        OP_PUT => RequestOp::Put(Nested::read(r, "put")?),
        OP_DELETE_RANGE => RequestOp::DeleteRange(Nested::read(r, "delete")?),
        OP_TXN => RequestOp::Txn(decode_txn(r, depth + 1)?),
        OP_RANGE => RequestOp::Range(decode_range(r)?),
        _ => return Err(unknown),
    })
}

/// The encoding of an alarm's kind in one byte, with 0 for none.
struct OptionalAlarm;

impl Encoding<Option<AlarmKind>> for OptionalAlarm {
    fn put(kind: &Option<AlarmKind>, out: &mut BytesMut) {
        out.put_u8(match kind {
            None => 0,
            Some(AlarmKind::NoSpace) => 1,
            Some(AlarmKind::Corrupt) => 2,
        });
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Option<AlarmKind>, DecodeError> {
        let unknown = r.error("known alarm");
        match r.u8(what)? {
            0 => Ok(None),
            1 => Ok(Some(AlarmKind::NoSpace)),
            2 => Ok(Some(AlarmKind::Corrupt)),
            _ => Err(unknown),
        }
    }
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
