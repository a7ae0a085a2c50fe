//! The member list request. It is the only request answered without a handshake, because only
//! members can pass the handshake, and the caller is about to become one.
//!
//! ```text
//!   joining member (no data yet)            any member
//!   dial ------------ Question ------------> peer port
//!        <------------ Roster -------------- its applied membership; then it closes
//! ```
//!
//! The request is a few bytes, and is answered once per connection. A reply larger than
//! `PEER_ROSTER_BYTES_MAX` is neither sent nor read, and any reply is either decoded completely or
//! rejected. The caller decides what to do with it.

use super::dial::{DIAL_TIMEOUT, HANDSHAKE_TIMEOUT};
use super::frame::{Greeting, decode_greeting};
use super::handshake::PROTOCOL_VERSION;
use super::wire::{FrameReader, StreamError, greeting_bytes, write};
use crate::codec::member::{decode_member, encode_member};
use crate::codec::varint::{put_bytes, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::io::{Io, until};
use crate::types::{ClusterId, Member, limits};
use bytes::{BufMut, BytesMut};

/// One member's description of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// The cluster version, which a joining member must support.
    pub protocol_version: u32,
    /// The release of the member that replied.
    pub server_version: String,
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The members, without their secret data directory IDs (incarnations). Empty if the replying
    /// member does not know the membership yet.
    pub members: Vec<Member>,
}

/// Appends a roster: `protocol version u32 | server version | cluster u64 | count | members`.
pub fn encode_roster(roster: &Roster, out: &mut BytesMut) {
    let Roster { protocol_version, server_version, cluster, members } = roster;
    out.put_u32_le(*protocol_version);
    put_bytes(out, server_version.as_bytes());
    out.put_u64_le(cluster.0);
    put_varint(out, members.len() as u64);
    for member in members {
        encode_member(member, out);
    }
}

/// Decodes what `encode_roster` wrote.
pub fn decode_roster(r: &mut Reader<'_>) -> Result<Roster, DecodeError> {
    Ok(Roster {
        protocol_version: r.u32_le("protocol version")?,
        server_version: r.string("server version")?,
        cluster: ClusterId(r.u64_le("cluster id")?),
        members: r.list(MEMBER_BYTES_MIN, "members", decode_member)?,
    })
}

/// Minimum size of an encoded member: an ID, an empty name, two empty lists and two flags.
const MEMBER_BYTES_MIN: usize = 13;

/// Requests the member list from the member at `addr` (`host:port`).
pub async fn ask(io: &Io, addr: &str) -> Result<Roster, StreamError> {
    let clock = &*io.clock;
    let dialed = until(clock, clock.now() + DIAL_TIMEOUT, io.net.dial(addr.to_string())).await;
    let mut connection = dialed.ok_or(StreamError::Silent)??;
    let question = greeting_bytes(&Greeting::Question { protocol_version: PROTOCOL_VERSION });
    write(&mut *connection.writer, question, clock, HANDSHAKE_TIMEOUT).await?;
    let mut reader = FrameReader::new(connection.reader);
    // Use one deadline for the whole reply, so that a trickle of bytes cannot extend it.
    let answer = reader.next(limits::PEER_ROSTER_BYTES_MAX, clock, HANDSHAKE_TIMEOUT);
    let payload = until(clock, clock.now() + HANDSHAKE_TIMEOUT, answer).await;
    match decode_greeting(&payload.ok_or(StreamError::Silent)??)? {
        Greeting::Roster(roster) => Ok(roster),
        _ => Err(StreamError::Ended("unexpected reply to the request for the member list")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::arbitrary;
    use bytes::Bytes;
    use proptest::prelude::*;

    fn roster() -> impl Strategy<Value = Roster> {
        let members = prop::collection::vec(arbitrary::member(), 0..4);
        (any::<u32>(), ".{0,9}", any::<u64>(), members).prop_map(
            |(protocol_version, server_version, cluster, members)| Roster {
                protocol_version,
                server_version,
                cluster: ClusterId(cluster),
                members,
            },
        )
    }

    proptest! {
        #[test]
        fn what_is_answered_is_what_arrives(roster in roster()) {
            let mut bytes = BytesMut::new();
            encode_roster(&roster, &mut bytes);
            let bytes = bytes.freeze();
            let mut r = Reader::new(&bytes);
            prop_assert_eq!(decode_roster(&mut r), Ok(roster));
            prop_assert_eq!(r.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_are_an_answer_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_roster(&mut Reader::new(&Bytes::from(bytes)));
        }
    }

    #[test]
    fn the_smallest_row_is_as_small_as_it_says() {
        let mut bytes = BytesMut::new();
        encode_member(&Member::default(), &mut bytes);
        assert_eq!(bytes.len(), MEMBER_BYTES_MIN);
    }
}
