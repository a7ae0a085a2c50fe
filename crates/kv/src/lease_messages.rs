//! The messages with which a follower forwards lease requests to the leader, and with which a leader
//! passes the leases' remaining times to its successor.

use super::types::limits::{LEASE_TIMES_PER_MESSAGE_MAX, RENEWAL_BATCH_MAX};
use super::types::{GroupId, LeaseId, LogIndex, RequestId, Term};
use bytes::BufMut;
use bytes::{Bytes, BytesMut};
use quorate_engine::codec::encoding::{Encoding, List, Nested, Zigzag};
use quorate_engine::codec::table::{Versioned, wire_table};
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
    Renew { group: GroupId, id: RequestId, leases: Arc<[LeaseId]> },
    /// The reply to the request `id`.
    Reply { group: GroupId, id: RequestId, outcome: LeaseOutcome },
    /// From a leader that its own transfer has deposed, to the transfer's target.
    Times { group: GroupId, times: LeaseTimes },
}

/// The time that some leases had left when a leader began to transfer its leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// The term that has ended.
    pub term: Term,
    /// The times reflect the log up to this index.
    pub applied: LogIndex,
    pub left_ms: Vec<(LeaseId, u64)>,
}

impl LeaseTimes {
    fn put(&self, out: &mut BytesMut) {
        put_varint(out, self.term.0);
        put_varint(out, self.applied.0);
        put_varint(out, self.left_ms.len() as u64);
        for (lease, left_ms) in &self.left_ms {
            put_zigzag(out, lease.0);
            put_varint(out, *left_ms);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<LeaseTimes, DecodeError> {
        let term = Term(r.varint("term")?);
        let applied = LogIndex(r.varint("applied index")?);
        let count = r.count(2, "number of leases")?;
        if count > LEASE_TIMES_PER_MESSAGE_MAX {
            return Err(r.error("number of leases"));
        }

        let read_time = |_| Ok((LeaseId(r.zigzag("lease")?), r.varint("time left")?));
        let left_ms = (0..count).map(read_time).collect::<Result<_, DecodeError>>()?;
        Ok(LeaseTimes { term, applied, left_ms })
    }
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
    Renewed(Vec<i64>),
}

wire_table! {
    enum LeaseOutcome {
        0 => NotLeader, since ClusterVersion::V1;
        1 => Unconfirmed, since ClusterVersion::V1;
        2 => Known { granted_seconds: Zigzag, remaining_seconds: Zigzag }, since ClusterVersion::V1;
        3 => Renewed(ttls: Batch), since ClusterVersion::V4;
    }
}

// `LeaseMessage` has no table, because `Request` and `Renew` share a tag and differ in a later byte.
const REQUEST: u8 = EXTENSION_TAGS[0];
const REPLY: u8 = EXTENSION_TAGS[1];
const TIMES: u8 = EXTENSION_TAGS[2];
/// Takes the place of a request's `renew` flag if more leases follow.
const MORE_LEASES: u8 = 2;

impl LeaseMessage {
    /// Returns the cluster version from which the message may be sent.
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            LeaseMessage::Request { .. } => ClusterVersion::V1,
            LeaseMessage::Renew { .. } => ClusterVersion::V4,
            LeaseMessage::Reply { outcome, .. } => outcome.since(),
            LeaseMessage::Times { .. } => ClusterVersion::V6,
        }
    }

    /// Encodes the message for `NodeMessage::Extension`.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let mut put_head = |tag, group: &GroupId, id: Option<&RequestId>| {
            out.put_u8(tag);
            put_varint(&mut out, group.0);
            if let Some(id) = id {
                put_request(&mut out, *id);
            }
        };

        match self {
            LeaseMessage::Request { group, id, lease, renew } => {
                put_head(REQUEST, group, Some(id));
                put_zigzag(&mut out, lease.0);
                put_bool(&mut out, *renew);
            }
            LeaseMessage::Renew { group, id, leases } => {
                put_head(REQUEST, group, Some(id));
                put_zigzag(&mut out, leases[0].0);
                out.put_u8(MORE_LEASES);
                put_varint(&mut out, leases.len() as u64 - 1);
                leases[1..].iter().for_each(|lease| put_zigzag(&mut out, lease.0));
            }
            LeaseMessage::Reply { group, id, outcome } => {
                put_head(REPLY, group, Some(id));
                Nested::put(outcome, &mut out);
            }
            LeaseMessage::Times { group, times } => {
                put_head(TIMES, group, None);
                times.put(&mut out);
            }
        }
        out.freeze()
    }

    /// Decodes the output of `encode`.
    pub fn decode(bytes: &Bytes) -> Result<LeaseMessage, DecodeError> {
        let r = &mut Reader::new(bytes);
        let tag = r.u8("kind of lease message")?;
        let group = GroupId(r.varint("group")?);
        let message = match tag {
            REQUEST => match (read_request(r)?, LeaseId(r.zigzag("lease")?), r.u8("keepalive")?) {
                (id, lease, flag @ (0 | 1)) => {
                    LeaseMessage::Request { group, id, lease, renew: flag == 1 }
                }
                (id, first, MORE_LEASES) => {
                    let more = Batch::read(r, "lease")?.into_iter().map(LeaseId);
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
                id: read_request(r)?,
                outcome: Nested::read(r, "outcome")?,
            },
            TIMES => LeaseMessage::Times { group, times: LeaseTimes::read(r)? },
            _ => return Err(r.error("kind of lease message")),
        };
        r.finish()?;
        Ok(message)
    }
}

/// The encoding of the leases or the TTLs of a renewal: a list of 1 to `RENEWAL_BATCH_MAX` numbers.
struct Batch;

impl Encoding<Vec<i64>> for Batch {
    fn put(numbers: &Vec<i64>, out: &mut BytesMut) {
        List::<Zigzag, 1>::put(numbers, out);
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Vec<i64>, DecodeError> {
        match r.count(1, "number of leases")? {
            count @ 1..=RENEWAL_BATCH_MAX => (0..count).map(|_| r.zigzag(what)).collect(),
            _ => Err(r.error("number of leases")),
        }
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
        let left_ms = vec![(LeaseId(-1), 0), (LeaseId(7), u64::MAX)];
        let times = LeaseTimes { term: Term(4), applied: LogIndex(900), left_ms };
        for message in replies.into_iter().chain([
            LeaseMessage::Times { group, times },
            LeaseMessage::Renew { group, id, leases: [LeaseId(-1), LeaseId(7)].into() },
            LeaseMessage::Request { group, id, lease: LeaseId(i64::MIN), renew: true },
        ]) {
            let bytes = message.encode();
            assert!((0..bytes.len()).all(|end| LeaseMessage::decode(&bytes.slice(..end)).is_err()));
            assert_eq!(LeaseMessage::decode(&bytes), Ok(message));
        }
    }
}
