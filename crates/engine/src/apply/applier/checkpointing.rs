//! Freezes the groups' trees for a checkpoint, and lets them adopt its pages when it has ended.

use super::Applier;
use crate::StateMachine;
use crate::apply::checkpoints::Saving;
use crate::apply::group::adopt_checkpoint;
use crate::apply::meta::GroupMeta;
use crate::apply::reports::Causes;
use crate::cluster::state::ROOT_TREE;
use crate::extension::ApplyHooks;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_storage::btree::{CheckpointDone, CheckpointJob, TreeKind, View};
use std::collections::{BTreeMap, BTreeSet};

/// The result of a finished checkpoint, to be reported to the core.
#[derive(Debug, Default)]
pub struct CheckpointOutcome {
    /// For each group, the index up to which its Raft log may be trimmed
    /// (`Action::CheckpointDone`). The store keeps its last two checkpoints, and this index is the
    /// group's applied index in the older of the two.
    ///
    /// The root group is always listed. So is a group whose index has changed, and a destroyed one
    /// that either checkpoint contains. Any other may be omitted.
    pub trim_to: Vec<(GroupId, LogIndex)>,
    /// The installed Raft snapshots that this checkpoint has made durable. The caller must report
    /// these snapshots to the core (`Action::SnapshotDurable`) first, and only then report how far
    /// the Raft logs may be trimmed (`trim_to`).
    pub durable: Vec<(GroupId, SnapshotMeta)>,
    /// The bytes that the checkpoint wrote, by cause.
    pub written: Causes,
    /// The groups whose views should be published again.
    pub visited: BTreeSet<GroupId>,
}

impl<M: StateMachine> Applier<M> {
    /// Makes a checkpoint due now, unless there is nothing to write.
    pub fn request_checkpoint(&mut self) {
        self.checkpoints.request();
    }

    /// Makes a checkpoint that includes `group` due now, even if nothing has changed.
    pub fn force_checkpoint(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.checkpoints.want();
        self.checkpoints.scope.add(group);
        self.load(group)
    }

    /// Returns whether a checkpoint should begin now.
    pub fn is_checkpoint_due(&self) -> bool {
        self.checkpoints.is_due(&self.facts(), self.space.is_disk_short()) && !self.is_frozen()
    }

    /// Returns whether a checkpoint has begun and not yet finished.
    pub fn is_checkpoint_running(&self) -> bool {
        self.checkpoints.is_running()
    }

    /// Returns whether the running checkpoint should write at full speed, because something waits for it. That
    /// includes a large command, which cannot spill meanwhile.
    pub(crate) fn is_checkpoint_urgent(&self) -> bool {
        self.checkpoints.is_running()
            && (self.checkpoints.is_urgent(&self.facts())
                || self.defragmentation.is_asked()
                || self.is_compaction_awaited()
                || self.unfinished_commands().next().is_some())
    }

    /// Returns the number of entries that are applied but not yet checkpointed.
    pub fn unsaved_entries(&self) -> u64 {
        self.checkpoints.unsaved_entries()
    }

    /// Returns the number of checkpoints finished since the applier was opened.
    #[cfg(any(test, feature = "inside"))]
    pub fn checkpoints(&self) -> u64 {
        self.checkpoints.finished()
    }

    /// Raises the store file's format number, so that a binary that does not support `version`
    /// refuses the data directory. The new number must reach both of the file's meta pages
    /// (`Store::raise_format`). Until it has, checkpoints are empty: each writes only a meta page.
    pub fn prepare_version(&mut self, version: ClusterVersion) {
        self.store.raise_format(version.store_format());
    }

    /// Returns the cluster version that corresponds to the store file's format on disk. A binary
    /// must support this version to open the data directory.
    pub fn prepared_version(&self) -> ClusterVersion {
        ClusterVersion::of_store_format(self.store.durable_format())
    }

    /// Freezes the current state and returns the job that writes it, which may run on any thread.
    /// Unlike `try_begin_checkpoint`, it reserves no disk space, and includes every loaded group.
    pub fn begin_checkpoint(&mut self) -> Result<CheckpointJob, StorageError> {
        self.groups
            .all_loaded_mut()
            .try_for_each(|state| M::Extension::sync(&mut state.machine))?;
        self.checkpoints.scope.extend(self.groups.in_memory().iter().copied());

        let trees = self.checkpoint_trees()?;
        Ok(self.begin_checkpoint_with(trees))
    }

    /// Begins a checkpoint that writes only a meta page (see `Store::begin_empty_checkpoint`).
    pub fn begin_empty_checkpoint(&mut self) -> CheckpointJob {
        self.checkpoints.begin_empty();
        self.space.began_empty_checkpoint();
        self.store.begin_empty_checkpoint()
    }

    /// Returns current views of the trees that the next checkpoint covers.
    pub(super) fn checkpoint_trees(
        &mut self,
    ) -> Result<Vec<(GroupId, TreeKind, View)>, StorageError> {
        assert!(!self.checkpoints.is_running(), "one checkpoint runs at a time");
        self.groups.assert_none_is_lent();
        self.checkpoints.scope.extend(self.large_commands.groups().chain([GroupId::ROOT]));
        debug_assert!(self.are_skipped_groups_stored(), "a checkpoint skips a changed group");

        let mut trees = Vec::new();
        let mut failed = Vec::new();
        for &group in self.checkpoints.scope.changed() {
            let Some(state) = self.groups.loaded_mut(group) else { continue };
            match state.checkpoint_trees() {
                Ok(views) => {
                    trees.extend(views.into_iter().map(|(kind, view)| (group, kind, view)))
                }
                Err(error) => failed.push((group, state.meta.applied, error)),
            }
        }

        for (group, applied, error) in failed {
            self.guard::<()>(group, applied, Err(error))?;
        }

        if !self.is_quarantined(GroupId::ROOT) {
            trees.push((GroupId::ROOT, TreeKind(ROOT_TREE), self.root_tree.view()));
        }
        Ok(trees)
    }

