//! How much a member may hold: what refuses writes that add data, and when it ends.
//!
//! As in etcd an estimate per write (`mvcc::quota_cost`) is checked before the log by the member
//! that the client asked. It comes on top of what the trees hold, written or not, and of what the
//! member's other writes on their way will add: so the quota is passed at most by what is on its
//! way through other members. A full disk refuses the same writes, but raises the alarm only where the
//! group cannot commit without this member (`full_disk`).
//!
//! A further keyspace may have a quota of its own, within the member's: then it is full by itself, and the
//! others go on.
//!
//! The NOSPACE alarm is its member's word for "I am full", and goes through the log. Once the
//! member has had room for a while it takes its word back, as an operator would (`alarm disarm`);
//! for a member that was removed the leader does.

use super::action::{Answer, Token};
use super::core::Core;
use super::effect::{Effect, Told};
use super::lanes::state::StateJob;
use super::requests::RequestKind;
use crate::types::auth::AuthCommand;
use crate::types::command::{AlarmAction, AlarmKind, AlarmRequest, Command, RequestOp};
use crate::types::placement::PlaceCommand;
use crate::types::{AnyCommand, ApiError, GroupId, NodeId, RootCommand};

/// A NOSPACE alarm that has not shown up by then is raised again.
const ALARM_RETRY_MS: u64 = 1_000;
/// How long there must have been room before NOSPACE ends by itself.
const ROOMY_MS: u64 = 5_000;

/// Whether a command of this cost fits. `quota_bytes` 0 is unlimited (the configuration has
/// turned etcd's 0 into its default by then).
pub fn fits(cost: u64, held_bytes: u64, quota_bytes: u64) -> bool {
    cost == 0 || quota_bytes == 0 || held_bytes.saturating_add(cost) < quota_bytes
}

/// Whether so much of the quota is free that an alarm would not be back at once: a quarter.
pub fn is_roomy(held_bytes: u64, quota_bytes: u64) -> bool {
    quota_bytes == 0 || held_bytes < quota_bytes / 4 * 3
}

impl Core {
    /// Whether a command of this cost, and all others on their way, fit into the quotas of this member and of
    /// the keyspace.
    fn fits_quota(&self, group: GroupId, cost: u64) -> bool {
        let held = self.pressure.in_use_bytes.saturating_add(self.promised_bytes);
        let entry = &self.groups[&group];
        fits(cost, held, self.config.quota_bytes)
            && fits(
                cost,
                entry.held_bytes.saturating_add(entry.promised_bytes),
                self.own_quota(group),
            )
    }

    /// What the group's keyspace may take by itself; 0 is unlimited.
    fn own_quota(&self, group: GroupId) -> u64 {
        self.root.catalogue.groups.get(&group).map_or(0, |listed| listed.keyspace.quota_bytes)
    }

    /// Whether the member is far from its quota and from a full disk.
    pub(super) fn is_roomy(&self) -> bool {
        is_roomy(self.pressure.in_use_bytes, self.config.quota_bytes) && self.has_spare_disk()
    }

    /// Refuses what does not fit, and raises the alarm.
    pub(super) fn check_space(&mut self, group: GroupId, cost: u64) -> Result<(), ApiError> {
        if cost == 0 {
            return Ok(());
        }
        self.review_disk();
        let is_over_quota = !self.fits_quota(group, cost);
        if !is_over_quota && !self.disk.is_full {
            return Ok(());
        }
        self.raise_nospace_if_due(group, is_over_quota);
        Err(ApiError::NoSpace)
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
        if entry.nospace_told_ms.is_some_and(|told| now < told + ALARM_RETRY_MS) {
            return;
        }
        entry.nospace_told_ms = Some(now);
        self.change_nospace(group, AlarmAction::Activate, node);
    }

    fn change_nospace(&mut self, group: GroupId, action: AlarmAction, member: NodeId) {
        let alarm = AlarmRequest { action, member, kind: Some(AlarmKind::NoSpace) };
        self.propose_inside(group, Command::Alarm(alarm), RequestKind::Proposal);
    }

