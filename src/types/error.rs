//! The two kinds of failure that cross layers.
//!
//! `ApiError` is the outcome of a request: deterministic where it comes from apply, and mapped to
//! a gRPC code and text in one table (`api::errors`). `StorageError` is a disk's or a file's
//! fault: it stops the member and never becomes an answer to a client. The third kind, a broken
//! invariant, is an assertion.

use super::ids::{GroupId, LogIndex};
use super::version::ClusterVersion;
use std::path::PathBuf;

/// Why a request was refused. Each variant is one row of etcd's error table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApiError {
    EmptyKey,
    KeyNotFound,
    ValueProvided,
    LeaseProvided,
    TooManyOps,
    DuplicateKey,
    InvalidSortOption,
    Compacted,
    FutureRevision,
    NoSpace,
    LeaseNotFound,
    LeaseExists,
    LeaseTtlTooLarge,
    RequestTooLarge,
    TooManyRequests,
    MemberNotFound,
    NoLeader,
    NotLeader,
    LeaderChanged,
    Stopped,
    Timeout,
    TimeoutLeaderFail,
    TimeoutConnectionLost,
    Unhealthy,
    Corrupt,
    NotSupportedForLearner,
    BadLeaderTransferee,
    /// A member with this id exists (or existed: removed ids are remembered for ever).
    MemberIdExists,
    PeerUrlExists,
    BadMemberUrls,
    /// Strict reconfiguration: too few members have ever started.
    NotEnoughStarted,
    /// Only a learner can be promoted.
    NotLearner,
    LearnerNotReady,
    TooManyLearners,
    TimeoutLeaderTransfer,
    RootUserNotExist,
    RootRoleNotExist,
    UserExists,
    /// No name was given; or nobody is named where a user must be.
    UserEmpty,
    UserNotFound,
    RoleExists,
    RoleNotFound,
    RoleEmpty,
    AuthFailed,
    /// The user has no password to compare with.
    NoPasswordUser,
    PermissionNotGiven,
    PermissionDenied,
    RoleNotGranted,
    PermissionNotGranted,
    AuthNotEnabled,
    InvalidAuthToken,
    InvalidAuthManagement,
    /// No `major.minor`.
    DowngradeFormat,
    /// Only one minor version down is possible.
    DowngradeTarget,
    DowngradeInProgress,
    /// Users or roles have changed since the caller was told apart.
    AuthOldRevision,
    KeyspaceNotFound,
    /// One of the name is there, and is not what was asked for.
    KeyspaceExists,
    KeyspaceSuspended,
    BadKeyspaceName,
    TooManyKeyspaces,
    /// Asked within a keyspace that is not the default one.
    OnlyInDefaultKeyspace,
    KeyspaceLoading,
    /// Of a backup that is loaded: it is not the next one, or no keyspace can have held it.
    BadPiece,
    TooManyKeys,
    TooManyLeases,
    TooManyUsers,
    TooManyWatchers,
    /// It is not on this member (any more), and none that has it could be asked.
    KeyspaceElsewhere,
    /// Only a keyspace that was made with a number of copies can be moved.
    KeyspaceEverywhere,
    BadCopies,
    /// The disk has no room for the tombstones. So many keys would fit; 0 if a compaction must come first.
    DeleteTooLarge {
        keys_max: u32,
    },
    /// `held_back_by` names the members that cannot move to `needed` now. If it is empty, all can.
    ClusterVersionTooLow {
        needed: ClusterVersion,
        held_back_by: String,
    },
}

/// A fault of the disk or of a file's contents. The member that meets one stops.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The operating system refused an operation.
    #[error("{op} {path}: {source}")]
    Io { op: &'static str, path: PathBuf, source: std::io::Error },
    /// Bytes that should hold something else. `offset` is where in the file.
    #[error("{path} is damaged at offset {offset}: expected {expected}, found {found}")]
    Corrupt { path: PathBuf, offset: u64, expected: String, found: String },
    /// The file belongs to another cluster, member or format.
    #[error("{path} has the wrong {what}: expected {expected}, found {found}")]
    Mismatch { path: PathBuf, what: &'static str, expected: String, found: String },
    /// Another process holds the data directory.
    #[error("{path} is in use by another process")]
    Locked { path: PathBuf },
    /// An earlier error has made this handle unusable: nothing is retried after a failed sync.
    #[error(
        "{path} cannot be used after an earlier I/O error; check the disk and restart the member"
    )]
    Poisoned { path: PathBuf },
    /// A committed entry that this build cannot apply. Skipping it would make the member diverge.
    #[error(
        "cannot apply committed log entry {index} of group {group}: {cause}. The entry was \
         probably written by a newer release: start this member with the release that the other \
         members run"
    )]
    UnknownEntry { group: GroupId, index: LogIndex, cause: String },
}

impl StorageError {
    pub fn io(op: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> StorageError {
        StorageError::Io { op, path: path.into(), source }
    }
    pub fn corrupt(
        path: impl Into<PathBuf>,
        offset: u64,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> StorageError {
        StorageError::Corrupt {
            path: path.into(),
            offset,
            expected: expected.into(),
            found: found.into(),
        }
    }
    /// Whether the disk had no room (the caller may then free some and go on).
    pub fn is_no_space(&self) -> bool {
        matches!(self, StorageError::Io { source, .. }
            if source.kind() == std::io::ErrorKind::StorageFull)
    }
}
