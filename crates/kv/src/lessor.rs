//! Lease expiry. Every member learns of leases by applying entries, but only the group's leader
//! runs their timers, on its own monotonic clock.
//!
//! A lease never expires early: it lasts at least its TTL after the last acknowledged keepalive. A
//! new leader cannot know when that keepalive was acknowledged. So once it has applied all entries
//! of previous terms, it restarts every lease with the full or checkpointed TTL. It adds one
//! election timeout, because the old leader may have acknowledged keepalives for that long. A
//! deposed leader cannot extend a lease, because a leader confirms its leadership after each
//! keepalive arrives and before acknowledging it. After a planned transfer, the old leader says how much
//! time each lease had left, and the new one shortens its timers (`lease_handover`).
//!
//! A lease always expires eventually: expired leases are revoked through the Raft log in batches,
//! and lost revocations are retried. A lease cannot be renewed while its revocation is pending.
//!
//! A revocation names a lease by its ID, but entries that the leader has not applied yet may grant
//! a new lease with the same ID. So a revocation carries the leader's applied index, and skips
//! leases granted after that index (`LeaseLeader`). A revocation is retried only when the first
//! attempt can no longer reach the log, and all entries that could contain that attempt have been
//! applied.

use super::types::reply::LeaseChange;
use super::types::{LeaseId, LogIndex};
use quorate_raft::buggify;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of leases per revocation (etcd: 500 per scan).
pub const REVOKES_MAX: usize = 500;
/// Maximum number of leases per lease checkpoint (etcd: 1000 per batch).
pub const CHECKPOINTS_MAX: usize = 1_000;

pub(super) fn revokes_max() -> usize {
    buggify::limit("lease-revocations", REVOKES_MAX, 2)
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl_seconds: i64,
    /// The remaining TTL that the last lease checkpoint recorded in the Raft log, or 0 if there is
    /// none.
    remaining_seconds: i64,
    /// The expiry time. Valid only while this member leads.
    deadline_ms: u64,
    /// Sequence number of the pending revocation of this lease, if any.
    revoking: Option<u64>,
    /// When the lease was last granted, renewed or checkpointed, or its timer was restarted. The
    /// interval until its next TTL checkpoint counts from this time.
    counted_ms: u64,
    /// This member's applied index when the lease was last granted or renewed, or its checkpoint was
    /// cleared. A leader that has applied less may not know of that.
    extended_at: LogIndex,
}

impl Lease {
    /// Returns the TTL with which a new leader restarts the lease.
    fn restart_ttl_seconds(&self) -> i64 {
        if self.remaining_seconds > 0 {
            self.remaining_seconds.min(self.ttl_seconds)
        } else {
            self.ttl_seconds
        }
    }
}

/// The leases of one group.
#[derive(Debug, Default)]
pub struct Lessor {
    leases: BTreeMap<LeaseId, Lease>,
    /// All leases ordered by deadline. Empty unless this member leads.
    deadlines: BTreeSet<(u64, LeaseId)>,
    leading: bool,
    applied: LogIndex,
    revokes: Vec<Revoke>,
    /// The leases with a TTL checkpoint that was proposed and may not be applied yet. A lease has at most
    /// one, or the first to be applied would hide the second from a keepalive.
    checkpointing: BTreeSet<LeaseId>,
}

/// A revocation that this member has proposed as the leader.
#[derive(Debug)]
struct Revoke {
    /// The request sequence number under which this member proposed the revocation.
    seq: u64,
    ids: Vec<LeaseId>,
    /// The highest log index that the revocation's entry can have, if it reached the log at all.
    /// `None` while the proposal is pending. When it stops being pending, this is set to the log's
    /// last index at that moment.
    not_after: Option<LogIndex>,
}

/// The result of a keepalive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed. If `checkpointed` is set, its checkpointed TTL must be cleared
    /// through the Raft log before the client is answered.
    Renewed { ttl_seconds: i64, checkpointed: bool },
    /// No such lease.
    Gone,
    /// The keepalive cannot be answered yet, because the lease is being revoked or its timer is
    /// stopped. Only the Raft log can decide whether the lease survives. It must not be reported as
    /// expired, because a newer leader may have renewed it while this member was paused.
    Ending,
}

/// Converts a TTL to milliseconds. Adds 1 ms, because the current time is rounded down and a lease
/// must never expire early.
fn seconds_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000).saturating_add(1)
}