    /// Raises the alarm when this member is full by what others have let in, and takes one back that
    /// has been out of date for a while.
    pub(super) fn review_nospace(&mut self, group: GroupId) {
        // As in etcd, a disarmed alarm stays off until the next write, even above the quota.
        let is_over_quota = !self.fits_quota(group, 1) && !self.groups[&group].is_disarmed;
        self.raise_nospace_if_due(group, is_over_quota);
        let (now, node) = (self.now_ms, self.config.node);
        let entry = &self.groups[&group];
        let is_below_quota = match self.disk.alarmed.contains(&group) {
            true => self.fits_quota(group, 1),
            false => {
                is_roomy(self.pressure.in_use_bytes, self.config.quota_bytes)
                    && is_roomy(entry.held_bytes, self.own_quota(group))
            }
        };
        let is_roomy = is_below_quota && (!self.disk.is_full || self.others_have_room(group));
        let is_gone = |id| self.root.removed.contains(&id) || !self.root.catalogue.is_on(group, id);
        let is_void =
            |member: NodeId| (member == node && is_roomy) || (entry.leads() && is_gone(member));
        let void = entry.alarms.iter().find(|(m, kind)| *kind == AlarmKind::NoSpace && is_void(*m));
        let void = void.map(|(member, _)| *member);
        let since = &mut self.group_mut(group).roomy_since_ms;
        match (void, *since) {
            (None, _) => *since = None,
            (Some(_), None) => *since = Some(now),
            (Some(member), Some(at)) if now >= at + ROOMY_MS => {
                // If it gets lost, once more after the same time.
                *since = Some(now);
                match member == node && self.disk.is_full {
                    true => self.step_aside(group),
                    false => self.out.push(Effect::Tell(Told::Room(group))),
                }
                self.change_nospace(group, AlarmAction::Deactivate, member);
            }
            _ => {}
        }
    }

    /// One at a time, and whoever asks for it waits for its end.
    pub(super) fn defragment(&mut self, token: Token) {
        if self.is_leaving() {
            return self.reply(token, Err(ApiError::Stopped));
        }
        if self.defragmenting.is_some() {
            return self.reply(token, Ok(Answer::Defragmented { began: false }));
        }
        self.defragmenting = Some(token);
        self.out.push(Effect::State(StateJob::Defragment));
    }
}

/// Whether the command adds users, roles or keyspaces. No quota counts those, but an exhausted disk refuses them.
pub(super) fn adds_metadata(command: &AnyCommand) -> bool {
    matches!(
        command,
        AnyCommand::Keyspace(Command::Auth(
            AuthCommand::UserAdd { .. }
                | AuthCommand::UserGrantRole { .. }
                | AuthCommand::RoleAdd { .. }
                | AuthCommand::RoleGrantPermission { .. }
        )) | AnyCommand::Root(
            RootCommand::CreateKeyspace { .. }
                | RootCommand::CreateToLoad { .. }
                | RootCommand::Place(PlaceCommand::Create { .. })
        )
    )
}

/// Whether a CORRUPT alarm refuses the command: everything that changes keys or leases, save
/// what keeps a lease alive and what clears alarms.
pub fn changes_data(command: &Command) -> bool {
    match command {
        Command::Put(_)
        | Command::DeleteRange(_)
        | Command::Compact(_)
        | Command::Load(_)
        | Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. } => true,
        Command::Txn(txn) => has_write(&txn.success) || has_write(&txn.failure),
        Command::LeaseCheckpoint { .. } | Command::Alarm(_) | Command::Auth(_) => false,
    }
}

fn has_write(ops: &[RequestOp]) -> bool {
    ops.iter().any(|op| match op {
        RequestOp::Put(_) | RequestOp::DeleteRange(_) => true,
        RequestOp::Range(_) => false,
        RequestOp::Txn(txn) => has_write(&txn.success) || has_write(&txn.failure),
    })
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
