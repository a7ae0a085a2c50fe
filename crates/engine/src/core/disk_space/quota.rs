//! Storage quotas and the NOSPACE alarm.
//!
//! As in etcd, the member that receives a write checks its estimated cost (`ApplyHooks::growth`)
//! before proposing it. The quota must cover that cost, the cost of this member's other pending
//! writes, and the current size of the store's trees. So the quota can be exceeded only by
//! concurrent writes through other members. A member with a full disk also refuses writes that add
//! data, but it raises NOSPACE only if the group cannot commit without it (see the parent module).
//!
//! A non-root group may have its own quota, in addition to the member's. Reaching that quota does
//! not affect other groups. One without a quota must leave a part of the member's free, so that it does
//! not stop the others either.
//!
//! A member raises NOSPACE through the Raft log to declare that it is full. After it has had enough
//! space for a while, it disarms its alarm, as an operator would with `alarm disarm`. The leader
//! disarms the alarms of removed members.

use super::DiskSpace;
use crate::core::decision::{Decision, Decisions};
use crate::core::events::Event;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::{AlarmKind, Error, NodeId, Phase};
use quorate_raft::quorum;

/// After a member with a full disk has withdrawn its NOSPACE alarm, it ignores other members'
/// alarms for this long. Normally it would add its own alarm to theirs (`joins_nospace`). If those
/// take longer to be disarmed, the member only raises its alarm again.
const REJOIN_MS: u64 = 30_000;
/// Time after which a proposed NOSPACE alarm that has not been applied is proposed again. The
/// earlier proposal stays valid, and raising an alarm twice changes nothing.
const ALARM_RETRY_MS: u64 = 1_000;
/// How long there must have been enough space before NOSPACE is disarmed automatically. The
/// proposal is repeated at this interval, and the earlier ones stay valid.
const DISARM_AFTER_MS: u64 = 5_000;
/// A non-root group without a quota leaves the others one byte free for this many of its own. The largest
/// group is thus stopped first, and alone it can use eight ninths of the member's quota.
const BYTES_PER_SPARED_BYTE: u64 = 8;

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

/// The bytes that the pending proposals will add to the store: all, and those of one group.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pending {
    pub member_bytes: u64,
    pub group_bytes: u64,
}

/// This member's handling of one group's NOSPACE alarm.
#[derive(Debug, Default)]
pub struct NospaceAlarm {
    proposed_ms: Option<u64>,
    /// Whether NOSPACE was disarmed and the group has not grown since.
    pub is_disarmed: bool,
    /// Since when an active NOSPACE alarm has been obsolete, for example because space was freed.
    /// Set only if this member is responsible for disarming that alarm.
    obsolete_since_ms: Option<u64>,
}

impl NospaceAlarm {
    pub fn on_alarms_changed(&mut self, was_raised: bool, is_raised: bool) {
        self.is_disarmed |= was_raised && !is_raised;
        self.proposed_ms = None;
    }

    pub fn on_growth(&mut self) {
        self.is_disarmed = false;
    }

    fn raise(&mut self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        if self.proposed_ms.is_none_or(|at_ms| facts.now_ms >= at_ms + ALARM_RETRY_MS) {
            self.proposed_ms = Some(facts.now_ms);
            out.push(propose(group, facts.node(), true));
        }
    }
}

fn propose(group: &GroupState, member: NodeId, is_raised: bool) -> Decision {
    Decision::ProposeAlarm { group: group.id(), member, kind: AlarmKind::NoSpace, is_raised }
}

/// Returns the group's own quota in bytes; 0 means unlimited.
fn own_quota(facts: &Facts, group: &GroupState) -> u64 {
    let listed = facts.cluster.catalogue.groups.get(&group.id());
    listed.map_or(0, |listed| listed.keyspace.quota_bytes)
}

/// Returns how much of the member's quota a group of `group_bytes` must leave free.
fn spared_bytes(facts: &Facts, group: &GroupState, group_bytes: u64) -> u64 {
    // A restore sets the group's quota only at its end.
    let settings = facts.cluster.catalogue.groups.get(&group.id()).map(|listed| &listed.keyspace);
    let is_unlimited = settings.is_some_and(|it| it.quota_bytes == 0 && it.phase != Phase::Loading);
    if is_unlimited { group_bytes / BYTES_PER_SPARED_BYTE } else { 0 }
}

/// Returns whether a command of this cost, plus all pending ones, fits in both the member's and the
/// group's quota.
fn fits_quotas(facts: &Facts, group: &GroupState, pending: Pending, cost: u64) -> bool {
    let member_bytes = facts.used_bytes().saturating_add(pending.member_bytes);
    let group_bytes = group.used_bytes.saturating_add(pending.group_bytes);
    let claimed_bytes = member_bytes.saturating_add(spared_bytes(facts, group, group_bytes));
    fits(cost, claimed_bytes, facts.config.quota_bytes)
        && fits(cost, group_bytes, own_quota(facts, group))
}

