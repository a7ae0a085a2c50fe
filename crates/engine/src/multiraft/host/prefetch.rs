//! Brings the replicas that are about to be stepped into the CPU's cache.
//!
//! Thousands of busy replicas do not fit in that cache, and a step then spends most of its time waiting
//! for one miss after another. The misses of a short loop over several replicas overlap instead.

use super::shard::Shard;
use super::slot::Slot;
use super::{Host, SHARDS};
use crate::types::GroupId;

/// Number of groups that are prefetched together.
pub(crate) const PREFETCH_GROUPS: usize = 16;
/// With fewer awake groups, their state stays in the cache anyway.
const AWAKE_GROUPS_MIN: usize = 256;

impl Host {
    /// Returns whether so many groups are awake that prefetching saves time.
    #[inline]
    pub(crate) fn is_prefetching(&self) -> bool {
        self.awake_count() >= AWAKE_GROUPS_MIN
    }

    /// Prefetches the replicas of the first `PREFETCH_GROUPS` of `groups`. Changes nothing.
    pub(crate) fn prefetch(&self, groups: impl Iterator<Item = GroupId>) {
        if self.is_prefetching() {
            touch(groups.map(|group| self.shard(group).slots.get_loaded(group)));
        }
    }
}

impl Shard {
    /// Like `Host::prefetch`, for groups of this shard.
    pub(super) fn prefetch(&self, groups: impl Iterator<Item = GroupId>) {
        if self.awake.len() >= AWAKE_GROUPS_MIN / SHARDS {
            touch(groups.map(|group| self.slots.get_loaded(group)));
        }
    }
}

fn touch<'a>(found: impl Iterator<Item = Option<&'a Slot>>) {
    let mut slots = [None; PREFETCH_GROUPS];
    slots.iter_mut().zip(found).for_each(|(slot, found)| *slot = found);
    let (slots, mut sum) = (slots.iter().flatten(), 0);
    for slot in slots.clone() {
        sum ^= slot.durable.0 ^ slot.hard.commit.0 ^ slot.waiting.len() as u64;
        sum ^= slot.replica.touch_fields();
    }
    slots.clone().for_each(|slot| sum ^= slot.replica.touch_log());
    slots.for_each(|slot| sum ^= slot.replica.touch_followers());
    std::hint::black_box(sum);
}
