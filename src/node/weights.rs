//! What a placed keyspace weighs, by its size and its writes. Its leader tells group 1, which spreads the weight
//! (`multiraft::placement::plan`).
//!
//! Moves are not free: writes are averaged over more than a minute, and only a change by half is told. Reads are not
//! weighed, for no one member knows of them all.

use super::core::Core;
use crate::types::placement::PlaceCommand;
use crate::types::{GroupId, LogIndex};
use std::collections::BTreeMap;

const WEIGH_MS: u64 = 10_000;
/// Each of these weighs as much as an empty keyspace does.
const UNIT_BYTES: u64 = 64 << 20;
const UNIT_WRITES_PER_SECOND: u64 = 100;
/// However much a tenant writes, it drives only so many of its neighbours away.
const WRITE_UNITS_MAX: u64 = 8;
/// The newest rate is one part in so many of the average.
const PARTS: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Weights {
    weighed_ms: u64,
    /// Of the groups that this member led then: what was applied, and the average of writes a second.
    writes: BTreeMap<GroupId, (LogIndex, u64)>,
}

impl Core {
    pub(super) fn weigh(&mut self) {
        let passed_ms = self.now_ms - self.weights.weighed_ms;
        if passed_ms < WEIGH_MS {
            return;
        }
        self.weights.weighed_ms = self.now_ms;
        let before = std::mem::take(&mut self.weights.writes);
        for (group, placement) in self.root.clone().catalogue.placements() {
            let seen = self.groups.peek(group, |it| (it.leads(), it.held_bytes, it.applied));
            let Some((true, held_bytes, applied)) = seen else {
                continue;
            };
            let (size, agreed) = (held_bytes / UNIT_BYTES, u64::from(placement.weight));
            let rate = match before.get(&group) {
                Some((then, rate)) => {
                    let newest = applied.0.saturating_sub(then.0).saturating_mul(1_000) / passed_ms;
                    (rate * (PARTS - 1) + newest) / PARTS
                }
                // As the leader before it has found.
                None => agreed.saturating_sub(size) * UNIT_WRITES_PER_SECOND,
            };
            self.weights.writes.insert(group, (applied, rate));
            let weight = u16::try_from(size + (rate / UNIT_WRITES_PER_SECOND).min(WRITE_UNITS_MAX))
                .unwrap_or(u16::MAX);
            if weight.abs_diff(placement.weight) > 1 + weight.min(placement.weight) / 2 {
                self.tell_root(PlaceCommand::Weigh { group, weight });
            }
        }
    }
}
