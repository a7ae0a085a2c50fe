//! The messages between two nodes, and their encoding. The Raft messages of all groups from one
//! iteration of the core share a frame, and every other message has its own.
//!
//! A frame's payload is one `NodeMessage`: a tag byte, and then the fields in `codec`'s encoding of
//! integers (LEB128), byte strings (length, bytes) and Raft messages. The transport adds the length
//! and checksum (`codec::frame`). The decoder allocates only in proportion to the frame's size.
//!
//! To add a message, add a variant to `NodeMessage` and a row to the table below it.

use crate::codec::encoding::{
    Boxed, Byte, ByteString, Cursor, Encoding, Fixed32, Fixed64, Flag, List, Nested, Varint,
};
use crate::codec::table::{Versioned, wire_table};
use crate::codec::{DecodeError, Reader};
use crate::repair::RepairMessage;
use crate::types::health::Unserved;
use crate::types::version::ClusterVersion;
use crate::types::{Error, GroupId, LogIndex, Message, NodeId, RequestId, Term};
use bytes::{BufMut, Bytes, BytesMut};
#[cfg(test)]
use proptest::prelude::{BoxedStrategy, Strategy};

/// A group, and the hashes of the sender's replica.
pub type HashReport = (GroupId, Vec<(LogIndex, u64)>);

/// The tags (first bytes) that are reserved for messages of the state machine's extension.
pub const EXTENSION_TAGS: [u8; 3] = [5, 6, 23];

/// The payload of one frame between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeMessage {
    /// A message between the state machine's extensions on two members. Its first byte is one of
    /// `EXTENSION_TAGS`.
    Extension(Bytes),
    /// The Raft messages that one iteration of the sender's core produced for the receiver. They
    /// may belong to many groups.
    Raft(Vec<Message>),
    /// Requests the next chunk of a Raft snapshot.
    SnapshotFetch(SnapshotFetch),
    /// The reply to `SnapshotFetch`.
    SnapshotChunk(SnapshotChunk),
    /// The reply to `SnapshotFetch` if the sender does not have the snapshot, or no longer has it.
    SnapshotGone {
        /// The group from the request.
        group: GroupId,
        /// The ID of the pinned snapshot, copied from the request.
        id: u64,
        /// The snapshot's log index, copied from the request.
        meta_index: LogIndex,
    },
    /// Forwards a membership change from a follower to the leader.
    MembershipRequest {
        /// The request that waits for the change.
        id: RequestId,
        /// The change, as encoded by `cluster::membership`.
        change: Bytes,
    },
    /// Reports a replica's rolling state hashes to the group's leader, which compares them.
    StateHashes {
        /// The group whose state was hashed.
        group: GroupId,
        /// Hashes at sampled indexes in ascending order, ending with the replica's latest.
        hashes: Vec<(LogIndex, u64)>,
    },
    /// The `StateHashes` of one tick, for all the groups that the receiver leads.
    HashReports(Vec<HashReport>),
    /// The reply to `MembershipRequest` if the leader's checks refused the change. An accepted change
    /// is answered when its entry is applied.
    MembershipRefused {
        /// The ID of the refused request.
        id: RequestId,
        /// Why the change was refused.
        error: Error,
    },
    /// A per-node heartbeat that replaces the Raft heartbeats of all quiesced groups.
    NodeHeartbeat(NodeHeartbeat),
    /// Reports how far the sender has got in an upgrade of the cluster version.
    VersionReport(VersionReport),
    /// Asks the receiver to prepare its data directory for `version`. The receiver then cannot be
    /// rolled back to a release that lacks that version (`core::upgrade`).
    PrepareVersion {
        /// The cluster version to prepare for.
        version: ClusterVersion,
        /// True if the root leader is finalizing the upgrade automatically, and false if an
        /// operator requested it.
        is_automatic: bool,
    },
    /// Asks for or supplies a good copy of damaged data.
    Repair(Box<RepairMessage>),
    /// From a leader to a voter that is behind: the group cannot commit until it catches up.
    Needed {
        /// The group.
        group: GroupId,
    },
    /// Says how willing the sender is to lead.
    Candidacy(Candidacy),
    /// A `MembershipRequest` or `MembershipRefused` that counts only in this term of the root group.
    InTerm { term: Term, message: Box<NodeMessage> },
    /// From a leader to the group's other replicas: an operator has asked that `member` lead.
    LeaderChosen { group: GroupId, member: NodeId },
    /// A forwarded proposal that a broken connection may have lost. It counts only in the term `stamp`,
    /// and only if it has not arrived before.
    ResentProposal { group: GroupId, stamp: Term, data: Bytes },
    /// The same for a `MembershipRequest`.
    ResentChange { id: RequestId, stamp: Term, change: Bytes },
    /// Says how long the sender has recently had to wait. Each member sends it on every tick.
    Health(Box<HealthReport>),
    /// From a group's leader to the root group's: `member`'s replica differs from the others. It is
    /// repeated for as long as that holds.
    ReplicaDiffers { member: NodeId },
    /// Precedes each `Health` message of a member that falls short in something.
    Shortfall(Box<Shortfall>),
}

