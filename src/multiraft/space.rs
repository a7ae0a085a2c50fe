//! The applier on a disk that is nearly full: a checkpoint begins only once its space is reserved.
//!
//! If the disk lacks the space, the applier tries in turn:
//!
//! 1. an empty checkpoint, which writes only a meta page and so releases the pages that the older checkpoint held;
//! 2. the reserve file;
//! 3. holding the checkpoint back. Entries are still applied and compacted in memory, and the WAL keeps them. That
//!    can make the checkpoint small enough to fit. The core stops accepting entries that add data (`node::full_disk`).

use super::apply::Applier;
use crate::btree::CheckpointJob;
use crate::mvcc::{DeleteCost, Deletion};
use crate::types::{GroupId, StorageError};
use std::collections::BTreeMap;

/// `StoreSpace::expiry_bytes` is rounded down to this, so that it seldom changes.
const EXPIRY_STEP_BYTES: u64 = 256 << 10;

/// What the core must know about the store's space besides `Pressure`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSpace {
    /// What the expiry of all leases would need.
    pub expiry_bytes: u64,
    /// What the disk lacks for a checkpoint that is held back; 0 if none is.
    pub missing_bytes: u64,
}

/// What the core tells the applier about the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpacePolicy {
    /// `CoreConfig::disk_reserve_bytes`. A quarter of it is kept in the reserve file.
    pub reserve_bytes: u64,
    /// The store or the WAL is short of space: checkpoints come early and release what they can.
    pub is_short: bool,
}

#[derive(Debug, Default)]
pub(super) struct Space {
    pub policy: SpacePolicy,
    pub reserve_file_bytes: u64,
    missing_bytes: u64,
    /// An empty checkpoint would let go of WAL entries and pages.
    pub wants_release: bool,
    /// By group, folded ones included; only where it is not 0.
    expiry: BTreeMap<GroupId, u64>,
    expiry_bytes: u64,
}

impl Space {
    pub fn set_expiry_cost(&mut self, group: GroupId, bytes: u64) {
        let before = match bytes {
            0 => self.expiry.remove(&group),
            _ => self.expiry.insert(group, bytes),
        };
        self.expiry_bytes = self.expiry_bytes - before.unwrap_or(0) + bytes;
    }
}

/// What came of an attempt to begin a checkpoint.
#[derive(Debug)]
pub enum Attempt {
    Begun(CheckpointJob),
    /// An empty checkpoint has begun. It saves nothing.
    Releasing(CheckpointJob),
    /// There is no room. Nothing has changed; try again later.
    HeldBack,
}

impl Applier {
    pub fn space(&self) -> StoreSpace {
        let expiry_bytes = self.space.expiry_bytes / EXPIRY_STEP_BYTES * EXPIRY_STEP_BYTES;
        StoreSpace { expiry_bytes, missing_bytes: self.space.missing_bytes }
    }

    pub fn set_space_policy(&mut self, policy: SpacePolicy) {
        self.space.wants_release =
            policy.is_short && (self.space.wants_release || !self.space.policy.is_short);
        self.space.policy = policy;
    }

    /// Whether the last attempt to begin a checkpoint found no room.
    pub fn is_held_back(&self) -> bool {
        self.space.missing_bytes > 0
    }

    pub fn is_short_of_space(&self) -> bool {
        self.space.policy.is_short || self.is_held_back()
    }

    /// Whether an empty checkpoint should begin.
    pub fn is_release_due(&self) -> bool {
        (self.space.wants_release || self.store.is_raising_format()) && self.running.is_none()
    }

    /// Begins a checkpoint if the disk has room for it.
    pub fn try_begin_checkpoint(&mut self) -> Result<Attempt, StorageError> {
        if self.store.is_raising_format() {
            return Ok(Attempt::Releasing(self.begin_release()));
        }
        let is_short = self.is_short_of_space();
        if is_short {
            self.groups.values().for_each(|state| state.keyspace.release_pins());
        }
        let trees = self.checkpoint_trees()?;
        let groups = self.groups.len() + self.unused.left.len();
        let mut missing = self.store.reserve_checkpoint(&trees, groups, is_short)?;
        if missing > 0 && self.store.reusable().releasable_bytes > 0 {
            self.wanted = true;
            return Ok(Attempt::Releasing(self.begin_release()));
        }
        let reserve = self.space.reserve_file_bytes;
        if (1..=reserve).contains(&missing) {
            // A little more, for the file system's own blocks.
            let left = (reserve - missing).saturating_sub(reserve / 64);
            self.space.reserve_file_bytes = self.store.resize_reserve_file(left)?;
            missing = self.store.reserve_checkpoint(&trees, groups, true)?;
        }
        self.look_at_disk();
        if missing > 0 {
            // What is left of the reserve file will be used when the rest is there.
            self.space.missing_bytes = missing.saturating_sub(self.space.reserve_file_bytes).max(1);
            self.wanted = true;
            return Ok(Attempt::HeldBack);
        }
        self.space.missing_bytes = 0;
        self.space.wants_release = is_short;
        Ok(Attempt::Begun(self.begin_checkpoint_with(trees)))
    }

    /// Restores the reserve file to its full size if that leaves the disk half of the reserve.
    pub fn refill_reserve_file(&mut self) -> Result<(), StorageError> {
        let reserve = self.space.policy.reserve_bytes;
        let lacking = (reserve / 4).saturating_sub(self.space.reserve_file_bytes);
        if lacking > 0 && self.store.free_bytes().is_ok_and(|free| free >= lacking + reserve / 2) {
            self.space.reserve_file_bytes = self.store.resize_reserve_file(reserve / 4)?;
        }
        Ok(())
    }

    /// See `Keyspace::delete_cost`. Nothing for a group that no longer exists.
    pub fn delete_cost(
        &mut self,
        group: GroupId,
        deletion: &Deletion,
        limit: u64,
    ) -> Result<DeleteCost, StorageError> {
        self.unfold(group)?;
        let state = self.groups.get(&group);
        state.map_or(Ok(DeleteCost::default()), |it| it.keyspace.delete_cost(deletion, limit))
    }
}
