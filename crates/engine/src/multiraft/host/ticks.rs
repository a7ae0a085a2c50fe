//! Which groups a tick visits.
//!
//! Most ticks only advance a replica's timers. Those are *deferred* until the replica's next input, when
//! its memory has to be loaded anyway. Raft sees the same inputs in the same order.

use super::Host;
use super::slot::Slot;
use crate::types::GroupId;
use quorate_raft::{Effects, Input};

impl Slot {
    /// Runs the deferred ticks up to the number `now`.
    #[inline]
    pub fn catch_up(&mut self, now: u64) {
        while self.deferred_ticks.start <= now && self.deferred_ticks.next().is_some() {
            let mut effects = Effects::new();
            self.replica.step(Input::Tick, &mut effects);
            assert!(effects.iter().next().is_none(), "a deferred tick was due");
            self.idle_ticks = self.idle_ticks.map(|ticks| ticks.saturating_add(1));
        }
    }

    /// Stops deferring ticks, and returns true, if an input has brought a timer forward.
    #[inline]
    pub fn review_deferred_ticks(&mut self) -> bool {
        let left = self.deferred_ticks.end - self.deferred_ticks.start;
        let is_early = left > 0 && left > u64::from(self.replica.uneventful_ticks());
        if is_early {
            self.deferred_ticks = 0..0;
        }
        is_early
    }
}

impl Host {
    /// Returns the awake groups whose latest tick is not deferred, in ascending order. Each comes with the
    /// number of such ticks among the last `ticks`.
    pub(crate) fn due(&self, ticks: u64) -> Vec<(GroupId, u64)> {
        let due = self.awake.iter().filter(|(_, at)| **at <= self.ticks);
        let mut due =
            Vec::from_iter(due.map(|(group, at)| (*group, ticks.min(self.ticks + 1 - at))));
        due.sort_unstable();
        due
    }

    /// Brings the timers of a group from `due` up to date, except for the ticks that are not deferred.
    pub(crate) fn catch_up(&mut self, group: GroupId) {
        let now = self.ticks;
        self.slot(group).catch_up(now);
    }

    /// Ticks one group, which must be awake.
    pub fn tick_group(&mut self, group: GroupId) {
        let idle_ticks = self.slots.get_mut(&group).and_then(|slot| slot.idle_ticks.as_mut());
        let idle_ticks = idle_ticks.expect("a quiesced group gets no ticks");
        *idle_ticks = idle_ticks.saturating_add(1);
        self.step(group, Input::Tick);
    }

    /// Defers up to `ticks_max` of the next ticks of a group that has just had its latest.
    pub(crate) fn defer_ticks(&mut self, group: GroupId, ticks_max: u32) {
        let next = self.ticks + 1;
        let slot = self.slot(group);
        let due = next + u64::from(slot.replica.uneventful_ticks().min(ticks_max));
        slot.deferred_ticks = next..due;
        self.awake.insert(group, due);
    }
}
