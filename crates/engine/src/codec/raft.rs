//! Encoding of Raft's configurations, entries and messages.
//!
//! These encodings include no frame header (length and checksum). The transport puts many messages
//! in one frame, and the WAL frames its own records.

use super::encoding::{
    ByteString, Encoding, Fixed64, Flag, List, Nested, Optional, Variant, Varint,
};
use super::reader::{DecodeError, Reader};
use super::table::wire_table;
use super::varint::{put_bool, put_bytes, put_varint, varint_len};
use crate::types::{ConfChange, ConfState, Entry, NodeId};
use bytes::{BufMut, Bytes, BytesMut};
#[cfg(test)]
use proptest::prelude::{BoxedStrategy, Strategy};
use quorate_raft::types::message::{Message, MessageBody, RejectHint, SnapshotMeta};
use quorate_raft::types::variants::Numbered;

/// Minimum size of an encoded entry: kind, term, index and length.
const ENTRY_BYTES_MIN: usize = 4;
/// Minimum size of an encoded message: group, from, to, term and tag.
pub const MESSAGE_BYTES_MIN: usize = 19;

/// The encoding of a list of entries.
pub(crate) type Entries = List<Nested, ENTRY_BYTES_MIN>;

wire_table! {
    enum MessageBody {
        1 => PreVote { last_index: Varint, last_term: Varint };
        2 => PreVoteReply { granted: Flag };
        3 => Vote { last_index: Varint, last_term: Varint, forced: Flag };
        4 => VoteReply { granted: Flag };
        5 => Append { prev_index: Varint, prev_term: Varint, commit: Varint, entries: Entries };
        6 => AppendReply { index: Varint, reject: Optional<Nested> };
        7 => Heartbeat { commit: Varint, context: Varint };
        8 => HeartbeatReply { context: Varint };
        9 => Snapshot { meta: Nested };
        10 => SnapshotRefused { index: Varint };
        11 => TimeoutNow;
        12 => Propose { data: List<ByteString, 1> };
        13 => ReadIndex { context: Varint };
        14 => ReadIndexReply { context: Varint, index: Varint };
        15 => Committed { index: Varint, term: Varint };
        16 => Forgotten { last: Varint };
    }
}

wire_table! {
    struct Entry { kind: Variant, term: Varint, index: Varint, data: ByteString }
}

wire_table! {
    struct RejectHint { index: Varint, term: Varint }
}

wire_table! {
    struct SnapshotMeta { index: Varint, term: Varint, conf: Nested }
}

fn node(r: &mut Reader<'_>, what: &'static str) -> Result<NodeId, DecodeError> {
    r.u64_le(what).map(NodeId)
}

/// Appends a group configuration.
pub fn encode_conf_state(conf: &ConfState, out: &mut BytesMut) {
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave } = conf;
    for list in [voters, learners, voters_outgoing, learners_next] {
        put_varint(out, list.len() as u64);
        for id in list {
            out.put_u64_le(id.0);
        }
    }
    put_bool(out, *auto_leave);
}

/// Decodes what `encode_conf_state` wrote, and rejects lists that are not strictly ascending.
pub fn decode_conf_state(r: &mut Reader<'_>) -> Result<ConfState, DecodeError> {
    let mut list = |what| {
        let unsorted = r.error("sorted list of nodes");
        let ids = r.list(8, what, |r| node(r, what))?;
        if ids.is_sorted_by(|a, b| a < b) { Ok(ids) } else { Err(unsorted) }
    };
    Ok(ConfState {
        voters: list("voters")?,
        learners: list("learners")?,
        voters_outgoing: list("outgoing voters")?,
        learners_next: list("next learners")?,
        auto_leave: r.bool("leave flag")?,
    })
}

impl Encoding<ConfState> for Nested {
    fn put(conf: &ConfState, out: &mut BytesMut) {
        encode_conf_state(conf, out);
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<ConfState, DecodeError> {
        decode_conf_state(r)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<ConfState> {
        super::arbitrary::conf_state().boxed()
    }
}

/// Encodes a configuration change as the data of a log entry of kind `ConfChange`.
pub fn encode_conf_change(change: &ConfChange) -> Bytes {
    let ConfChange { changes, joint, auto_leave, context } = change;
    let mut out = BytesMut::with_capacity(16 + 9 * changes.len() + context.len());
    put_varint(&mut out, changes.len() as u64);
    for (kind, node) in changes {
        out.put_u8(kind.number());
        out.put_u64_le(node.0);
    }
    put_bool(&mut out, *joint);
    put_bool(&mut out, *auto_leave);
    put_bytes(&mut out, context);
    out.freeze()
}

/// Decodes what `encode_conf_change` wrote.
pub fn decode_conf_change(bytes: &Bytes) -> Result<ConfChange, DecodeError> {
    let r = &mut Reader::new(bytes);
    let change = ConfChange {
        changes: r.list(9, "configuration changes", |r| {
            let kind = r.variant("configuration change", "known configuration change")?;
            Ok((kind, node(r, "changed node")?))
        })?,
        joint: r.bool("joint flag")?,
        auto_leave: r.bool("leave flag")?,
        context: r.bytes("change context")?,
    };
    r.finish()?;
    Ok(change)
}

/// Returns the number of bytes that an entry takes: `kind | term | index | data`.
pub fn entry_bytes(entry: &Entry) -> usize {
    let data = entry.data.len();
    1 + varint_len(entry.term.0) + varint_len(entry.index.0) + varint_len(data as u64) + data
}

/// Appends a Raft message: `group | from u64 | to u64 | term | tag | fields of the body`.
pub fn encode_message(message: &Message, out: &mut BytesMut) {
    let Message { group, from, to, term, body } = message;
    Varint::put(group, out);
    Fixed64::put(from, out);
    Fixed64::put(to, out);
    Varint::put(term, out);

    // Grow the buffer once, instead of several times as the entries are written.
    if let MessageBody::Append { entries, .. } = body {
        out.reserve(64 + entries.iter().map(entry_bytes).sum::<usize>());
    }
    Nested::put(body, out);
}

/// Decodes what `encode_message` wrote.
#[inline]
pub fn decode_message(r: &mut Reader<'_>) -> Result<Message, DecodeError> {
    Ok(Message {
        group: Varint::read(r, "group")?,
        from: Fixed64::read(r, "sender")?,
        to: Fixed64::read(r, "receiver")?,
        term: Varint::read(r, "term")?,
        body: Nested::read(r, "message body")?,
    })
}

impl Encoding<Message> for Nested {
    fn put(message: &Message, out: &mut BytesMut) {
        encode_message(message, out);
    }

    #[inline]
    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Message, DecodeError> {
        decode_message(r)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Message> {
        super::arbitrary::message().boxed()
    }
}
