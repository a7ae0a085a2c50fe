//! The messages with which a follower forwards lease requests to the leader.

use super::types::limits::RENEWAL_BATCH_MAX;
use super::types::{GroupId, LeaseId, RequestId};
use bytes::BufMut;
use bytes::{Bytes, BytesMut};
use quorate_engine::codec::varint::{put_bool, put_varint, put_zigzag};
use quorate_engine::codec::{DecodeError, Reader};
use quorate_engine::multiraft::wire::{EXTENSION_TAGS, put_request, read_request};
use quorate_engine::types::version::ClusterVersion;
use std::sync::Arc;

/// A message between members about leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseMessage {
    /// Asks the leader to renew a lease or, if `renew` is false, to report its remaining TTL.
    Request { group: GroupId, id: RequestId, lease: LeaseId, renew: bool },
    /// Asks the leader to renew two or more leases.
    #[doc(hidden)]
    Renew { group: GroupId, id: RequestId, leases: Arc<[LeaseId]> },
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
    /// The TTL of each lease of a `LeaseMessage::Renew`, or 0 if it does not exist.
    #[doc(hidden)]
    Renewed(Vec<i64>),
}

const REQUEST: u8 = EXTENSION_TAGS[0];
const REPLY: u8 = EXTENSION_TAGS[1];
/// Takes the place of a request's `renew` flag if more leases follow.
const MORE_LEASES: u8 = 2;

impl LeaseMessage {
    /// Returns the cluster version from which the message may be sent.
    #[doc(hidden)]
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            LeaseMessage::Renew { .. }
            | LeaseMessage::Reply { outcome: LeaseOutcome::Renewed(_), .. } => ClusterVersion::V4,
            LeaseMessage::Request { .. } | LeaseMessage::Reply { .. } => ClusterVersion::V1,
        }
    }

    /// Encodes the message for `NodeMessage::Extension`.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let (LeaseMessage::Request { group, id, .. }
        | LeaseMessage::Renew { group, id, .. }
        | LeaseMessage::Reply { group, id, .. }) = self;
        out.put_u8(if matches!(self, LeaseMessage::Reply { .. }) { REPLY } else { REQUEST });
        put_varint(&mut out, group.0);
        put_request(&mut out, *id);
        match self {
            LeaseMessage::Request { lease, renew, .. } => {
                put_zigzag(&mut out, lease.0);
                put_bool(&mut out, *renew);
            }
            LeaseMessage::Renew { leases, .. } => {
                put_zigzag(&mut out, leases[0].0);
                out.put_u8(MORE_LEASES);
                put_varint(&mut out, leases.len() as u64 - 1);
                leases[1..].iter().for_each(|lease| put_zigzag(&mut out, lease.0));
            }
            LeaseMessage::Reply { outcome: LeaseOutcome::Renewed(ttls), .. } => {
                out.put_u8(3);
                put_varint(&mut out, ttls.len() as u64);
                ttls.iter().for_each(|ttl| put_zigzag(&mut out, *ttl));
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
            REQUEST => match (LeaseId(r.zigzag("lease")?), r.u8("keepalive")?) {
                (lease, flag @ (0 | 1)) => {
                    LeaseMessage::Request { group, id, lease, renew: flag == 1 }
                }
                (first, MORE_LEASES) => {
                    let more = read_batch(r)?.into_iter().map(LeaseId);
                    LeaseMessage::Renew {
                        group,
                        id,
                        leases: [first].into_iter().chain(more).collect(),
                    }
                }
                _ => return Err(r.error("keepalive")),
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
                    3 => LeaseOutcome::Renewed(read_batch(r)?),
                    _ => return Err(r.error("lease outcome")),
                },
            },
            _ => return Err(r.error("kind of lease message")),
        };
        r.finish()?;
        Ok(message)
    }
}

fn read_batch(r: &mut Reader<'_>) -> Result<Vec<i64>, DecodeError> {
    match r.count(1, "number of leases")? {
        count @ 1..=RENEWAL_BATCH_MAX => (0..count).map(|_| r.zigzag("lease or TTL")).collect(),
        _ => Err(r.error("number of leases")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_no_prefix_decodes() {
        let (group, id) = (GroupId(3), RequestId { origin: u64::MAX, seq: 300 });
        let known = LeaseOutcome::Known { granted_seconds: i64::MAX, remaining_seconds: -1 };
        let replies = [
            known,
            LeaseOutcome::Renewed(vec![5, 0]),
            LeaseOutcome::NotLeader,
            LeaseOutcome::Unconfirmed,
        ]
        .map(|outcome| LeaseMessage::Reply { group, id, outcome });
        for message in replies.into_iter().chain([
            LeaseMessage::Renew { group, id, leases: [LeaseId(-1), LeaseId(7)].into() },
            LeaseMessage::Request { group, id, lease: LeaseId(i64::MIN), renew: true },
        ]) {
            let bytes = message.encode();
            assert!((0..bytes.len()).all(|end| LeaseMessage::decode(&bytes.slice(..end)).is_err()));
            assert_eq!(LeaseMessage::decode(&bytes), Ok(message));
        }
    }
}
