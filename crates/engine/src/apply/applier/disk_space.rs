//! Reserves a checkpoint's disk space, in the order that `space` describes.

use super::Applier;
use crate::StateMachine;
use crate::apply::policy::SpacePolicy;
use crate::apply::reports::StoreSpace;
use crate::extension::ApplyHooks;
use crate::types::{GroupId, StorageError};
use quorate_storage::btree::CheckpointJob;

/// The result of an attempt to begin a checkpoint.
#[derive(Debug)]
pub enum CheckpointAttempt {
    /// The requested checkpoint has begun. Run the contained job to write it to disk.
    Begun(CheckpointJob),
    /// An empty checkpoint, which writes only a meta page, has begun instead of the requested one.
    /// It releases the pages of the store's older checkpoint, or records a new store format.
    Releasing(CheckpointJob),
    /// No checkpoint has begun, because the disk lacks the space for it or the root group has just
    /// been quarantined. Try again later.
    Postponed,
}

impl<M: StateMachine> Applier<M> {
    /// Returns the store's disk space needs, for the core.
    pub fn space(&self) -> StoreSpace {
        self.space.needs()
    }

    /// Measures the free disk space. The applier calls this as it applies entries and finishes
    /// checkpoints. The driver must also call it while the applier is idle, because other processes
    /// write to the same disk.
    ///
    /// If the measurement fails, space counts as unlimited. A full disk then shows up as a failed
    /// write.
    pub fn measure_disk(&mut self) {
        let reusable = self.store.reusable();
        let on_disk = self.store.free_bytes().unwrap_or(u64::MAX);
        self.space
            .measured(on_disk.saturating_add(reusable.free_bytes + reusable.releasable_bytes));
    }

    /// Measures a loaded group after something other than an entry has changed it. Returns its size if that
    /// has changed. The steps of a large command do not count until its batch reports them.
    pub(crate) fn measure_group(&mut self, group: GroupId) -> Option<u64> {
        let state =
            self.groups.loaded_mut(group).filter(|state| !state.has_unfinished_command())?;
        self.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&state.machine));

        let used_bytes = M::bytes_in_trees(&mut state.machine);
        (std::mem::replace(&mut state.used_bytes, used_bytes) != used_bytes).then_some(used_bytes)
    }

    /// Returns the present size of a loaded group's trees, for the simulator to check.
    #[cfg(any(test, feature = "inside"))]
    pub fn bytes_in_trees(&mut self, group: GroupId) -> Option<u64> {
        Some(M::bytes_in_trees(&mut self.groups.loaded_mut(group)?.machine))
    }

    pub fn set_space_policy(&mut self, policy: SpacePolicy) {
        self.space.set_policy(policy);
    }

    /// Returns whether the last attempt to begin a checkpoint lacked disk space.
    pub fn is_checkpoint_postponed(&self) -> bool {
        self.space.is_checkpoint_postponed()
    }

    /// Returns the maximum bytes of freed pages to withhold from reuse. Withholding them keeps a
    /// recent checkpoint intact while a backup program copies the store file. The limit is low
    /// enough that the withheld pages do not trigger a defragmentation.
    pub(crate) fn copy_window_bytes(&self) -> u64 {
        if self.defragmentation.is_running() || self.space.is_short() {
            return 0;
        }
        let bytes = self.store.sizes().in_use_bytes / 8 + self.policy.slack_bytes / 4 * 3;
        bytes.min(self.space.free_bytes() / 16)
    }

    /// Returns whether an empty checkpoint should begin, to free space or to raise the store format.
    pub(crate) fn is_empty_checkpoint_due(&self) -> bool {
        (self.space.wants_release() || self.store.is_raising_format())
            && !self.checkpoints.is_running()
            && !self.space.lacks_meta_page()
    }

    /// Begins an empty checkpoint if the disk has space for it.
    pub(crate) fn try_begin_empty_checkpoint(&mut self) -> Result<CheckpointAttempt, StorageError> {
        let mut missing = self.store.reserve_meta_pages();
        if self.take_from_reserve_file(missing)? {
            missing = self.store.reserve_meta_pages();
        }

        self.space.tried_empty_checkpoint(missing);
        if missing > 0 {
            self.checkpoints.want();
            return Ok(CheckpointAttempt::Postponed);
        }
        Ok(CheckpointAttempt::Releasing(self.begin_empty_checkpoint()))
    }

    /// Begins a checkpoint if the disk has space for it.
    pub fn try_begin_checkpoint(&mut self) -> Result<CheckpointAttempt, StorageError> {
        if self.store.is_raising_format() || self.space.lacks_meta_page() {
            return self.try_begin_empty_checkpoint();
        }

        let is_short = self.space.is_short();
        let trees = self.checkpoint_trees()?;
        if self.is_frozen() {
            return Ok(CheckpointAttempt::Postponed);
        }

        let groups = self.checkpoints.scope.changed().len();
        let mut missing = self.store.reserve_checkpoint(&trees, groups, is_short)?;
        if missing > 0 && self.store.reusable().releasable_bytes > 0 {
            self.checkpoints.want();
            return self.try_begin_empty_checkpoint();
        }
        if self.take_from_reserve_file(missing)? {
            missing = self.store.reserve_checkpoint(&trees, groups, true)?;
        }

        self.measure_disk();
        self.space.tried_checkpoint(missing);
        if missing > 0 {
            self.checkpoints.want();
            return Ok(CheckpointAttempt::Postponed);
        }
        Ok(CheckpointAttempt::Begun(self.begin_checkpoint_with(trees)))
    }

    /// Frees `missing` bytes by shrinking the reserve file. Returns false if it does not have them.
    fn take_from_reserve_file(&mut self, missing: u64) -> Result<bool, StorageError> {
        let Some(bytes) = self.space.shrunk_reserve_file(missing) else { return Ok(false) };
        self.space.reserve_file_bytes = self.store.resize_reserve_file(bytes)?;
        Ok(true)
    }

    pub(crate) fn refill_reserve_file(&mut self) -> Result<(), StorageError> {
        let disk_has = |bytes| self.store.free_bytes().is_ok_and(|free| free >= bytes);
        if let Some(bytes) = self.space.refilled_reserve_file(disk_has) {
            self.space.reserve_file_bytes = self.store.resize_reserve_file(bytes)?;
        }
        Ok(())
    }
}
