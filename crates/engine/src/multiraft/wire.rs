//! The messages between two nodes, and their encoding. The Raft messages of all groups from one
//! iteration of the core share a frame, and every other message has its own.
//!
//! A frame's payload is one `NodeMessage`: a tag byte, and then the fields in `codec`'s encoding of
//! integers (LEB128), byte strings (length, bytes) and Raft messages. The transport adds the length
//! and checksum (`codec::frame`). The decoder allocates only in proportion to the frame's size.

use crate::codec::raft::{decode_message, encode_message};
use crate::codec::varint::{put_bool, put_bytes, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::repair::RepairMessage;
use crate::types::version::ClusterVersion;
use crate::types::{Error, GroupId, LogIndex, Message, RequestId, Term};
use bytes::{BufMut, Bytes, BytesMut};

/// The tags (first bytes) that are reserved for messages of the state machine's extension.
pub const EXTENSION_TAGS: [u8; 2] = [5, 6];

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
    #[doc(hidden)]
    Needed {
        /// The group.
        group: GroupId,
    },
    /// Says how willing the sender is to lead.
    #[doc(hidden)]
    Candidacy(Candidacy),
    /// A `MembershipRequest` or `MembershipRefused` that counts only in this term of the root group.
    #[doc(hidden)]
    InTerm { term: Term, message: Box<NodeMessage> },
}

