//! The results of applying a batch of entries.

use super::reports::Pressure;
use crate::StateMachine;
use crate::cluster::state::ClusterState;
use crate::extension::{ChangesOf, ErrorOf, ResponseOf};
use crate::types::{
    AlarmKind, ClusterReply, ConfChange, GroupId, LogIndex, Member, NodeId, RequestId, Term,
};
use quorate_raft::types::message::SnapshotMeta;
use std::sync::Arc;

/// The `state_hash` of a machine whose state is ahead of its applied index. It is never compared.
pub const UNKNOWN_HASH: u64 = 0x9e37_79b9_7f4a_7c15;

/// The result of applying one entry, for the request that is waiting for it.
#[derive(Debug)]
pub struct AppliedEntry<M: StateMachine> {
    /// The request that proposed the entry.
    pub id: RequestId,
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// The command's outcome, or the reason why it was refused.
    pub result: Result<Outcome<ResponseOf<M>>, ErrorOf<M>>,
}

/// The outcome of an entry that was applied successfully. The variant also determines when the
/// client gets its reply, and whether the apply worker or the core sends it.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome<R> {
    /// A reply that is sent as soon as the new state is visible to readers.
    Reply(R),
    /// A reply that the core sends after it has updated its own state for the command, such as its
    /// copy of the alarms. The client's next request therefore finds the change in effect.
    Followed(R),
    /// The reply to a `ClusterCommand`, such as creating a group. The core, not the apply worker,
    /// sends this reply to the client.
    Root(ClusterReply),
    /// The apply worker has already sent the reply to the client, so the core only has to forget
    /// the request.
    Answered,
    /// The result of a membership change.
    Members {
        /// The member that the change affected. `None` if the change removed that member, or
        /// affected several members.
        member: Option<Member>,
        /// All members after the change.
        members: Vec<Member>,
    },
    /// The first of the two log entries that remove a member has been applied. The member now
    /// leaves every group except the root group. The client gets its reply when the removal is
    /// complete.
    Departing,
    /// A reply that waits until the group's background compaction is complete.
    AfterCompaction(R),
    /// The request is waiting for a background compaction, so the core must not let it time out.
    /// The applier keeps the real reply (`AfterCompaction`) until the compaction is complete.
    Compacting,
}

/// The result of one apply job.
///
/// The driver must publish `view` to readers before it notifies the core (`Action::Applied`).
/// Otherwise the core could let a linearizable read proceed while readers still see the old state.
#[derive(Debug)]
pub struct AppliedBatch<M: StateMachine> {
    /// The group whose entries were applied.
    pub group: GroupId,
    /// Index of the last entry processed. This equals the group's applied index, unless the entries
    /// were skipped as already applied.
    pub index: LogIndex,
    /// The applied index of `view`.
    pub view_index: LogIndex,
    /// Term of the entry at `index`.
    pub term: Term,
    /// The results of this process's own requests, in log order.
    pub results: Vec<AppliedEntry<M>>,
    /// What the commands changed, as the extension describes it.
    pub changes: ChangesOf<M>,
    /// Counts of applied commands, for metrics: (command name, whether it succeeded, count).
    pub commands: Vec<(&'static str, bool, u32)>,
    /// The configuration changes among the entries, as (log index, change). The change is `None` if
    /// Raft must leave its configuration as it is.
    pub confs: Vec<(LogIndex, Option<ConfChange>)>,
    /// All active alarms, if they changed.
    pub alarms: Option<Vec<(NodeId, AlarmKind)>>,
    /// The cluster's membership and its list of groups, if this batch changed either of them.
    pub root: Option<Arc<ClusterState>>,
    /// The state after the last entry.
    pub view: M::View,
    /// Size of the group's trees after the last entry.
    pub used_bytes: u64,
    /// The rolling hash of the group's state after the last entry.
    pub state_hash: u64,
    /// State hashes at sampled log indexes, for comparing replicas that are at different indexes.
    pub sampled_hashes: Vec<(LogIndex, u64)>,
    /// Disk and memory usage after the job.
    pub pressure: Pressure,
    /// Set if this batch installed a Raft snapshot instead of applying entries. In that case
    /// `changes` describes the group's whole state. Raft is notified of the snapshot later, once a
    /// checkpoint contains it (`Action::SnapshotDurable`).
    pub replaced: Option<SnapshotMeta>,
}

/// Collects the results of a batch while its entries are applied.
#[derive(Debug)]
pub struct BatchBuilder<M: StateMachine> {
    /// What the commands so far have changed.
    pub changes: ChangesOf<M>,
    /// Whether a command has given background compaction new work.
    pub starts_compaction: bool,
    pub(super) results: Vec<AppliedEntry<M>>,
    pub(super) commands: Vec<(&'static str, bool, u32)>,
    pub(super) confs: Vec<(LogIndex, Option<ConfChange>)>,
    pub(super) root_changed: bool,
    pub(super) held_bytes: usize,
}

impl<M: StateMachine> BatchBuilder<M> {
    pub(super) fn new(changes: ChangesOf<M>) -> BatchBuilder<M> {
        BatchBuilder {
            changes,
            starts_compaction: false,
            results: Vec::new(),
            commands: Vec::new(),
            confs: Vec::new(),
            root_changed: false,
            held_bytes: 0,
        }
    }

    /// Adds the result of a command of this process. A reply that must wait for a compaction goes to
    /// `deferred`.
    #[inline]
    pub(super) fn add_result(
        &mut self,
        mut applied: AppliedEntry<M>,
        deferred: &mut Vec<AppliedEntry<M>>,
    ) {
        if let Ok(Outcome::AfterCompaction(reply)) = applied.result {
            deferred.push(AppliedEntry { result: Ok(Outcome::Reply(reply)), ..applied });
            applied.result = Ok(Outcome::Compacting);
        }
        self.results.push(applied);
    }

    /// Counts memory that a command's results take until the batch is published. The batch ends once
    /// they take too much.
    pub fn hold(&mut self, bytes: usize) {
        self.held_bytes = self.held_bytes.saturating_add(bytes);
    }

    /// Counts one applied command, for metrics.
    pub fn count(&mut self, name: &'static str, is_ok: bool) {
        match self.commands.iter_mut().find(|(n, ok, _)| *n == name && *ok == is_ok) {
            Some((_, _, count)) => *count += 1,
            None => self.commands.push((name, is_ok, 1)),
        }
    }
}
