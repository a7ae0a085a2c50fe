//! The messages with which members repair each other, and their encoding.

use crate::codec::raft::{decode_entry, decode_snapshot_meta, encode_entry, encode_snapshot_meta};
use crate::codec::varint::{put_bool, put_bytes, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::types::version::ClusterVersion;
use crate::types::{Entry, GroupId, LogIndex, NodeId, Term};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{LostLeaf, TreeKind};

/// A request for copies of consecutive damaged entries that have the same term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRequest {
    /// The group whose log is damaged.
    pub group: GroupId,
    /// Identifies the round of requests, so that a late reply to an earlier one is not counted.
    pub round: u64,
    /// Index of the first damaged entry.
    pub from: LogIndex,
    /// Index of the last damaged entry.
    pub to: LogIndex,
    /// The term of the entries.
    pub term: Term,
}

/// What a peer has of the first entry in an `EntryRequest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holding {
    /// The peer's log does not have the entry.
    Absent,
    /// The peer's copy of the entry is damaged too, and may never have been synced to disk.
    Unconfirmed,
    /// The peer's copy of the entry is damaged too, and is known to have been synced to disk.
    Damaged,
    /// The peer has already applied the entry at that index, and has trimmed it from its log.
    Trimmed,
    /// The peer has a good copy. The list holds the requested entry, possibly followed by later
    /// ones.
    Intact(Vec<Entry>),
}

/// The number of batches that a member's WAL is known to have synced. It is used to detect a member
/// that was started on an old copy of its data directory (`core/outdated.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalPosition {
    /// The member that owns the WAL.
    pub member: NodeId,
    /// The random ID of the process that counted the batches. A member gets a new ID at each start.
    pub origin: u64,
    /// Number of batches that the WAL had synced.
    pub batches: u64,
}

/// A pinned snapshot whose intact key ranges can be combined with those of other replicas.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeOffer {
    pub group: GroupId,
    pub meta: SnapshotMeta,
    /// The ID of the pinned snapshot.
    pub id: u64,
    /// A checksum of the state hash, the data format and the trees' sizes. Only offers with the same
    /// index and digest are combined.
    pub digest: u32,
}

/// A request for a chunk of an offered snapshot.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeFetch {
    pub group: GroupId,
    /// The ID and the log index of the offer.
    pub id: u64,
    pub index: LogIndex,
    /// Number of items before the chunk. The last key that has arrived cannot take its place,
    /// because that key may be in a page that is damaged on the receiver.
    pub position: u64,
    /// The tree and key of the last item that has arrived, which the reply repeats.
    pub after: Option<(u8, Bytes)>,
}

/// A message about damaged data. Any replica of a group answers requests, whatever its role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairMessage {
    /// Asks for log entries.
    EntryRequest(EntryRequest),
    /// The reply to `EntryRequest`.
    EntryReply {
        /// The request that is answered.
        request: EntryRequest,
        /// Whether the sender has the requested entry, and if so, the copy.
        holding: Holding,
        /// Index and term of the newest entry that the sender knows to be committed, capped at the
        /// requested index.
        committed: (LogIndex, Term),
    },
    /// Asks the receiver to rebuild a leaf of the sender's store.
    LeafRequest(LostLeaf),
    /// The reply to `LeafRequest`.
    LeafReply {
        /// The request that is answered.
        leaf: LostLeaf,
        /// The pages of the rebuilt B-tree leaf. `None` if the sender's own key-value pairs do not
        /// yield a leaf with the requested checksum.
        image: Option<Bytes>,
    },
    /// Asks for a snapshot. A receiver that cannot supply one does not reply.
    SnapshotRequest {
        /// The group whose state is to be replaced.
        group: GroupId,
        /// The lowest log index at which the snapshot may be taken.
        at_least: LogIndex,
    },
    /// The reply to `SnapshotRequest`: the sender holds a snapshot ready for fetching.
    SnapshotOffer {
        /// The snapshot's group.
        group: GroupId,
        /// The snapshot's log position and configuration.
        meta: SnapshotMeta,
    },
    /// For each member, the highest number of synced WAL batches that the sender has heard of.
    WalPositions {
        /// One position for each known member, and possibly the receiver's from before its restart.
        positions: Vec<WalPosition>,
        /// Whether the sender has found that its data directory is an old copy, and is stopping.
        is_outdated: bool,
    },
    /// Asks the receiver to pause applying at `at_least`, or at once if it is past that index, and
    /// to offer its key ranges there. A receiver that cannot offer them does not reply.
    #[doc(hidden)]
    RangeRequest { group: GroupId, at_least: LogIndex },
    /// The reply to `RangeRequest`.
    #[doc(hidden)]
    RangeOffer(RangeOffer),
    /// Ends the pause that the sender has requested.
    #[doc(hidden)]
    RangeRelease { group: GroupId },
    /// Asks for a chunk. It is answered like `NodeMessage::SnapshotFetch`.
    #[doc(hidden)]
    RangeFetch(RangeFetch),
}

