//! The two error types that cross layers.
//!
//! `ApiError` is the outcome of a request. When it results from applying a log entry, it is the
//! same on every member. One table maps it to a gRPC code and text (`api::errors`). `StorageError`
//! is a disk failure or a damaged file. It is never returned to a client, and it stops the member
//! unless the damage can be repaired from another replica. The third kind of failure, a broken
//! invariant, is an assertion.

use quorate_engine::Error;
use quorate_engine::types::version::ClusterVersion;

/// Why a request was refused or failed. Each variant has one row in the error table
/// (`api::errors`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApiError {
    /// The request has an empty key.
    EmptyKey,
    /// A put with `ignore_value` or `ignore_lease` names a key that does not exist.
    KeyNotFound,
    /// A put has both a value and `ignore_value`.
    ValueProvided,
    /// A put has both a lease and `ignore_lease`.
    LeaseProvided,
    /// A txn has more operations than `--max-txn-ops` allows.
    TooManyOps,
    /// A txn writes the same key more than once.
    DuplicateKey,
    /// A range request has an unknown sort order or sort target.
    InvalidSortOption,
    /// The requested revision has been compacted.
    Compacted,
    /// The requested revision is newer than the current one.
    FutureRevision,
    /// The quota is exceeded, or the disk is full.
    NoSpace,
    /// The lease does not exist.
    LeaseNotFound,
    /// A lease with this ID already exists.
    LeaseExists,
    /// The TTL exceeds `limits::LEASE_TTL_SECONDS_MAX`.
    LeaseTtlTooLarge,
    /// The request exceeds a size limit, such as `--max-request-bytes`.
    RequestTooLarge,
    /// The member is overloaded, or a rate limit was reached.
    TooManyRequests,
    /// The member does not exist or was removed.
    MemberNotFound,
    /// The group has no known leader.
    NoLeader,
    /// The request must go to the leader, and this member is not the leader.
    NotLeader,
    /// The leader changed while the request was waiting.
    LeaderChanged,
    /// The member is stopping or has stopped.
    Stopped,
    /// The request timed out. A write may still take effect.
    Timeout,
    /// The request timed out, possibly because the previous leader failed.
    TimeoutLeaderFail,
    /// The request timed out, possibly because a connection to a peer was lost.
    TimeoutConnectionLost,
    /// The cluster cannot safely make this change in its current state.
    Unhealthy,
    /// A CORRUPT alarm is active.
    Corrupt,
    /// A learner does not support this request.
    NotSupportedForLearner,
    /// The target of a leadership transfer is not a voting member.
    BadLeaderTransferee,
    /// A member with this ID already exists.
    MemberIdExists,
    /// Another member already has one of these peer URLs.
    PeerUrlExists,
    /// The member's URLs are invalid.
    BadMemberUrls,
    /// The change would leave too few started members (strict reconfiguration check).
    NotEnoughStarted,
    /// The member to promote is not a learner.
    NotLearner,
    /// The learner to promote has not caught up with the leader.
    LearnerNotReady,
    /// The cluster already has the maximum number of learners.
    TooManyLearners,
    /// A leadership transfer did not finish in time.
    TimeoutLeaderTransfer,
    /// Auth cannot be enabled without a user named `root`.
    RootUserNotExist,
    /// Auth cannot be enabled unless the user `root` has the role `root`.
    RootRoleNotExist,
    /// A user with this name already exists.
    UserExists,
    /// The user name is empty, or the request has no user although auth requires one.
    UserEmpty,
    /// The user does not exist.
    UserNotFound,
    /// A role with this name already exists.
    RoleExists,
    /// The role does not exist.
    RoleNotFound,
    /// The role name is empty.
    RoleEmpty,
    /// The user name or password is wrong.
    AuthFailed,
    /// A password was given for a user that has none.
    NoPasswordUser,
    /// The request to grant a permission contains no permission.
    PermissionNotGiven,
    /// The caller lacks the required permission.
    PermissionDenied,
    /// The role to be revoked is not granted to the user.
    RoleNotGranted,
    /// The permission to be revoked is not granted to the role.
    PermissionNotGranted,
    /// The request requires auth to be enabled.
    AuthNotEnabled,
    /// The auth token is unknown, expired or malformed.
    InvalidAuthToken,
    /// The permission is invalid, or the change would remove the root user's access.
    InvalidAuthManagement,
    /// The downgrade target is not of the form `major.minor`.
    DowngradeFormat,
    /// The downgrade target is not exactly one minor version below the current version.
    DowngradeTarget,
    /// A downgrade is already in progress.
    DowngradeInProgress,
    /// Users or roles have changed since the caller was identified.
    AuthOldRevision,
    /// The keyspace does not exist or was deleted.
    KeyspaceNotFound,
    /// The keyspace cannot be created, because one with the same name but different settings
    /// exists.
    KeyspaceExists,
    /// The keyspace is suspended.
    KeyspaceSuspended,
    /// The keyspace name is invalid (see `keyspace::is_keyspace_name`).
    BadKeyspaceName,
    /// The cluster already has `limits::GROUPS_MAX` named keyspaces.
    TooManyKeyspaces,
    /// A cluster-wide request was made in a named keyspace.
    OnlyInDefaultKeyspace,
    /// The keyspace is still being restored from a backup.
    KeyspaceLoading,
    /// A chunk of a backup being restored is out of order or has invalid contents.
    BadPiece,
    /// The keyspace reached its key limit.
    TooManyKeys,
    /// The keyspace reached its lease limit.
    TooManyLeases,
    /// The keyspace reached its size limit for users and roles.
    TooManyUsers,
    /// The keyspace reached its watcher limit.
    TooManyWatchers,
    /// This member has no replica of the keyspace, and could not reach a member that has one.
    KeyspaceElsewhere,
    /// The keyspace is replicated on every member, so its replicas cannot be moved.
    KeyspaceEverywhere,
    /// The replica count is out of range, exceeds the number of available voters, or does not match
    /// the given list of members.
    BadCopies,
    /// The disk has no space for the tombstones of this deletion.
    DeleteTooLarge {
        /// How many keys could be deleted at once; 0 if a compaction must come first.
        keys_max: u32,
    },
    /// The request needs a higher cluster version.
    ClusterVersionTooLow {
        /// The cluster version that the request needs.
        needed: ClusterVersion,
        /// Names of the members that keep the cluster from upgrading to `needed`. Empty if there
        /// are none.
        held_back_by: String,
    },
    /// The request needs data that is damaged on this member and not repaired yet.
    Damaged,
    /// The keyspace follows another cluster, and does not forward requests to it.
    Following,
    /// The keyspace is incomplete, because it is copying the data of the cluster that it follows.
    Copying,
    /// The cluster that the keyspace follows has not answered. The request had no effect.
    SourceUnavailable,
    /// A step of a migration does not fit the keyspace's current state.
    Superseded,
    /// The source's answer to a forwarded request, which the client gets unchanged.
    FromSource { code: i32, text: String },
    /// The source has applied a forwarded write, but this member has no memory for the response.
    ResponseDropped,
}

