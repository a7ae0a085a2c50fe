//! What can happen to a member's core, and what it answers: plain values. What it wants done is in
//! `super::effect`. Times are milliseconds of one monotonic clock per process.

pub use super::agreement::Difference;
use super::deletions::Counting;
use super::membership::MembershipChange;
use super::upgrade::UpgradeStatus;
use crate::multiraft::apply::{AppliedBatch, AppliedEntry, Pressure};
use crate::multiraft::snapshots::ChunkInstalled;
use crate::multiraft::space::StoreSpace;
use crate::multiraft::turn::BatchId;
use crate::multiraft::wire::NodeMessage;
use crate::mvcc::LateRange;
use crate::raft;
use crate::types::auth::Caller;
use crate::types::message::SnapshotMeta;
use crate::types::reply::{Reply, RootReply};
use crate::types::version::ClusterVersion;
use crate::types::{
    Command, Entry, GroupId, Incarnation, LeaseId, LogIndex, Member, NodeId, RootCommand, Term,
};
use crate::wal::WalSpace;

/// Names one request of one client to this member: chosen by the caller, given back with the
/// answer. It is also the number under which the request goes through the log
/// (`RequestId::seq`), so it is below 2^63 and never used twice by one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// One thing that happened.
#[derive(Debug)]
pub enum Action {
    /// The clock: at least once per heartbeat interval. `now_ms` never falls. The core derives
    /// raft ticks, deadlines and lease expiry from it; after a pause ticks are not made up for.
    Tick {
        now_ms: u64,
    },
    /// A frame from another node, whose stream the transport has authenticated as `incarnation`
    /// of `from`. Messages of a stream arrive in order and at most once.
    Frame {
        from: NodeId,
        incarnation: Incarnation,
        message: NodeMessage,
    },
    /// A stream to and from `peer` is up (from then on its messages are expected).
    PeerUp {
        peer: NodeId,
    },
    /// The handshake of that stream has shown the newest cluster version that `peer` supports.
    PeerSupports {
        peer: NodeId,
        version: ClusterVersion,
    },
    /// The stream to `peer` broke: what was sent lately may be lost.
    PeerDown {
        peer: NodeId,
    },
    /// Something for `peer` could not be sent and was thrown away.
    Unreachable {
        peer: NodeId,
    },

    /// A client's write. The core does the checks that come before the log (size, alarms, quota).
    Propose {
        group: GroupId,
        token: Token,
        command: Command,
    },
    /// The same, on behalf of a user.
    ProposeAs {
        group: GroupId,
        token: Token,
        caller: Caller,
        command: Command,
    },
    /// What concerns the cluster as a whole, through the log of the root group.
    ProposeRoot {
        token: Token,
        command: RootCommand,
    },
    /// A client's linearizable read wants a point: the answer says from which applied index on
    /// the local state may be read, and comes only when that index has been applied.
    Read {
        group: GroupId,
        token: Token,
    },
    /// The same, also while clients are refused.
    ReadInAnyPhase {
        group: GroupId,
        token: Token,
    },
    KeepAlive {
        group: GroupId,
        token: Token,
        lease: LeaseId,
    },
    LeaseTtl {
        group: GroupId,
        token: Token,
        lease: LeaseId,
    },
    /// `MoveLeader`.
    Transfer {
        group: GroupId,
        token: Token,
        to: NodeId,
    },
    Membership {
        token: Token,
        change: MembershipChange,
    },
    /// Answered with `Answer::Upgrade` at once.
    UpgradeStatus {
        token: Token,
    },
    /// Answered with `Answer::Upgrade` once the cluster has the newest version that this member supports.
    FinalizeUpgrade {
        token: Token,
    },
    /// The client has gone: forget its request. Nothing is answered.
    Cancel {
        token: Token,
    },

