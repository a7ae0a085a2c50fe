//! Keeps applied entries for readers of the log, by age and by size.

use crate::types::{GroupId, LogIndex};
use std::collections::{BTreeMap, VecDeque};

/// Ages are rounded up to this fraction of the retention, which bounds the marks of a group.
const STEPS: u64 = 16;

#[derive(Debug, Default)]
pub(super) struct Retention {
    ms: u64,
    pub bytes: u64,
    logs: BTreeMap<GroupId, Log>,
    review_at_ms: u64,
}

#[derive(Debug, Default)]
struct Log {
    /// The entries up to this index are no longer retained.
    expired: LogIndex,
    /// Checkpointed indexes in ascending order, each with the time until which it is retained.
    marks: VecDeque<(LogIndex, u64)>,
}

impl Retention {
    pub fn set(&mut self, ms: u64, bytes: u64) {
        (self.ms, self.bytes) = (if bytes == 0 { 0 } else { ms }, bytes);
    }

    pub fn forget(&mut self, group: GroupId) {
        self.logs.remove(&group);
    }

    fn round_up(&self, time_ms: u64) -> u64 {
        time_ms.next_multiple_of((self.ms / STEPS).max(1))
    }

    /// Notes that the log is checkpointed up to `held`, and returns the last entry that is old enough to go.
    pub fn expired(&mut self, group: GroupId, held: LogIndex, now_ms: u64) -> LogIndex {
        if self.ms == 0 {
            return held;
        }
        let until_ms = self.round_up(now_ms + self.ms);
        let Log { expired, marks } = self.logs.entry(group).or_default();
        if held > marks.back().map_or(*expired, |(index, _)| *index) {
            marks.pop_back_if(|(_, at_ms)| *at_ms == until_ms);
            marks.push_back((held, until_ms));
        }
        while let Some((index, _)) = marks.pop_front_if(|(_, at_ms)| *at_ms <= now_ms) {
            *expired = index;
        }
        *expired
    }

    /// Returns the groups in which more entries have expired, each with its checkpointed index.
    pub fn due(&mut self, now_ms: u64) -> Vec<(GroupId, LogIndex)> {
        if now_ms < self.review_at_ms {
            return Vec::new();
        }
        self.review_at_ms = self.round_up(now_ms + 1);
        let due = |(group, log): (&GroupId, &Log)| {
            (log.marks.front()?.1 <= now_ms).then_some((*group, log.marks.back()?.0))
        };
        self.logs.iter().filter_map(due).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::GROUP;

    /// Returns a retention of 1,600 ms, which rounds ages up to 100 ms.
    fn retention() -> Retention {
        let mut retention = Retention::default();
        retention.set(100 * STEPS, 1 << 20);
        retention
    }

    #[test]
    fn entries_expire_no_sooner_than_the_retention_after_their_checkpoint() {
        let mut retention = retention();
        assert_eq!(retention.expired(GROUP, LogIndex(10), 1), LogIndex::ZERO);
        assert_eq!(retention.expired(GROUP, LogIndex(20), 500), LogIndex::ZERO);
        assert_eq!(retention.expired(GROUP, LogIndex(20), 1_600), LogIndex::ZERO);
        assert_eq!(retention.expired(GROUP, LogIndex(20), 1_700), LogIndex(10));
        assert_eq!(retention.expired(GROUP, LogIndex(20), 2_100), LogIndex(20));
    }

    #[test]
    fn a_retention_of_no_bytes_keeps_nothing() {
        let mut retention = Retention::default();
        retention.set(1_600, 0);
        assert_eq!(retention.expired(GROUP, LogIndex(10), 0), LogIndex(10));
    }

    #[test]
    fn a_group_without_further_checkpoints_is_due_when_its_entries_expire() {
        let mut retention = retention();
        retention.expired(GROUP, LogIndex(10), 0);
        assert_eq!(retention.due(1_500), []);
        assert_eq!(retention.due(1_600), [(GROUP, LogIndex(10))]);

        retention.expired(GROUP, LogIndex(10), 1_600);
        assert_eq!(retention.due(1_700), []);
    }

    #[test]
    fn frequent_checkpoints_leave_a_bounded_number_of_marks() {
        let mut retention = retention();
        for now_ms in 1..5_000 {
            retention.expired(GROUP, LogIndex(now_ms), now_ms);
            assert!(retention.logs[&GROUP].marks.len() as u64 <= STEPS + 1);
        }
    }
}
