//! Remembers how many keys the latest paginated lists had left.
//!
//! Each page of a list states how many keys the rest of its range had at the list's revision. That number
//! never changes, so the count of a later page follows from that of an earlier one and the keys in between.
//! This also holds if other members have served the pages in between.

use crate::types::KeyRange;
use quorate_engine::runtime::shared::lock;
use quorate_raft::buggify;
use std::collections::VecDeque;
use std::sync::Mutex;

/// The number of lists that are remembered.
const LISTS_MAX: usize = 64;
/// A shorter range is counted about as quickly as it is remembered.
const COUNT_MIN: i64 = 200;
const RANGE_BYTES_MAX: usize = 4 << 10;

/// The number of keys that a range had at a revision.
#[derive(Clone, Debug)]
pub(super) struct KnownCount {
    pub revision: i64,
    pub range: KeyRange,
    pub count: i64,
}

impl KnownCount {
    /// Returns whether `range` is what is left of this range after some of its first keys.
    fn precedes(&self, revision: i64, range: &KeyRange) -> bool {
        self.revision == revision && self.range.end == range.end && self.range.key <= range.key
    }
}

/// The counts of one keyspace, with the newest last.
#[derive(Debug, Default)]
pub(super) struct KnownCounts(Mutex<VecDeque<KnownCount>>);

impl KnownCounts {
    /// Returns the count of the nearest page before `range`, or of that range itself.
    pub fn before(&self, revision: i64, range: &KeyRange) -> Option<KnownCount> {
        let counts = lock(&self.0);
        nearest(&counts, revision, range).map(|at| counts[at].clone())
    }

    /// Remembers a page's count, in the place of its list's previous one.
    pub fn add(&self, revision: i64, range: &KeyRange, count: i64) {
        if count < buggify::limit("known-count-min", COUNT_MIN, 2)
            || range.key.len() + range.end.len() > RANGE_BYTES_MAX
        {
            return;
        }
        // Copied, or the range would keep the whole buffer of its request in memory.
        let range = KeyRange::new(range.key.to_vec(), range.end.to_vec());

        let mut counts = lock(&self.0);
        let oldest = (counts.len() >= LISTS_MAX).then_some(0);
        if let Some(at) = nearest(&counts, revision, &range).or(oldest) {
            counts.remove(at);
        }
        counts.push_back(KnownCount { revision, range, count });
    }
}

fn nearest(counts: &VecDeque<KnownCount>, revision: i64, range: &KeyRange) -> Option<usize> {
    let earlier = (0..counts.len()).filter(|at| counts[*at].precedes(revision, range));
    earlier.max_by_key(|at| &counts[*at].range.key)
}
