//! The reasons for which a member refuses to start on a data directory.

use crate::types::{ClusterId, GroupId, Incarnation, LogIndex, NodeId, StorageError};
use quorate_storage::wal::DamagedEntry;
use std::path::PathBuf;

const REMEDY: &str =
    "remove this member from the cluster, empty its data directory and add it again";

/// An error from opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// A disk operation failed, or a file is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The data directory holds no member, and bootstrapping is not allowed.
    #[error("{path} contains no member data")]
    NoData {
        /// The path at which the member's data was expected.
        path: PathBuf,
    },
    /// The directory belongs to another cluster.
    #[error(
        "{path} belongs to cluster {found}, but the member being started belongs to cluster \
         {expected}"
    )]
    OtherCluster {
        /// The directory or file that belongs to the other cluster.
        path: PathBuf,
        /// The configured cluster.
        expected: ClusterId,
        /// The cluster that the data belongs to.
        found: ClusterId,
    },
    /// The directory belongs to another member.
    #[error("{path} belongs to member {found}, but the member being started has the ID {expected}")]
    OtherMember {
        /// The directory or file that belongs to the other member.
        path: PathBuf,
        /// The configured member.
        expected: NodeId,
        /// The member that the data belongs to.
        found: NodeId,
    },
    /// The WAL and the store come from different data directories.
    #[error(
        "the store and the WAL come from different data directories (their directory IDs are \
         {store} and {wal})"
    )]
    Mixed {
        /// The data directory's random ID, as recorded in the store.
        store: Incarnation,
        /// The data directory's random ID, as recorded in the WAL.
        wal: Incarnation,
    },
    /// Entries are missing between the store's applied index and the start of the Raft log.
    #[error(
        "log entries are missing for Raft group {group}: the store ends at index \
         {applied}, but the WAL begins after index {log_start}. To recover, {}",
        REMEDY
    )]
    Gap {
        /// The affected group.
        group: GroupId,
        /// The group's applied index in the store.
        applied: LogIndex,
        /// The index after which the group's Raft log begins.
        log_start: LogIndex,
    },
    /// The Raft log ends before the store's applied index, or its entry at that index has a
    /// different term than the store has recorded.
    #[error(
        "the WAL has lost entries of Raft group {group}: the store has applied \
         index {applied}, but the WAL ends at index {log_last}. To recover, {}",
        REMEDY
    )]
    LogLost {
        /// The affected group.
        group: GroupId,
        /// The group's applied index in the store.
        applied: LogIndex,
        /// The last index of the group's Raft log.
        log_last: LogIndex,
    },
    /// The store exists, but the WAL is missing or empty.
    #[error(
        "the store exists, but there is no WAL in {path}, or the WAL is empty. Correct that path \
         or mount the WAL's volume. If the WAL is lost, {}",
        REMEDY
    )]
    LogMissing {
        /// Where the WAL was expected.
        path: PathBuf,
    },
    /// The member of this directory was removed from its cluster.
    #[error(
        "{path}: member {node} has been removed from its cluster; to rejoin, add it again and \
         start it with an empty data directory"
    )]
    NotAMember {
        /// The location of the member's data.
        path: PathBuf,
        /// The removed member.
        node: NodeId,
    },
    /// A restore was interrupted, so the directory holds only part of the data.
    #[error("{path} is left over from an interrupted restore: run the restore again")]
    RestoreUnfinished {
        /// The location of the incomplete data.
        path: PathBuf,
    },
    /// The WAL exists, but the store is empty: it has lost every checkpoint written since the file
    /// was created.
    #[error(
        "{path}: the store file is damaged: its newest meta page (header) is lost. The WAL alone \
         is not enough to rebuild the file. To recover, {}",
        REMEDY
    )]
    StoreEmpty {
        /// The location of the empty store.
        path: PathBuf,
    },
    /// A group is in the store but not in the WAL.
    #[error(
        "the WAL is incomplete: Raft group {group} is in the store but missing from \
         the WAL. To recover, {}",
        REMEDY
    )]
    GroupMissing {
        /// The group without a Raft log.
        group: GroupId,
    },
    /// A log entry is damaged that was synced to the WAL but is not yet in the store. The cluster
    /// has no other member that could supply a copy.
    #[error(
        "{} is damaged at offset {}: log entry {} of Raft group {} fails its \
         checksum, and the cluster has no other member to supply a copy. All earlier entries are \
         intact. The damaged entry and all later entries, up to entry {last}, cannot be applied",
        entry.path.display(), entry.offset, entry.index, entry.group
    )]
    EntryLost {
        /// The first damaged entry.
        entry: Box<DamagedEntry>,
        /// Index of the last entry in the same log.
        last: LogIndex,
    },
}
