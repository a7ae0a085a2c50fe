//! Decides when time or the number of entries makes a checkpoint due, although the applier needs none.

use super::{ApplyWorkerLimits, RETRY_MS};
use crate::workers::file_age::FileAge;

#[derive(Debug, Default)]
pub(super) struct CheckpointSchedule {
    pub age: FileAge,
    /// The usual time between the beginnings of two checkpoints.
    pub interval_ms: u64,
    /// Until this time, a checkpoint begins only if something needs it.
    interval_ends_ms: u64,
    /// No checkpoint is attempted before this time.
    retry_ms: u64,
    ended_ms: Option<u64>,
}

impl CheckpointSchedule {
    /// Returns when the next checkpoint should begin, unless `has_enough_entries` before. `is_needed` is the
    /// applier's verdict.
    pub fn begin_at_ms(&self, bounds: &ApplyWorkerLimits, is_needed: bool) -> Option<u64> {
        if is_needed {
            return Some(self.retry_ms);
        }

        let too_old_ms = self.age.begin_at_ms(bounds.idle_ms)?;
        Some(too_old_ms.max(self.retry_ms).max(self.interval_ends_ms))
    }

    /// Returns whether so many `entries` are unsaved that a cheap checkpoint should begin.
    pub fn has_enough_entries(
        &self,
        bounds: &ApplyWorkerLimits,
        entries: u64,
        now_ms: u64,
    ) -> bool {
        let has_paused =
            self.ended_ms.is_none_or(|ended_ms| now_ms >= ended_ms + bounds.save_gap_ms);
        entries >= bounds.save_entries
            && has_paused
            && now_ms >= self.retry_ms
            && self.has_interval_ended(now_ms)
    }

    pub fn has_interval_ended(&self, now_ms: u64) -> bool {
        now_ms >= self.interval_ends_ms
    }

    pub fn began(&mut self, now_ms: u64) {
        self.age.checkpoint_began(now_ms);
        self.interval_ends_ms = now_ms + self.interval_ms;
    }

    pub fn ended(&mut self, now_ms: u64) {
        self.age.checkpoint_ended(now_ms);
        self.ended_ms = Some(now_ms);
    }

    pub fn postponed(&mut self, now_ms: u64) {
        self.retry_ms = now_ms + RETRY_MS;
    }

    pub fn retry_now(&mut self) {
        self.retry_ms = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_delays_only_a_checkpoint_that_nothing_needs() {
        let bounds = ApplyWorkerLimits::default();
        let mut schedule = CheckpointSchedule { interval_ms: 60_000, ..Default::default() };
        schedule.began(0);
        schedule.ended(10);
        assert_eq!(schedule.begin_at_ms(&bounds, false), None);

        schedule.age.applied(20, 1);
        assert_eq!(schedule.begin_at_ms(&bounds, false), Some(60_000));
        assert_eq!(schedule.begin_at_ms(&bounds, true), Some(0));
        assert!(!schedule.has_enough_entries(&bounds, u64::MAX, 59_999));
        assert!(schedule.has_enough_entries(&bounds, bounds.save_entries, 60_000));
    }

    #[test]
    fn a_lack_of_space_delays_even_a_checkpoint_that_is_needed() {
        let (bounds, mut schedule) = (ApplyWorkerLimits::default(), CheckpointSchedule::default());
        schedule.postponed(100);
        assert_eq!(schedule.begin_at_ms(&bounds, true), Some(100 + RETRY_MS));

        schedule.retry_now();
        assert_eq!(schedule.begin_at_ms(&bounds, true), Some(0));
    }
}