// Tags are never reused, and 5, 6 and 23 are `EXTENSION_TAGS`.
wire_table! {
    enum NodeMessage {
        1 => Raft(messages: List<Nested, 8>), since ClusterVersion::V1;
        2 => SnapshotFetch(fetch: Nested), since ClusterVersion::V1;
        3 => SnapshotChunk(chunk: Nested), since ClusterVersion::V1;
        4 => SnapshotGone { group: Varint, id: Varint, meta_index: Varint },
            since ClusterVersion::V1;
        7 => MembershipRequest { id: Nested, change: ByteString }, since ClusterVersion::V1;
        8 => MembershipRefused { id: Nested, error: RefusalCode }, since ClusterVersion::V1;
        9 => StateHashes { group: Varint, hashes: List<(Varint, Fixed64), 9> },
            since ClusterVersion::V1;
        10 => NodeHeartbeat(heartbeat: Nested), since ClusterVersion::V1;
        11 => VersionReport(report: Nested), since ClusterVersion::V2;
        12 => PrepareVersion { version: Fixed32, is_automatic: Flag }, since ClusterVersion::V2;
        13 => Repair(message: Boxed<Nested>), since message.since();
        14 => Needed { group: Varint }, since ClusterVersion::V3;
        15 => Candidacy(candidacy: Nested), since ClusterVersion::V4;
        16 => InTerm { term: Varint, message: Boxed<MembershipMessage> }, since ClusterVersion::V4;
        17 => LeaderChosen { group: Varint, member: Varint }, since ClusterVersion::V5;
        18 => ResentProposal { group: Varint, stamp: Varint, data: ByteString },
            since ClusterVersion::V5;
        19 => ResentChange { id: Nested, stamp: Varint, change: ByteString },
            since ClusterVersion::V5;
        20 => Health(report: Boxed<Nested>), since ClusterVersion::V5;
        21 => ReplicaDiffers { member: Varint }, since ClusterVersion::V5;
        22 => Shortfall(shortfall: Boxed<Nested>), since ClusterVersion::V6;
        24 => HashReports(reports: List<(Varint, List<(Varint, Fixed64), 9>), 2>),
            since ClusterVersion::V6;
        verbatim Extension, since ClusterVersion::V1;
    }
}

/// How willing a process is to lead (`core::leadership`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidacy {
    /// The sender's `CoreConfig::origin`.
    pub process: u64,
    pub priority: u8,
    pub is_stopping: bool,
}

wire_table! {
    struct Candidacy { process: Fixed64, priority: Byte, is_stopping: Flag }
}

/// The recent waits for one resource (`core::health`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    /// The longest wait that has recurred, and still does.
    pub repeated_ms: u64,
    pub worst_ms: u64,
}

wire_table! {
    struct Delays { repeated_ms: Varint, worst_ms: Varint }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// The sender's clock. Only the difference between two reports means anything.
    pub sent_ms: u64,
    /// The `sent_ms` of the receiver's latest report, plus the time since that arrived. Zero if none has.
    pub echo_ms: u64,
    pub cpu: Delays,
    pub store: Delays,
    pub wal: Delays,
    /// The delays of the receiver's reports, as the sender has seen them.
    pub inbound: Delays,
    /// The sender's links to all other members, each in its worse direction.
    pub links: Vec<(NodeId, Delays)>,
    /// The members whose votes would reach the sender too late.
    pub distant: Vec<NodeId>,
    pub is_impaired: bool,
}

wire_table! {
    struct HealthReport {
        sent_ms: Varint,
        echo_ms: Varint,
        cpu: Nested,
        store: Nested,
        wal: Nested,
        inbound: Nested,
        links: List<(Varint, Nested), 3>,
        distant: List<Varint, 1>,
        is_impaired: Flag,
    }
}

