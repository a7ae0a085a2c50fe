//! The core's inputs (`Action`) and its responses to requests (`Answer`). Its outputs are in
//! `super::effect`. Times are in milliseconds on the process's monotonic clock.

pub use super::events::HashMismatch;
use crate::StateMachine;
use crate::apply::reports::StoreSpace;
use crate::apply::snapshot_steps::ChunkInstalled;
use crate::apply::{AppliedBatch, AppliedEntry, Pressure};
use crate::cluster::membership::MembershipChange;
use crate::extension::{ActionOf, ErrorOf, QueryAnswerOf, ResponseOf};
use crate::multiraft::output::BatchId;
use crate::multiraft::wire::{NodeMessage, VersionReport};
use crate::repair::RepairAction;
use crate::types::health::Resource;
use crate::types::version::ClusterVersion;
use crate::types::{
    ClusterCommand, ClusterReply, Entry, GroupId, Incarnation, LogIndex, Member, NodeId, Term,
};
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::wal::WalSpace;
use std::collections::BTreeMap;

/// Identifies a client request on this member. The caller chooses the token and gets it back with
/// the response. The token is also the request's sequence number in the Raft log
/// (`RequestId::seq`), so it must be below 2^63 and unique within the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// An input event for the core.
#[derive(Debug)]
pub enum Action<M: StateMachine> {
    /// A clock tick, sent at least once per heartbeat interval. It drives Raft ticks, deadlines and
    /// the timers of the state machine's extension (`CoreHooks`). `now_ms` never decreases. After a
    /// pause, the core catches up at most two Raft ticks.
    Tick {
        /// The monotonic time in milliseconds.
        now_ms: u64,
    },
    /// A message from the peer `from`. The transport has authenticated the peer and its data
    /// directory ID, `incarnation`. Messages on one connection arrive in order and at most once.
    Frame {
        /// The sender.
        from: NodeId,
        /// The ID of the sender's data directory.
        incarnation: Incarnation,
        /// The decoded message.
        message: NodeMessage,
    },
    /// The connection to `peer` is up in both directions.
    PeerUp {
        /// The connected member.
        peer: NodeId,
    },
    /// The handshake with `peer` reported the newest cluster version that the peer supports.
    PeerSupports {
        /// The member that reported its version.
        peer: NodeId,
        /// The newest cluster version that the peer supports.
        version: ClusterVersion,
    },
    /// The connection to `peer` broke. Recently sent messages may have been lost.
    PeerDown {
        /// The disconnected member.
        peer: NodeId,
    },
    /// A message for `peer` could not be sent and was dropped.
    Unreachable {
        /// The intended recipient.
        peer: NodeId,
    },

    /// A client write. The core checks its size, the alarms and the quota before proposing it.
    Propose {
        /// The group to write to.
        group: GroupId,
        /// Identifies the request in its response.
        token: Token,
        /// The command to replicate.
        command: M::Command,
    },
    /// A cluster-wide command, proposed to the root group.
    ProposeCluster {
        /// Identifies the request in its response.
        token: Token,
        /// The command to replicate.
        command: ClusterCommand,
    },
    /// Starts a linearizable read. The core obtains a read index, waits until this member has
    /// applied it, and then answers with `AnswerOf::Barrier`.
    Read {
        /// The group to read from.
        group: GroupId,
        /// Identifies the request in its response.
        token: Token,
    },
    /// Like `Read`, but allowed in every life-cycle phase of the group, for example while it is
    /// suspended or deleted and so serves no clients.
    ReadInAnyPhase {
        /// The group to read from.
        group: GroupId,
        /// Identifies the request in its response.
        token: Token,
    },
    /// Transfers the group's leadership (etcd's `MoveLeader`).
    Transfer {
        /// The group whose leader is to change.
        group: GroupId,
        /// Identifies the request in its response.
        token: Token,
        /// The new leader.
        to: NodeId,
    },
    /// Requests a membership change.
    Membership {
        /// Identifies the request in its response.
        token: Token,
        /// The requested change.
        change: MembershipChange,
    },
    /// Requests the upgrade status. Answered immediately with `AnswerOf::Upgrade`.
    UpgradeStatus {
        /// Identifies the request in its response.
        token: Token,
    },
    /// Asks to finalize the upgrade. Answered with `AnswerOf::Upgrade` once the cluster version is
    /// the newest that this member supports.
    FinalizeUpgrade {
        /// Identifies the request in its response.
        token: Token,
    },
    /// The client has gone away. The core drops the request without answering it.
    Cancel {
        /// The request to drop.
        token: Token,
    },

