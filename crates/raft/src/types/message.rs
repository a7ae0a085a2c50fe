//! The Raft messages that the replicas of a group exchange.

use super::entry::{ConfState, Entry};
use super::ids::{GroupId, LogIndex, NodeId, Term};
use bytes::Bytes;

/// One Raft message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Message {
    /// The Raft group. Every message names it, because all groups share one stream between two
    /// members.
    pub group: GroupId,
    /// The sender.
    pub from: NodeId,
    /// The recipient.
    pub to: NodeId,
    /// The sender's term. A pre-vote carries the term of the proposed election instead, and
    /// messages that are valid in any term may carry zero.
    pub term: Term,
    /// The type of the message and its fields.
    pub body: MessageBody,
}

/// The type-specific part of a Raft message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub enum MessageBody {
    /// Asks whether the receiver would vote for the sender in the message's term. It changes no
    /// state on the receiver (Raft thesis, section 9.6).
    PreVote {
        /// Index of the candidate's last entry.
        last_index: LogIndex,
        /// Term of the candidate's last entry.
        last_term: Term,
    },
    /// The reply to `PreVote`.
    PreVoteReply {
        /// Whether the sender would vote for the candidate.
        granted: bool,
    },
    /// Requests a vote (Raft's RequestVote).
    Vote {
        /// Index of the candidate's last entry.
        last_index: LogIndex,
        /// Term of the candidate's last entry.
        last_term: Term,
        /// The election was started by a leadership transfer, so the receiver votes even if it has
        /// recently heard from the leader.
        forced: bool,
    },
    /// The reply to `Vote`.
    VoteReply {
        /// Whether the sender voted for the candidate.
        granted: bool,
    },
    /// Replicates entries to a follower (Raft's AppendEntries).
    Append {
        /// Index of the entry just before `entries`.
        prev_index: LogIndex,
        /// Term of the entry at `prev_index`.
        prev_term: Term,
        /// The leader's commit index.
        commit: LogIndex,
        /// Consecutive entries to append. May be empty.
        entries: Vec<Entry>,
    },
    /// The reply to `Append`.
    AppendReply {
        /// On success, the last index known to be persisted. On rejection, the rejected
        /// `prev_index`.
        index: LogIndex,
        /// Set on rejection, to tell the leader where to probe next.
        reject: Option<RejectHint>,
    },
    /// Asserts the sender's leadership and confirms pending reads.
    Heartbeat {
        /// The commit index, capped at the last entry that the leader knows the receiver has.
        commit: LogIndex,
        /// The number of the newest round of heartbeats, which the reply echoes to confirm pending
        /// reads. It is 0 if no read is waiting for confirmation.
        context: u64,
    },
    /// The reply to `Heartbeat`.
    HeartbeatReply {
        /// The heartbeat's read-index context, echoed back.
        context: u64,
    },
    /// Asks a follower to fetch a Raft snapshot, because the entries that it needs have been
    /// trimmed. The data is transferred separately.
    Snapshot {
        /// The log position and configuration of the snapshot.
        meta: SnapshotMeta,
    },
    /// The follower could not install the snapshot, so the leader probes it again.
    SnapshotRefused {
        /// Index of the refused snapshot.
        index: LogIndex,
    },
    /// Tells the target of a leadership transfer to start an election immediately.
    TimeoutNow,
    /// Announces that an entry is committed. The message is valid in any term and has no reply.
    ///
    /// A leader sends it to pass on its commit index when it has no entries to send. A voter sends
    /// it to a candidate, in case the candidate does not know that a configuration change is
    /// committed and is campaigning under the old configuration.
    Committed {
        /// Index of the committed entry.
        index: LogIndex,
        /// Term of the committed entry.
        term: Term,
    },
    /// Tells the leader that the sender has lost the entries after `last` although it acknowledged
    /// them, because its disk was restored from an older copy.
    Forgotten {
        /// Index of the last entry that the sender still has.
        last: LogIndex,
    },
    /// Forwards a follower's proposals to the leader. Unless the message's term is 0, they may enter
    /// the log only in that term.
    Propose {
        /// The encoded proposals.
        data: Vec<Bytes>,
    },
    /// Asks the leader for a read index.
    ReadIndex {
        /// An ID that the follower chooses to match the reply.
        context: u64,
    },
    /// The reply to `ReadIndex`.
    ReadIndexReply {
        /// The request's context, echoed back.
        context: u64,
        /// The index that the follower must apply before it serves the read.
        index: LogIndex,
    },
}

/// A follower's hint of where its log may still match the leader's. It lets the leader skip a whole
/// term per round trip (Raft paper, end of section 5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct RejectHint {
    /// The highest index at which the logs may match.
    pub index: LogIndex,
    /// Term of the follower's entry at `index`.
    pub term: Term,
}

/// The log position and configuration of a Raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct SnapshotMeta {
    /// Index of the last entry that the snapshot includes.
    pub index: LogIndex,
    /// Term of the entry at `index`.
    pub term: Term,
    /// The group's configuration at `index`.
    pub conf: ConfState,
}

impl MessageBody {
    /// Returns the message type's name for log output, traces and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            MessageBody::PreVote { .. } => "PreVote",
            MessageBody::PreVoteReply { .. } => "PreVoteReply",
            MessageBody::Vote { .. } => "Vote",
            MessageBody::VoteReply { .. } => "VoteReply",
            MessageBody::Append { .. } => "Append",
            MessageBody::AppendReply { .. } => "AppendReply",
            MessageBody::Heartbeat { .. } => "Heartbeat",
            MessageBody::HeartbeatReply { .. } => "HeartbeatReply",
            MessageBody::Snapshot { .. } => "Snapshot",
            MessageBody::SnapshotRefused { .. } => "SnapshotRefused",
            MessageBody::TimeoutNow => "TimeoutNow",
            MessageBody::Committed { .. } => "Committed",
            MessageBody::Forgotten { .. } => "Forgotten",
            MessageBody::Propose { .. } => "Propose",
            MessageBody::ReadIndex { .. } => "ReadIndex",
            MessageBody::ReadIndexReply { .. } => "ReadIndexReply",
        }
    }
}
