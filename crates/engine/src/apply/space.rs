//! The applier on a disk that is nearly full: a checkpoint begins only once its space is reserved.
//!
//! If the disk lacks the space, the applier tries these in turn:
//!
//! 1. It runs an empty checkpoint, which writes only a meta page. That replaces the older of the
//!    store's two checkpoints and releases its pages.
//! 2. It shrinks the reserve file, which exists only to set disk space aside.
//! 3. It postpones the checkpoint. Entries are still applied and compacted in memory, and the WAL
//!    keeps them. Compaction can make the checkpoint small enough to fit. Meanwhile the core stops
//!    accepting entries that add data (`core::disk_space`).

use super::Applier;
pub use super::policy::SpacePolicy;
pub use super::reports::StoreSpace;
use crate::StateMachine;
use crate::extension::ApplyHooks;
use crate::types::{GroupId, StorageError};
use quorate_storage::btree::CheckpointJob;
use std::collections::BTreeMap;

/// `StoreSpace::reserved_bytes` is rounded down to a multiple of this, so that it rarely changes.
const RESERVED_STEP_BYTES: u64 = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Space {
    pub policy: SpacePolicy,
    pub reserve_file_bytes: u64,
    missing_bytes: u64,
    /// Whether even an empty checkpoint did not fit. The next ordinary one tries again.
    lacks_meta_page: bool,
    /// Whether an empty checkpoint should run to free disk space. An empty checkpoint writes only a
    /// meta page, yet it replaces the older of the store's two checkpoints. That releases the pages
    /// and WAL entries that only the older one needed.
    pub wants_release: bool,
    /// For each group, the bytes of disk space that its extension wants kept free
    /// (`ApplyHooks::reserved_bytes`). Groups that are evicted from memory are included, and groups
    /// that want 0 bytes are omitted.
    reserved: BTreeMap<GroupId, u64>,
    reserved_bytes: u64,
}

impl Space {
    pub fn set_reserved_bytes(&mut self, group: GroupId, bytes: u64) {
        let before = match bytes {
            0 => self.reserved.remove(&group),
            _ => self.reserved.insert(group, bytes),
        };
        self.reserved_bytes = self.reserved_bytes - before.unwrap_or(0) + bytes;
    }
}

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
    HeldBack,
}

impl<M: StateMachine> Applier<M> {
    /// Returns the store's disk space needs, for the core.
    pub fn space(&self) -> StoreSpace {
        let reserved_bytes = self.space.reserved_bytes / RESERVED_STEP_BYTES * RESERVED_STEP_BYTES;
        StoreSpace { reserved_bytes, missing_bytes: self.space.missing_bytes }
    }

    /// Measures a loaded group after something other than an entry has changed it. Returns its size if that
    /// has changed. The steps of a large command do not count until its batch reports them.
    pub(crate) fn measure_group(&mut self, group: GroupId) -> Option<u64> {
        let state = self.groups.get_mut(&group).filter(|state| state.unfinished.is_none())?;
        self.space.set_reserved_bytes(group, M::Extension::reserved_bytes(&state.machine));

        let used_bytes = M::bytes_in_trees(&mut state.machine);
        (std::mem::replace(&mut state.used_bytes, used_bytes) != used_bytes).then_some(used_bytes)
    }

    /// Returns the present size of a loaded group's trees, for the simulator to check.
    #[cfg(any(test, feature = "inside"))]
    pub fn bytes_in_trees(&mut self, group: GroupId) -> Option<u64> {
        Some(M::bytes_in_trees(&mut self.groups.get_mut(&group)?.machine))
    }

    /// Updates the disk space settings. If the new settings say that space has become short, this
    /// schedules an empty checkpoint, which frees the pages of the store's older checkpoint.
    pub fn set_space_policy(&mut self, policy: SpacePolicy) {
        self.space.wants_release =
            policy.is_short && (self.space.wants_release || !self.space.policy.is_short);
        self.space.policy = policy;
    }

    /// Returns whether the last attempt to begin a checkpoint lacked disk space.
    pub fn is_checkpoint_postponed(&self) -> bool {
        self.space.missing_bytes > 0
    }

