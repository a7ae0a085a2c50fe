//! The messages between the services of two members. A release ignores those that it does not know.

use crate::codec::varint::{put_bytes, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::managed::clock::Reading;
use crate::managed::outbox::{Message, Position, Receipt, Stream, read_u32};
use crate::multiraft::wire::{EXTENSION_TAGS, put_request, read_request};
use crate::types::{GroupId, LogIndex, RequestId};
use bytes::{BufMut, Bytes, BytesMut};

pub(super) enum PeerMessage {
    AskVersion(RequestId),
    Version(RequestId, u32),
    /// The sender has dropped this forwarded proposal, because it cannot decode it.
    Undecodable(RequestId),
    /// The ID's sequence number is the time of the sender's core.
    AskClock(RequestId),
    Clock(RequestId, Reading),
    /// Whether the recipient's replica differs from a majority at the index, or has matched one since.
    Compared(GroupId, LogIndex, bool),
    /// Asks the leader whether the sender's replica has matched a majority since the index.
    AskCompared(GroupId, LogIndex),
    /// The sender has forced the cluster without this group.
    LeftOut(GroupId),
    /// Begins the hold with this ID, or ends it if `ms` is 0.
    Hold {
        id: u64,
        ms: u64,
    },
    Parcel(Parcel),
    /// Answers a parcel of this group.
    Receipt(GroupId, Receipt),
}

/// Consecutive messages of one stream.
pub(super) struct Parcel {
    pub sender: GroupId,
    pub receiver: GroupId,
    /// The position of the message before the first, unless the sender has removed that.
    pub after: Position,
    pub messages: Vec<Message>,
}

fn put_message(out: &mut BytesMut, message: &Message) {
    out.put_u64_le(message.stream.0);
    message.position.encode(out);
    put_varint(out, message.version.into());
    put_bytes(out, &message.command);
}

fn read_message(r: &mut Reader<'_>) -> Result<Message, DecodeError> {
    let (stream, position) = (Stream(r.u64_le("stream")?), Position::read(r)?);
    Ok(Message { stream, position, version: read_u32(r, "version")?, command: r.bytes("command")? })
}

impl PeerMessage {
    pub fn encode(&self) -> Bytes {
        let (kind, id, value) = match *self {
            PeerMessage::AskVersion(id) => (0, id, 0),
            PeerMessage::Version(id, value) => (1, id, value),
            PeerMessage::Undecodable(id) => (2, id, 0),
            PeerMessage::AskClock(id) => (3, id, 0),
            PeerMessage::Clock(id, _) => (4, id, 0),
            PeerMessage::Compared(group, index, differs) => {
                (5, RequestId { origin: index.0, seq: group.0 }, differs.into())
            }
            PeerMessage::AskCompared(group, index) => {
                (6, RequestId { origin: index.0, seq: group.0 }, 0)
            }
            PeerMessage::LeftOut(group) => (7, RequestId { origin: 0, seq: group.0 }, 0),
            PeerMessage::Hold { id, ms } => (8, RequestId { origin: id, seq: ms }, 0),
            PeerMessage::Parcel(Parcel { sender, receiver, .. }) => {
                (9, RequestId { origin: sender.0, seq: receiver.0 }, 0)
            }
            PeerMessage::Receipt(sender, _) => (10, RequestId { origin: sender.0, seq: 0 }, 0),
        };
        let mut out = BytesMut::from(&[EXTENSION_TAGS[0], kind][..]);
        put_request(&mut out, id);
        out.put_u32_le(value);
        match self {
            PeerMessage::Clock(_, reading) => {
                out.put_u64_le(reading.epoch);
                out.put_i64_le(reading.wall_ms);
                out.put_i64_le(reading.vote_ms);
            }
            PeerMessage::Parcel(Parcel { after, messages, .. }) => {
                after.encode(&mut out);
                put_varint(&mut out, messages.len() as u64);
                messages.iter().for_each(|message| put_message(&mut out, message));
            }
            PeerMessage::Receipt(_, receipt) => receipt.encode(&mut out),
            _ => {}
        }
        out.freeze()
    }

    pub fn decode(bytes: &Bytes) -> Option<PeerMessage> {
        let r = &mut Reader::new(bytes);
        let (tag, kind) = (r.u8("tag").ok()?, r.u8("kind").ok()?);
        let (id, value) = (read_request(r).ok()?, r.u32_le("value").ok()?);
        match (tag == EXTENSION_TAGS[0], kind) {
            (true, 0) => Some(PeerMessage::AskVersion(id)),
            (true, 1) => Some(PeerMessage::Version(id, value)),
            (true, 2) => Some(PeerMessage::Undecodable(id)),
            (true, 3) => Some(PeerMessage::AskClock(id)),
            (true, 4) => {
                let mut number = || r.u64_le("reading").ok();
                let (epoch, wall_ms, vote_ms) = (number()?, number()? as i64, number()? as i64);
                Some(PeerMessage::Clock(id, Reading { epoch, wall_ms, vote_ms }))
            }
            (true, 5) => {
                Some(PeerMessage::Compared(GroupId(id.seq), LogIndex(id.origin), value != 0))
            }
            (true, 6) => Some(PeerMessage::AskCompared(GroupId(id.seq), LogIndex(id.origin))),
            (true, 7) => Some(PeerMessage::LeftOut(GroupId(id.seq))),
            (true, 8) => Some(PeerMessage::Hold { id: id.origin, ms: id.seq }),
            (true, 9) => Some(PeerMessage::Parcel(Parcel {
                sender: GroupId(id.origin),
                receiver: GroupId(id.seq),
                after: Position::read(r).ok()?,
                messages: r.list(12, "messages", read_message).ok()?,
            })),
            (true, 10) => Some(PeerMessage::Receipt(GroupId(id.origin), Receipt::read(r).ok()?)),
            _ => None,
        }
    }
}
