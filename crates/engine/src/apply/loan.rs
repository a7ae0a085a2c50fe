//! Work on one group's state that runs without the applier, and so without the apply worker's lock.
//!
//! Several groups may be lent at once, each to another thread. A loan touches only its own group's
//! trees, so its result does not depend on the other loans. Until it is taken back, the applier
//! lacks the group, and must do nothing that concerns all groups, such as a checkpoint.
//!
//! A loan of the root group stops before a cluster command or a configuration change, unless it has the
//! cluster's state (`cluster`).

mod batch;
mod cluster;
mod compaction;
mod load;

pub(crate) use batch::BatchLoan;
pub(crate) use cluster::removable_groups;
pub(super) use cluster::{Created, LentCluster};
pub(crate) use compaction::CompactionStep;
pub(crate) use load::Load;

use super::checkpoints::Saving;
use super::defragmentation::{Position, Relocation};
use super::group::GroupState;
use super::meta::GroupMeta;
use super::records::RecordStream;
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, StorageError};
use quorate_storage::btree::{Store, TreeKind, View};

/// A group's state, with what any work on it needs.
#[derive(Debug)]
pub(crate) struct Loan<M: StateMachine> {
    pub(super) state: Box<GroupState<M>>,
    pub(super) store: Store,
    pub(super) version: ClusterVersion,
    /// The store's dirty bytes when the loan began.
    pub(super) dirty_before: u64,
}

/// What a loan has read of its state machine for a snapshot.
#[derive(Debug)]
pub(crate) struct PinnedParts {
    pub(super) trees: Vec<(TreeKind, View)>,
    pub(super) records: Result<Option<RecordStream>, StorageError>,
}

impl<M: StateMachine> Loan<M> {
    pub fn group(&self) -> GroupId {
        self.state.group
    }

    pub fn meta(&self) -> &GroupMeta {
        &self.state.meta
    }

    #[cfg(feature = "inside")]
    pub fn machine(&self) -> &M {
        &self.state.machine
    }

    #[cfg(feature = "inside")]
    pub fn view(&self) -> M::View {
        self.state.view()
    }

    pub fn save(&mut self, saving: Saving) -> Result<(), StorageError> {
        match saving {
            Saving::Flush => M::Extension::flush_early(&mut self.state.machine),
            Saving::Sync => M::Extension::sync(&mut self.state.machine),
        }
    }

    pub fn pin(&mut self) -> Result<PinnedParts, StorageError> {
        let machine = &mut self.state.machine;
        M::Extension::on_cluster_version(machine, self.version);
        let trees = M::Extension::snapshot_trees(machine)?;

        let may_split = self.version >= ClusterVersion::V4;
        let source = machine.backing().map_or(Ok(None), |backing| backing.records());
        let records = source.map(|source| source.map(|it| RecordStream::new(it, may_split)));
        Ok(PinnedParts { trees, records })
    }

    /// Moves some of the group's pages towards the start of the store file. Returns where to continue, or `None`
    /// after the last tree.
    pub fn relocate(&mut self, step: &Relocation) -> Result<Option<Position>, StorageError> {
        let machine = &mut self.state.machine;
        let (at, ref key) = step.from;
        let Some(tree) = machine.trees().into_iter().nth(at) else { return Ok(None) };
        let next = tree.relocate(step.offset, key, step.pages)?;
        Ok(Some(next.map_or((at + 1, Vec::new()), |key| (at, key))))
    }
}
