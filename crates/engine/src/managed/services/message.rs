//! The messages between the services of two members. A release ignores those that it does not know.

use crate::codec::Reader;
use crate::managed::clock::Reading;
use crate::multiraft::wire::{EXTENSION_TAGS, put_request, read_request};
use crate::types::{GroupId, LogIndex, RequestId};
use bytes::{BufMut, Bytes, BytesMut};

pub(super) enum Message {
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
}

impl Message {
    pub fn encode(&self) -> Bytes {
        let (kind, id, value) = match *self {
            Message::AskVersion(id) => (0, id, 0),
            Message::Version(id, value) => (1, id, value),
            Message::Undecodable(id) => (2, id, 0),
            Message::AskClock(id) => (3, id, 0),
            Message::Clock(id, _) => (4, id, 0),
            Message::Compared(group, index, differs) => {
                (5, RequestId { origin: index.0, seq: group.0 }, differs.into())
            }
            Message::AskCompared(group, index) => {
                (6, RequestId { origin: index.0, seq: group.0 }, 0)
            }
            Message::LeftOut(group) => (7, RequestId { origin: 0, seq: group.0 }, 0),
        };
        let mut out = BytesMut::from(&[EXTENSION_TAGS[0], kind][..]);
        put_request(&mut out, id);
        out.put_u32_le(value);
        if let Message::Clock(_, reading) = self {
            out.put_u64_le(reading.epoch);
            out.put_i64_le(reading.wall_ms);
            out.put_i64_le(reading.vote_ms);
        }
        out.freeze()
    }

    pub fn decode(bytes: &Bytes) -> Option<Message> {
        let r = &mut Reader::new(bytes);
        let (tag, kind) = (r.u8("tag").ok()?, r.u8("kind").ok()?);
        let (id, value) = (read_request(r).ok()?, r.u32_le("value").ok()?);
        match (tag == EXTENSION_TAGS[0], kind) {
            (true, 0) => Some(Message::AskVersion(id)),
            (true, 1) => Some(Message::Version(id, value)),
            (true, 2) => Some(Message::Undecodable(id)),
            (true, 3) => Some(Message::AskClock(id)),
            (true, 4) => {
                let mut number = || r.u64_le("reading").ok();
                let (epoch, wall_ms, vote_ms) = (number()?, number()? as i64, number()? as i64);
                Some(Message::Clock(id, Reading { epoch, wall_ms, vote_ms }))
            }
            (true, 5) => Some(Message::Compared(GroupId(id.seq), LogIndex(id.origin), value != 0)),
            (true, 6) => Some(Message::AskCompared(GroupId(id.seq), LogIndex(id.origin))),
            (true, 7) => Some(Message::LeftOut(GroupId(id.seq))),
            _ => None,
        }
    }
}
