//! Decides when the apply worker runs a step of background compaction, and how large it is.
//!
//! | situation | steps |
//! |---|---|
//! | no writes | full size, without pauses |
//! | writes | small, with pauses that limit them to about 3% of the worker's time |
//! | writes, and a client is waiting | the same, with about 12% |
//! | a defragmentation or a full disk is waiting | full size, alternating with the writes |
//! | a compaction was requested before the previous one ended | as above, and larger the more was written since the last step |
//!
//! The last rule makes compaction keep up with any sustained write rate. A small step does not wait for
//! the disk: it starts reading its pages, and is tried again a little later.

use crate::extension::Compaction;
use crate::types::GroupId;
use std::collections::BTreeMap;

/// While clients are writing, compaction pauses after each step for this many times the step's
/// duration.
const PAUSE_FACTOR: u64 = 31;
const AWAITED_PAUSE_FACTOR: u64 = 7;
/// After this many steps in a row have found their page missing, one waits for it. The system may ignore
/// the hints to read ahead, or evict the page at once.
const STALLS_MAX: u32 = 7;
/// The longest pause between two compaction steps. The times here only pace the steps, which have
/// no deadline.
const PAUSE_MS_MAX: u64 = 200;
/// The pause between two compaction steps ends early once no entry has been applied for this long.
const QUIET_MS: u64 = 10;
/// For this long after the last client write, compaction runs only small steps, so that a further
/// write never waits long behind a step.
const WRITING_MS: u64 = 1_000;
/// Maximum number of records in a small step.
const SMALL_STEP_RECORDS: usize = 32;
/// Number of records that a compaction examines for each newly written record, while it is behind
/// the writes. Removing a record takes two examinations: one to find that it is obsolete, and one
/// to remove it. A factor of 4 therefore removes records twice as fast as they are written.
const CATCH_UP_FACTOR: u64 = 4;

/// A group's compaction in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Running {
    pub target: i64,
    pub removed: u64,
    pub began_ms: u64,
    /// Number of records that the group had after the last step.
    records: u64,
    /// Whether compaction has fallen behind: a further compaction was requested, raising `target`,
    /// before this one had finished.
    is_behind: bool,
}

#[derive(Debug, Default)]
pub(super) struct CompactionPacer {
    running: BTreeMap<GroupId, Running>,
    applied_ms: Option<u64>,
    /// When the last compaction step began. `tick` clears this once it has measured the step's
    /// duration.
    step_began_ms: Option<u64>,
    pause_until_ms: u64,
    /// Whether a client is waiting for the compaction.
    pub is_awaited: bool,
    stalls: u32,
    stalled_until_ms: u64,
    /// The group that ran the last compaction step. The next step goes to the following group, in
    /// round-robin order.
    last: GroupId,
}

impl CompactionPacer {
    /// Records that entries were applied.
    pub fn applied(&mut self, now_ms: u64) {
        self.applied_ms = Some(now_ms);
    }

    /// Must be called before each step of the apply worker. If the worker's previous step was a
    /// compaction step, this measures its duration and sets the pause that follows it. Most steps
    /// are shorter than the clock's resolution, so a single measurement is imprecise, but the
    /// average is right.
    pub fn tick(&mut self, now_ms: u64) {
        if let Some(began_ms) = self.step_began_ms.take() {
            let factor = if self.is_awaited { AWAITED_PAUSE_FACTOR } else { PAUSE_FACTOR };
            let pause_ms = now_ms.saturating_sub(began_ms).saturating_mul(factor);
            self.pause_until_ms = now_ms + pause_ms.min(PAUSE_MS_MAX);
        }
    }

    /// Returns the earliest time for the next step of a compaction that is not urgent.
    pub fn resume_at_ms(&self) -> u64 {
        let quiet_at_ms = self.applied_ms.map_or(0, |applied_ms| applied_ms + QUIET_MS);
        self.pause_until_ms.min(quiet_at_ms).max(self.stalled_until_ms)
    }

    fn is_writing(&self, now_ms: u64) -> bool {
        self.applied_ms.is_some_and(|at| now_ms < at + WRITING_MS)
    }

    fn is_behind(&self, group: GroupId) -> bool {
        self.running.get(&group).is_some_and(|running| running.is_behind)
    }

    /// Returns whether a step that is not urgent must leave out the pages that are not in memory.
    pub fn avoids_disk(&self, group: GroupId, now_ms: u64) -> bool {
        self.is_writing(now_ms) && !self.is_behind(group) && self.stalls < STALLS_MAX
    }