impl RepairMessage {
    /// Returns the lowest cluster version whose members can decode this message.
    pub(crate) fn min_version(&self) -> ClusterVersion {
        match self {
            RepairMessage::EntryRequest(_)
            | RepairMessage::EntryReply { .. }
            | RepairMessage::LeafRequest(_)
            | RepairMessage::LeafReply { .. }
            | RepairMessage::SnapshotRequest { .. }
            | RepairMessage::SnapshotOffer { .. }
            | RepairMessage::WalPositions { .. } => ClusterVersion::V2,
            RepairMessage::RangeRequest { .. }
            | RepairMessage::RangeOffer(_)
            | RepairMessage::RangeRelease { .. }
            | RepairMessage::RangeFetch(_) => ClusterVersion::V3,
        }
    }

    /// Appends the message's encoding.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            RepairMessage::EntryRequest(request) => {
                out.put_u8(1);
                put_request(out, request);
            }
            RepairMessage::EntryReply { request, holding, committed } => {
                out.put_u8(2);
                put_request(out, request);
                put_varint(out, committed.0.0);
                put_varint(out, committed.1.0);
                match holding {
                    Holding::Absent => out.put_u8(0),
                    Holding::Unconfirmed => out.put_u8(1),
                    Holding::Damaged => out.put_u8(2),
                    Holding::Trimmed => out.put_u8(3),
                    Holding::Intact(entries) => {
                        out.put_u8(4);
                        put_varint(out, entries.len() as u64);
                        entries.iter().for_each(|entry| encode_entry(entry, out));
                    }
                }
            }
            RepairMessage::LeafRequest(leaf) => {
                out.put_u8(3);
                put_leaf(out, leaf);
            }
            RepairMessage::LeafReply { leaf, image } => {
                out.put_u8(4);
                put_leaf(out, leaf);
                put_bool(out, image.is_some());
                if let Some(image) = image {
                    put_bytes(out, image);
                }
            }
            RepairMessage::SnapshotRequest { group, at_least } => {
                out.put_u8(5);
                put_varint(out, group.0);
                put_varint(out, at_least.0);
            }
            RepairMessage::SnapshotOffer { group, meta } => {
                out.put_u8(6);
                put_varint(out, group.0);
                encode_snapshot_meta(meta, out);
            }
            RepairMessage::WalPositions { positions, is_outdated } => {
                out.put_u8(7);
                put_varint(out, positions.len() as u64);
                for &WalPosition { member, origin, batches } in positions {
                    [member.0, origin, batches].into_iter().for_each(|n| put_varint(out, n));
                }
                put_bool(out, *is_outdated);
            }
            RepairMessage::RangeRequest { group, at_least } => {
                out.put_u8(8);
                put_varint(out, group.0);
                put_varint(out, at_least.0);
            }
            RepairMessage::RangeOffer(RangeOffer { group, meta, id, digest }) => {
                out.put_u8(9);
                put_varint(out, group.0);
                encode_snapshot_meta(meta, out);
                put_varint(out, *id);
                out.put_u32_le(*digest);
            }
            RepairMessage::RangeRelease { group } => {
                out.put_u8(10);
                put_varint(out, group.0);
            }
            RepairMessage::RangeFetch(RangeFetch { group, id, index, position, after }) => {
                out.put_u8(11);
                [group.0, *id, index.0, *position].into_iter().for_each(|n| put_varint(out, n));
                put_bool(out, after.is_some());
                if let Some((kind, key)) = after {
                    out.put_u8(*kind);
                    put_bytes(out, key);
                }
            }
        }
    }

    /// Reads what `encode` wrote.
    pub fn read(r: &mut Reader<'_>) -> Result<RepairMessage, DecodeError> {
        Ok(match r.u8("kind of repair message")? {
            1 => RepairMessage::EntryRequest(read_request(r)?),
            2 => RepairMessage::EntryReply {
                request: read_request(r)?,
                committed: (LogIndex(r.varint("commit index")?), Term(r.varint("commit term")?)),
                holding: match r.u8("state of an entry")? {
                    0 => Holding::Absent,
                    1 => Holding::Unconfirmed,
                    2 => Holding::Damaged,
                    3 => Holding::Trimmed,
                    4 => Holding::Intact(r.list(4, "entries", decode_entry)?),
                    _ => return Err(r.error("state of an entry")),
                },
            },
            3 => RepairMessage::LeafRequest(read_leaf(r)?),
            4 => RepairMessage::LeafReply {
                leaf: read_leaf(r)?,
                image: r.option("leaf", |r| r.bytes("leaf"))?,
            },
            5 => RepairMessage::SnapshotRequest {
                group: GroupId(r.varint("group")?),
                at_least: LogIndex(r.varint("snapshot index")?),
            },
            6 => RepairMessage::SnapshotOffer {
                group: GroupId(r.varint("group")?),
                meta: decode_snapshot_meta(r)?,
            },
            7 => RepairMessage::WalPositions {
                positions: r.list(3, "WAL positions", read_position)?,
                is_outdated: r.bool("outdated flag")?,
            },
            8 => RepairMessage::RangeRequest {
                group: GroupId(r.varint("group")?),
                at_least: LogIndex(r.varint("snapshot index")?),
            },
            9 => RepairMessage::RangeOffer(RangeOffer {
                group: GroupId(r.varint("group")?),
                meta: decode_snapshot_meta(r)?,
                id: r.varint("snapshot ID")?,
                digest: r.u32_le("digest")?,
            }),
            10 => RepairMessage::RangeRelease { group: GroupId(r.varint("group")?) },
            11 => RepairMessage::RangeFetch(RangeFetch {
                group: GroupId(r.varint("group")?),
                id: r.varint("snapshot ID")?,
                index: LogIndex(r.varint("snapshot index")?),
                position: r.varint("position")?,
                after: r.option("cursor", |r| Ok((r.u8("tree")?, r.bytes("key")?)))?,
            }),
            _ => return Err(r.error("kind of repair message")),
        })
    }
}

