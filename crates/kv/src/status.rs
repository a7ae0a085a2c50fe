//! The table that maps each `ApiError` to a gRPC code and message.
//!
//! Clients compare the message as well as the code, so both match etcd exactly. That includes the
//! cases where etcd's server sends a different code from the one that its client library declares.
//! This is the crate's only use of gRPC: Rust allows `From<ApiError> for Status` nowhere else.

use crate::types::ApiError;
#[cfg(any(test, feature = "inside"))]
use quorate_engine::types::version::ClusterVersion;
use tonic::{Code, Status};

macro_rules! table {
    ($($(#[doc = $note:literal])* $error:ident $({ $($field:tt)* })? => $code:ident, $text:literal;)*) => {
        /// Returns the gRPC code and message for an error.
        pub fn row(error: &ApiError) -> (Code, &'static str) {
            match error {
                $(ApiError::$error { .. } => (Code::$code, $text),)*
            }
        }

        /// Every error variant, for tests that iterate over the table.
        #[cfg(any(test, feature = "inside"))]
        pub const ALL: &[ApiError] = &[$(ApiError::$error $({ $($field)* })?),*];
    };
}

table! {
    EmptyKey => InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    ValueProvided => InvalidArgument, "etcdserver: value is provided";
    LeaseProvided => InvalidArgument, "etcdserver: lease is provided";
    TooManyOps => InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidSortOption => InvalidArgument, "etcdserver: invalid sort option";
    Compacted => OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision => OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    LeaseNotFound => NotFound, "etcdserver: requested lease not found";
    LeaseExists => FailedPrecondition, "etcdserver: lease already exists";
    LeaseTtlTooLarge => OutOfRange, "etcdserver: too large lease TTL";
    RequestTooLarge => InvalidArgument, "etcdserver: request is too large";
    /// The code is `Unknown` because that is what etcd's server sends, although etcd's client
    /// library lists this error as `ResourceExhausted`.
    TooManyRequests => Unknown, "etcdserver: too many requests";
    MemberNotFound => NotFound, "etcdserver: member not found";
    NoLeader => Unavailable, "etcdserver: no leader";
    NotLeader => FailedPrecondition, "etcdserver: not leader";
    LeaderChanged => Unavailable, "etcdserver: leader changed";
    Stopped => Unavailable, "etcdserver: server stopped";
    Timeout => Unavailable, "etcdserver: request timed out";
    TimeoutLeaderFail => Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    TimeoutConnectionLost => Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    Unhealthy => Unavailable, "etcdserver: unhealthy cluster";
    Corrupt => DataLoss, "etcdserver: corrupt cluster";
    NotSupportedForLearner => FailedPrecondition, "etcdserver: rpc not supported for learner";
    BadLeaderTransferee => FailedPrecondition, "etcdserver: bad leader transferee";
    MemberIdExists => FailedPrecondition, "etcdserver: member ID already exist";
    PeerUrlExists => FailedPrecondition, "etcdserver: Peer URLs already exists";
    BadMemberUrls => InvalidArgument, "etcdserver: given member URLs are invalid";
    /// etcd's client library declares `FailedPrecondition`, but its server sends `Unknown`.
    NotEnoughStarted => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    NotLearner => FailedPrecondition, "etcdserver: can only promote a learner member";
    LearnerNotReady => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    TooManyLearners => FailedPrecondition, "etcdserver: too many learner members in cluster";
    TimeoutLeaderTransfer => Unknown, "etcdserver: request timed out, leader transfer took too long";
    RootUserNotExist => FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleNotExist => FailedPrecondition, "etcdserver: root user does not have root role";
    UserExists => FailedPrecondition, "etcdserver: user name already exists";
    UserEmpty => InvalidArgument, "etcdserver: user name is empty";
    UserNotFound => FailedPrecondition, "etcdserver: user name not found";
    RoleExists => FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound => FailedPrecondition, "etcdserver: role name not found";
    RoleEmpty => InvalidArgument, "etcdserver: role name is empty";
    AuthFailed => InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven => InvalidArgument, "etcdserver: permission not given";
    PermissionDenied => PermissionDenied, "etcdserver: permission denied";
    RoleNotGranted => FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted => FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled => FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidAuthToken => Unauthenticated, "etcdserver: invalid auth token";
    InvalidAuthManagement => InvalidArgument, "etcdserver: invalid auth management";
    AuthOldRevision => InvalidArgument, "etcdserver: revision of auth store is old";
    DowngradeFormat => InvalidArgument, "etcdserver: wrong downgrade target version format";
    DowngradeTarget => InvalidArgument, "etcdserver: invalid downgrade target version";
    DowngradeInProgress => FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    /// The code is `NotFound`, because etcd's clients would retry `Unavailable` immediately and
    /// forever.
    KeyspaceNotFound => NotFound, "quorate: keyspace not found";
    KeyspaceExists => AlreadyExists, "quorate: a keyspace with this name already exists, but with a different quota, state, replica count or restore source";
    /// Suspension is temporary, so the code is retryable: watches and lease keep-alives resume
    /// afterwards.
    KeyspaceSuspended => Unavailable, "quorate: keyspace is suspended";
    BadKeyspaceName => InvalidArgument, "quorate: invalid keyspace name: use 1 to 63 lowercase letters, digits and hyphens, with no hyphen at either end; \"default\" is reserved";
    TooManyKeyspaces => ResourceExhausted, "quorate: too many keyspaces";
    KeyspaceLoading => Unavailable, "quorate: keyspace is being restored";
    BadPiece => InvalidArgument, "quorate: cannot restore the keyspace: an uploaded snapshot chunk is invalid or out of order";
    TooManyKeys => ResourceExhausted, "quorate: keyspace reached its key limit";
    TooManyUsers => ResourceExhausted, "quorate: keyspace reached its size limit of 1 MiB for users and roles; delete some of them";
    TooManyLeases => ResourceExhausted, "quorate: keyspace reached its lease limit";
    TooManyWatchers => ResourceExhausted, "quorate: keyspace reached its watcher limit";
    KeyspaceElsewhere => Unavailable, "quorate: keyspace has moved to other members, or the members that hold it cannot be reached; retry the request";
    KeyspaceEverywhere => FailedPrecondition, "quorate: keyspace cannot be moved because it is replicated on every member; clone it with --replicas, then move the clone";
    BadCopies => FailedPrecondition, "quorate: invalid replica count: it must be 1 to 7, must not exceed the number of available voting members, and must match the member list if one is given";
    /// The message that the client gets also advises to compact first, or to delete fewer keys at a
    /// time.
    DeleteTooLarge { keys_max: 0 } => ResourceExhausted, "quorate: not enough disk space for this deletion";
    /// The message that the client gets also names the required version and the members that block
    /// the upgrade.
    ClusterVersionTooLow { needed: ClusterVersion::V2, held_back_by: String::new() } => FailedPrecondition, "quorate: the cluster version is too low";
    Damaged => Unavailable, "quorate: the data is damaged on this member and is not repaired yet";
    Following => FailedPrecondition, "quorate: keyspace is a read-only copy of another cluster; see \"quorate ctl migrate status\"";
    Copying => Unavailable, "quorate: keyspace is copying the data of its source cluster";
    SourceUnavailable => Unavailable, "quorate: the source cluster of this keyspace does not respond; see \"quorate ctl migrate status\"";
    ResponseDropped => ResourceExhausted, "quorate: the source cluster has applied the request, but its response does not fit into this member's memory";
    /// The client gets the source's code and message instead.
    FromSource { code: 0, text: String::new() } => Unknown, "quorate: the source cluster has refused the request";
    Superseded => Aborted, "quorate: the state of the migration has changed; try again";
    OnlyInDefaultKeyspace => PermissionDenied, "quorate: cluster-wide requests are not allowed in a named keyspace: ask in the default keyspace";
    /// etcd defines no gRPC code for this error. It therefore sends `Unknown`, with the text of the
    /// internal Go error.
    NoPasswordUser => Unknown, "auth: authentication failed, password was given for no password user";
}

/// Converts an error to a gRPC status, adding details for the variants that carry any.
impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        let (code, text) = row(&error);
        match error {
            ApiError::DeleteTooLarge { keys_max: 0 } => Status::new(
                code,
                format!("{text}: compact at the current revision, then try again"),
            ),
            ApiError::DeleteTooLarge { keys_max } => Status::new(
                code,
                format!(
                    "{text}: delete at most {keys_max} keys at a time, and compact after each \
                     batch (each deleted key takes extra space until it is compacted)"
                ),
            ),
            ApiError::ClusterVersionTooLow { needed, held_back_by } => {
                let remedy = match held_back_by.as_str() {
                    "" => "and every member already supports that version. To raise the cluster \
                        version, run \"quorate ctl upgrade finalize\""
                        .into(),
                    members => format!(
                        "but these members block the upgrade: {members}. Upgrade each member that \
                         runs an older release. Restart or remove each member that is unreachable"
                    ),
                };
                Status::new(
                    code,
                    format!("{text}: this request needs cluster version {needed}, {remedy}"),
                )
            }
            ApiError::FromSource { code, text } if code != 0 => Status::new(code.into(), text),
            _ => Status::new(code, text),
        }
    }
}
