//! Storage quotas and the NOSPACE alarm.
//!
//! As in etcd, the member that receives a write checks its estimated cost (`ApplyHooks::growth`)
//! before proposing it. The quota must cover that cost, the cost of this member's other pending
//! writes, and the current size of the store's trees. So the quota can be exceeded only by
//! concurrent writes through other members. A member with a full disk also refuses writes that add
//! data, but it raises NOSPACE only if the group cannot commit without it (`full_disk`).
//!
//! A non-root group may have its own quota, in addition to the member's. Reaching that quota does
//! not affect other groups.
//!
//! A member raises NOSPACE through the Raft log to declare that it is full. After it has had enough
//! space for a while, it disarms its alarm, as an operator would with `alarm disarm`. The leader
//! disarms the alarms of removed members.

use super::Core;
use super::action::{AnswerOf, Token};
use super::effect::Effect;
use super::events::Event;
use crate::StateMachine;
use crate::extension::CoreHooks;
use crate::types::{AlarmKind, Error, GroupId, NodeId};
use crate::workers::jobs::ApplyWorkerJob;

/// Time after which a proposed NOSPACE alarm that has not been applied is proposed again. The
/// earlier proposal stays valid, and raising an alarm twice changes nothing.
const ALARM_RETRY_MS: u64 = 1_000;
/// How long there must have been enough space before NOSPACE is disarmed automatically. The
/// proposal is repeated at this interval, and the earlier ones stay valid.
const DISARM_AFTER_MS: u64 = 5_000;

/// Returns whether a command that adds `cost` bytes fits in the quota. A `quota_bytes` of 0 means
/// unlimited. (In etcd's flag, 0 means the default quota; that is resolved before this call.)
pub fn fits(cost: u64, used_bytes: u64, quota_bytes: u64) -> bool {
    cost == 0 || quota_bytes == 0 || used_bytes.saturating_add(cost) < quota_bytes
}

/// Returns whether more than a quarter of the quota is free. NOSPACE is disarmed automatically only
/// with this much headroom, so that the next few writes do not raise it again.
pub fn is_roomy(used_bytes: u64, quota_bytes: u64) -> bool {
    quota_bytes == 0 || used_bytes < quota_bytes / 4 * 3
}

impl<M: StateMachine> Core<M> {
    /// Proposes raising or disarming an alarm, if the state machine stores alarms.
    pub(super) fn propose_alarm(
        &mut self,
        group: GroupId,
        member: NodeId,
        kind: AlarmKind,
        is_raised: bool,
    ) {
        if let Some(command) = M::Extension::alarm_command(member, kind, is_raised) {
            self.propose_internal(group, &command);
        }
    }

    /// Returns whether a command of this cost, plus all pending ones, fits in both the member's and
    /// the group's quota.
    fn fits_quota(&self, group: GroupId, cost: u64) -> bool {
        let held = self.pressure.in_use_bytes.saturating_add(self.requests.pending_bytes());
        let entry = &self.groups[&group];
        fits(cost, held, self.config.quota_bytes)
            && fits(
                cost,
                entry.used_bytes.saturating_add(entry.pending_bytes),
                self.own_quota(group),
            )
    }

    /// Returns the group's own quota in bytes; 0 means unlimited.
    fn own_quota(&self, group: GroupId) -> u64 {
        self.root.catalogue.groups.get(&group).map_or(0, |listed| listed.keyspace.quota_bytes)
    }

    /// Returns whether more than a quarter of the member's quota is free, and its disks have ample
    /// space.
    pub(crate) fn is_roomy(&self) -> bool {
        is_roomy(self.pressure.in_use_bytes, self.config.quota_bytes) && self.has_spare_disk()
    }

    /// Refuses a write that exceeds a quota or finds the disk full, and raises NOSPACE if
    /// appropriate.
    pub fn check_space(&mut self, group: GroupId, cost: u64) -> Result<(), Error> {
        if cost == 0 {
            return Ok(());
        }
        self.review_disk();
        let is_over_quota = !self.fits_quota(group, cost);
        if !is_over_quota && !self.disk.is_full {
            return Ok(());
        }
        self.raise_nospace_if_due(group, is_over_quota);
        Err(Error::NoSpace)
    }