    /// Records whether a step has lacked its first page. Each further time doubles the pause.
    pub fn count_stall(&mut self, is_stalled: bool, now_ms: u64) {
        self.stalled_until_ms = if is_stalled { now_ms + (1 << self.stalls) } else { 0 };
        self.stalls = if is_stalled { self.stalls + 1 } else { 0 };
    }

    /// Chooses the group that runs the next compaction step, in round-robin order. `candidates`
    /// must be in ascending order of group ID. Returns `None` if no candidate is due for a step.
    pub fn choose(
        &self,
        candidates: impl Iterator<Item = GroupId>,
        is_urgent: bool,
        now_ms: u64,
    ) -> Option<GroupId> {
        let is_due = is_urgent || now_ms >= self.resume_at_ms();
        let mut due = candidates.filter(|group| is_due || self.is_behind(*group)).peekable();
        let first = *due.peek()?;
        due.find(|group| *group > self.last).or(Some(first))
    }

    /// Begins a compaction step, and returns the number of records that the step may examine.
    /// `full` is that number for a full-size step. `state` is the progress of the group's
    /// compaction before the step.
    pub fn begin_step(
        &mut self,
        group: GroupId,
        state: Compaction,
        full: usize,
        is_urgent: bool,
        now_ms: u64,
    ) -> usize {
        self.last = group;
        self.step_began_ms = Some(now_ms);
        if state.is_pending() {
            let Compaction { target, records, .. } = state;
            let new = Running { target, removed: 0, began_ms: now_ms, records, is_behind: false };
            let running = self.running.entry(group).or_insert(new);
            running.is_behind |= std::mem::replace(&mut running.target, target) != target;
            if running.is_behind {
                let owed = records.saturating_sub(running.records).saturating_mul(CATCH_UP_FACTOR);
                return full.saturating_add(usize::try_from(owed).unwrap_or(usize::MAX));
            }
        }
        if self.is_writing(now_ms) && !is_urgent { full.min(SMALL_STEP_RECORDS) } else { full }
    }

    /// Records the result of a step. Returns the group's compaction if the step has finished it.
    pub fn end_step(
        &mut self,
        group: GroupId,
        before: Compaction,
        after: Compaction,
    ) -> Option<Running> {
        let running = self.running.get_mut(&group)?;
        running.removed += before.records - after.records;
        running.records = after.records;
        if after.is_pending() { None } else { self.running.remove(&group) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(2);

    fn pending(target: i64, records: u64) -> Compaction {
        Compaction { target, records, ..Compaction::default() }
    }

    fn next(pacer: &CompactionPacer, now_ms: u64) -> Option<GroupId> {
        pacer.choose([GROUP].into_iter(), false, now_ms)
    }

    #[test]
    fn compaction_yields_to_writes_until_they_stop() {
        let mut pacer = CompactionPacer::default();
        assert_eq!(pacer.begin_step(GROUP, pending(5, 100), 512, false, 0), 512);
        let mut steps = 0;
        // A write arrives every millisecond, and a step takes as long.
        for now_ms in 1..=3_200 {
            pacer.applied(now_ms);
            pacer.tick(now_ms);
            if next(&pacer, now_ms).is_some() {
                assert_eq!(pacer.begin_step(GROUP, pending(5, 100), 512, false, now_ms), 32);
                steps += 1;
            }
        }
        assert_eq!(steps, 100);
        pacer.tick(3_201);
        assert_eq!(next(&pacer, 3_209), None);
        assert_eq!(pacer.choose([GROUP].into_iter(), true, 3_209), Some(GROUP));
        assert_eq!(next(&pacer, 3_210), Some(GROUP));
    }

    #[test]
    fn a_compaction_that_is_behind_outpaces_the_writes() {
        let mut pacer = CompactionPacer::default();
        pacer.applied(0);
        pacer.begin_step(GROUP, pending(5, 100), 512, false, 0);
        assert!(pacer.end_step(GROUP, pending(5, 100), pending(5, 90)).is_none());
        assert_eq!(pacer.begin_step(GROUP, pending(9, 10_090), 512, false, 1), 40_512);
        pacer.tick(5);
        assert_eq!(next(&pacer, 5), Some(GROUP));
        let done = Compaction { reached: 9, ..pending(9, 50) };
        assert_eq!(pacer.end_step(GROUP, pending(9, 10_090), done).unwrap().removed, 10_050);
        assert_eq!(next(&pacer, 5), None);
    }

    #[test]
    fn groups_take_turns() {
        let mut pacer = CompactionPacer::default();
        let turns = [(); 4].map(|()| {
            let group = pacer.choose([1, 4, 6].map(GroupId).into_iter(), false, 0).unwrap();
            pacer.begin_step(group, pending(5, 1), 1, false, 0);
            group.0
        });
        assert_eq!(turns, [1, 4, 6, 1]);
    }
}
