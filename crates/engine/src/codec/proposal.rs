//! The envelope of a proposal in the Raft log, and the encoding of cluster commands.
//!
//! ```text
//! | format 1 | origin 8 | sequence number (varint) | tag 1 | body |
//! ```
//!
//! The numbers in the diagram are sizes in bytes. If the tag is 0, the body is a state machine's
//! command in the postcard format. An extension may encode its commands itself, with other format
//! numbers or with tags that cluster commands do not use.

use super::Reader;
use super::group::decode_load_id;
use super::placement::{decode_place, encode_place};
use super::reader::DecodeError;
use super::varint::{put_bool, put_bytes, put_strings, put_varint};
use crate::types::group::{LIMITS, LimitId, LoadId};
use crate::types::version::ClusterVersion;
use crate::types::{
    ClusterCommand, GroupId, Incarnation, NodeId, Payload, Phase, Proposal, RequestId,
};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_raft::types::variants::Numbered;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The format number: the first byte of every proposal that the engine encodes.
pub const FORMAT: u8 = 1;
pub(crate) const MACHINE_COMMAND: u8 = 0;
const PUBLISH_MEMBER: u8 = 9;
const SET_DOWNGRADE: u8 = 13;
const CREATE_GROUP: u8 = 14;
const CHANGE_GROUP: u8 = 15;
const DESTROY_GROUP: u8 = 16;
const SET_LIMITS: u8 = 17;
const CREATE_TO_LOAD: u8 = 18;
const GROUP_LOADED: u8 = 20;
const PLACE: u8 = 21;
const CREATE_TO_LOAD_WITH_ID: u8 = 22;
const SET_CLUSTER_VERSION: u8 = 23;
const PROMOTE_WHEN_READY: u8 = 24;
// Tags for the `only_in` condition of `DestroyGroup`.
const IN_ANY_PHASE: u8 = 0;
const IF_DELETED: u8 = 1;
const IN_PHASE: u8 = 2;

/// Writes the start of a proposal: its format number and request ID.
#[inline]
pub fn encode_header(format: u8, id: RequestId, out: &mut BytesMut) {
    out.put_u8(format);
    out.put_u64_le(id.origin);
    put_varint(out, id.seq);
}

/// Reads the format number and request ID of a proposal.
#[inline]
pub fn decode_header(r: &mut Reader<'_>) -> Result<(u8, RequestId), DecodeError> {
    let format = r.u8("proposal format")?;
    let id = RequestId { origin: r.u64_le("request origin")?, seq: r.varint("request sequence")? };
    Ok((format, id))
}

/// Encodes a proposal of a cluster command.
pub fn encode_cluster_proposal(id: RequestId, command: &ClusterCommand) -> Bytes {
    let mut out = BytesMut::with_capacity(256);
    encode_header(FORMAT, id, &mut out);
    encode_cluster_command(command, &mut out);
    out.freeze()
}

/// Encodes a proposal of a state machine's command with serde. A command that serde cannot encode
/// yields a proposal that cannot be decoded, which the core refuses.
pub fn encode_serde_proposal(id: RequestId, command: &impl Serialize) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    encode_header(FORMAT, id, &mut out);
    out.put_u8(MACHINE_COMMAND);
    append_serde(out, command).unwrap_or_default()
}

/// Encodes `command` alone. `Bytes` with spare capacity would take a second allocation.
pub(crate) fn encode_serde<C: Serialize>(command: &C) -> Option<Bytes> {
    let size = postcard::serialize_with_flavor(command, postcard::ser_flavors::Size::default());
    append_serde(BytesMut::with_capacity(size.ok()?), command)
}

/// Appends `command` to `out`. Returns `None` if serde cannot encode it.
fn append_serde(out: BytesMut, command: &impl Serialize) -> Option<Bytes> {
    postcard::serialize_with_flavor(command, Append(out)).ok()
}

/// Decodes a value in the postcard format that takes up all of `bytes`.
#[inline]
pub(crate) fn decode_serde<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

/// Makes postcard append to a buffer. `postcard::to_extend` would copy strings byte by byte.
struct Append(BytesMut);

impl postcard::ser_flavors::Flavor for Append {
    type Output = Bytes;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }
    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
    fn finalize(self) -> postcard::Result<Bytes> {
        Ok(self.0.freeze())
    }
}

/// Decodes a proposal from `encode_cluster_proposal` or `encode_serde_proposal`.
#[inline]
pub fn decode_serde_proposal<C: DeserializeOwned>(
    bytes: &Bytes,
) -> Result<Proposal<C>, DecodeError> {
    decode_plain_proposal(bytes, decode_serde)
}

pub(crate) fn decode_plain_proposal<C>(
    bytes: &Bytes,
    decode_command: impl FnOnce(&[u8]) -> Option<C>,
) -> Result<Proposal<C>, DecodeError> {
    let r = &mut Reader::new(bytes);
    let unknown = r.error("known proposal format");
    let (FORMAT, id) = decode_header(r)? else { return Err(unknown) };
    let unknown = r.error("known command");
    let tag = r.u8("command tag")?;
    if tag == MACHINE_COMMAND {
        let command = decode_command(&bytes[r.offset()..]).ok_or(unknown)?;
        return Ok(Proposal { id, payload: Payload::Machine(command) });
    }
    let command = decode_cluster_command(tag, r)?.ok_or(unknown)?;
    r.finish()?;
    Ok(Proposal { id, payload: Payload::Cluster(command) })
}