    /// The batch of an earlier output was written and synced.
    Persisted {
        batch: BatchId,
    },
    /// An apply job has run, and its results are visible to readers.
    Applied {
        batch: Box<AppliedBatch>,
    },
    /// A compaction is complete, and so are the requests that waited for it.
    Compacted {
        answered: Vec<AppliedEntry>,
    },
    EntriesRead {
        group: GroupId,
        purpose: raft::ReadFor,
        from: LogIndex,
        entries: Vec<Entry>,
    },
    /// A checkpoint is durable; per group that either valid meta knows, the index that both hold.
    CheckpointDone {
        held: Vec<(GroupId, LogIndex)>,
    },
    /// The data directory durably requires this version.
    VersionPrepared {
        version: ClusterVersion,
    },
    /// How full things are, when no batch tells.
    Space {
        pressure: Pressure,
    },
    StoreSpace(StoreSpace),
    /// What the WAL has left. `is_blocked`: a batch waits for room.
    WalMeasured {
        space: WalSpace,
        is_blocked: bool,
    },
    DeletionCounted(Box<Counting>),
    /// The disk has no room for the next chunk of the snapshot at `index`.
    SnapshotTooLarge {
        group: GroupId,
        index: LogIndex,
    },
    /// Give the store file's free space back to the disk.
    Defragment {
        token: Token,
    },
    /// That is done.
    Defragmented,
    /// The applier has pinned the state of `group` for `to` and the snapshot server offers it.
    SnapshotReady {
        group: GroupId,
        to: NodeId,
        meta: SnapshotMeta,
    },
    SnapshotFailed {
        group: GroupId,
        to: NodeId,
    },
    /// The installer has taken a chunk (or refused it).
    ChunkInstalled(ChunkInstalled),
    /// The fetched state of `group` is the applier's state and part of a durable checkpoint.
    SnapshotDurable {
        group: GroupId,
        meta: SnapshotMeta,
    },
    /// The applier already has this state or a newer one, or could not take it.
    SnapshotRefused {
        group: GroupId,
        meta: SnapshotMeta,
    },
    /// A peer has refused this member because the cluster has removed it. `agreed`: most of the
    /// other members that are known here have.
    ToldRemoved {
        by: NodeId,
        agreed: bool,
    },
    /// Go away in order: hand leadership over, answer who waits.
    Stop,
}

/// A request's good end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The command was applied here; `revision` and `term` are for the header.
    Applied {
        reply: Reply,
        /// Completes a txn's reply: see `TxnReply::fill`.
        late: Vec<LateRange>,
        revision: i64,
        index: LogIndex,
        term: Term,
    },
    /// The command was applied here, and this member follows what it has changed.
    Root {
        reply: RootReply,
        index: LogIndex,
    },
    /// The local state may be read: it has everything acknowledged before the read began.
    Barrier {
        applied: LogIndex,
        term: Term,
    },
    /// `ttl_seconds` is 0 when there is no such lease.
    KeptAlive {
        ttl_seconds: i64,
    },
    /// `remaining_seconds` is -1 when there is no such lease.
    LeaseTtl {
        granted_seconds: i64,
        remaining_seconds: i64,
    },
    Transferred,
    /// The store's file is as short as it gets; or, if nothing began, one runs for somebody else.
    Defragmented {
        began: bool,
    },
    /// The membership after the change; `member` is the one it was about.
    Members {
        member: Option<Member>,
        members: Vec<Member>,
    },
    Upgrade(Box<UpgradeStatus>),
}

/// Why a peer's frames are not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NotAdmitted {
    RemovedMember,
    /// The member's data directory is another than the one bound to its id: its disk was wiped or
    /// an old copy was put back.
    IncarnationMismatch,
}

/// Why the member stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// `Action::Stop` has been done.
    Asked,
    /// The cluster has removed this member.
    Removed,
    /// The cluster knows another data directory under this member's id.
    IncarnationRefused,
    /// The log ends at `last`, but this member had acknowledged `acked`: its disk is an older copy.
    OlderCopy { acked: LogIndex, last: LogIndex },
}
