//! The state of one group that is in memory.

mod commands;
mod entries;
mod steps;

pub use commands::EntryCommands;
pub(super) use commands::count_own;
pub(super) use steps::{Progress, STEP_RECORDS, Steps};

use super::batch::{AppliedBatch, AppliedEntry, BatchBuilder};
use super::meta::GroupMeta;
use super::reports::Pressure;
use crate::StateMachine;
use crate::cluster::state::ClusterState;
use crate::extension::ApplyHooks;
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_storage::btree::{CheckpointDone, Store, Tree, TreeKind, View};
use std::sync::Arc;
use steps::Unfinished;

/// The cluster-wide state (the membership and the list of groups) and the B+tree that stores it.
/// Only log entries of the root group may change them.
pub(super) struct Membership<'a> {
    pub root: &'a mut Arc<ClusterState>,
    pub tree: &'a mut Tree,
}

#[derive(Debug)]
pub(super) struct GroupState<M: StateMachine> {
    pub group: GroupId,
    pub machine: M,
    pub meta: GroupMeta,
    /// Size of the state machine's trees, as last reported to the core.
    pub used_bytes: u64,
    /// Replies that wait until the group's background compaction finishes
    /// (`Outcome::AfterCompaction`).
    pub deferred: Vec<AppliedEntry<M>>,
    /// Whether an apply job has run since the group was last considered for eviction.
    pub is_used: bool,
    /// Whether the group is known to be in the next checkpoint's scope, which saves a lookup per batch.
    pub is_changed: bool,
    unfinished: Option<Box<Unfinished<M>>>,
}

impl<M: StateMachine> GroupState<M> {
    pub fn new(group: GroupId, mut machine: M, meta: GroupMeta) -> Box<GroupState<M>> {
        let used_bytes = M::bytes_in_trees(&mut machine);
        Box::new(GroupState {
            group,
            machine,
            meta,
            used_bytes,
            deferred: Vec::new(),
            is_used: true,
            is_changed: false,
            unfinished: None,
        })
    }

    /// Like `Applier::batch`, but without the cluster's state and the store's usage.
    pub fn batch(&self, built: BatchBuilder<M>, before: LogIndex) -> AppliedBatch<M> {
        let mut batch = AppliedBatch {
            group: self.group,
            index: self.meta.applied,
            view_index: self.meta.applied,
            term: self.meta.term,
            results: built.results,
            changes: built.changes,
            commands: built.commands,
            confs: built.confs,
            alarms: None,
            root: None,
            view: self.machine.view(),
            used_bytes: self.used_bytes,
            state_hash: self.machine.state_hash(),
            sampled_hashes: Vec::new(),
            pressure: Pressure::default(),
            replaced: None,
        };
        M::Extension::end_batch(&self.machine, before, &mut batch);
        batch
    }

    pub fn has_unfinished_command(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Returns whether the newest checkpoint has all of this state.
    pub fn is_stored(&mut self, store: &Store) -> bool {
        store.metas_of(self.group).0 == Some(self.meta.encode())
            && M::Extension::is_flushed(&self.machine)
            && self.machine.trees().iter().all(|tree| tree.is_stored())
    }

    /// Returns whether the application's own store has commits that are not durable.
    pub fn needs_sync(&mut self) -> bool {
        self.machine.backing().is_some_and(|backing| backing.needs_sync())
    }

    /// Returns whether the state outside the trees includes entries that are still to be replayed.
    pub fn is_ahead(&self) -> bool {
        M::Extension::stored_index(&self.machine) > self.meta.applied
    }
}

/// Flushes a state machine, and returns immutable views of its trees.
pub fn flushed_trees<M: StateMachine>(
    machine: &mut M,
) -> Result<Vec<(TreeKind, View)>, StorageError> {
    machine.flush()?;
    Ok(machine.trees().iter().map(|tree| (tree.kind(), tree.view())).collect())
}

/// Makes a state machine's trees adopt the pages that the checkpoint `done` has written: in-memory
/// tree nodes are replaced with references to those pages, so that their memory can be freed.
pub fn adopt_checkpoint<M: StateMachine>(machine: &mut M, done: &CheckpointDone) {
    machine.trees().into_iter().for_each(|tree| tree.adopt(done));
}