/// Which clients a member cannot serve, and whether it fails to count towards the quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortfall {
    pub unserved: Unserved,
    pub is_unsynced: bool,
}

wire_table! {
    struct Shortfall { unserved: Nested, is_unsynced: Flag }
}

wire_table! {
    struct Unserved { all: Flag, groups: List<Varint, 1> }
}

/// How far the sender has got in an upgrade of the cluster version. It is sent until the upgrade is
/// finalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionReport {
    /// The cluster version that the sender has prepared for: a binary must support it to open the
    /// sender's data directory.
    pub prepared: ClusterVersion,
    /// Whether the sender forbids finalizing the upgrade automatically (`UpgradeConfig::hold`).
    pub hold: bool,
}

wire_table! {
    struct VersionReport { prepared: Fixed32, hold: Flag }
}

/// The node heartbeat, which replaces the Raft heartbeats of all quiesced groups
/// (`core::quiescence`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHeartbeat {
    /// Groups that the sender leads and is now quiescing, each with the sender's term and last
    /// index.
    pub quiesced: Vec<(GroupId, Term, LogIndex)>,
    /// The groups whose leader the sender reports as missing. Either its replica is awake and hears
    /// from no leader, or it has just stopped being the leader itself.
    pub missed: Vec<GroupId>,
}

wire_table! {
    struct NodeHeartbeat { quiesced: List<(Varint, Varint, Varint), 3>, missed: List<Varint, 1> }
}

/// A request for the next chunk of a Raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotFetch {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// The ID of the pinned snapshot to read from (`Pin::id`), so that chunks of two snapshots
    /// never mix. It is 0 in the first request, and the first chunk supplies it for the later ones.
    pub id: u64,
    /// The snapshot's log index.
    pub meta_index: LogIndex,
    /// Tree kind and key of the item after which to continue. `None` starts at the beginning.
    pub cursor: Option<(u8, Bytes)>,
}

wire_table! {
    struct SnapshotFetch { group: Varint, id: Varint, meta_index: Varint, cursor: Cursor }
}

/// One chunk of a Raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// The ID of the sender's pinned snapshot (`Pin::id`) that the chunk was read from.
    pub id: u64,
    /// The snapshot's log index.
    pub meta_index: LogIndex,
    /// The position after which `items` begin, copied from `SnapshotFetch::cursor`. The receiver
    /// uses it to recognize a late reply to an earlier request.
    pub after: Option<(u8, Bytes)>,
    /// Up to about `SNAPSHOT_CHUNK_BYTES` of items, in ascending order of (kind, key).
    pub items: Vec<SnapshotItem>,
    /// Whether this is the snapshot's last chunk.
    pub last: bool,
    /// The checksum of `items` (`snapshots::checksum`), computed where they were read from the
    /// store.
    pub crc: u32,
}

wire_table! {
    struct SnapshotChunk {
        group: Varint,
        id: Varint,
        meta_index: Varint,
        after: Cursor,
        items: List<Nested, 4>,
        last: Flag,
        crc: Fixed32,
    }
}

/// One key-value pair from one of a group's trees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotItem {
    /// Identifies which of the group's trees the pair belongs to (`TreeKind`).
    pub kind: u8,
    /// The pair's key.
    pub key: Bytes,
    /// The pair's value.
    pub value: Bytes,
    /// The `live` flag that the state machine stored with the pair (see `Tree::put`). The B+tree
    /// counts the live pairs in each subtree.
    pub live: bool,
}

wire_table! {
    struct SnapshotItem { kind: Byte, live: Flag, key: ByteString, value: ByteString }
}

impl SnapshotItem {
    /// Returns the bytes that the item counts for in a chunk's size limit.
    pub fn cost(&self) -> usize {
        self.key.len() + self.value.len() + 16
    }
}

impl NodeMessage {
    /// Returns the lowest cluster version whose members can decode this message.
    pub fn min_version(&self) -> ClusterVersion {
        self.since()
    }

    /// Appends the payload of one frame.
    pub fn encode(&self, out: &mut BytesMut) {
        Nested::put(self, out);
    }

