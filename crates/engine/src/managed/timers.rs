//! The groups that need a log entry although no client sends one: their deadline has passed, or they
//! have yet to be migrated or to reset their time.

use super::HashStep;
use super::outbox::Unacknowledged;
use crate::types::GroupId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What the core knows of a group's replicated services.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub version: u32,
    pub epoch: u64,
    pub time_ms: u64,
    pub due_ms: Option<u64>,
    /// See `EngineHash::next_step`.
    pub hash_step: Option<(HashStep, u64)>,
    pub outbox: Option<Arc<Unacknowledged>>,
}

#[derive(Debug)]
struct Timer {
    version: u32,
    epoch: u64,
    due_ms: Option<u64>,
    /// No entry is proposed before this time, because one is in progress.
    retry_ms: u64,
}

/// The groups that have a deadline, or are at an older version than this binary's.
#[derive(Debug, Default)]
pub(super) struct Timers {
    groups: BTreeMap<GroupId, Timer>,
    /// No group is due before this time.
    next_ms: u64,
}

impl Timers {
    pub fn update(&mut self, group: GroupId, summary: Summary, newest: u32) {
        let Summary { version, epoch, due_ms, .. } = summary;
        if due_ms.is_none() && version >= newest {
            self.groups.remove(&group);
            return;
        }
        let before = self.groups.insert(group, Timer { version, epoch, due_ms, retry_ms: 0 });
        let is_same = before.is_some_and(|timer| timer.version == version);
        self.next_ms = if is_same { self.next_ms.min(due_ms.unwrap_or(u64::MAX)) } else { 0 };
    }

    /// Makes the next `due` examine every group.
    pub fn review(&mut self) {
        self.next_ms = 0;
        self.groups.values_mut().for_each(|timer| timer.retry_ms = 0);
    }

    pub fn remove(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Returns the group's version, or `None` if that is this binary's newest.
    pub fn version(&self, group: GroupId) -> Option<u32> {
        self.groups.get(&group).map(|timer| timer.version)
    }

    /// Returns the groups that need an entry now, given the `active` version and the `epoch`.
    pub fn due(&mut self, now_ms: u64, active: u32, epoch: u64) -> Vec<GroupId> {
        if now_ms < self.next_ms {
            return Vec::new();
        }
        let due_ms = |timer: &Timer| {
            if timer.version < active || timer.epoch < epoch { Some(0) } else { timer.due_ms }
        };
        self.next_ms = self.groups.values().filter_map(due_ms).min().unwrap_or(u64::MAX);
        let is_due =
            |timer: &Timer| due_ms(timer).is_some_and(|at| at.max(timer.retry_ms) <= now_ms);
        self.groups.iter().filter(|(_, summary)| is_due(summary)).map(|(group, _)| *group).collect()
    }

    /// Leaves the group out of `due` until `retry_ms`, or until it has applied an entry.
    pub fn postpone(&mut self, group: GroupId, retry_ms: u64) {
        self.groups.entry(group).and_modify(|timer| timer.retry_ms = retry_ms);
    }
}