    /// The WAL batch has been written and synced.
    Persisted {
        /// The batch that is durable.
        batch: BatchId,
    },
    /// An apply job has finished, and its results are visible to readers.
    Applied {
        /// The results of the job.
        batch: Box<AppliedBatch<M>>,
    },
    /// Background compaction has physically removed the obsolete data. `answered` holds the
    /// requests that were waiting for that.
    Compacted {
        /// The applied entries whose responses were held back until the compaction finished.
        answered: Vec<AppliedEntry<M>>,
    },
    /// A compaction or a checkpoint has changed the size of a group's trees.
    Resized {
        group: GroupId,
        used_bytes: u64,
    },
    /// Entries were read back from the WAL, as Raft requested.
    EntriesRead {
        /// The group whose log was read.
        group: GroupId,
        /// What Raft needs the entries for.
        purpose: quorate_raft::ReadFor,
        /// The first index that was requested.
        from: LogIndex,
        /// The entries, starting at `from`.
        entries: Vec<Entry>,
    },
    /// A checkpoint is durable. The store keeps its last two checkpoints. `trim_to` lists groups as
    /// `CheckpointOutcome::trim_to` does, each with the highest log index that both checkpoints cover.
    CheckpointDone {
        /// The index up to which each group's Raft log may be trimmed.
        trim_to: Vec<(GroupId, LogIndex)>,
    },
    /// This member has prepared for a cluster version: its data directory now durably records that
    /// version, so a release that lacks it refuses to start.
    VersionPrepared {
        /// The cluster version that a binary must now support to open the data directory.
        version: ClusterVersion,
    },
    /// Reports the store's space usage when it has changed outside an apply job.
    Space {
        /// The store's current usage.
        pressure: Pressure,
    },
    /// Reports how much disk space the store needs beyond its current usage.
    StoreSpace(StoreSpace),
    /// Reports the WAL's free space. `is_blocked` is set while a batch is waiting for disk space.
    WalMeasured {
        /// The measurement.
        space: WalSpace,
        /// Whether a batch is waiting for disk space.
        is_blocked: bool,
    },
    /// The disk has no space for the next chunk of the snapshot at `index`.
    SnapshotTooLarge {
        /// The group whose snapshot is being fetched.
        group: GroupId,
        /// The snapshot's log index.
        index: LogIndex,
    },
    /// Requests that the store file's free pages be returned to the file system.
    Defragment {
        /// Identifies the request in its response.
        token: Token,
    },
    /// The requested defragmentation has finished.
    Defragmented,
    /// The applier has pinned a Raft snapshot of `group` for `to`, and the snapshot server is ready
    /// to serve it.
    SnapshotReady {
        /// The snapshot's group.
        group: GroupId,
        /// The follower that needs the snapshot.
        to: NodeId,
        /// The snapshot's index, term and configuration.
        meta: SnapshotMeta,
    },
    /// A Raft snapshot for a follower could not be provided.
    SnapshotFailed {
        /// The snapshot's group.
        group: GroupId,
        /// The follower that needs the snapshot.
        to: NodeId,
    },
    /// The store worker has loaded a chunk of a fetched Raft snapshot, or has rejected it.
    ChunkInstalled(ChunkInstalled),
    /// The fetched snapshot of `group` has been installed and is part of a durable checkpoint.
    SnapshotDurable {
        /// The snapshot's group.
        group: GroupId,
        /// The snapshot's index, term and configuration.
        meta: SnapshotMeta,
    },
    /// The applier did not install a fetched Raft snapshot, because the group has applied later
    /// entries or no longer exists, or the snapshot was damaged before it could be checkpointed.
    SnapshotRefused {
        /// The snapshot's group.
        group: GroupId,
        /// The snapshot's index, term and configuration.
        meta: SnapshotMeta,
    },
    /// The peer `by` rejected this member as removed from the cluster. `agreed` is set if a
    /// majority of the other known members have done so.
    RemovalReported {
        /// The peer that rejected this member.
        by: NodeId,
        /// Whether a majority of the other known members have rejected this member.
        agreed: bool,
    },
    /// An input for self-repair: it concerns damaged data, or the scrubber that searches the disk
    /// for damage.
    Repair(RepairAction),
    /// Starts a graceful shutdown: refuses new requests, finishes the pending ones and transfers
    /// leadership.
    Stop,
    /// Transfers leadership before a `Stop`, and keeps accepting requests.
    HandOver,
    SetLeaderPriority(u8),
    /// Sets `CoreConfig::waiting_bytes_max`. Writes that are already waiting stay queued.
    LimitWaitingWrites(usize),
    /// The application's store has failed to produce a snapshot, or to restore the one at `fetched`.
    TransferFailed {
        group: GroupId,
        fetched: Option<LogIndex>,
        cause: String,
    },
    /// Keeps the applied entries of each log for `ms`, unless `bytes` of entries follow them.
    RetainLogs {
        ms: u64,
        bytes: u64,
    },
    /// Asks for applied entries, starting at `from`. Answered with `AnswerOf::Entries`.
    ReadApplied {
        token: Token,
        group: GroupId,
        from: LogIndex,
    },
    /// The WAL worker has read the entries for `ReadApplied`.
    AppliedRead {
        token: Token,
        group: GroupId,
        entries: Vec<Entry>,
    },
    /// A checkpoint has begun, and waits for `ApplyWorkerJob::FollowWal`.
    CheckpointAwaitsWal,
    /// The driver has had to wait this long for the CPU or for a sync of the WAL. For the store, it says
    /// before each tick how long the oldest operation has been running.
    Delayed {
        by: Resource,
        ms: u64,
    },
    /// This member is a learner that is to be promoted once it has caught up.
    SeekPromotion,
    /// An input for the state machine's extension.
    Extension(ActionOf<M>),
}

