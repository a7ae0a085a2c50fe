//! The payload of a frame between two members. `codec::frame` adds the length and checksum.
//!
//! A payload is `tag | contents`. The contents are Raft messages up to the end of the frame, an
//! opaque non-Raft message, or the timestamps of a ping or pong. Messages of all groups share a
//! frame, so that a thousand idle groups cost one packet.

use super::handshake::{Hello, HelloReply};
use crate::codec::encoding::{Encoding, Fixed32, Fixed64, List, Nested, Text, Varint};
use crate::codec::raft::{MESSAGE_BYTES_MIN, decode_message, encode_message};
use crate::codec::table::{Versioned, wire_table};
use crate::codec::{DecodeError, Reader};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, Member, Message, MessageBody};
use bytes::{BufMut, Bytes, BytesMut};
#[cfg(test)]
use proptest::prelude::{BoxedStrategy, Strategy};

/// A frame on a stream that has completed the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerFrame {
    /// Raft messages of any groups, in order.
    Raft(Vec<Message>),
    /// An encoded message between members that is not a Raft message. The transport does not
    /// interpret it.
    Node(Bytes),
    /// A ping, with the sender's monotonic time for the pong to echo. Pings are internal to the
    /// transport.
    Ping(u64),
    /// The reply to a ping.
    Pong {
        /// The timestamp from the ping.
        at: u64,
        /// The replying member's wall clock (`Clock::wall_ms`).
        wall_ms: u64,
    },
    /// Asks the stream's dialer to open another connection, and to present this random token on it.
    DialBack(u64),
}

wire_table! {
    enum PeerFrame {
        1 => Raft(messages: MessagesToEnd), since ClusterVersion::V1;
        2 => Node(message: BytesToEnd), since ClusterVersion::V1;
        3 => Ping(at: Varint), since ClusterVersion::V1;
        4 => Pong { at: Varint, wall_ms: Varint }, since ClusterVersion::V1;
        5 => DialBack(token: Fixed64), since ClusterVersion::V3;
    }
}

impl PeerFrame {
    /// Returns the cluster version that the receiver's release must support.
    pub fn min_version(&self) -> ClusterVersion {
        self.since()
    }
}

/// The encoding of Raft messages that fill the rest of the frame, without a count.
struct MessagesToEnd;

