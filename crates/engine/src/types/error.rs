//! The reasons for which the engine refuses or fails a request.

use super::version::ClusterVersion;

/// Why a request failed. After a timeout or [`Error::Stopped`], a command may or may not have been
/// applied. After any other error it was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The quota is exceeded, or the disk is nearly full.
    #[error("the storage quota is exceeded, or the disk is nearly full")]
    NoSpace,
    /// The command is larger than the request size limit.
    #[error(
        "the command is larger than the request size limit, `Config::command_bytes_max`, which \
         is 1.5 MiB by default"
    )]
    RequestTooLarge,
    /// The command could be encoded, but the result cannot be decoded, so no member could apply it.
    #[error(
        "the command cannot be decoded after encoding, so no member could apply it. The command's \
         type may use a serde attribute that the postcard format does not support, such as \
         `flatten`, `untagged`, `tag` or `skip_serializing_if`"
    )]
    UndecodableCommand,
    /// Too many requests are pending; try again later.
    #[error("too many requests are pending; try again later")]
    TooManyRequests,
    /// The member is shutting down, or no longer hosts the group.
    #[error("the member is shutting down, or no longer has a replica of this Raft group")]
    Stopped,
    /// The group has no leader.
    #[error("the group has no leader")]
    NoLeader,
    /// This member is not the leader.
    #[error("this member is not the leader")]
    NotLeader,
    /// The leader changed while the read was waiting.
    #[error("the leader changed while the read was waiting")]
    LeaderChanged,
    /// The request timed out; the outcome of a write is unknown.
    #[error("the request timed out; the outcome of a write is unknown")]
    Timeout,
    /// The request timed out during a leader election; the outcome of a write is unknown.
    #[error("the request timed out during a leader election; the outcome of a write is unknown")]
    TimeoutLeaderFail,
    /// The request timed out after a lost connection; the outcome of a write is unknown.
    #[error("the request timed out after a lost connection; the outcome of a write is unknown")]
    TimeoutConnectionLost,
    /// The leadership transfer timed out.
    #[error("the leadership transfer timed out")]
    TimeoutLeaderTransfer,
    /// The target of the leadership transfer is not a voter.
    #[error("the target of the leadership transfer is not a voter")]
    BadLeaderTransferee,
    /// Too few members are connected to make this change safely.
    #[error("too few members are connected to make this change safely")]
    Unhealthy,
    /// The cluster has no such member.
    #[error("the cluster has no such member")]
    MemberNotFound,
    /// A member with this ID already exists.
    #[error("a member with this ID already exists")]
    MemberIdExists,
    /// A member with this peer URL already exists.
    #[error("a member with this peer URL already exists")]
    PeerUrlExists,
    /// The peer URLs are invalid.
    #[error("the peer URLs are invalid")]
    BadMemberUrls,
    /// The change would leave too few started members for a quorum.
    #[error("after this membership change, too few members would be running to form a quorum")]
    NotEnoughStarted,
    /// The member is not a learner.
    #[error("the member is not a learner")]
    NotLearner,
    /// The member is already a learner.
    #[error("the member is already a learner")]
    NotSupportedForLearner,
    /// The learner has not caught up with the leader.
    #[error("the learner has not caught up with the leader")]
    LearnerNotReady,
    /// The cluster has reached its limit of learners.
    #[error("the cluster has reached its limit of learners")]
    TooManyLearners,
    /// The group does not exist.
    #[error("the group does not exist")]
    GroupNotFound,
    /// A group with this name and other settings already exists.
    #[error("a group with this name already exists, but with different settings")]
    GroupExists,
    /// The group is suspended.
    #[error("the group is suspended")]
    GroupSuspended,
    /// The group is still being restored from a backup.
    #[error("the group is still being loaded")]
    GroupLoading,
    /// This member has no replica of the group.
    #[error("this member has no replica of the requested Raft group")]
    GroupElsewhere,
    /// The group has a replica on every member, so its replicas cannot be moved or their number
    /// changed.
    #[error("cannot move a replica: this Raft group has a replica on every member")]
    GroupEverywhere,
    /// A group name must have 1 to 63 lowercase letters, digits and hyphens, and must not start or
    /// end with a hyphen.
    #[error(
        "a group name must be 1 to 63 characters long, contain only lowercase letters, digits and \
         hyphens, and not start or end with a hyphen"
    )]
    BadGroupName,
    /// The replica count must be 1 to 7, and at most the number of voting members.
    #[error("the replica count must be 1 to 7, and at most the number of voting members")]
    BadReplicaCount,
    /// The cluster has reached its limit of groups.
    #[error("the cluster already has the maximum number of Raft groups")]
    TooManyGroups,
    /// The request needs a newer cluster version.
    #[error(
        "the request needs cluster version {needed}, but the cluster is still at an older version. \
         The upgrade is held back by: {}",
        if held_back_by.is_empty() { "no member, but it is not finalized yet" } else { held_back_by }
    )]
    ClusterVersionTooLow {
        /// The version that the request needs.
        needed: ClusterVersion,
        /// The members that prevent the cluster from upgrading to version `needed`.
        held_back_by: String,
    },
    /// The request needs a page of this member's store that is damaged and not yet repaired.
    #[error("the data that the request needs is damaged on this member and is being repaired")]
    Damaged,
}