impl From<Error> for ApiError {
    fn from(error: Error) -> ApiError {
        match error {
            Error::NoSpace => ApiError::NoSpace,
            Error::RequestTooLarge | Error::UndecodableCommand => ApiError::RequestTooLarge,
            Error::TooManyRequests => ApiError::TooManyRequests,
            Error::Stopped => ApiError::Stopped,
            Error::NoLeader => ApiError::NoLeader,
            Error::NotLeader => ApiError::NotLeader,
            Error::LeaderChanged => ApiError::LeaderChanged,
            Error::Timeout => ApiError::Timeout,
            Error::TimeoutLeaderFail => ApiError::TimeoutLeaderFail,
            Error::TimeoutConnectionLost => ApiError::TimeoutConnectionLost,
            Error::TimeoutLeaderTransfer => ApiError::TimeoutLeaderTransfer,
            Error::BadLeaderTransferee => ApiError::BadLeaderTransferee,
            Error::Unhealthy => ApiError::Unhealthy,
            Error::MemberNotFound => ApiError::MemberNotFound,
            Error::MemberIdExists => ApiError::MemberIdExists,
            Error::PeerUrlExists => ApiError::PeerUrlExists,
            Error::BadMemberUrls => ApiError::BadMemberUrls,
            Error::NotEnoughStarted => ApiError::NotEnoughStarted,
            Error::NotLearner => ApiError::NotLearner,
            Error::NotSupportedForLearner => ApiError::NotSupportedForLearner,
            Error::LearnerNotReady => ApiError::LearnerNotReady,
            Error::TooManyLearners => ApiError::TooManyLearners,
            Error::GroupNotFound => ApiError::KeyspaceNotFound,
            Error::GroupExists => ApiError::KeyspaceExists,
            Error::GroupSuspended => ApiError::KeyspaceSuspended,
            Error::GroupLoading => ApiError::KeyspaceLoading,
            Error::GroupElsewhere => ApiError::KeyspaceElsewhere,
            Error::GroupEverywhere => ApiError::KeyspaceEverywhere,
            Error::BadGroupName => ApiError::BadKeyspaceName,
            Error::BadReplicaCount => ApiError::BadCopies,
            Error::TooManyGroups => ApiError::TooManyKeyspaces,
            Error::Damaged => ApiError::Damaged,
            Error::ClusterVersionTooLow { needed, held_back_by } => {
                ApiError::ClusterVersionTooLow { needed, held_back_by }
            }
        }
    }
}
