//! What a member does as the disk of its store or of its WAL fills up. There are three levels, in
//! order of decreasing free space:
//!
//! | level | the member |
//! |---|---|
//! | short | checkpoints early, and keeps no WAL entries for slow followers |
//! | full | refuses its own clients' writes that add data, hands over leadership and does not accept it |
//! | exhausted | also stops replicating entries that add data; the leader sees them as lost and sends them again |
//!
//! The NOSPACE alarm makes every replica refuse writes. So a member with a full disk raises it only
//! if the group cannot commit without that member. Members do not exchange their disk states, so
//! the member infers this from any of these signs:
//!
//! - the other voters are not a quorum;
//! - it leads, and no follower has accepted leadership;
//! - it refuses entries, and the leader has uncommitted ones but has committed none for an election
//!   timeout;
//! - the leader says so (`notify_needed_voters`). A member that is far behind sees only committed
//!   entries, so it cannot observe the previous sign.
//!
//! Once one member has raised the alarm, other full members add their own. Each withdraws its alarm
//! once the members without an alarm form a quorum. A member recovers automatically when space is
//! freed.

mod defragmentation;
mod fetch_pause;
mod full_groups;
mod quota;
mod stalls;

pub use full_groups::Verdict;
pub use quota::{NospaceAlarm, Pending, fits, is_roomy};

use super::decision::{Decision, Decisions};
use super::events::Event;
use super::facts::Facts;
use crate::apply::policy::SpacePolicy;
use crate::apply::reports::StoreSpace;
use crate::effects::disk_report::DiskReport;
use crate::effects::jobs::{ApplyWorkerJob, WalJob};
use crate::types::GroupId;
use fetch_pause::FetchPause;
use full_groups::FullGroup;
use quorate_storage::wal::WalSpace;
use std::collections::{BTreeMap, BTreeSet};

/// The WAL's free space is measured again after this many bytes were accepted for writing.
const MEASURE_AFTER_BYTES: u64 = 1 << 20;

/// Several methods take `pending_bytes`, the bytes that the pending proposals will add to the store.
#[derive(Debug, Default)]
pub struct DiskSpace {
    store: StoreSpace,
    wal: WalSpace,
    /// Whether a WAL batch is waiting for disk space.
    is_wal_blocked: bool,
    /// Bytes accepted for the WAL since it was measured.
    wal_accepted: u64,
    is_measuring: bool,

    is_full: bool,
    groups: BTreeMap<GroupId, FullGroup>,
    /// Groups in which this member raised NOSPACE because its disk is full, not because of a quota.
    alarmed: BTreeSet<GroupId>,
    /// Until then, this member does not add its NOSPACE alarm to those of others.
    rejoin_at_ms: u64,
    fetch_pause: FetchPause,
    pub stalls: stalls::Stalls,
    pub defragmentation: defragmentation::Defragmentation,

    policy: SpacePolicy,
    reported: DiskReport,
}

impl DiskSpace {
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    pub fn is_wal_blocked(&self) -> bool {
        self.is_wal_blocked
    }

    pub fn is_checkpoint_postponed(&self) -> bool {
        self.store.missing_bytes > 0
    }

    /// Returns the bytes that the store will have left after checkpointing its dirty pages.
    pub fn store_free_bytes(&self, facts: &Facts) -> u64 {
        if self.is_checkpoint_postponed() {
            return 0;
        }
        facts.pressure.free_bytes.saturating_sub(facts.pressure.dirty_bytes)
    }

    fn wal_free_bytes(&self) -> u64 {
        self.wal.free_bytes.saturating_sub(self.wal_accepted)
    }

    fn wal_writable_bytes(&self) -> u64 {
        self.wal.writable_bytes.saturating_sub(self.wal_accepted)
    }

    /// Returns the bytes of free disk space that the store and the WAL lack, in that order.
    /// `quarters` is the reserve to keep free, in quarters of `CoreConfig::disk_reserve_bytes`: 4
    /// means the configured reserve, and 5 a quarter more.
    fn lacking_bytes(&self, facts: &Facts, pending_bytes: u64, quarters: u64) -> (u64, u64) {
        let reserve = facts.config.disk_reserve_bytes / 4 * quarters;

        let wanted = [self.store.reserved_bytes, self.store.missing_bytes, pending_bytes];
        let store_needs = wanted.into_iter().fold(reserve, u64::saturating_add);
        let store = store_needs.saturating_sub(self.store_free_bytes(facts));

        let wal = (reserve / 2).saturating_sub(self.wal_free_bytes());
        (store, wal.max(self.is_wal_blocked.into()))
    }

    /// Returns whether the store and the WAL both have ample disk space. If not, the member saves
    /// space by checkpointing early and trimming its Raft logs as far as possible.
    pub fn has_spare(&self, facts: &Facts, pending_bytes: u64) -> bool {
        self.lacking_bytes(facts, pending_bytes, 5) == (0, 0)
            && self.wal_free_bytes() >= facts.config.disk_reserve_bytes
    }

    pub fn is_exhausted(&self, facts: &Facts) -> bool {
        let eighth = facts.config.disk_reserve_bytes / 8;
        self.is_checkpoint_postponed()
            || self.is_wal_blocked
            || self.store_free_bytes(facts) < 3 * eighth
            || self.wal_writable_bytes() < eighth
    }