impl Lessor {
    /// Returns whether the group has no leases.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns whether the lease timers are running.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_running(&self) -> bool {
        self.leading
    }

    /// Returns when the lease expires, or `None` if no timer is running for it.
    #[cfg(any(test, feature = "inside"))]
    pub fn deadline_ms(&self, id: LeaseId) -> Option<u64> {
        let deadline_ms = self.leases.get(&id)?.deadline_ms;
        self.deadlines.contains(&(deadline_ms, id)).then_some(deadline_ms)
    }

    /// Starts the lease timers when this member becomes leader. Each lease gets its full or
    /// checkpointed TTL, plus `grace_ms`.
    pub fn promote(&mut self, now_ms: u64, grace_ms: u64) {
        self.leading = true;
        self.deadlines.clear();
        // Forget the revocations that this member proposed in earlier terms. Any that enter the log
        // in a later term are rejected when they are applied.
        self.revokes.clear();
        self.checkpointing.clear();
        for (&id, lease) in &mut self.leases {
            let time_ms = seconds_to_ms(lease.restart_ttl_seconds());
            lease.deadline_ms = now_ms.saturating_add(grace_ms).saturating_add(time_ms);
            lease.revoking = None;
            lease.counted_ms = now_ms;
            self.deadlines.insert((lease.deadline_ms, id));
        }
    }

    /// Stops the timers, for example when this member loses leadership.
    pub fn demote(&mut self) {
        self.leading = false;
        self.deadlines.clear();
    }

    /// Returns whether the timers run.
    pub(super) fn is_promoted(&self) -> bool {
        self.leading
    }

    /// Removes all leases, before those of an installed snapshot are added.
    pub fn clear(&mut self) {
        self.leases.clear();
        self.deadlines.clear();
        self.revokes.clear();
        self.checkpointing.clear();
    }

    /// Records the index of a batch of applied entries. Call this before passing on their changes.
    pub(super) fn set_applied(&mut self, applied: LogIndex) {
        self.applied = applied;
    }

    /// Records an applied grant, revocation or TTL checkpoint.
    pub fn changed(&mut self, change: LeaseChange, now_ms: u64) {
        match change {
            LeaseChange::Granted { id, ttl_seconds } => {
                let lease = Lease {
                    ttl_seconds,
                    remaining_seconds: 0,
                    deadline_ms: now_ms.saturating_add(seconds_to_ms(ttl_seconds)),
                    revoking: None,
                    counted_ms: now_ms,
                    extended_at: self.applied,
                };
                let before = self.leases.insert(id, lease);
                self.deadline_moved(id, before.map(|lease| lease.deadline_ms), lease.deadline_ms);
            }
            LeaseChange::HasSource(_) => {}
            LeaseChange::Revoked { id } => {
                self.checkpointing.remove(&id);
                if let Some(lease) = self.leases.remove(&id) {
                    self.deadlines.remove(&(lease.deadline_ms, id));
                }
            }
            LeaseChange::Checkpoint { id, remaining_seconds } => {
                if let Some(lease) = self.leases.get_mut(&id) {
                    lease.remaining_seconds = remaining_seconds.max(0);
                    if remaining_seconds > 0 {
                        self.checkpointing.remove(&id);
                    } else {
                        lease.extended_at = self.applied;
                    }
                    if remaining_seconds <= 0 && lease.revoking.is_none() {
                        let (before, ttl) = (lease.deadline_ms, seconds_to_ms(lease.ttl_seconds));
                        lease.deadline_ms = before.max(now_ms.saturating_add(ttl));
                        let after = lease.deadline_ms;
                        self.deadline_moved(id, Some(before), after);
                    }
                }
            }
        }
    }

    fn deadline_moved(&mut self, id: LeaseId, before: Option<u64>, after: u64) {
        if let Some(before) = before {
            self.deadlines.remove(&(before, id));
        }
        if self.leading {
            self.deadlines.insert((after, id));
        }
    }

    /// Renews a lease. The caller must have confirmed its leadership after the keepalive arrived.
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Renewal {
        let Some(lease) = self.leases.get_mut(&id) else { return Renewal::Gone };
        if !self.leading || lease.revoking.is_some() {
            return Renewal::Ending;
        }
        let before = lease.deadline_ms;
        lease.deadline_ms = before.max(now_ms.saturating_add(seconds_to_ms(lease.ttl_seconds)));
        let (ttl_seconds, after) = (lease.ttl_seconds, lease.deadline_ms);
        // A checkpoint of the remaining TTL is stale after this renewal, and must be cleared. That
        // includes a checkpoint that is proposed but not yet applied.
        let checkpointed = lease.remaining_seconds > 0 || self.checkpointing.contains(&id);
        lease.counted_ms = now_ms;
        lease.extended_at = self.applied;
        self.deadline_moved(id, Some(before), after);
        Renewal::Renewed { ttl_seconds, checkpointed }
    }

    /// Returns the milliseconds from `at_ms` until each running timer is due, earliest first.
    pub(super) fn times_left(&self, at_ms: u64) -> impl Iterator<Item = (LeaseId, u64)> {
        self.deadlines.iter().map(move |&(deadline_ms, id)| (id, deadline_ms.saturating_sub(at_ms)))
    }

    /// Brings a timer forward to the deadline of the previous leader, which had applied the log up to
    /// `applied`. It keeps a timer that was extended later. That includes each renewal by this leader,
    /// whose timers start only after an entry of its own term.
    pub(super) fn shorten(&mut self, id: LeaseId, deadline_ms: u64, applied: LogIndex) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        if lease.extended_at <= applied && deadline_ms < lease.deadline_ms {
            let before = std::mem::replace(&mut lease.deadline_ms, deadline_ms);
            self.deadline_moved(id, Some(before), deadline_ms);
        }
    }

    /// Returns whether a revocation of the lease is pending.
    pub fn is_ending(&self, id: LeaseId) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.revoking.is_some())
    }

    /// Returns the granted and the remaining TTL in whole seconds. While the timers are stopped, as
    /// in a suspended keyspace, the remaining TTL is the one that the lease will restart with.
    pub fn time_to_live(&self, id: LeaseId, now_ms: u64) -> Option<(i64, i64)> {
        let lease = self.leases.get(&id)?;
        if !self.leading {
            return Some((lease.ttl_seconds, lease.restart_ttl_seconds()));
        }
        let left = lease.deadline_ms.saturating_sub(now_ms) / 1000;
        Some((lease.ttl_seconds, i64::try_from(left).unwrap_or(i64::MAX)))
    }

    /// Selects the leases that are due for a TTL checkpoint, marks them as proposed, and returns
    /// their remaining TTLs in seconds, rounded up. A lease is due if it has more than
    /// `interval_ms` left, and was not checkpointed or renewed in the last `interval_ms`.
    pub fn checkpoints(&mut self, now_ms: u64, interval_ms: u64) -> Vec<(LeaseId, i64)> {
        let mut remaining = Vec::new();
        // Skip leases that expire within the next `interval_ms`.
        let later = (now_ms.saturating_add(interval_ms).saturating_add(1), LeaseId(i64::MIN));
        for &(deadline_ms, id) in self.deadlines.range(later..) {
            let lease = self.leases.get_mut(&id).expect("a deadline belongs to a lease");
            if now_ms < lease.counted_ms.saturating_add(interval_ms) || lease.revoking.is_some() {
                continue;
            }
            if !self.checkpointing.insert(id) {
                continue;
            }

            let left = (deadline_ms - now_ms).div_ceil(1000);
            let left = i64::try_from(left).unwrap_or(i64::MAX).min(lease.ttl_seconds);
            lease.counted_ms = now_ms;
            remaining.push((id, left));
            if remaining.len() == buggify::limit("lease-checkpoints", CHECKPOINTS_MAX, 1) {
                break;
            }
        }
        remaining
    }

    /// Call this when no proposed TTL checkpoint can be applied any more.
    pub(super) fn forget_lost_checkpoints(&mut self) {
        self.checkpointing.clear();
    }

    /// Returns up to `REVOKES_MAX` expired leases that are not being revoked yet. After proposing
    /// their revocation, call `revoking`.
    pub fn expired(&self, now_ms: u64) -> Vec<LeaseId> {
        let due = self.deadlines.range(..=(now_ms, LeaseId(i64::MAX))).map(|&(_, id)| id);
        due.filter(|id| self.leases[id].revoking.is_none()).take(revokes_max()).collect()
    }

    /// Records that the revocation of the leases `ids` has been proposed, in the request with
    /// sequence number `seq`.
    pub fn revoking(&mut self, ids: Vec<LeaseId>, seq: u64) {
        for id in &ids {
            self.leases.get_mut(id).expect("a lease that has just expired").revoking = Some(seq);
        }
        self.revokes.push(Revoke { seq, ids, not_after: None });
    }

    /// Finds proposed revocations that never reached the Raft log. `expired` then returns their
    /// leases again, so that the revocations are retried.
    ///
    /// `applied` is the last log index whose lease changes this lessor has received, and `last` is
    /// the last index in the log. `is_open(seq)` says whether proposal `seq` may still reach the
    /// log.
    pub fn release_lost_revocations(
        &mut self,
        applied: LogIndex,
        last: LogIndex,
        is_open: impl Fn(u64) -> bool,
    ) {
        let leases = &mut self.leases;
        self.revokes.retain_mut(|revoke| {
            if revoke.not_after.is_none() && !is_open(revoke.seq) {
                revoke.not_after = Some(last);
            }
            let settled = revoke.not_after.is_some_and(|index| index <= applied);
            for id in revoke.ids.iter().filter(|_| settled) {
                let lease = leases.get_mut(id).filter(|lease| lease.revoking == Some(revoke.seq));
                if let Some(lease) = lease {
                    lease.revoking = None;
                }
            }
            !settled
        });
        let is_settled = |revoke: &Revoke| revoke.not_after.is_some_and(|last| last <= applied);
        assert!(!self.revokes.iter().any(is_settled), "a lost revoke is not proposed again");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: LeaseId = LeaseId(7);

    fn granted(lessor: &mut Lessor, now_ms: u64) {
        lessor.changed(LeaseChange::Granted { id: ID, ttl_seconds: 10 }, now_ms);
    }

    fn renewed(checkpointed: bool) -> Renewal {
        Renewal::Renewed { ttl_seconds: 10, checkpointed }
    }

    #[test]
    fn a_lease_expires_once_after_its_time_and_again_if_the_revoke_is_lost() {
        let mut lessor = Lessor::default();
        lessor.promote(0, 1000);
        granted(&mut lessor, 0);
        assert!(lessor.expired(10_000).is_empty());
        assert_eq!(lessor.renew(ID, 5_000), renewed(false));
        assert_eq!(lessor.time_to_live(ID, 6_500), Some((10, 8)));
        assert!(lessor.expired(15_000).is_empty());
        assert_eq!(lessor.expired(15_001), [ID]);
        lessor.revoking(vec![ID], 1);
        assert_eq!(lessor.renew(ID, 15_002), Renewal::Ending);
        assert!(lessor.expired(15_500).is_empty());
        // The request has ended without revoking the lease.
        lessor.release_lost_revocations(LogIndex(4), LogIndex(4), |_| false);
        assert_eq!(lessor.expired(18_001), [ID]);
        lessor.revoking(vec![ID], 2);
        lessor.changed(LeaseChange::Revoked { id: ID }, 18_002);
        assert!(lessor.expired(99_000).is_empty() && lessor.is_empty());
    }

    #[test]
    fn a_lease_that_is_granted_again_behind_its_end_is_not_ended_by_a_second_revoke() {
        let mut lessor = Lessor::default();
        lessor.promote(0, 1000);
        granted(&mut lessor, 0);
        assert_eq!(lessor.expired(10_001), [ID]);
        lessor.revoking(vec![ID], 1);
        // The member has applied only up to index 3. Its log already has the revocation at index 7,
        // and a new grant of the same lease ID at index 8.
        lessor.release_lost_revocations(LogIndex(3), LogIndex(7), |seq| seq == 1);
        lessor.release_lost_revocations(LogIndex(3), LogIndex(9), |_| false);
        assert!(lessor.expired(60_000).is_empty(), "the request is given up, the log has it");
        lessor.release_lost_revocations(LogIndex(8), LogIndex(12), |_| false);
        assert!(lessor.expired(60_500).is_empty(), "nor while the log is applied");
        lessor.changed(LeaseChange::Revoked { id: ID }, 61_000);
        granted(&mut lessor, 61_000);
        lessor.release_lost_revocations(LogIndex(9), LogIndex(12), |_| false);
        assert!(lessor.expired(71_000).is_empty());
        assert_eq!(lessor.expired(71_001), [ID]);
    }

    #[test]
    fn a_new_leader_restarts_the_timers_and_a_follower_expires_nothing() {
        let mut lessor = Lessor::default();
        granted(&mut lessor, 0);
        assert!(lessor.expired(1_000_000).is_empty());
        assert_eq!(lessor.time_to_live(ID, 1_000_000), Some((10, 10)));
        lessor.promote(1_000_000, 1_000);
        assert!(lessor.expired(1_011_000).is_empty());
        assert_eq!(lessor.expired(1_011_001), [ID]);
        lessor.demote();
        assert_eq!(lessor.renew(ID, 1_011_001), Renewal::Ending);
        lessor.changed(LeaseChange::Revoked { id: ID }, 1_011_001);
        assert_eq!(lessor.renew(ID, 1_011_001), Renewal::Gone);
    }

    #[test]
    fn ttls_are_checkpointed_periodically_and_a_keepalive_overrides_them() {
        let mut lessor = Lessor::default();
        lessor.promote(0, 0);
        granted(&mut lessor, 0);
        assert!(lessor.checkpoints(2_999, 3_000).is_empty(), "too early");
        assert_eq!(lessor.checkpoints(3_500, 3_000), [(ID, 7)], "6.5 s, rounded up");
        assert!(lessor.checkpoints(4_000, 3_000).is_empty(), "already checkpointed");
        // The TTL checkpoint proposed above is not applied yet. `renew` must still report that
        // there is a checkpoint to clear.
        assert_eq!(lessor.renew(ID, 4_000), renewed(true));
        lessor.changed(LeaseChange::Checkpoint { id: ID, remaining_seconds: 7 }, 4_100);
        lessor.changed(LeaseChange::Checkpoint { id: ID, remaining_seconds: 0 }, 4_200);
        assert_eq!(lessor.renew(ID, 5_000), renewed(false));
        assert!(lessor.checkpoints(12_500, 3_000).is_empty(), "it ends within the interval");
    }

    #[test]
    fn a_lease_has_one_checkpoint_under_way_at_a_time() {
        let mut lessor = Lessor::default();
        lessor.promote(0, 0);
        granted(&mut lessor, 0);
        assert_eq!(lessor.checkpoints(1_500, 1_000), [(ID, 9)]);
        assert_eq!(lessor.checkpoints(2_500, 1_000), [], "the first is not applied yet");

        lessor.changed(LeaseChange::Checkpoint { id: ID, remaining_seconds: 9 }, 2_600);
        assert_eq!(lessor.checkpoints(2_600, 1_000), [(ID, 8)]);
        lessor.changed(LeaseChange::Checkpoint { id: ID, remaining_seconds: 0 }, 2_700);
        assert_eq!(lessor.renew(ID, 2_700), renewed(true));

        lessor.forget_lost_checkpoints();
        assert_eq!(lessor.renew(ID, 2_800), renewed(false));
    }

    #[test]
    fn a_checkpointed_remainder_counts_until_it_is_cleared() {
        let mut lessor = Lessor::default();
        granted(&mut lessor, 0);
        lessor.changed(LeaseChange::Checkpoint { id: ID, remaining_seconds: 3 }, 0);
        lessor.promote(0, 0);
        assert_eq!(lessor.renew(ID, 1_000), renewed(true));
        lessor.changed(LeaseChange::Checkpoint { id: ID, remaining_seconds: 0 }, 2_000);
        assert!(lessor.expired(12_000).is_empty());
        assert_eq!(lessor.expired(12_001), [ID]);
    }

    #[test]
    fn a_new_leader_counts_down_from_the_checkpointed_ttl() {
        let mut lessor = Lessor::default();
        granted(&mut lessor, 0);
        lessor.changed(LeaseChange::Checkpoint { id: ID, remaining_seconds: 3 }, 7_000);
        lessor.promote(20_000, 1_000);
        assert!(lessor.expired(24_000).is_empty());
        assert_eq!(lessor.expired(24_001), [ID]);
    }

    #[test]
    fn a_keepalive_beside_a_checkpoint_holds_under_the_next_leader() {
        let mut old = Lessor::default();
        let mut new = Lessor::default();
        old.promote(0, 0);
        granted(&mut old, 0);
        granted(&mut new, 0);

        // The keepalive arrives while a checkpoint is proposed but not applied. The leader logs
        // another one if the keepalive asks for it.
        let mut log = old.checkpoints(5_000, 3_000);
        assert_eq!(log.len(), 1);
        if old.renew(ID, 5_001) == renewed(true) {
            log.push((ID, 0));
        }

        for (id, remaining_seconds) in log {
            new.changed(LeaseChange::Checkpoint { id, remaining_seconds }, 5_010);
        }
        new.promote(6_000, 1_000);
        assert_eq!(new.expired(15_000), []);
    }
}