    fn are_skipped_groups_stored(&mut self) -> bool {
        let changed = self.checkpoints.scope.changed();
        let mut skipped =
            self.groups.all_loaded_mut().filter(|state| !changed.contains(&state.group));
        skipped.all(|state| state.is_stored(&self.store) && !state.needs_sync())
    }

    pub(super) fn begin_checkpoint_with(
        &mut self,
        trees: Vec<(GroupId, TreeKind, View)>,
    ) -> CheckpointJob {
        debug_assert!(!self.is_frozen(), "groups are created or dropped without the root group");
        debug_assert!(
            self.groups
                .all_loaded()
                .map(|state| M::Extension::data_version(&state.machine))
                .chain([self.root.version])
                .all(|version| version.store_format() <= self.store.format()),
            "a release that cannot read this checkpoint could open it"
        );

        let mut metas = BTreeMap::new();
        for &group in self.checkpoints.scope.changed() {
            metas.extend(self.first_meta_of_quarantined(group).map(|meta| (group, meta.encode())));
            let Some(state) = self.groups.loaded_mut(group) else { continue };
            state.is_changed = false;
            metas.insert(group, state.meta.encode());
            if state.needs_sync() {
                self.checkpoints.syncs.require(Saving::Sync, group);
            }
        }

        let keeps_last_checkpoint = |group: &GroupId| {
            self.is_evicted(*group) || self.is_quarantined(*group) && !metas.contains_key(group)
        };
        let mut part = self.checkpoints.scope.changed().clone();
        part.retain(|group| !keeps_last_checkpoint(group));
        let quarantined = self.groups.all_quarantined();
        debug_assert!(
            quarantined.intersection(&part).all(|it| self.store.metas_of(*it).0.is_none()),
            "a quarantined group loses its last checkpoint"
        );

        probe("recovery/checkpoint-begun");
        if !quarantined.is_empty() {
            probe("repair/checkpoint-skips-quarantined-group");
        }

        self.checkpoints.begin(&self.facts());
        self.eviction.checkpoint_began();
        self.store.begin_checkpoint_of(part, trees, metas)
    }

    /// Returns the initial metadata of a quarantined group that is in no checkpoint yet. A start
    /// expects every group of the catalogue in the store.
    fn first_meta_of_quarantined(&self, group: GroupId) -> Option<GroupMeta> {
        let is_missing = self.is_quarantined(group) && self.store.metas_of(group).0.is_none();
        let listed = self.root.catalogue.groups.get(&group).filter(|_| is_missing)?;
        Some(GroupMeta::born(listed, self.store.identity().node))
    }

    /// Completes a checkpoint after its job has made the frozen state durable.
    pub fn finish_checkpoint(
        &mut self,
        done: &CheckpointDone,
    ) -> Result<CheckpointOutcome, StorageError> {
        self.groups.assert_none_is_lent();
        let finished = self.checkpoints.finish();
        debug_assert!(
            finished.snapshots.iter().all(|(group, snapshot)| {
                self.stored_meta(*group).is_some_and(|meta| meta.applied >= snapshot.index)
            }),
            "a snapshot is reported as durable, but is not in the checkpoint"
        );

        let visited = self.groups_to_visit(finished.groups, done);
        for &group in &visited {
            let Some(state) = self.groups.loaded_mut(group) else { continue };
            adopt_checkpoint(&mut state.machine, done);
        }
        self.root_tree.adopt(done);

        self.measure_disk();
        self.defragment_if_worth_it();

        let trim_to = self.trim_indexes(&visited)?;
        self.checkpoints.allow_trimming(&trim_to);
        self.checkpoint_if_replica_left();
        self.delete_unused_records(&visited)?;

        let written = finished.dirty.share(done.written_bytes);
        Ok(CheckpointOutcome { trim_to, durable: finished.snapshots, written, visited })
    }

    fn groups_to_visit(
        &mut self,
        written: BTreeSet<GroupId>,
        done: &CheckpointDone,
    ) -> BTreeSet<GroupId> {
        // Any view may keep a page that is needed now.
        let needs_all_pages = self.space.is_short() || self.defragmentation.is_running();
        let changed_pages = (!needs_all_pages).then(|| done.changed_pages());

        let loaded = self.groups.in_memory();
        let mut groups = self.checkpoints.scope.groups_to_visit(written, loaded, changed_pages);
        groups.extend(self.groups.all_quarantined().iter().chain([&GroupId::ROOT]));
        groups
    }

    fn trim_indexes(
        &self,
        visited: &BTreeSet<GroupId>,
    ) -> Result<Vec<(GroupId, LogIndex)>, StorageError> {
        let mut trim_to = Vec::new();
        for &group in visited {
            match self.store.metas_of(group) {
                (_, Some(older)) => {
                    trim_to.push((group, GroupMeta::decode(&older, self.store.path())?.applied))
                }
                // The group is only in the newer of the store's two checkpoints. A recovery from
                // the older checkpoint would need the group's whole Raft log, so allow no trimming.
                // List the group even if it has since been destroyed, so that the core keeps its
                // log.
                (Some(_), None) => trim_to.push((group, LogIndex::ZERO)),
                (None, None) => {}
            }
        }
        Ok(trim_to)
    }

    /// Returns the group's metadata in the newest checkpoint, if that can be decoded.
    pub(super) fn stored_meta(&self, group: GroupId) -> Option<GroupMeta> {
        GroupMeta::decode(&self.store.metas_of(group).0?, self.store.path()).ok()
    }
}
