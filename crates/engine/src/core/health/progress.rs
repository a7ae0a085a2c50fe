//! Finds out whether this member keeps up with what its groups commit, whatever may hold it back.
//!
//! Applying decides whether it can serve its clients, and syncing whether it counts towards the quorum.
//! Time is counted in reviews, so that a pause of the whole process is not taken for a lag.

use crate::core::config::SCAN_MS;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::{GroupId, LogIndex};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Progress {
    /// The commit indexes that leaders have sent, if they were beyond this member's log.
    announced: BTreeMap<GroupId, LogIndex>,
    /// The groups that had entries to apply at the last review.
    applying: BTreeMap<GroupId, Lag>,
    /// The same for the root group's entries that are not synced.
    syncing: Option<Lag>,
}

/// A committed index that has not been reached yet.
#[derive(Clone, Copy, Debug)]
struct Lag {
    index: LogIndex,
    waited_ms: u64,
    /// Stays set until an index is reached in time, or a member that is always late would seem to
    /// recover at each one.
    is_late: bool,
}

impl Lag {
    /// Returns what remains of the lag `before`, one review later.
    fn review(
        before: Option<Lag>,
        reached: LogIndex,
        committed: LogIndex,
        limit_ms: u64,
    ) -> Option<Lag> {
        if reached >= committed {
            return None;
        }
        let Some(before) = before else {
            return Some(Lag { index: committed, waited_ms: 0, is_late: false });
        };

        if reached >= before.index {
            let is_late = before.waited_ms >= limit_ms;
            return Some(Lag { index: committed, waited_ms: 0, is_late });
        }
        let waited_ms = before.waited_ms + SCAN_MS;
        Some(Lag { waited_ms, is_late: before.is_late || waited_ms >= limit_ms, ..before })
    }
}

impl Progress {
    pub fn on_commit_announced(&mut self, group: GroupId, commit: LogIndex) {
        let known = self.announced.entry(group).or_default();
        *known = commit.max(*known);
    }

    /// Call this every `SCAN_MS`, with the groups that are awake.
    pub fn review<'a>(&mut self, facts: &Facts, awake: impl Iterator<Item = &'a GroupState>) {
        let announced = std::mem::take(&mut self.announced);
        let applying = std::mem::take(&mut self.applying);

        // Shorter lags are ordinary under load, however soon a leader is replaced.
        let limit_ms = facts.election_ms().max(2 * SCAN_MS);
        for group in awake {
            let (id, replica) = (group.id(), facts.replica(group.id()));
            let ahead = announced.get(&id).copied().filter(|index| *index > replica.commit());
            self.announced.extend(ahead.map(|index| (id, index)));
            let committed = ahead.unwrap_or(replica.commit());

            let lag = Lag::review(applying.get(&id).copied(), group.applied, committed, limit_ms);
            self.applying.extend(lag.map(|lag| (id, lag)));
            if group.is_root() {
                self.syncing =
                    Lag::review(self.syncing, replica.persisted(), committed, 2 * limit_ms);
            }
        }
    }

    /// Returns the groups whose applying is late.
    pub fn lagging(&self) -> impl Iterator<Item = GroupId> {
        self.applying.iter().filter(|(_, lag)| lag.is_late).map(|(group, _)| *group)
    }

    pub fn is_sync_late(&self) -> bool {
        self.syncing.is_some_and(|lag| lag.is_late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after each review. The commit index grows by one between two reviews.
    fn verdicts(reached: &[u64]) -> Vec<bool> {
        let mut lag = None;
        let review = |(committed, reached): (u64, &u64)| {
            lag = Lag::review(lag, LogIndex(*reached), LogIndex(committed), 2 * SCAN_MS);
            lag.is_some_and(|lag| lag.is_late)
        };
        (10..).zip(reached).map(review).collect()
    }

    #[test]
    fn a_member_that_follows_closely_is_never_late() {
        assert_eq!(verdicts(&[9, 10, 11, 12, 13]), [false; 5]);
    }

    #[test]
    fn a_member_that_stands_still_is_late_until_it_has_caught_up() {
        assert_eq!(verdicts(&[9, 9, 9, 9, 14]), [false, false, true, true, false]);
    }

    #[test]
    fn a_member_that_advances_far_behind_stays_late() {
        assert_eq!(verdicts(&[6, 7, 8, 9, 10, 11, 12, 13, 14])[2..], [true; 7]);
    }
}
