//! The envelope of a proposal in the Raft log.
//!
//! ```text
//! | format 1 | origin 8 | sequence number (varint) | tag 1 | body |
//! ```
//!
//! The numbers in the diagram are sizes in bytes. If the tag is 0, the body is a state machine's
//! command in the postcard format. An extension may encode its commands itself, with other format
//! numbers or with tags that cluster commands do not use.

use super::Reader;
pub use super::cluster_command::{decode_cluster_command, encode_cluster_command};
use super::reader::DecodeError;
use super::varint::put_varint;
use crate::types::{ClusterCommand, Payload, Proposal, RequestId};
use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The format number: the first byte of every proposal that the engine encodes.
pub const FORMAT: u8 = 1;
pub(crate) const MACHINE_COMMAND: u8 = 0;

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