/// Returns whether the other members that are connected and have no NOSPACE alarm are a quorum.
fn others_have_space(facts: &Facts, group: &GroupState) -> bool {
    quorum::holds(&group.conf, |id| {
        facts.peers.connected_since(id).is_some() && !group.has_alarm_for(id, AlarmKind::NoSpace)
    })
}

impl DiskSpace {
    /// Returns whether more than a quarter of the member's quota is free, and its disks have ample
    /// space.
    pub fn is_roomy(&self, facts: &Facts, pending_bytes: u64) -> bool {
        is_roomy(facts.used_bytes(), facts.config.quota_bytes)
            && self.has_spare(facts, pending_bytes)
    }

    /// Refuses a write that exceeds a quota or finds the disk full, and raises NOSPACE if
    /// appropriate.
    pub fn check_write(
        &mut self,
        facts: &Facts,
        (group, alarm): (&GroupState, &mut NospaceAlarm),
        pending: Pending,
        cost: u64,
        out: &mut Decisions,
    ) -> Result<(), Error> {
        let is_over_quota = !fits_quotas(facts, group, pending, cost);
        if !is_over_quota && !self.is_full {
            return Ok(());
        }
        self.raise_if_due(facts, (group, alarm), is_over_quota, out);
        Err(Error::NoSpace)
    }

    fn raise_if_due(
        &mut self,
        facts: &Facts,
        (group, alarm): (&GroupState, &mut NospaceAlarm),
        is_over_quota: bool,
        out: &mut Decisions,
    ) {
        let is_raised = group.has_alarm(AlarmKind::NoSpace);
        if !is_raised && is_over_quota {
            self.alarmed.remove(&group.id());
            alarm.raise(facts, group, out);
        } else if !is_raised && self.blocks(facts, group) || self.joins_nospace(facts, group) {
            self.alarmed.insert(group.id());
            alarm.raise(facts, group, out);
        }
    }

    /// Returns whether this member should raise a NOSPACE alarm of its own, because its disk is
    /// full and another member has already raised NOSPACE.
    fn joins_nospace(&self, facts: &Facts, group: &GroupState) -> bool {
        self.is_full
            && facts.now_ms >= self.rejoin_at_ms
            && group.conf.voters.contains(&facts.node())
            && !group.has_alarm_for(facts.node(), AlarmKind::NoSpace)
            && group.has_alarm(AlarmKind::NoSpace)
    }

    /// Raises or disarms the group's NOSPACE alarm as needed. Writes through other members can use
    /// up this member's quota or disk, so `check_write` alone would miss that.
    pub fn review_alarm(
        &mut self,
        facts: &Facts,
        (group, alarm): (&GroupState, &mut NospaceAlarm),
        pending: Pending,
        out: &mut Decisions,
    ) {
        // As in etcd, once NOSPACE has been disarmed, only a new write raises it again, even if the
        // store is still over its quota.
        let is_over_quota = !fits_quotas(facts, group, pending, 1) && !alarm.is_disarmed;
        self.raise_if_due(facts, (group, alarm), is_over_quota, out);

        let Some(member) = self.obsolete_alarm(facts, group, pending) else {
            alarm.obsolete_since_ms = None;
            return;
        };
        if facts.now_ms < *alarm.obsolete_since_ms.get_or_insert(facts.now_ms) + DISARM_AFTER_MS {
            return;
        }

        // Restart the timer, so that the proposal is repeated if it is lost.
        alarm.obsolete_since_ms = Some(facts.now_ms);
        if member == facts.node() && self.is_full {
            // Before the next alarm, this member must conclude again that the group needs it.
            self.groups.remove(&group.id());
            self.rejoin_at_ms = facts.now_ms + REJOIN_MS;
        } else {
            out.report(Event::SpaceRecovered(group.id()));
        }
        out.push(propose(group, member, false));
    }

    /// Returns a member whose NOSPACE alarm has lost its cause, and is this member's to disarm.
    fn obsolete_alarm(
        &self,
        facts: &Facts,
        group: &GroupState,
        pending: Pending,
    ) -> Option<NodeId> {
        if group.alarms.is_empty() {
            return None;
        }

        let is_below_quota = if self.alarmed.contains(&group.id()) {
            fits_quotas(facts, group, pending, 1)
        } else {
            is_roomy(facts.used_bytes(), facts.config.quota_bytes)
                && is_roomy(group.used_bytes, own_quota(facts, group))
        };
        let has_recovered = is_below_quota && (!self.is_full || others_have_space(facts, group));

        let cluster = &facts.cluster;
        let is_gone =
            |id| cluster.removed.contains(&id) || !cluster.catalogue.is_on(group.id(), id);
        let is_obsolete =
            |id: &NodeId| *id == facts.node() && has_recovered || group.leads() && is_gone(*id);

        let nospace = group.alarms.iter().filter(|(_, kind)| *kind == AlarmKind::NoSpace);
        nospace.map(|(member, _)| *member).find(is_obsolete)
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
