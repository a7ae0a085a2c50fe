//! Why a request failed, and why a binary cannot run a group.

use crate::types::failure::ReplicaFailure;
use crate::types::{Error, GroupId, LogIndex, Member, NodeId, StorageError};

/// Why a request to a [`Node`](crate::Node) or a [`Group`](crate::Group) failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The engine refused the request, or could not complete it in time.
    #[error(transparent)]
    Engine(#[from] Error),
    /// A request that is safe to repeat, such as a read or a command in a session, has timed out. A
    /// [`propose`](crate::Group::propose) that times out fails with [`Engine`](Self::Engine) instead.
    #[error(transparent)]
    Unanswered(Error),
    /// This member has no replica of the group. Send the request to one of `hosts`.
    #[error(
        "this member has no replica of group {group:?}; send the request to one of these members: \
         {}",
        urls(hosts)
    )]
    NotHosted {
        /// The group's name.
        group: String,
        /// The members that serve the group.
        hosts: Vec<Member>,
    },
    /// This member's replica is new or was not shut down gracefully, and has yet to catch up.
    #[error(
        "this member has not caught up with the latest writes to Raft group {group:?}: {}",
        if *has_leader { "it is applying the leader's log" } else { "it knows of no leader" }
    )]
    CatchingUp {
        /// The name of the group that has not caught up. It is either the requested group or the
        /// default group, because requests wait for both.
        group: String,
        /// Whether this member knows a leader of that group. If not, a quorum may be down.
        has_leader: bool,
    },
    /// The default group cannot be created, deleted or discarded.
    #[error(
        "the default Raft group always exists, and cannot be created or deleted, nor its replica discarded"
    )]
    DefaultGroup,
    /// The command needs an application version that is not active yet.
    #[error(
        "the command needs application version {needed}, but version {active} is active. Upgrade \
         every member, and then call `Node::activate_version`"
    )]
    VersionNotActive {
        /// The version that the command needs.
        needed: u32,
        /// The active version.
        active: u32,
    },
    /// An application version was not activated.
    #[error("cannot activate application version {version}: {reason}")]
    VersionRefused {
        /// The requested version.
        version: u32,
        /// Why it was refused, with the names of any members that hold it back.
        reason: String,
    },
    /// The leader has dropped the command, because its binary cannot decode it.
    #[error(
        "the leader, member {leader}, cannot decode the command, so it runs another release of the \
         application. Give a new command a `command_version`"
    )]
    UnknownToLeader {
        /// The leader.
        leader: NodeId,
    },
    /// The state machine does not support sessions.
    #[error("the state machine does not support sessions; set its `SESSIONS` to `Sessions::ON`")]
    SessionsOff,
    /// The session has expired, or belongs to another group. This call did not apply the command, but
    /// an earlier call with the same sequence number may have.
    #[error("the session has expired, or does not belong to this group")]
    SessionExpired,
    /// The session has already used this or a higher sequence number, for another command. Numbers
    /// start at 1.
    #[error("the session's next command needs a sequence number above {latest}")]
    SequenceUsed {
        /// The session's highest sequence number.
        latest: u64,
    },
    /// The command was not applied, because its session still waits for an earlier one.
    #[error("the session waits for its command number {next}")]
    OutOfOrder {
        /// The sequence number that the session applies next.
        next: u64,
    },
    /// [`Node::pin_group`](crate::Node::pin_group) got the same member more than once.
    #[error("member {member} is listed twice, but holds at most one replica of a group")]
    ListedTwice {
        /// The first such member.
        member: NodeId,
    },
    /// The group takes no commands until other groups have applied those that it has sent.
    #[error(
        "the group's outbox is full. Its oldest command waits for group {receiver:?}, which may be \
         slow, failed or missing"
    )]
    OutboxFull {
        /// The name of the group that the oldest command is for.
        receiver: String,
    },
    /// [`Query::answer`](crate::Query::answer) has failed, or the query or its answer could not be sent.
    #[error("the query has failed: {0}")]
    QueryFailed(String),
    /// The request was forwarded, and has failed for a reason that concerns the other member.
    #[error("member {member} has failed the request: {cause}")]
    #[non_exhaustive]
    Forwarded {
        /// The member that the request went to last.
        member: NodeId,
        /// The text of that member's error.
        cause: String,
        /// See [`is_outcome_unknown`](Self::is_outcome_unknown).
        is_outcome_unknown: bool,
        /// See [`is_transient`](Self::is_transient).
        is_transient: bool,
    },
    /// An earlier call has applied the command, but this member does not have its reply.
    #[error("the command has been applied once, but this member does not have its reply")]
    ReplyLost,
    /// This member's log no longer has the requested commands. Read the state instead, and continue
    /// from the index of that view.
    #[error("this member's log no longer has the commands up to index {up_to}")]
    LogTrimmed {
        /// The last entry that is gone.
        up_to: LogIndex,
    },
    /// This member's replica has another state than the others, so it serves no read, write or backup.
    #[error("this member's replica differs from the others; use another member")]
    Diverged,
    /// The time was not reset, because the wall clocks of a majority of the voters do not agree.
    #[error("no majority of the voters has the same time; set their clocks first")]
    ClocksDisagree,
    /// This member has stopped its replica of the group. The replicas on other members may still work.
    #[error("{failure}")]
    #[non_exhaustive]
    ReplicaFailed {
        /// The group, the log index and the cause.
        failure: Box<ReplicaFailure>,
        /// Whether the request was already on its way, and so may take effect on other replicas or later.
        is_outcome_unknown: bool,
    },
    /// A read needs a store of the application's own that was closed, and could not be opened again.
    #[error("cannot open the store of group {group:?}: {cause}")]
    StoreUnavailable {
        /// The group's name.
        group: String,
        /// The store's error, such as a lack of file descriptors.
        cause: String,
    },
    /// The group's only replica cannot be discarded, because no other could replace it.
    #[error(
        "this member has the group's only replica; call `Node::replace_group` with a backup instead"
    )]
    OnlyReplica,
    /// This member cannot import a group now, for the given reason.
    #[error("{0}")]
    ImportRefused(&'static str),
}

