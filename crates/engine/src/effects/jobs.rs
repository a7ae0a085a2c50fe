//! The jobs that the core and the workers queue for each worker.

use crate::apply::PinnedState;
use crate::apply::WalNews;
use crate::apply::policy::SpacePolicy;
use crate::apply::records::RecordStream;
use crate::apply::snapshot_steps::{InstallReady, InstallStep, Pin};
use crate::multiraft::output::{ApplyJob, BatchId, LogRead, WalBatch};
use crate::multiraft::wire::SnapshotFetch;
use crate::repair::{ApplyRepairJob, StoreRepairJob, WalRepairJob};
use crate::types::callback::Callback;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_storage::btree::{CheckpointDone, CheckpointJob};
use std::any::Any;

/// A job for the WAL worker.
#[derive(Debug)]
pub enum WalJob {
    /// Writes a batch, without syncing it.
    Write(WalBatch),
    /// Syncs a batch. The worker queues this itself after each write.
    Sync(BatchId),
    /// Reads entries back for Raft.
    Read(LogRead),
    /// Reads the applied entries `from..=to` for the request with the number `token`.
    ReadApplied { token: u64, group: GroupId, from: LogIndex, to: LogIndex },
    /// Measures the WAL's free disk space and reports it with `Action::WalMeasured`. If `is_short`
    /// is set, it first deletes most of the segment files that were preallocated for future use.
    Measure {
        /// Whether disk space is short.
        is_short: bool,
    },
    /// A job that finds or repairs damage in the WAL, or reads entries for a repair elsewhere.
    Repair(WalRepairJob),
}

/// A job for the apply worker.
#[derive(Debug)]
pub enum ApplyWorkerJob {
    /// Applies a group's committed entries.
    Apply(ApplyJob),
    /// Replaces the group's state with a fetched Raft snapshot.
    Install(Box<InstallReady>),
    /// Pins a Raft snapshot of the group for a follower.
    Pin {
        /// The group to take a snapshot of.
        group: GroupId,
        /// The follower that needs the snapshot.
        to: NodeId,
    },
    /// Pins the group for a backup. The result is `None` if the replica has no whole state now.
    PinForBackup(GroupId, Callback<Option<PinnedState>>),
    /// Loads an evicted group back into memory, because a client request is waiting for that group.
    Unfold(GroupId),
    /// Notifies the apply worker that the store worker has made the running checkpoint durable.
    Saved(Box<CheckpointDone>),
    /// Returns the store file's free pages to the file system, then notifies the core.
    Defragment,
    /// A job of the state machine's extension, from `Core::run_on_apply_worker`.
    Extension(Box<dyn Any + Send + Sync>),
    /// Replaces the applier's policy for using disk space.
    SpacePolicy(SpacePolicy),
    /// Sets the size of the store's cache, in bytes.
    ResizeCache(usize),
    /// Raises the store format, and notifies the core once that is durable.
    PrepareVersion(ClusterVersion),
    /// A job that helps a group to recover from a damaged page of the store.
    Repair(ApplyRepairJob),
    /// Says whether the WAL has the entries that the worker has been given.
    FollowWal(WalNews),
    /// Checkpoints all applied entries, unless the WAL may lack some of them, and then exits.
    Stop,
    /// Exits without a checkpoint, because the store worker has failed.
    Abandon,
}

impl ApplyWorkerJob {
    /// Returns the group whose state the job needs.
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self {
            ApplyWorkerJob::Pin { group, .. } | ApplyWorkerJob::PinForBackup(group, _) => {
                Some(*group)
            }
            other => other.changes(),
        }
    }

    /// Returns the group whose state the job changes, or `None` if it changes no group's state.
    /// Loading an evicted group counts as a change, so that the load is queued in order with the
    /// group's other jobs.
    pub(crate) fn changes(&self) -> Option<GroupId> {
        match self {
            ApplyWorkerJob::Apply(job) => Some(job.group),
            ApplyWorkerJob::Install(ready) => Some(ready.group),
            ApplyWorkerJob::Unfold(group) => Some(*group),
            _ => None,
        }
    }
}

/// A job for the store worker.
#[derive(Debug)]
pub enum StoreJob {
    /// Writes a checkpoint, and reports its completion with `ApplyWorkerJob::Saved`.
    Checkpoint(Box<CheckpointJob>),
    /// Makes a pinned Raft snapshot available for followers to fetch.
    Offer(Pin),
    /// Like `Offer`, for a snapshot that ends with records.
    OfferStreamed(Box<(Pin, RecordStream)>),
    /// Answers a follower's request for a chunk of a Raft snapshot.
    Serve {
        /// The follower.
        to: NodeId,
        /// The follower's request.
        fetch: SnapshotFetch,
    },
    /// Runs one step of installing a fetched Raft snapshot.
    Install(InstallStep),
    /// A job that finds or repairs damaged pages of the store, on this member or for a peer.
    Repair(StoreRepairJob),
    /// Closes and deletes the application's own stores that are no longer used.
    CleanUp,
    /// Stops the worker. Sent once the apply worker has exited.
    Stop,
}

impl StoreJob {
    /// Returns the group whose running transfer the job continues.
    pub(crate) fn transferred_group(&self) -> Option<GroupId> {
        match self {
            StoreJob::Serve { fetch, .. } => Some(fetch.group),
            StoreJob::Install(step) => Some(step.group()),
            _ => None,
        }
    }
}