fn put_request(out: &mut BytesMut, request: &EntryRequest) {
    let &EntryRequest { group, round, from, to, term } = request;
    [group.0, round, from.0, to.0, term.0].into_iter().for_each(|n| put_varint(out, n));
}

fn read_request(r: &mut Reader<'_>) -> Result<EntryRequest, DecodeError> {
    Ok(EntryRequest {
        group: GroupId(r.varint("group")?),
        round: r.varint("round")?,
        from: LogIndex(r.varint("first index")?),
        to: LogIndex(r.varint("last index")?),
        term: Term(r.varint("term")?),
    })
}

fn read_position(r: &mut Reader<'_>) -> Result<WalPosition, DecodeError> {
    Ok(WalPosition {
        member: NodeId(r.varint("member")?),
        origin: r.varint("process ID")?,
        batches: r.varint("number of batches")?,
    })
}

fn put_leaf(out: &mut BytesMut, leaf: &LostLeaf) {
    [leaf.group.0, leaf.entries, leaf.page, leaf.checkpoint]
        .into_iter()
        .for_each(|n| put_varint(out, n));
    out.put_u8(leaf.kind.0);
    out.put_u32_le(leaf.pages);
    out.put_u32_le(leaf.crc);
    put_bytes(out, &leaf.from);
}

fn read_leaf(r: &mut Reader<'_>) -> Result<LostLeaf, DecodeError> {
    Ok(LostLeaf {
        group: GroupId(r.varint("group")?),
        entries: r.varint("entries of a leaf")?,
        page: r.varint("page")?,
        checkpoint: r.varint("checkpoint")?,
        kind: TreeKind(r.u8("tree")?),
        pages: r.u32_le("length of a leaf")?,
        crc: r.u32_le("checksum of a leaf")?,
        from: r.bytes("first key of a leaf")?,
    })
}
