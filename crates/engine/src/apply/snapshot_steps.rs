//! The values that the core and the workers pass to each other while a Raft snapshot is sent or
//! installed. `snapshots` describes the procedure.

use crate::codec::checksum::crc32;
use crate::codec::varint::{put_bytes, put_varint};
use crate::multiraft::wire::{SnapshotChunk, SnapshotItem};
use crate::types::GroupId;
use bytes::{Bytes, BytesMut};
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{Tree, TreeKind, View};
use std::collections::BTreeMap;

/// A pinned Raft snapshot: immutable views of a group's trees at one applied index.
#[derive(Clone, Debug)]
pub struct Pin {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// A nonzero ID that distinguishes this snapshot from all other pinned snapshots.
    pub id: u64,
    /// The snapshot's log position and configuration.
    pub meta: SnapshotMeta,
    /// The group's trees, in ascending order of kind.
    pub trees: Vec<(TreeKind, View)>,
}

/// A command from the core to the `Installer`. Loading a Raft snapshot takes one `Begin`, a `Chunk`
/// for each chunk, and then `Finish` or `Abort`.
#[derive(Debug)]
pub enum InstallStep {
    /// Starts loading a snapshot, and discards any unfinished one of the same group.
    Begin {
        /// The group that the snapshot belongs to.
        group: GroupId,
        /// The snapshot's log position and configuration.
        meta: SnapshotMeta,
    },
    /// Loads the next chunk.
    Chunk(SnapshotChunk),
    /// Finishes building the snapshot's trees after the last chunk, so that the applier can install
    /// them.
    Finish {
        /// The group whose snapshot is complete.
        group: GroupId,
    },
    /// Discards a partly loaded snapshot.
    Abort {
        /// The group whose snapshot is discarded.
        group: GroupId,
    },
}

/// The result of loading one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkInstalled {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// The ID of the leader's pinned snapshot (`Pin::id`) that the chunk came from.
    pub id: u64,
    /// False if the chunk was damaged or out of order, which ends the fetch.
    pub ok: bool,
    /// Tree kind and key of the last loaded item, after which the next fetch continues.
    pub cursor: Option<(u8, Bytes)>,
    /// Whether this was the snapshot's last chunk.
    pub last: bool,
}

/// A completely fetched Raft snapshot, ready for `Applier::install`.
#[derive(Debug)]
pub struct InstallReady {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// The snapshot's log position and configuration.
    pub meta: SnapshotMeta,
    /// The trees that were built from the snapshot's chunks. No checkpoint includes them yet.
    pub trees: BTreeMap<TreeKind, Tree>,
}

/// Returns the checksum of a chunk's items, with which the receiver verifies them end to end.
pub fn checksum(items: &[SnapshotItem]) -> u32 {
    let mut out = BytesMut::new();
    let mut crc = 0;
    for item in items {
        out.clear();
        put_varint(&mut out, u64::from(crc));
        put_varint(&mut out, u64::from(item.kind) << 1 | u64::from(item.live));
        put_bytes(&mut out, &item.key);
        put_bytes(&mut out, &item.value);
        crc = crc32(&out);
    }
    crc
}

impl InstallStep {
    pub(crate) fn group(&self) -> GroupId {
        match self {
            InstallStep::Chunk(chunk) => chunk.group,
            InstallStep::Begin { group, .. }
            | InstallStep::Finish { group }
            | InstallStep::Abort { group } => *group,
        }
    }
}
