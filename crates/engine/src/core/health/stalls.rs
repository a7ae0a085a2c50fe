//! The disk operations that are running now. This is the member's only measure of a stalled disk.

use super::comparison::hung_ms;
use crate::core::facts::Facts;
use crate::types::health::Resource;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// An operation that takes longer is reported. Nothing fails or is retried because of it.
const STALL_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub struct Stalls {
    /// For how long each disk's oldest operation had been running at the latest tick, counted in ticks.
    running_ms: BTreeMap<Resource, u64>,
    /// When each disk was last seen to hang.
    hung_at_ms: BTreeMap<Resource, u64>,
    /// When the operations that have stalled began.
    since_ms: BTreeMap<Resource, u64>,
}

impl Stalls {
    pub fn on_running(&mut self, disk: Resource, ms: u64) {
        self.running_ms.insert(disk, ms);
    }

    pub fn running_ms(&self, disk: Resource) -> u64 {
        self.running_ms.get(&disk).copied().unwrap_or(0)
    }

    /// Returns the disks that have stalled since the last tick.
    pub fn tick(&mut self, facts: &Facts) -> Vec<Resource> {
        let mut stalled = Vec::new();
        for (&disk, &ms) in &self.running_ms {
            if ms >= hung_ms(facts) {
                self.hung_at_ms.insert(disk, facts.now_ms);
            }

            if ms < STALL_MS {
                self.since_ms.remove(&disk);
            } else if let Entry::Vacant(since_ms) = self.since_ms.entry(disk) {
                since_ms.insert(facts.now_ms.saturating_sub(ms));
                stalled.push(disk);
            }
        }

        // The next operation must get the time to hang too.
        self.hung_at_ms.retain(|disk, at_ms| {
            facts.now_ms < *at_ms + facts.election_ms() || self.since_ms.contains_key(disk)
        });
        stalled
    }

    pub fn since_ms(&self) -> &BTreeMap<Resource, u64> {
        &self.since_ms
    }

    /// Returns the disks that hang, or did so just now.
    pub fn hung(&self) -> impl Iterator<Item = Resource> {
        self.hung_at_ms.keys().copied()
    }
}
