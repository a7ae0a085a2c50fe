//! The revisions that a recovery skips, because the writes that it dropped may have used them.
//!
//! A recovery cannot know how many writes it has dropped, nor which earlier recoveries began from the
//! same data. So it continues at the number of microseconds since the Unix epoch. No keyspace sustains
//! a million revisions per second, so that number is above every revision of any earlier history.

use std::ops::Range;
use std::sync::Arc;

/// The wall-clock times that can be right: from 2020 until microseconds approach 2^53 in 2200. Clients
/// that use JSON numbers cannot represent larger revisions.
const PLAUSIBLE_WALL_MS: Range<u64> = 1_577_836_800_000..7_258_118_400_000;

/// Without a usable clock, a recovery skips at least this many revisions.
pub(crate) const SKIP_MIN: i64 = 1 << 36;

/// It then adds a random number below this one, so that two recoveries of the same data get revisions
/// that are far apart. Hundreds of such recoveries in a row stay below 2^53.
const RANDOM_SKIP_MAX: u64 = 1 << 44;

/// Returns the revision at which a recovery continues, if the recovered data ends at `revision`.
/// `random` is used only if the clock is implausible, or behind the clock of an earlier recovery.
pub fn skip_target(revision: i64, wall_ms: u64, random: u64) -> i64 {
    let by_clock = PLAUSIBLE_WALL_MS.contains(&wall_ms).then(|| wall_ms as i64 * 1_000);
    let by_chance = revision.saturating_add(SKIP_MIN + (random % RANDOM_SKIP_MAX) as i64);

    by_clock.filter(|target| *target > revision).unwrap_or(by_chance)
}

/// The ranges of skipped revisions that compaction has not passed yet, in ascending order. The end of
/// each is the revision at which the keyspace continued, and can be read.
///
/// Nearly all keyspaces have none, and then cloning this is free.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkippedRevisions(Option<Arc<[Range<i64>]>>);

impl FromIterator<Range<i64>> for SkippedRevisions {
    fn from_iter<I: IntoIterator<Item = Range<i64>>>(gaps: I) -> SkippedRevisions {
        let gaps: Vec<_> = gaps.into_iter().filter(|gap| !gap.is_empty()).collect();
        SkippedRevisions((!gaps.is_empty()).then(|| gaps.into()))
    }
}

impl SkippedRevisions {
    /// Returns the ranges, in ascending order.
    pub fn gaps(&self) -> &[Range<i64>] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Returns the ranges that include `revision` or come after it.
    pub fn gaps_from(&self, revision: i64) -> &[Range<i64>] {
        let gaps = self.gaps();
        &gaps[gaps.partition_point(|gap| gap.end <= revision)..]
    }

    /// Returns the first revision from `revision` on that was not skipped.
    pub fn first_unskipped(&self, revision: i64) -> i64 {
        match self.gaps_from(revision).first() {
            Some(gap) if gap.start <= revision => gap.end,
            _ => revision,
        }
    }

    /// Returns whether `revision` was skipped.
    pub fn contains(&self, revision: i64) -> bool {
        self.first_unskipped(revision) != revision
    }

    /// Returns the revision that is `count` revisions before `latest`, not counting skipped ones.
    pub fn count_back(&self, latest: i64, count: i64) -> i64 {
        let mut revision = latest.saturating_sub(count);
        for gap in self.gaps().iter().rev() {
            if revision < gap.end {
                revision = revision.saturating_sub(gap.end - gap.start);
            }
        }
        revision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_later_recovery_continues_after_every_revision_of_an_earlier_one() {
        let first = skip_target(5, NOW_MS, 0);
        let used_in_a_second = first + 900_000;

        assert!(skip_target(5, NOW_MS + 1_000, 0) > used_in_a_second);
        assert!(skip_target(first + 10, NOW_MS + 1_000, 0) > used_in_a_second);
    }

    #[test]
    fn a_wrong_clock_gives_distant_revisions_that_json_can_represent() {
        let recovered = skip_target(5, NOW_MS, 0);
        for (revision, wall_ms) in [(5, 0), (5, u64::MAX), (recovered, NOW_MS - 1), (recovered, 0)]
        {
            let [one, other] = [1 << 40, u64::MAX].map(|it| skip_target(revision, wall_ms, it));

            assert!(one.min(other) >= revision + SKIP_MIN && one.abs_diff(other) > 1 << 40);
            assert!(one.max(other) < 1 << 53);
        }
        assert!(skip_target(5, PLAUSIBLE_WALL_MS.end - 1, 0) < 1 << 53);
    }

    #[test]
    fn skipped_revisions_are_passed_over_in_both_directions() {
        let skipped = SkippedRevisions::from_iter([4..100, 102..200]);

        let unskipped = [3, 4, 99, 100, 101, 102, 200].map(|it| skipped.first_unskipped(it));
        assert_eq!(unskipped, [3, 100, 100, 100, 101, 200, 200]);

        let earlier = [0, 1, 2, 3, 4, 5].map(|count| skipped.count_back(201, count));
        assert_eq!(earlier, [201, 200, 101, 100, 3, 2]);
    }
}