    /// Returns whether the core has reported low disk space, or a checkpoint is held back.
    pub fn is_short_of_space(&self) -> bool {
        self.space.policy.is_short || self.is_checkpoint_postponed()
    }

    /// Returns whether an empty checkpoint (only a meta page) should begin, to free space or to
    /// raise the store format.
    pub fn is_empty_checkpoint_due(&self) -> bool {
        (self.space.wants_release || self.store.is_raising_format())
            && self.running.is_none()
            && !self.space.lacks_meta_page
    }

    /// Begins an empty checkpoint if the disk has space for it.
    pub(crate) fn try_begin_empty_checkpoint(&mut self) -> Result<CheckpointAttempt, StorageError> {
        let mut missing = self.store.reserve_meta_pages();
        if self.take_from_reserve_file(missing)? {
            missing = self.store.reserve_meta_pages();
        }
        self.space.lacks_meta_page = missing > 0;
        if missing > 0 {
            self.space.missing_bytes = self.space.missing_bytes.max(missing);
            self.checkpoint_wanted = true;
            return Ok(CheckpointAttempt::HeldBack);
        }
        Ok(CheckpointAttempt::Releasing(self.begin_empty_checkpoint()))
    }

    /// Frees `missing` bytes by shrinking the reserve file. Returns false if it does not have them.
    fn take_from_reserve_file(&mut self, missing: u64) -> Result<bool, StorageError> {
        let reserve = self.space.reserve_file_bytes;
        if !(1..=reserve).contains(&missing) {
            return Ok(false);
        }
        // Free a little extra, because the file system needs blocks for its own metadata.
        let left = (reserve - missing).saturating_sub(reserve / 64);
        self.space.reserve_file_bytes = self.store.resize_reserve_file(left)?;
        Ok(true)
    }

    /// Begins a checkpoint if the disk has space for it.
    pub fn try_begin_checkpoint(&mut self) -> Result<CheckpointAttempt, StorageError> {
        if self.store.is_raising_format() || self.space.lacks_meta_page {
            return self.try_begin_empty_checkpoint();
        }

        let is_short = self.is_short_of_space();
        if is_short {
            self.groups.values().for_each(|state| M::Extension::release_views(&state.machine));
        }
        let trees = self.checkpoint_trees()?;
        if self.is_frozen() {
            return Ok(CheckpointAttempt::HeldBack);
        }

        let groups = self.scope.changed.len();
        let mut missing = self.store.reserve_checkpoint(&trees, groups, is_short)?;
        if missing > 0 && self.store.reusable().releasable_bytes > 0 {
            self.checkpoint_wanted = true;
            return self.try_begin_empty_checkpoint();
        }
        if self.take_from_reserve_file(missing)? {
            missing = self.store.reserve_checkpoint(&trees, groups, true)?;
        }

        self.measure_disk();
        if missing > 0 {
            // The reserve file can supply part of the missing space, so report only the rest, which
            // has to be freed elsewhere on the disk.
            self.space.missing_bytes = missing.saturating_sub(self.space.reserve_file_bytes).max(1);
            self.checkpoint_wanted = true;
            return Ok(CheckpointAttempt::HeldBack);
        }

        self.space.missing_bytes = 0;
        self.space.wants_release = is_short;
        Ok(CheckpointAttempt::Begun(self.begin_checkpoint_with(trees)))
    }

    /// Grows the reserve file back to its full size, provided that at least half of `reserve_bytes`
    /// stays free on the disk. Shrinks it if the core has lowered `reserve_bytes`.
    pub fn refill_reserve_file(&mut self) -> Result<(), StorageError> {
        let reserve = self.space.policy.reserve_bytes;
        let lacking = (reserve / 4).saturating_sub(self.space.reserve_file_bytes);
        let is_too_large = reserve > 0 && self.space.reserve_file_bytes > reserve / 4;
        if is_too_large
            || lacking > 0
                && self.store.free_bytes().is_ok_and(|free| free >= lacking + reserve / 2)
        {
            self.space.reserve_file_bytes = self.store.resize_reserve_file(reserve / 4)?;
        }
        Ok(())
    }
}