    /// Decodes the complete payload of one frame.
    pub fn decode(payload: &Bytes) -> Result<NodeMessage, DecodeError> {
        if payload.first().is_some_and(|tag| EXTENSION_TAGS.contains(tag)) {
            return Ok(NodeMessage::Extension(payload.clone()));
        }

        let mut reader = Reader::new(payload);
        let message = Nested::read(&mut reader, "node message")?;
        reader.finish()?;
        Ok(message)
    }
}

/// The encoding of the message inside `NodeMessage::InTerm`.
struct MembershipMessage;

impl Encoding<NodeMessage> for MembershipMessage {
    fn put(message: &NodeMessage, out: &mut BytesMut) {
        Nested::put(message, out);
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<NodeMessage, DecodeError> {
        // Check the tag before decoding, or nested `InTerm` messages could overflow the stack.
        match r.clone().u8(what)? {
            7 | 8 => Nested::read(r, what),
            _ => Err(r.error("tag of a membership message")),
        }
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<NodeMessage> {
        let request = (Nested::arbitrary(), ByteString::arbitrary())
            .prop_map(|(id, change)| NodeMessage::MembershipRequest { id, change });
        let refusal = (Nested::arbitrary(), RefusalCode::arbitrary())
            .prop_map(|(id, error)| NodeMessage::MembershipRefused { id, error });
        proptest::prop_oneof![request, refusal].boxed()
    }
}

/// The errors with which a leader refuses a membership change. An error is encoded as its index in
/// this array, so add new ones only at the end.
pub const REFUSALS: [Error; 14] = [
    Error::Unhealthy,
    Error::NotLeader,
    Error::MemberNotFound,
    Error::MemberIdExists,
    Error::PeerUrlExists,
    Error::BadMemberUrls,
    Error::NotEnoughStarted,
    Error::NotLearner,
    Error::LearnerNotReady,
    Error::TooManyLearners,
    Error::TooManyRequests,
    Error::Stopped,
    Error::Timeout,
    Error::NotSupportedForLearner,
];

/// The encoding of an error as its index in `REFUSALS`. An error or an index that is not in that
/// array becomes `Error::Unhealthy`.
struct RefusalCode;

impl Encoding<Error> for RefusalCode {
    fn put(error: &Error, out: &mut BytesMut) {
        let code = REFUSALS.iter().position(|known| known == error).unwrap_or(0);
        out.put_u8(code as u8);
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Error, DecodeError> {
        let code = usize::from(r.u8(what)?);
        Ok(REFUSALS.get(code).cloned().unwrap_or(Error::Unhealthy))
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Error> {
        proptest::sample::select(REFUSALS.to_vec()).boxed()
    }
}

wire_table! {
    struct RequestId { origin: Fixed64, seq: Varint }
}

/// Writes a request ID.
pub fn put_request(out: &mut BytesMut, id: RequestId) {
    Nested::put(&id, out);
}

/// Reads a request ID.
pub fn read_request(r: &mut Reader<'_>) -> Result<RequestId, DecodeError> {
    Nested::read(r, "request ID")
}

pub(crate) fn read_item(r: &mut Reader<'_>) -> Result<SnapshotItem, DecodeError> {
    Nested::read(r, "snapshot item")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::arbitrary;
    use proptest::prelude::*;

    fn message() -> impl Strategy<Value = NodeMessage> {
        let extension = (proptest::sample::select(&EXTENSION_TAGS[..]), arbitrary::bytes())
            .prop_map(|(tag, body)| NodeMessage::Extension([&[tag], &body[..]].concat().into()));
        prop_oneof![1 => extension, 15 => <Nested as Encoding<NodeMessage>>::arbitrary()]
    }

    #[test]
    fn only_membership_messages_can_be_bound_to_a_term() {
        let in_term = |message| NodeMessage::InTerm { term: Term(1), message: Box::new(message) };
        let id = RequestId { origin: 1, seq: 2 };
        let request = NodeMessage::MembershipRequest { id, change: Bytes::new() };

        for inner in [NodeMessage::Needed { group: GroupId(1) }, in_term(request)] {
            let mut out = BytesMut::new();
            in_term(inner).encode(&mut out);
            assert!(NodeMessage::decode(&out.freeze()).is_err());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]

        #[test]
        fn what_is_sent_is_what_arrives(message in message()) {
            let mut out = BytesMut::new();
            message.encode(&mut out);
            prop_assert_eq!(NodeMessage::decode(&out.freeze()).unwrap(), message);
        }

        #[test]
        fn rubbish_is_refused_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = NodeMessage::decode(&bytes.into());
        }
    }
}
