//! Estimates the load of each group that is replicated on a chosen set of members instead of all of
//! them. The estimate is called the group's weight. The weight depends on the group's size and
//! write rate. The group's leader reports it to the root leader, which moves replicas to even out
//! the members' total weights (`cluster::placement::plan`).
//!
//! Moves are expensive, so the write rate is averaged over more than a minute, and a weight is
//! reported only if it has changed by more than half. Reads are not counted, because no single
//! member sees all of them.

use crate::codec::command_batch;
use crate::core::facts::Facts;
use crate::types::placement::PlaceCommand;
use crate::types::{Entry, EntryKind, GroupId};
use std::collections::BTreeMap;

/// The interval between two estimates of the weights. Rates are divided by the time that has really
/// passed.
const WEIGH_MS: u64 = 10_000;
/// Bytes of data that add one unit to a group's weight (its estimated load). Every
/// `UNIT_WRITES_PER_SECOND` writes per second add one unit too. One unit is the cost of hosting an
/// empty group.
const UNIT_BYTES: u64 = 64 << 20;
const UNIT_WRITES_PER_SECOND: u64 = 100;
/// Maximum number of units that a group's write rate can add to its weight (its estimated load).
/// Without a cap, one busy group could outweigh any number of others, and the move planner would
/// take them all off its members.
const WRITE_UNITS_MAX: u64 = 8;
/// The newest sample contributes 1/`AVERAGE_DIVISOR` to the moving average of the write rate.
const AVERAGE_DIVISOR: u64 = 8;

#[derive(Debug, Default)]
pub struct Weights {
    weighed_ms: u64,
    /// The commands that each group has committed since `weighed_ms`. One log entry can hold many.
    commands: BTreeMap<GroupId, u64>,
    /// The moving average of writes per second, for each group that this member led at `weighed_ms`.
    rates: BTreeMap<GroupId, u64>,
}

impl Weights {
    pub fn on_committed(&mut self, facts: &Facts, group: GroupId, entries: &[Entry]) {
        if facts.cluster.catalogue.has_placed {
            let writes = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
            let count: usize = writes.map(|entry| command_batch::count(&entry.data)).sum();
            *self.commands.entry(group).or_default() += count as u64;
        }
    }

    /// Returns the weights that are to be reported. `size_of` returns a group's size in bytes, if this
    /// member leads it.
    pub fn weigh(
        &mut self,
        facts: &Facts,
        size_of: impl Fn(GroupId) -> Option<u64>,
    ) -> Vec<PlaceCommand> {
        let passed_ms = facts.now_ms - self.weighed_ms;
        if passed_ms < WEIGH_MS {
            return Vec::new();
        }
        self.weighed_ms = facts.now_ms;

        let commands = std::mem::take(&mut self.commands);
        let before = std::mem::take(&mut self.rates);
        let mut reports = Vec::new();
        for (group, placement) in facts.cluster.catalogue.placements() {
            let Some(used_bytes) = size_of(group) else { continue };
            let size_units = used_bytes / UNIT_BYTES;

            let rate = match before.get(&group) {
                Some(rate) => {
                    let newest = commands.get(&group).map_or(0, |count| count * 1_000 / passed_ms);
                    (rate * (AVERAGE_DIVISOR - 1) + newest) / AVERAGE_DIVISOR
                }
                // A new leader has no rate yet, so it starts from what its predecessor reported.
                None => {
                    u64::from(placement.weight).saturating_sub(size_units) * UNIT_WRITES_PER_SECOND
                }
            };
            self.rates.insert(group, rate);

            let write_units = (rate / UNIT_WRITES_PER_SECOND).min(WRITE_UNITS_MAX);
            let weight = u16::try_from(size_units + write_units).unwrap_or(u16::MAX);
            if weight.abs_diff(placement.weight) > 1 + weight.min(placement.weight) / 2 {
                reports.push(PlaceCommand::Weigh { group, weight });
            }
        }
        reports
    }
}