/// How willing a process is to lead (`core::leadership`).
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidacy {
    /// The sender's `CoreConfig::origin`.
    pub process: u64,
    pub priority: u8,
    pub is_stopping: bool,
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

impl SnapshotItem {
    /// Returns the bytes that the item counts for in a chunk's size limit.
    pub fn cost(&self) -> usize {
        self.key.len() + self.value.len() + 16
    }
}

impl NodeMessage {
    /// Returns the lowest cluster version whose members can decode this message. The match has no
    /// wildcard, so that every new message must declare its version.
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            NodeMessage::Raft(_)
            | NodeMessage::SnapshotFetch(_)
            | NodeMessage::SnapshotChunk(_)
            | NodeMessage::SnapshotGone { .. }
            | NodeMessage::Extension(_)
            | NodeMessage::MembershipRequest { .. }
            | NodeMessage::StateHashes { .. }
            | NodeMessage::MembershipRefused { .. }
            | NodeMessage::NodeHeartbeat(_) => ClusterVersion::V1,
            NodeMessage::VersionReport(_) | NodeMessage::PrepareVersion { .. } => {
                ClusterVersion::V2
            }
            NodeMessage::Repair(message) => message.min_version(),
            NodeMessage::Needed { .. } => ClusterVersion::V3,
            NodeMessage::Candidacy(_) | NodeMessage::InTerm { .. } => ClusterVersion::V4,
        }
    }

    /// Appends the payload of one frame.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            NodeMessage::Raft(messages) => {
                out.put_u8(1);
                put_varint(out, messages.len() as u64);
                for message in messages {
                    encode_message(message, out);
                }
            }
            NodeMessage::SnapshotFetch(fetch) => {
                out.put_u8(2);
                put_varint(out, fetch.group.0);
                put_varint(out, fetch.id);
                put_varint(out, fetch.meta_index.0);
                put_cursor(out, fetch.cursor.as_ref());
            }
            NodeMessage::SnapshotChunk(chunk) => {
                out.put_u8(3);
                put_varint(out, chunk.group.0);
                put_varint(out, chunk.id);
                put_varint(out, chunk.meta_index.0);
                put_cursor(out, chunk.after.as_ref());
                put_varint(out, chunk.items.len() as u64);
                for item in &chunk.items {
                    out.put_u8(item.kind);
                    put_bool(out, item.live);
                    put_bytes(out, &item.key);
                    put_bytes(out, &item.value);
                }
                put_bool(out, chunk.last);
                out.put_u32_le(chunk.crc);
            }
            NodeMessage::SnapshotGone { group, id, meta_index } => {
                out.put_u8(4);
                put_varint(out, group.0);
                put_varint(out, *id);
                put_varint(out, meta_index.0);
            }
            NodeMessage::Extension(bytes) => out.put_slice(bytes),
            NodeMessage::MembershipRequest { id, change } => {
                out.put_u8(7);
                put_request(out, *id);
                put_bytes(out, change);
            }
            NodeMessage::MembershipRefused { id, error } => {
                out.put_u8(8);
                put_request(out, *id);
                out.put_u8(refusal_code(error));
            }
            NodeMessage::NodeHeartbeat(NodeHeartbeat { quiesced, missed }) => {
                out.put_u8(10);
                put_varint(out, quiesced.len() as u64);
                for (group, term, index) in quiesced {
                    [group.0, term.0, index.0].into_iter().for_each(|n| put_varint(out, n));
                }
                put_varint(out, missed.len() as u64);
                missed.iter().for_each(|group| put_varint(out, group.0));
            }
            NodeMessage::StateHashes { group, hashes } => {
                out.put_u8(9);
                put_varint(out, group.0);
                put_varint(out, hashes.len() as u64);
                for (index, hash) in hashes {
                    put_varint(out, index.0);
                    out.put_u64_le(*hash);
                }
            }
            NodeMessage::VersionReport(VersionReport { prepared, hold }) => {
                out.put_u8(11);
                out.put_u32_le(prepared.0);
                put_bool(out, *hold);
            }
            NodeMessage::Needed { group } => {
                out.put_u8(14);
                put_varint(out, group.0);
            }
            NodeMessage::PrepareVersion { version, is_automatic } => {
                out.put_u8(12);
                out.put_u32_le(version.0);
                put_bool(out, *is_automatic);
            }
            NodeMessage::Candidacy(Candidacy { process, priority, is_stopping }) => {
                out.put_u8(15);
                out.put_u64_le(*process);
                out.put_u8(*priority);
                put_bool(out, *is_stopping);
            }
            NodeMessage::InTerm { term, message } => {
                out.put_u8(16);
                put_varint(out, term.0);
                message.encode(out);
            }
            NodeMessage::Repair(message) => {
                out.put_u8(13);
                message.encode(out);
            }
        }
    }

    /// Decodes the complete payload of one frame.
    pub fn decode(payload: &Bytes) -> Result<NodeMessage, DecodeError> {
        if payload.first().is_some_and(|tag| EXTENSION_TAGS.contains(tag)) {
            return Ok(NodeMessage::Extension(payload.clone()));
        }
        let mut reader = Reader::new(payload);
        let message = NodeMessage::read(reader.u8("kind of node message")?, &mut reader)?;
        reader.finish()?;
        Ok(message)
    }

    fn read(tag: u8, r: &mut Reader<'_>) -> Result<NodeMessage, DecodeError> {
        Ok(match tag {
            1 => NodeMessage::Raft(r.list(8, "raft messages", decode_message)?),
            2 => NodeMessage::SnapshotFetch(SnapshotFetch {
                group: GroupId(r.varint("group")?),
                id: r.varint("snapshot id")?,
                meta_index: LogIndex(r.varint("snapshot index")?),
                cursor: read_cursor(r)?,
            }),
            3 => NodeMessage::SnapshotChunk(SnapshotChunk {
                group: GroupId(r.varint("group")?),
                id: r.varint("snapshot id")?,
                meta_index: LogIndex(r.varint("snapshot index")?),
                after: read_cursor(r)?,
                items: r.list(4, "snapshot items", read_item)?,
                last: r.bool("last chunk")?,
                crc: r.u32_le("chunk checksum")?,
            }),
            4 => NodeMessage::SnapshotGone {
                group: GroupId(r.varint("group")?),
                id: r.varint("snapshot id")?,
                meta_index: LogIndex(r.varint("snapshot index")?),
            },
            7 => NodeMessage::MembershipRequest {
                id: read_request(r)?,
                change: r.bytes("membership change")?,
            },
            8 => {
                let id = read_request(r)?;
                let code = r.u8("refusal")?;
                let error = REFUSALS.get(usize::from(code)).cloned();
                NodeMessage::MembershipRefused { id, error: error.unwrap_or(Error::Unhealthy) }
            }
            9 => NodeMessage::StateHashes {
                group: GroupId(r.varint("group")?),
                hashes: r.list(9, "state hashes", |r| {
                    Ok((LogIndex(r.varint("index")?), r.u64_le("state hash")?))
                })?,
            },
            10 => NodeMessage::NodeHeartbeat(NodeHeartbeat {
                quiesced: r.list(3, "quiesced groups", |r| {
                    let (group, term) = (GroupId(r.varint("group")?), Term(r.varint("term")?));
                    Ok((group, term, LogIndex(r.varint("index")?)))
                })?,
                missed: r
                    .list(1, "groups without a leader", |r| Ok(GroupId(r.varint("group")?)))?,
            }),
            11 => NodeMessage::VersionReport(VersionReport {
                prepared: ClusterVersion(r.u32_le("prepared version")?),
                hold: r.bool("hold flag")?,
            }),
            12 => NodeMessage::PrepareVersion {
                version: ClusterVersion(r.u32_le("cluster version")?),
                is_automatic: r.bool("automatic flag")?,
            },
            13 => NodeMessage::Repair(Box::new(RepairMessage::read(r)?)),
            14 => NodeMessage::Needed { group: GroupId(r.varint("group")?) },
            15 => NodeMessage::Candidacy(Candidacy {
                process: r.u64_le("process")?,
                priority: r.u8("priority")?,
                is_stopping: r.bool("stopping flag")?,
            }),
            16 => match (Term(r.varint("term")?), r.u8("kind of stamped message")?) {
                (term, tag @ (7 | 8)) => {
                    NodeMessage::InTerm { term, message: Box::new(NodeMessage::read(tag, r)?) }
                }
                _ => return Err(r.error("kind of stamped message")),
            },
            _ => return Err(r.error("kind of node message")),
        })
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

fn refusal_code(error: &Error) -> u8 {
    REFUSALS.iter().position(|known| known == error).unwrap_or(0) as u8
}

/// Writes a request ID.
pub fn put_request(out: &mut BytesMut, id: RequestId) {
    out.put_u64_le(id.origin);
    put_varint(out, id.seq);
}

/// Reads a request ID.
pub fn read_request(r: &mut Reader<'_>) -> Result<RequestId, DecodeError> {
    Ok(RequestId { origin: r.u64_le("request origin")?, seq: r.varint("request number")? })
}

fn put_cursor(out: &mut BytesMut, cursor: Option<&(u8, Bytes)>) {
    put_bool(out, cursor.is_some());
    if let Some((kind, key)) = cursor {
        out.put_u8(*kind);
        put_bytes(out, key);
    }
}

fn read_cursor(r: &mut Reader<'_>) -> Result<Option<(u8, Bytes)>, DecodeError> {
    r.option("cursor", |r| Ok((r.u8("cursor kind")?, r.bytes("cursor key")?)))
}

pub(crate) fn read_item(r: &mut Reader<'_>) -> Result<SnapshotItem, DecodeError> {
    Ok(SnapshotItem {
        kind: r.u8("item kind")?,
        live: r.bool("item live")?,
        key: r.bytes("item key")?,
        value: r.bytes("item value")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::arbitrary;
    use proptest::prelude::*;

    fn cursor() -> impl Strategy<Value = Option<(u8, Bytes)>> {
        proptest::option::of((any::<u8>(), arbitrary::bytes()))
    }

    fn request() -> impl Strategy<Value = RequestId> {
        (any::<u64>(), any::<u64>()).prop_map(|(origin, seq)| RequestId { origin, seq })
    }

    fn message() -> impl Strategy<Value = NodeMessage> {
        let item = (any::<u8>(), arbitrary::bytes(), arbitrary::bytes(), any::<bool>())
            .prop_map(|(kind, key, value, live)| SnapshotItem { kind, key, value, live });
        let items = proptest::collection::vec(item, 0..4);

        prop_oneof![
            proptest::collection::vec(arbitrary::message(), 0..4).prop_map(NodeMessage::Raft),
            (any::<u64>(), any::<u64>(), any::<u64>(), cursor()).prop_map(|(g, id, i, cursor)| {
                let (group, meta_index) = (GroupId(g), LogIndex(i));
                NodeMessage::SnapshotFetch(SnapshotFetch { group, id, meta_index, cursor })
            }),
            (any::<u64>(), any::<u64>(), cursor(), items, any::<bool>(), any::<u32>()).prop_map(
                |(id, i, after, items, last, crc)| {
                    let (group, meta_index) = (GroupId(1), LogIndex(i));
                    NodeMessage::SnapshotChunk(SnapshotChunk {
                        group,
                        id,
                        meta_index,
                        after,
                        items,
                        last,
                        crc,
                    })
                }
            ),
            any::<(u64, u64, u64)>().prop_map(|(group, id, index)| {
                NodeMessage::SnapshotGone { group: GroupId(group), id, meta_index: LogIndex(index) }
            }),
            (proptest::sample::select(&EXTENSION_TAGS[..]), arbitrary::bytes()).prop_map(
                |(tag, body)| NodeMessage::Extension([&[tag], &body[..]].concat().into())
            ),
            (request(), arbitrary::bytes())
                .prop_map(|(id, change)| NodeMessage::MembershipRequest { id, change }),
            any::<(u64, u64, u64)>().prop_map(|(a, b, c)| {
                let quiesced = vec![(GroupId(a), Term(b), LogIndex(c))];
                NodeMessage::NodeHeartbeat(NodeHeartbeat {
                    quiesced,
                    missed: vec![GroupId(b), GroupId(c)],
                })
            }),
            any::<(u32, bool)>().prop_map(|(prepared, hold)| {
                NodeMessage::VersionReport(VersionReport {
                    prepared: ClusterVersion(prepared),
                    hold,
                })
            }),
            any::<(u32, bool)>().prop_map(|(version, is_automatic)| {
                NodeMessage::PrepareVersion { version: ClusterVersion(version), is_automatic }
            }),
            (request(), 0..REFUSALS.len()).prop_map(|(id, at)| {
                NodeMessage::MembershipRefused { id, error: REFUSALS[at].clone() }
            }),
            proptest::collection::vec(any::<(u64, u64)>(), 0..4).prop_map(|pairs| {
                let hashes =
                    pairs.into_iter().map(|(index, hash)| (LogIndex(index), hash)).collect();
                NodeMessage::StateHashes { group: GroupId(3), hashes }
            }),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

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
