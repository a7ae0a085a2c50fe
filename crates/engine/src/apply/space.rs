//! Accounts for the disk space. A checkpoint begins only once its space is reserved.
//!
//! If the disk lacks the space, the applier tries these in turn:
//!
//! 1. It runs an empty checkpoint, which writes only a meta page. That replaces the older of the
//!    store's two checkpoints and releases its pages.
//! 2. It shrinks the reserve file, which exists only to set disk space aside.
//! 3. It postpones the checkpoint. Entries are still applied and compacted in memory, and the WAL
//!    keeps them. Compaction can make the checkpoint small enough to fit. Meanwhile the core stops
//!    accepting entries that add data (`core::disk_space`).

use super::policy::SpacePolicy;
use super::reports::StoreSpace;
use crate::types::GroupId;
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// `StoreSpace::reserved_bytes` is rounded down to a multiple of this, so that it rarely changes.
const RESERVED_STEP_BYTES: u64 = 256 << 10;
/// Number of applied bytes after which the free disk space is measured again.
const MEASURE_EVERY_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Space {
    policy: SpacePolicy,
    pub reserve_file_bytes: u64,
    /// What was available to the store when it was last measured, and what has been applied since.
    free_bytes: u64,
    unmeasured_bytes: u64,
    /// What the last attempt to begin a checkpoint has lacked.
    missing_bytes: u64,
    /// Whether even an empty checkpoint did not fit. The next ordinary one tries again.
    lacks_meta_page: bool,
    /// Whether an empty checkpoint should run to free disk space. An empty checkpoint writes only a
    /// meta page, yet it replaces the older of the store's two checkpoints. That releases the pages
    /// and WAL entries that only the older one needed.
    wants_release: bool,
    /// For each group, the bytes of disk space that its extension wants kept free
    /// (`ApplyHooks::reserved_bytes`). Groups that are evicted from memory are included, and groups
    /// that want 0 bytes are omitted.
    reserved: BTreeMap<GroupId, u64>,
    reserved_bytes: u64,
}

impl Space {
    pub fn new(reserve_file_bytes: u64) -> Space {
        Space { reserve_file_bytes, free_bytes: u64::MAX, ..Space::default() }
    }

    pub fn set_reserved_bytes(&mut self, group: GroupId, bytes: u64) {
        let before = match bytes {
            0 => self.reserved.remove(&group),
            _ => self.reserved.insert(group, bytes),
        };
        self.reserved_bytes = self.reserved_bytes - before.unwrap_or(0) + bytes;
    }

    /// Returns what the core must know.
    pub fn needs(&self) -> StoreSpace {
        let reserved_bytes = self.reserved_bytes / RESERVED_STEP_BYTES * RESERVED_STEP_BYTES;
        StoreSpace { reserved_bytes, missing_bytes: self.missing_bytes }
    }

    /// If space has just become short, an empty checkpoint becomes due.
    pub fn set_policy(&mut self, policy: SpacePolicy) {
        self.wants_release = policy.is_short && (self.wants_release || !self.policy.is_short);
        self.policy = policy;
    }

    /// Returns whether the core has reported low disk space.
    pub fn is_disk_short(&self) -> bool {
        self.policy.is_short
    }

    pub fn is_checkpoint_postponed(&self) -> bool {
        self.missing_bytes > 0
    }

    pub fn is_short(&self) -> bool {
        self.is_disk_short() || self.is_checkpoint_postponed()
    }

    pub fn wants_release(&self) -> bool {
        self.wants_release
    }

    pub fn lacks_meta_page(&self) -> bool {
        self.lacks_meta_page
    }

    pub fn free_bytes(&self) -> u64 {
        self.free_bytes
    }

    pub fn count_applied(&mut self, bytes: u64) {
        self.unmeasured_bytes += bytes;
    }

    pub fn is_measurement_due(&self) -> bool {
        self.unmeasured_bytes >= buggify::limit("free-space-check", MEASURE_EVERY_BYTES, 4 << 10)
    }

    /// Records the space that is free on the disk and inside the store file.
    pub fn measured(&mut self, free_bytes: u64) {
        self.free_bytes = free_bytes.saturating_add(self.reserve_file_bytes);
        self.unmeasured_bytes = 0;
    }

    /// Records what an attempt to reserve the meta pages has lacked, if anything.
    pub fn tried_empty_checkpoint(&mut self, missing_bytes: u64) {
        self.lacks_meta_page = missing_bytes > 0;
        self.missing_bytes = self.missing_bytes.max(missing_bytes);
    }

    pub fn began_empty_checkpoint(&mut self) {
        self.wants_release = false;
    }

    /// Records what an attempt to reserve a whole checkpoint has lacked, if anything.
    pub fn tried_checkpoint(&mut self, missing_bytes: u64) {
        if missing_bytes == 0 {
            self.wants_release = self.is_short();
            self.missing_bytes = 0;
        } else {
            // The reserve file can supply a part. Only the rest has to be freed elsewhere on the disk.
            self.missing_bytes = missing_bytes.saturating_sub(self.reserve_file_bytes).max(1);
        }
    }

    /// Returns the length to which the reserve file must shrink to free `missing_bytes`, if it has them.
    pub fn shrunk_reserve_file(&self, missing_bytes: u64) -> Option<u64> {
        let reserve = self.reserve_file_bytes;
        if !(1..=reserve).contains(&missing_bytes) {
            return None;
        }

        // Free a little extra, because the file system needs blocks for its own metadata.
        Some((reserve - missing_bytes).saturating_sub(reserve / 64))
    }

    /// Returns the reserve file's full length, if it should get that now. It grows only if at least half of
    /// `SpacePolicy::reserve_bytes` stays free on the disk, and shrinks if the core has lowered that.
    pub fn refilled_reserve_file(&self, disk_has: impl FnOnce(u64) -> bool) -> Option<u64> {
        let reserve = self.policy.reserve_bytes;
        let full = reserve / 4;

        let lacking = full.saturating_sub(self.reserve_file_bytes);
        let is_too_large = reserve > 0 && self.reserve_file_bytes > full;
        (is_too_large || lacking > 0 && disk_has(lacking + reserve / 2)).then_some(full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_that_fits_after_a_postponement_is_followed_by_an_empty_one() {
        let mut space = Space::new(100);
        space.tried_checkpoint(250);
        assert_eq!(space.needs().missing_bytes, 150);
        assert!(space.is_short() && !space.wants_release());

        space.tried_checkpoint(0);
        assert!(!space.is_short() && space.wants_release());
    }

    #[test]
    fn the_reserve_file_gives_only_what_it_has_and_grows_only_with_room_to_spare() {
        let mut space = Space::new(640);
        space.set_policy(SpacePolicy { reserve_bytes: 4_000, is_short: false });

        let shrunk = [0, 100, 641].map(|missing| space.shrunk_reserve_file(missing));
        assert_eq!(shrunk, [None, Some(530), None]);
        assert_eq!(space.refilled_reserve_file(|bytes| bytes <= 2_359), None);
        assert_eq!(space.refilled_reserve_file(|bytes| bytes <= 2_360), Some(1_000));
    }
}
