//! The messages with which members repair each other, and their encoding.

use crate::codec::encoding::{
    Byte, ByteString, Cursor, Encoding, Fixed32, Flag, List, Nested, Optional, Varint,
};
use crate::codec::raft::Entries;
use crate::codec::table::wire_table;
use crate::types::version::ClusterVersion;
use crate::types::{Entry, GroupId, LogIndex, NodeId, Term};
use bytes::Bytes;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::LostLeaf;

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

wire_table! {
    struct EntryRequest { group: Varint, round: Varint, from: Varint, to: Varint, term: Varint }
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

wire_table! {
    enum Holding {
        0 => Absent;
        1 => Unconfirmed;
        2 => Damaged;
        3 => Trimmed;
        4 => Intact(entries: Entries);
    }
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

wire_table! {
    struct WalPosition { member: Varint, origin: Varint, batches: Varint }
}

/// A pinned snapshot whose intact key ranges can be combined with those of other replicas.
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

wire_table! {
    struct RangeOffer { group: Varint, meta: Nested, id: Varint, digest: Fixed32 }
}

/// A request for a chunk of an offered snapshot.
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

wire_table! {
    struct RangeFetch { group: Varint, id: Varint, index: Varint, position: Varint, after: Cursor }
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
    RangeRequest { group: GroupId, at_least: LogIndex },
    /// The reply to `RangeRequest`.
    RangeOffer(RangeOffer),
    /// Ends the pause that the sender has requested.
    RangeRelease { group: GroupId },
    /// Asks for a chunk. It is answered like `NodeMessage::SnapshotFetch`.
    RangeFetch(RangeFetch),
}

wire_table! {
    enum RepairMessage {
        1 => EntryRequest(request: Nested), since ClusterVersion::V2;
        2 => EntryReply { request: Nested, committed: (Varint, Varint), holding: Nested },
            since ClusterVersion::V2;
        3 => LeafRequest(leaf: Nested), since ClusterVersion::V2;
        4 => LeafReply { leaf: Nested, image: Optional<ByteString> }, since ClusterVersion::V2;
        5 => SnapshotRequest { group: Varint, at_least: Varint }, since ClusterVersion::V2;
        6 => SnapshotOffer { group: Varint, meta: Nested }, since ClusterVersion::V2;
        7 => WalPositions { positions: List<Nested, 3>, is_outdated: Flag },
            since ClusterVersion::V2;
        8 => RangeRequest { group: Varint, at_least: Varint }, since ClusterVersion::V3;
        9 => RangeOffer(offer: Nested), since ClusterVersion::V3;
        10 => RangeRelease { group: Varint }, since ClusterVersion::V3;
        11 => RangeFetch(fetch: Nested), since ClusterVersion::V3;
    }
}

wire_table! {
    struct LostLeaf {
        group: Varint,
        entries: Varint,
        page: Varint,
        checkpoint: Varint,
        kind: Byte,
        pages: Fixed32,
        crc: Fixed32,
        from: ByteString,
    }
}