    fn raise_nospace_if_due(&mut self, group: GroupId, is_over_quota: bool) {
        let is_raised = self.has_alarm(group, AlarmKind::NoSpace);
        if !is_raised && is_over_quota {
            self.disk.alarmed.remove(&group);
            self.raise_nospace(group);
        } else if !is_raised && self.full_disk_blocks(group) || self.joins_nospace(group) {
            self.disk.alarmed.insert(group);
            self.raise_nospace(group);
        }
    }

    fn raise_nospace(&mut self, group: GroupId) {
        let (now, node) = (self.now_ms, self.config.node);
        let entry = self.group_mut(group);
        if entry.nospace_proposed_ms.is_some_and(|at| now < at + ALARM_RETRY_MS) {
            return;
        }
        entry.nospace_proposed_ms = Some(now);
        self.propose_alarm(group, node, AlarmKind::NoSpace, true);
    }

    /// Raises or disarms the group's NOSPACE alarm as needed. Writes through other members can use
    /// up this member's quota or disk, so `check_space` alone would miss that. An alarm is disarmed
    /// once its cause has been gone for `DISARM_AFTER_MS`.
    pub(super) fn review_nospace(&mut self, group: GroupId) {
        // As in etcd, once NOSPACE has been disarmed, only a new write raises it again, even if the
        // store is still over its quota.
        let is_over_quota = !self.fits_quota(group, 1) && !self.groups[&group].is_disarmed;
        self.raise_nospace_if_due(group, is_over_quota);
        let (now, node) = (self.now_ms, self.config.node);
        let entry = &self.groups[&group];
        let is_below_quota = match self.disk.alarmed.contains(&group) {
            true => self.fits_quota(group, 1),
            false => {
                is_roomy(self.pressure.in_use_bytes, self.config.quota_bytes)
                    && is_roomy(entry.used_bytes, self.own_quota(group))
            }
        };
        let is_roomy = is_below_quota && (!self.disk.is_full || self.others_have_space(group));
        let is_gone = |id| self.root.removed.contains(&id) || !self.root.catalogue.is_on(group, id);
        let is_obsolete =
            |member: NodeId| (member == node && is_roomy) || (entry.leads() && is_gone(member));
        let obsolete =
            entry.alarms.iter().find(|(m, kind)| *kind == AlarmKind::NoSpace && is_obsolete(*m));
        let obsolete = obsolete.map(|(member, _)| *member);
        let since = &mut self.group_mut(group).nospace_obsolete_since_ms;
        match (obsolete, *since) {
            (None, _) => *since = None,
            (Some(_), None) => *since = Some(now),
            (Some(member), Some(at)) if now >= at + DISARM_AFTER_MS => {
                // Restart the timer, so that if the proposal to disarm is lost, it is repeated
                // after another `DISARM_AFTER_MS`.
                *since = Some(now);
                match member == node && self.disk.is_full {
                    true => self.reset_after_disarm(group),
                    false => self.out.push(Effect::Report(Event::SpaceRecovered(group))),
                }
                self.propose_alarm(group, member, AlarmKind::NoSpace, false);
            }
            _ => {}
        }
    }

    /// Starts a defragmentation unless one is running. The request is answered when it finishes.
    pub(super) fn defragment(&mut self, token: Token) {
        if self.is_leaving() {
            return self.reply(token, Err(Error::Stopped));
        }
        if self.defragmenting.is_some() {
            return self.reply(token, Ok(AnswerOf::Defragmented { began: false }));
        }
        self.defragmenting = Some(token);
        self.out.push(Effect::State(ApplyWorkerJob::Defragment));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_is_strict_and_free_commands_pass() {
        assert!(fits(10, 89, 100) && !fits(10, 90, 100));
        assert!(fits(0, 1000, 100) && fits(9, 1000, 0));
        assert!(is_roomy(74, 100) && !is_roomy(75, 100) && is_roomy(1000, 0));
    }
}