/// The result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerOf<R, Q> {
    /// The command was applied on this member.
    Applied {
        /// What the state machine replied.
        response: R,
        /// The index of the log entry.
        index: LogIndex,
        /// The term of the log entry.
        term: Term,
    },
    /// The answer to a query, which is a request that the state machine's extension (`CoreHooks`)
    /// serves without a Raft log entry.
    Extension(Q),
    /// The answer to `Action::ProposeCluster`. This member has applied the command, and has updated
    /// its groups and connections to match.
    Root {
        /// The command's result.
        reply: ClusterReply,
        /// The command's index in the root group's log.
        index: LogIndex,
    },
    /// The local state contains every write that was acknowledged before the read began, so the
    /// read can proceed.
    Barrier {
        /// The group's applied index on this member.
        applied: LogIndex,
        /// The group's Raft term.
        term: Term,
    },
    /// The leadership transfer has completed.
    Transferred,
    /// The store file has been shrunk as far as possible. If `began` is false, another
    /// defragmentation was already running and this request did nothing.
    Defragmented {
        /// Whether this request started the defragmentation.
        began: bool,
    },
    /// The membership after a change. `member` is the member that the change affected.
    Members {
        /// The member that the change affected, if there is one.
        member: Option<Member>,
        /// All members after the change.
        members: Vec<Member>,
    },
    /// The progress of the cluster's upgrade.
    Upgrade(Box<UpgradeStatus>),
    /// Consecutive applied entries, and the index of the last entry that was trimmed from the log.
    /// There are none if the first that was asked for is trimmed, damaged or not applied yet.
    Entries { trimmed: LogIndex, entries: Vec<Entry> },
}

/// The reason why the core rejects a peer's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NotAdmitted {
    /// The peer was removed from the cluster.
    RemovedMember,
    /// The peer's data directory is not the one registered for its member ID: its disk was wiped or
    /// replaced with an old copy.
    IncarnationMismatch,
}

/// The reason why the core stops the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The graceful shutdown requested by `Action::Stop` is complete.
    Asked,
    /// The cluster has removed this member.
    Removed,
    /// The cluster has a different data directory registered for this member's ID.
    IncarnationRefused,
    /// This member's data directory is an outdated copy. `acked` and `last` are indexes in a Raft
    /// log if Raft detected this. They are counts of WAL batches if it was detected from a peer's
    /// report of how many batches this member once had.
    OlderCopy {
        /// The position that this member had reported to a peer.
        acked: LogIndex,
        /// The position at which the data directory ends.
        last: LogIndex,
    },
}

/// The response to a successful request, for state machine `M`.
pub type Answer<M> = AnswerOf<ResponseOf<M>, QueryAnswerOf<M>>;

/// The response to a request, or its error, for state machine `M`.
pub type RequestResult<M> = Result<Answer<M>, ErrorOf<M>>;

/// The state of the upgrade as one member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpgradeStatus {
    /// The cluster version in force.
    pub cluster_version: ClusterVersion,
    /// What this member knows of each member's version.
    pub members: BTreeMap<NodeId, MemberVersion>,
    /// Milliseconds until the upgrade is finalized automatically. `None` if there is nothing to
    /// finalize, a member lacks the new release, or a member has set `UpgradeConfig::hold`.
    pub finalizes_in_ms: Option<u64>,
}

/// One member's upgrade state, as seen by this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberVersion {
    /// Whether the member is currently reachable.
    pub is_connected: bool,
    /// The newest cluster version that the member supports, as of its last connection. `None` if it
    /// has not connected since this member started.
    pub supported: Option<ClusterVersion>,
    /// The member's last version report. Members send reports only while they support a version
    /// newer than the cluster's.
    pub report: Option<VersionReport>,
}

impl MemberVersion {
    pub(crate) fn supports(&self, version: ClusterVersion) -> bool {
        self.supported.is_some_and(|supported| supported >= version)
    }
    pub(crate) fn has_prepared(&self, version: ClusterVersion) -> bool {
        self.report.is_some_and(|report| report.prepared >= version)
    }
}

/// The lowest sequence number of the requests that the core makes itself. A lower sequence number
/// belongs to a client request and equals its `Token`. The apply worker can therefore tell from an
/// entry alone which client to answer, without asking the core.
pub(crate) const INTERNAL_SEQ: u64 = 1 << 63;
