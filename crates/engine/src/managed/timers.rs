//! The clock that stamps commands, and the groups that need a log entry although no client sends
//! one: their deadline has passed, or they have yet to be migrated.

use crate::types::GroupId;
use std::collections::BTreeMap;

/// What the core knows of a group's replicated services.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    pub version: u32,
    pub time_ms: u64,
    pub due_ms: Option<u64>,
}

/// A clock that follows the wall clock, but is never behind a time that this member has applied.
/// After a member with a fast clock has moved a group's time ahead, it therefore keeps running.
#[derive(Debug)]
pub(super) struct Clock {
    /// The wall clock minus the core's clock.
    pub wall_offset_ms: i64,
    /// The offset that the applied times call for.
    applied_offset_ms: i64,
    latest_applied_ms: u64,
}

impl Clock {
    pub fn new(wall_offset_ms: i64) -> Clock {
        Clock { wall_offset_ms, applied_offset_ms: i64::MIN, latest_applied_ms: 0 }
    }

    /// Records an applied time. It takes effect in `now_ms`, because at startup the core's clock is
    /// not set yet.
    pub fn observe(&mut self, time_ms: u64) {
        self.latest_applied_ms = self.latest_applied_ms.max(time_ms);
    }

    /// Returns the time, which is never 0, when the core's clock reads `core_ms`.
    pub fn now_ms(&mut self, core_ms: u64) -> u64 {
        let latest = i64::try_from(self.latest_applied_ms).unwrap_or(i64::MAX);
        self.applied_offset_ms =
            self.applied_offset_ms.max(latest.saturating_sub_unsigned(core_ms));
        core_ms.saturating_add_signed(self.wall_offset_ms.max(self.applied_offset_ms)).max(1)
    }
}

#[derive(Debug)]
struct Timer {
    version: u32,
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
        let Summary { version, due_ms, .. } = summary;
        if due_ms.is_none() && version >= newest {
            self.groups.remove(&group);
            return;
        }
        let before = self.groups.insert(group, Timer { version, due_ms, retry_ms: 0 });
        let is_same = before.is_some_and(|timer| timer.version == version);
        self.next_ms = if is_same { self.next_ms.min(due_ms.unwrap_or(u64::MAX)) } else { 0 };
    }

    /// Makes the next `due` examine every group.
    pub fn review(&mut self) {
        self.next_ms = 0;
    }

    pub fn remove(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Returns the group's version, or `None` if that is this binary's newest.
    pub fn version(&self, group: GroupId) -> Option<u32> {
        self.groups.get(&group).map(|timer| timer.version)
    }

    /// Returns the groups that need an entry now, given the `active` version.
    pub fn due(&mut self, now_ms: u64, active: u32) -> Vec<GroupId> {
        if now_ms < self.next_ms {
            return Vec::new();
        }
        let due_ms = |timer: &Timer| if timer.version < active { Some(0) } else { timer.due_ms };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_keeps_running_ahead_of_a_slow_wall_clock() {
        let mut clock = Clock::new(1_000);
        assert_eq!(clock.now_ms(10), 1_010);
        clock.observe(5_000);
        assert_eq!([clock.now_ms(20), clock.now_ms(30)], [5_000, 5_010]);
        clock.wall_offset_ms = 9_000;
        assert_eq!(clock.now_ms(40), 9_040);
    }
}
