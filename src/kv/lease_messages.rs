//! The messages with which a follower forwards lease requests to the leader.

use super::types::{GroupId, LeaseId, RequestId};
use bytes::BufMut;
use bytes::{Bytes, BytesMut};
use quorate_engine::codec::varint::{put_bool, put_varint, put_zigzag};
use quorate_engine::codec::{DecodeError, Reader};
use quorate_engine::multiraft::wire::{EXTENSION_TAGS, put_request, read_request};

/// A message between members about one lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseMessage {
    /// Asks the leader to renew a lease or, if `renew` is false, to report its remaining TTL.
    Request { group: GroupId, id: RequestId, lease: LeaseId, renew: bool },
    /// The reply to the request `id`.
    Reply { group: GroupId, id: RequestId, outcome: LeaseOutcome },
}

/// The leader's answer to a forwarded keepalive or TTL request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseOutcome {
    /// The leader has looked up the lease.
    Known {
        /// The TTL that the lease was granted with, or 0 if the lease does not exist.
        granted_seconds: i64,
        /// The time until the lease expires.
        remaining_seconds: i64,
    },
    /// The member that received the request is not the leader.
    NotLeader,
    /// The member that received the request could not confirm that it is still the leader.
    Unconfirmed,
}

const REQUEST: u8 = EXTENSION_TAGS[0];
const REPLY: u8 = EXTENSION_TAGS[1];

impl LeaseMessage {
    /// Encodes the message for `NodeMessage::Extension`.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let (LeaseMessage::Request { group, id, .. } | LeaseMessage::Reply { group, id, .. }) =
            self;
        out.put_u8(if matches!(self, LeaseMessage::Request { .. }) { REQUEST } else { REPLY });
        put_varint(&mut out, group.0);
        put_request(&mut out, *id);
        match self {
            LeaseMessage::Request { lease, renew, .. } => {
                put_zigzag(&mut out, lease.0);
                put_bool(&mut out, *renew);
            }
            LeaseMessage::Reply { outcome: LeaseOutcome::NotLeader, .. } => out.put_u8(0),
            LeaseMessage::Reply { outcome: LeaseOutcome::Unconfirmed, .. } => out.put_u8(1),
            LeaseMessage::Reply {
                outcome: LeaseOutcome::Known { granted_seconds, remaining_seconds },
                ..
            } => {
                out.put_u8(2);
                put_zigzag(&mut out, *granted_seconds);
                put_zigzag(&mut out, *remaining_seconds);
            }
        }
        out.freeze()
    }

    /// Decodes the output of `encode`.
    pub fn decode(bytes: &Bytes) -> Result<LeaseMessage, DecodeError> {
        let r = &mut Reader::new(bytes);
        let tag = r.u8("kind of lease message")?;
        let (group, id) = (GroupId(r.varint("group")?), read_request(r)?);
        let message = match tag {
            REQUEST => LeaseMessage::Request {
                group,
                id,
                lease: LeaseId(r.zigzag("lease")?),
                renew: r.bool("keepalive")?,
            },
            REPLY => LeaseMessage::Reply {
                group,
                id,
                outcome: match r.u8("lease outcome")? {
                    0 => LeaseOutcome::NotLeader,
                    1 => LeaseOutcome::Unconfirmed,
                    2 => LeaseOutcome::Known {
                        granted_seconds: r.zigzag("granted seconds")?,
                        remaining_seconds: r.zigzag("remaining seconds")?,
                    },
                    _ => return Err(r.error("lease outcome")),
                },
            },
            _ => return Err(r.error("kind of lease message")),
        };
        r.finish()?;
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_no_prefix_decodes() {
        let (group, id) = (GroupId(3), RequestId { origin: u64::MAX, seq: 300 });
        let known = LeaseOutcome::Known { granted_seconds: i64::MAX, remaining_seconds: -1 };
        let replies = [known, LeaseOutcome::NotLeader, LeaseOutcome::Unconfirmed]
            .map(|outcome| LeaseMessage::Reply { group, id, outcome });
        for message in replies.into_iter().chain([LeaseMessage::Request {
            group,
            id,
            lease: LeaseId(i64::MIN),
            renew: true,
        }]) {
            let bytes = message.encode();
            assert!((0..bytes.len()).all(|end| LeaseMessage::decode(&bytes.slice(..end)).is_err()));
            assert_eq!(LeaseMessage::decode(&bytes), Ok(message));
        }
    }
}