impl RequestError {
    /// Returns whether the request may have taken effect, or may still do so. Retrying such a
    /// command is safe only in a session, or if the state machine recognizes duplicates.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(
            self,
            RequestError::Engine(
                Error::Stopped
                    | Error::Timeout
                    | Error::TimeoutLeaderFail
                    | Error::TimeoutConnectionLost
                    | Error::TimeoutLeaderTransfer
            ) | RequestError::Unanswered(_)
                | RequestError::ReplicaFailed { is_outcome_unknown: true, .. }
                | RequestError::Forwarded { is_outcome_unknown: true, .. }
        )
    }

    /// Returns whether the same request to the same member may succeed after a short wait, and is safe
    /// to repeat. It is false for a [`propose`](crate::Group::propose) whose
    /// [outcome is unknown](Self::is_outcome_unknown), because a retry could apply the command twice.
    pub fn is_transient(&self) -> bool {
        match self {
            RequestError::Engine(
                Error::TooManyRequests
                | Error::NoLeader
                | Error::LeaderChanged
                | Error::Unhealthy
                | Error::NotEnoughStarted
                | Error::LearnerNotReady,
            )
            | RequestError::Unanswered(_)
            | RequestError::CatchingUp { .. }
            | RequestError::OutOfOrder { .. }
            | RequestError::OutboxFull { .. }
            | RequestError::Forwarded { is_transient: true, .. }
            | RequestError::StoreUnavailable { .. } => true,
            RequestError::ReplicaFailed { failure, is_outcome_unknown } => {
                !is_outcome_unknown && failure.kind.may_end()
            }
            _ => false,
        }
    }
}

pub(crate) fn urls(members: &[Member]) -> String {
    members.iter().map(|member| member.peer_urls.join(",")).collect::<Vec<_>>().join(", ")
}

/// A binary does not support the application version of a group's state or log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VersionError {
    /// The group has been migrated beyond this binary's `VERSION`.
    #[error(
        "this binary is too old: {} is at application version {version}, but the binary supports \
         only versions up to {newest}. Use a release that supports version {version}",
        name(*group)
    )]
    BinaryTooOld {
        /// The group.
        group: GroupId,
        /// The group's version.
        version: u32,
        /// The binary's `VERSION`.
        newest: u32,
    },
    /// The group has not been migrated to this binary's `OLDEST_VERSION`.
    #[error(
        "this binary is too new: {} is at application version {version}, but the binary supports \
         only versions from {oldest} on. Use an earlier release, and activate version {oldest} with \
         it first",
        name(*group)
    )]
    BinaryTooNew {
        /// The group.
        group: GroupId,
        /// The group's version.
        version: u32,
        /// The binary's `OLDEST_VERSION`.
        oldest: u32,
    },
}

fn name(group: GroupId) -> String {
    if group == GroupId::ROOT { "the default group".into() } else { format!("Raft group {group}") }
}

impl VersionError {
    /// Returns the version error that has caused `error`, if any.
    #[doc(hidden)]
    pub fn behind(error: &StorageError) -> Option<VersionError> {
        let StorageError::Application(cause) = error else { return None };
        cause.downcast_ref().copied()
    }
}
