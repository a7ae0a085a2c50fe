//! The output of the Multi-Raft `Host` for one iteration of the core. These are plain values that
//! describe work for the driver: threads in production, and the event loop in the simulator.

use crate::types::{
    ConfChange, ConfState, Entry, GroupId, HardState, LogIndex, Message, NodeId, Term,
};
use bytes::Bytes;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::wal;

/// Identifies a WAL batch of one host. Batches are numbered from 1 without gaps, and one is in
/// flight at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(pub u64);

/// The records of all groups to persist with one write and one sync. The driver then calls
/// `Host::persisted`.
#[derive(Debug)]
pub struct WalBatch {
    /// The ID to pass to `Host::persisted`.
    pub id: BatchId,
    /// The records to write.
    pub batch: wal::Batch,
    /// The groups whose entries in this batch may be committed without a copy on any other member,
    /// in ascending order.
    pub irreplaceable: Vec<GroupId>,
}

/// Committed entries of one group. The jobs of one group must run in the order in which the host
/// returned them.
#[derive(Clone, Debug)]
pub struct ApplyJob {
    /// The group that the entries belong to.
    pub group: GroupId,
    /// Consecutive entries, in log order.
    pub entries: Vec<Entry>,
}

/// A request to read Raft entries back from the WAL, because they are no longer in memory. The
/// driver passes them to the group's replica. The requested entries are always already written to
/// the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    /// The group whose log to read.
    pub group: GroupId,
    /// Why the replica needs the entries. Pass it back with them.
    pub purpose: quorate_raft::ReadFor,
    /// Index of the first entry to read.
    pub from: LogIndex,
    /// Index of the last entry to read, inclusive.
    pub to: LogIndex,
    /// Maximum bytes to read. The read ends before `to` if it reaches this limit.
    pub bytes_max: usize,
}

/// A group's leader and this node's role in the group, as this node knows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// The group whose state changed.
    pub group: GroupId,
    /// The leader, or `NodeId::NONE` if it is unknown.
    pub leader: NodeId,
    /// The local replica's role.
    pub role: quorate_raft::Role,
    /// The local replica's term.
    pub term: Term,
}

/// A summary of a replica after its last step, which saves callers a lookup of the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stepped {
    /// The replica's commit index.
    pub commit: LogIndex,
    /// Whether the replica is the leader and the only voter.
    pub leads_alone: bool,
}

/// A request for this node to fetch and install a Raft snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallWanted {
    /// The group that needs the snapshot.
    pub group: GroupId,
    /// The leader to fetch it from.
    pub from: NodeId,
    /// The snapshot's log position and configuration.
    pub meta: SnapshotMeta,
}

/// The output of all inputs that the host has received since the last `Host::drain`.
#[derive(Debug, Default)]
pub struct HostOutput {
    /// Messages that may be sent now. None is addressed to this node.
    pub messages: Vec<Message>,
    /// Committed entries to apply.
    pub applies: Vec<ApplyJob>,
    /// Entries to read from the WAL.
    pub log_reads: Vec<LogRead>,
    /// Confirmed read-index requests, as (group, request context, read index). Their reads may be
    /// served once that index is applied.
    pub reads_ready: Vec<(GroupId, u64, LogIndex)>,
    /// (group, context): read-index requests that could not be confirmed and may be retried.
    pub reads_dropped: Vec<(GroupId, u64)>,
    /// Proposals that never reached a log; they may be proposed again.
    pub dropped: Vec<(GroupId, Vec<Bytes>, quorate_raft::Dropped)>,
    /// Configuration changes that never reached a log.
    pub conf_dropped: Vec<(GroupId, ConfChange, quorate_raft::Dropped)>,
    /// (group, to): followers that need a Raft snapshot instead of log entries.
    pub snapshots_wanted: Vec<(GroupId, NodeId)>,
    /// Raft snapshots that this node must fetch.
    pub installs_wanted: Vec<InstallWanted>,
    /// Changes of leader, role or term.
    pub soft: Vec<SoftState>,
    /// New group configurations.
    pub confs: Vec<(GroupId, ConfState)>,
    /// Raft events for log output and metrics.
    pub notes: Vec<(GroupId, quorate_raft::Note)>,
}

impl HostOutput {
    /// Discards the output of a removed group. Its WAL records are still written.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.messages.retain(|message| message.group != group);
        self.applies.retain(|job| job.group != group);
        self.log_reads.retain(|read| read.group != group);
        self.reads_ready.retain(|(of, ..)| *of != group);
        self.reads_dropped.retain(|(of, _)| *of != group);
        self.dropped.retain(|(of, ..)| *of != group);
        self.conf_dropped.retain(|(of, ..)| *of != group);
        self.snapshots_wanted.retain(|(of, _)| *of != group);
        self.installs_wanted.retain(|wanted| wanted.group != group);
        self.soft.retain(|soft| soft.group != group);
        self.confs.retain(|(of, _)| *of != group);
        self.notes.retain(|(of, _)| *of != group);
    }

    /// Returns whether there is no output.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.applies.is_empty()
            && self.log_reads.is_empty()
            && self.reads_ready.is_empty()
            && self.reads_dropped.is_empty()
            && self.dropped.is_empty()
            && self.conf_dropped.is_empty()
            && self.snapshots_wanted.is_empty()
            && self.installs_wanted.is_empty()
            && self.soft.is_empty()
            && self.confs.is_empty()
            && self.notes.is_empty()
    }
}

/// The log index of every group's initial state, which includes the initial members.
///
/// No log entry carries that state, so a node that joins later must get it in a Raft snapshot.
/// Starting the log above index zero ensures that: to Raft, the log looks already compacted, so the
/// leader sends a snapshot.
pub const BOOT_INDEX: LogIndex = LogIndex(1);
/// The term of every group's initial state, at `BOOT_INDEX`.
pub const BOOT_TERM: Term = Term(1);

/// Returns the hard state of a log that starts after the given entry, with no vote cast.
pub fn hard_state_at((index, term): (LogIndex, Term)) -> HardState {
    HardState { term, vote: NodeId::NONE, commit: index }
}
