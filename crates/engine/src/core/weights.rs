//! Estimates the load of each group that is replicated on a chosen set of members instead of all of
//! them. The estimate is called the group's weight. The weight depends on the group's size and
//! write rate. The group's leader reports it to the root leader, which moves replicas to even out
//! the members' total weights (`cluster::placement::plan`).
//!
//! Moves are expensive, so the write rate is averaged over more than a minute, and a weight is
//! reported only if it has changed by more than half. Reads are not counted, because no single
//! member sees all of them.

use super::Core;
use crate::StateMachine;
use crate::types::placement::PlaceCommand;
use crate::types::{GroupId, LogIndex};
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
pub(super) struct Weights {
    weighed_ms: u64,
    /// For each group that this member led when it last computed weights (`weighed_ms`): the
    /// applied index at that time, and the moving average of writes per second.
    writes: BTreeMap<GroupId, (LogIndex, u64)>,
}

impl<M: StateMachine> Core<M> {
    pub(super) fn weigh(&mut self) {
        let passed_ms = self.now_ms - self.weights.weighed_ms;
        if passed_ms < WEIGH_MS {
            return;
        }
        self.weights.weighed_ms = self.now_ms;
        let before = std::mem::take(&mut self.weights.writes);
        for (group, placement) in self.root.clone().catalogue.placements() {
            let seen =
                self.groups.peek(group, |group| (group.leads(), group.used_bytes, group.applied));
            let Some((true, used_bytes, applied)) = seen else {
                continue;
            };
            let (size, agreed) = (used_bytes / UNIT_BYTES, u64::from(placement.weight));
            let rate = match before.get(&group) {
                Some((then, rate)) => {
                    let newest = applied.0.saturating_sub(then.0).saturating_mul(1_000) / passed_ms;
                    (rate * (AVERAGE_DIVISOR - 1) + newest) / AVERAGE_DIVISOR
                }
                // This member has just become the leader, so it has no write rate for the group
                // yet. Estimate one from the weight that the previous leader reported (`agreed`),
                // minus the part that is due to the group's size.
                None => agreed.saturating_sub(size) * UNIT_WRITES_PER_SECOND,
            };
            self.weights.writes.insert(group, (applied, rate));
            let weight = u16::try_from(size + (rate / UNIT_WRITES_PER_SECOND).min(WRITE_UNITS_MAX))
                .unwrap_or(u16::MAX);
            if weight.abs_diff(placement.weight) > 1 + weight.min(placement.weight) / 2 {
                self.propose_placement(PlaceCommand::Weigh { group, weight });
            }
        }
    }
}