    /// Reserves `bytes` of the WAL's free space for new entries, or returns false if they do not
    /// fit. Entries may not use the last bit of space. It is kept for votes, and for the trim
    /// records that allow old WAL segments to be deleted.
    pub fn reserve_wal_space(&mut self, facts: &Facts, bytes: u64, out: &mut Decisions) -> bool {
        let kept = facts.config.disk_reserve_bytes / 256;
        if self.is_wal_blocked || self.wal_writable_bytes() < bytes + kept {
            return false;
        }

        self.wal_accepted += bytes;
        if self.wal_accepted >= MEASURE_AFTER_BYTES {
            self.measure_wal(out);
        }
        true
    }

    pub fn measure_wal(&mut self, out: &mut Decisions) {
        if !self.is_measuring {
            self.is_measuring = true;
            out.push(Decision::Wal(WalJob::Measure { is_short: self.policy.is_short }));
        }
    }

    /// `unsynced_bytes` are the entries that have been accepted, and that the measurement may lack.
    pub fn on_wal_measured(&mut self, space: WalSpace, is_blocked: bool, unsynced_bytes: usize) {
        self.wal = space;
        self.is_wal_blocked = is_blocked;
        self.wal_accepted = unsynced_bytes as u64;
        self.is_measuring = false;
    }

    pub fn on_store_measured(&mut self, space: StoreSpace) {
        self.store = space;
    }

    /// Re-evaluates whether the disk is short of space or full. Returns whether it has become full, or
    /// has ceased to be.
    pub fn review(&mut self, facts: &Facts, pending_bytes: u64, out: &mut Decisions) -> bool {
        self.review_policy(facts, pending_bytes, out);

        // A full disk needs a quarter more than the reserve to recover, so that the state does not flap.
        let quarters = if self.is_full { 5 } else { 4 };
        let is_full =
            self.policy.is_short && self.lacking_bytes(facts, pending_bytes, quarters) != (0, 0);
        if is_full == self.is_full {
            return false;
        }

        self.is_full = is_full;
        self.groups.clear();
        self.report(facts, pending_bytes, out);
        true
    }

    fn review_policy(&mut self, facts: &Facts, pending_bytes: u64, out: &mut Decisions) {
        // If a quorum is waiting for a snapshot that did not fit, give it most of the reserve file.
        let needs_reserve = self.fetch_pause.has_failed()
            && self.groups.values().any(|group| group.is_needed(facts.now_ms));
        let reserve_bytes = facts.config.disk_reserve_bytes / if needs_reserve { 8 } else { 1 };
        if reserve_bytes < self.policy.reserve_bytes {
            self.fetch_pause.set_free_bytes(0);
        }

        let policy = SpacePolicy { reserve_bytes, is_short: !self.has_spare(facts, pending_bytes) };
        if policy != self.policy {
            self.policy = policy;
            out.push(Decision::Apply(ApplyWorkerJob::SpacePolicy(policy)));
        }
    }

    /// Forgets the groups that this member no longer hosts.
    pub fn retain_groups(&mut self, is_hosted: impl Fn(GroupId) -> bool) {
        self.groups.retain(|group, _| is_hosted(*group));
        self.alarmed.retain(|group| is_hosted(*group));
    }

    /// Reports the state of the disks if it has changed.
    pub fn report(&mut self, facts: &Facts, pending_bytes: u64, out: &mut Decisions) {
        let (store_lacks_bytes, wal_lacks_bytes) =
            if self.is_full { self.lacking_bytes(facts, pending_bytes, 5) } else { (0, 0) };
        let report = DiskReport {
            store_free_bytes: self.store_free_bytes(facts),
            wal_free_bytes: self.wal_free_bytes(),
            store_lacks_bytes,
            wal_lacks_bytes,
            checkpoint_lacks_bytes: self.store.missing_bytes,
            is_left_behind: self.groups.values().any(|group| group.is_left_behind),
        };

        if report != self.reported {
            self.reported = report;
            out.report(Event::DiskChanged(report));
        }
    }

    /// Returns whether snapshot fetches must wait, because the last one did not fit.
    pub fn pauses_fetches(&self, now_ms: u64) -> bool {
        self.fetch_pause.is_paused(now_ms)
    }

    pub fn on_fetch_begun(&mut self, facts: &Facts) {
        self.fetch_pause.set_free_bytes(self.store_free_bytes(facts));
    }

    pub fn on_snapshot_too_large(&mut self, now_ms: u64) {
        self.fetch_pause.extend(now_ms);
    }

    /// Notes that the group has caught up by a snapshot.
    pub fn on_snapshot_installed(&mut self, group: GroupId) {
        self.fetch_pause.reset();
        self.stop_refusing(group);
    }

    /// Ends a pause of snapshot fetches if it is over, and returns whether it has.
    pub fn end_fetch_pause(&mut self, facts: &Facts) -> bool {
        let enough_bytes = facts.config.disk_reserve_bytes / 16;
        self.fetch_pause.end_if_due(facts.now_ms, self.store_free_bytes(facts), enough_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::facts;

    #[test]
    fn a_full_disk_needs_more_than_the_reserve_to_recover() {
        let mut facts = facts();
        let reserve = facts.config.disk_reserve_bytes;
        let mut disk = DiskSpace::default();
        disk.on_wal_measured(WalSpace { free_bytes: reserve, ..WalSpace::default() }, false, 0);

        let mut is_full_with = |free_bytes, pending_bytes| {
            facts.pressure.free_bytes = free_bytes;
            disk.review(&facts, pending_bytes, &mut Decisions::default());
            disk.is_full()
        };
        assert!(!is_full_with(reserve, 0));
        assert!(is_full_with(reserve, 1), "pending writes count");
        assert!(is_full_with(reserve, 0));
        assert!(!is_full_with(reserve / 4 * 5, 0));
    }
}