impl Encoding<Vec<Message>> for MessagesToEnd {
    fn put(messages: &Vec<Message>, out: &mut BytesMut) {
        for message in messages {
            encode_message(message, out);
        }
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Vec<Message>, DecodeError> {
        let mut messages = Vec::new();
        while r.remaining() >= MESSAGE_BYTES_MIN {
            messages.push(decode_message(r)?);
        }
        Ok(messages)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Vec<Message>> {
        proptest::collection::vec(crate::codec::arbitrary::message(), 0..5).boxed()
    }
}

/// The encoding of bytes that fill the rest of the frame, without a length.
struct BytesToEnd;

impl Encoding<Bytes> for BytesToEnd {
    fn put(bytes: &Bytes, out: &mut BytesMut) {
        out.put_slice(bytes);
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Bytes, DecodeError> {
        r.raw(r.remaining(), what)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Bytes> {
        crate::codec::arbitrary::bytes().boxed()
    }
}

/// A frame of the handshake or of a member list request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Greeting {
    /// The dialer's introduction. It is sent twice, the second time with proofs of identity.
    Hello(Hello),
    /// The acceptor's answer to the dialer's first hello. It asks the dialer to send the hello
    /// again, with proofs of identity.
    Again {
        /// The acceptor's nonce, which the proofs must cover.
        nonce: u64,
    },
    /// The acceptor's introduction and its verdict.
    Reply(HelloReply),
    /// A request for the member list, sent instead of a hello.
    Question {
        /// The newest cluster version that the sender supports.
        protocol_version: u32,
    },
    /// The member list, in reply to a `Question`.
    Roster(Roster),
    /// The token of a `PeerFrame::DialBack`. The receiver then acts as the connection's dialer.
    DialedBack(u64),
}

// These frames appear only at the start of a stream. Checking the tag is the first step in
// distinguishing a peer from other clients, such as a browser.
wire_table! {
    enum Greeting {
        0x51 => Hello(hello: Nested), since ClusterVersion::V1;
        0x52 => Reply(reply: Nested), since reply.verdict.since();
        0x53 => Question { protocol_version: Fixed32 }, since ClusterVersion::V1;
        0x54 => Roster(roster: Nested), since ClusterVersion::V1;
        0x55 => Again { nonce: Fixed64 }, since ClusterVersion::V1;
        0x56 => DialedBack(token: Fixed64), since ClusterVersion::V3;
    }
}

impl Greeting {
    /// Returns the cluster version that the receiver's release must support.
    pub fn min_version(&self) -> ClusterVersion {
        self.since()
    }
}

/// Appends the payload of a frame.
pub fn encode_peer_frame(frame: &PeerFrame, out: &mut BytesMut) {
    Nested::put(frame, out);
}

/// Decodes what `encode_peer_frame` wrote.
pub fn decode_peer_frame(payload: &Bytes) -> Result<PeerFrame, DecodeError> {
    let r = &mut Reader::new(payload);
    let frame = Nested::read(r, "frame")?;
    r.finish()?;
    Ok(frame)
}

/// Appends the payload of a greeting frame.
pub fn encode_greeting(greeting: &Greeting, out: &mut BytesMut) {
    Nested::put(greeting, out);
}

/// Decodes what `encode_greeting` wrote.
pub fn decode_greeting(payload: &Bytes) -> Result<Greeting, DecodeError> {
    let r = &mut Reader::new(payload);
    let greeting = Nested::read(r, "greeting")?;
    r.finish()?;
    Ok(greeting)
}

/// Returns whether a message is urgent, and may be sent ahead of the appends in the send queue.
/// Urgent messages are small, and delaying them would delay an election, a commit or a read.
///
/// Appends never overtake each other, even empty ones, because the follower would reject an append
/// that arrives before its predecessor. `Committed` does not overtake appends either, because the
/// follower would ignore a commit notice for an entry that it does not have yet.
pub fn is_urgent(message: &Message) -> bool {
    !matches!(
        message.body,
        MessageBody::Append { .. }
            | MessageBody::Committed { .. }
            | MessageBody::Propose { .. }
            | MessageBody::Snapshot { .. }
    )
}

/// Returns the approximate size of a message, for the byte limit of a queue.
pub fn message_cost(message: &Message) -> usize {
    const FIXED: usize = 64;
    FIXED
        + match &message.body {
            MessageBody::Append { entries, .. } => entries.iter().map(|e| e.cost()).sum(),
            MessageBody::Propose { data } => data.iter().map(|d| d.len() + 16).sum(),
            MessageBody::Snapshot { meta } => 8 * meta.conf.members().len(),
            _ => 0,
        }
}

/// One member's description of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// The current cluster version. A joining member's release must support it.
    pub protocol_version: u32,
    /// The release of the member that replied.
    pub server_version: String,
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The members, without their secret data directory IDs (incarnations). Empty if the replying
    /// member does not know the membership yet.
    pub members: Vec<Member>,
}

wire_table! {
    struct Roster {
        protocol_version: Fixed32,
        server_version: Text,
        cluster: Fixed64,
        members: List<Nested, MEMBER_BYTES_MIN>,
    }
}

/// Minimum size of an encoded member: an ID, an empty name, two empty lists and two flags.
const MEMBER_BYTES_MIN: usize = 13;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::member::encode_member;
    use bytes::Bytes;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn frames_round_trip(frame in <Nested as Encoding<PeerFrame>>::arbitrary()) {
            let mut bytes = BytesMut::new();
            encode_peer_frame(&frame, &mut bytes);
            prop_assert_eq!(decode_peer_frame(&bytes.freeze()), Ok(frame));
        }

        #[test]
        fn greetings_round_trip(greeting in <Nested as Encoding<Greeting>>::arbitrary()) {
            let mut bytes = BytesMut::new();
            encode_greeting(&greeting, &mut bytes);
            prop_assert_eq!(decode_greeting(&bytes.freeze()), Ok(greeting));
        }

        #[test]
        fn what_is_answered_is_what_arrives(roster in <Nested as Encoding<Roster>>::arbitrary()) {
            let mut bytes = BytesMut::new();
            Nested::put(&roster, &mut bytes);
            let bytes = bytes.freeze();
            let mut r = Reader::new(&bytes);
            prop_assert_eq!(Nested::read(&mut r, "roster"), Ok(roster));
            prop_assert_eq!(r.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_are_an_answer_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _: Result<Roster, _> = Nested::read(&mut Reader::new(&Bytes::from(bytes)), "roster");
        }
    }

    #[test]
    fn the_smallest_row_is_as_small_as_it_says() {
        let mut bytes = BytesMut::new();
        encode_member(&Member::default(), &mut bytes);
        assert_eq!(bytes.len(), MEMBER_BYTES_MIN);
    }
}