/// Writes the tag and body of a cluster command.
pub fn encode_cluster_command(command: &ClusterCommand, out: &mut BytesMut) {
    match command {
        ClusterCommand::PublishMember { id, name, client_urls, incarnation } => {
            out.put_u8(PUBLISH_MEMBER);
            out.put_u64_le(id.0);
            put_bytes(out, name.as_bytes());
            put_strings(out, client_urls);
            out.put_u64_le(incarnation.0);
        }
        ClusterCommand::CreateGroup { name, quota_bytes } => {
            out.put_u8(CREATE_GROUP);
            put_bytes(out, name.as_bytes());
            put_varint(out, *quota_bytes);
        }
        ClusterCommand::CreateToLoad { name, quota_bytes, load } => {
            out.put_u8(if load.0 > 0 { CREATE_TO_LOAD_WITH_ID } else { CREATE_TO_LOAD });
            put_bytes(out, name.as_bytes());
            put_varint(out, *quota_bytes);
            if load.0 > 0 {
                put_varint(out, load.0);
            }
        }
        ClusterCommand::GroupLoaded { group } => {
            out.put_u8(GROUP_LOADED);
            put_varint(out, group.0);
        }
        ClusterCommand::SetLimits { group, limits } => {
            out.put_u8(SET_LIMITS);
            put_varint(out, group.0);
            put_varint(out, limits.len() as u64);
            for (limit, value) in limits {
                out.put_u8(limit.0);
                put_varint(out, *value);
            }
        }
        ClusterCommand::ChangeGroup { group, quota_bytes, phase } => {
            out.put_u8(CHANGE_GROUP);
            put_varint(out, group.0);
            put_bool(out, quota_bytes.is_some());
            quota_bytes.iter().for_each(|bytes| put_varint(out, *bytes));
            put_bool(out, phase.is_some());
            if let Some(phase) = phase {
                out.put_u8(phase.number());
            }
        }
        ClusterCommand::DestroyGroup { group, only_in } => {
            out.put_u8(DESTROY_GROUP);
            put_varint(out, group.0);
            match only_in {
                None => out.put_u8(IN_ANY_PHASE),
                Some(Phase::Deleted) => out.put_u8(IF_DELETED),
                Some(phase) => out.put_slice(&[IN_PHASE, phase.number()]),
            }
        }
        ClusterCommand::Place(command) => {
            out.put_u8(PLACE);
            encode_place(command, out);
        }
        ClusterCommand::SetDowngrade { target } => {
            out.put_u8(SET_DOWNGRADE);
            put_bytes(out, target.as_bytes());
        }
        ClusterCommand::SetClusterVersion { version, members } => {
            out.put_u8(SET_CLUSTER_VERSION);
            out.put_u32_le(version.0);
            put_varint(out, members.len() as u64);
            members.iter().for_each(|id| out.put_u64_le(id.0));
        }
        ClusterCommand::PromoteWhenReady { id } => {
            out.put_u8(PROMOTE_WHEN_READY);
            out.put_u64_le(id.0);
        }
    }
}

/// Reads the body of a cluster command. Returns `None` if `tag` belongs to no cluster command.
pub fn decode_cluster_command(
    tag: u8,
    r: &mut Reader<'_>,
) -> Result<Option<ClusterCommand>, DecodeError> {
    Ok(Some(match tag {
        PUBLISH_MEMBER => ClusterCommand::PublishMember {
            id: NodeId(r.u64_le("member id")?),
            name: r.string("member name")?,
            client_urls: r.list(1, "client URLs", |r| r.string("client URL"))?,
            incarnation: Incarnation(r.u64_le("incarnation")?),
        },
        CREATE_GROUP => ClusterCommand::CreateGroup {
            name: r.string("group's name")?,
            quota_bytes: r.varint("quota")?,
        },
        tag @ (CREATE_TO_LOAD | CREATE_TO_LOAD_WITH_ID) => ClusterCommand::CreateToLoad {
            name: r.string("group's name")?,
            quota_bytes: r.varint("quota")?,
            load: if tag == CREATE_TO_LOAD { LoadId(0) } else { decode_load_id(r)? },
        },
        GROUP_LOADED => ClusterCommand::GroupLoaded { group: GroupId(r.varint("group id")?) },
        SET_LIMITS => ClusterCommand::SetLimits {
            group: GroupId(r.varint("group id")?),
            limits: r.list(2, "limits", |r| {
                let unknown = r.error("a known limit");
                let limit = Some(r.u8("limit")?).filter(|id| usize::from(*id) < LIMITS);
                Ok((LimitId(limit.ok_or(unknown)?), r.varint("limit value")?))
            })?,
        },
        CHANGE_GROUP => ClusterCommand::ChangeGroup {
            group: GroupId(r.varint("group id")?),
            quota_bytes: r.option("quota flag", |r| r.varint("quota"))?,
            phase: r.option("phase flag", |r| r.variant("phase", "a known phase"))?,
        },
        DESTROY_GROUP => ClusterCommand::DestroyGroup {
            group: GroupId(r.varint("group id")?),
            only_in: match r.u8("condition")? {
                IN_ANY_PHASE => None,
                IF_DELETED => Some(Phase::Deleted),
                IN_PHASE => Some(r.variant("phase", "a known phase")?),
                _ => return Err(r.error("a known condition")),
            },
        },
        PLACE => ClusterCommand::Place(decode_place(r)?),
        SET_DOWNGRADE => ClusterCommand::SetDowngrade { target: r.string("target version")? },
        SET_CLUSTER_VERSION => ClusterCommand::SetClusterVersion {
            version: ClusterVersion(r.u32_le("cluster version")?),
            members: r.list(8, "prepared members", |r| r.u64_le("member id").map(NodeId))?,
        },
        PROMOTE_WHEN_READY => {
            ClusterCommand::PromoteWhenReady { id: NodeId(r.u64_le("member id")?) }
        }
        _ => return Ok(None),
    }))
}
