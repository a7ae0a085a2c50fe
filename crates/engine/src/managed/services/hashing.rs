//! Proposes the entries at which replicas hash their state (`managed::engine_hash`).
//!
//! A group gets one an election timeout after a change, or later if it is large. Every replica keeps that
//! schedule, because any of them may lead by then. A slow cluster only compares its replicas later.
//!
//! Such an entry costs as much as a command, so a leader proposes only a few in a tick, the longest due first.

use crate::core::Core;
use crate::managed::{HashStep, Managed, Operation};
use crate::types::GroupId;
use crate::types::version::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet};

/// Number of entries that a member proposes in one tick.
const STEPS_PER_TICK: usize = 4;
/// Number of due groups that it examines for them, most of which others lead.
const GROUPS_PER_TICK: usize = 64;

#[derive(Debug)]
struct Planned {
    step: HashStep,
    interval_ms: u64,
    due_ms: u64,
}

/// The groups that need a step.
#[derive(Debug, Default)]
pub(super) struct Hashing {
    planned: BTreeMap<GroupId, Planned>,
    /// The same groups, by `Planned::due_ms`.
    queue: BTreeSet<(u64, GroupId)>,
}

impl Hashing {
    fn remove(&mut self, group: GroupId) -> Option<Planned> {
        let planned = self.planned.remove(&group)?;
        self.queue.remove(&(planned.due_ms, group));
        Some(planned)
    }

    fn insert(&mut self, group: GroupId, planned: Planned) {
        self.queue.insert((planned.due_ms, group));
        self.planned.insert(group, planned);
    }
}

/// Follows a batch, after which the group needs `step`.
pub(super) fn on_changes(core: &mut Core<Managed>, group: GroupId, step: Option<(HashStep, u64)>) {
    let Some((step, delay_ms)) = step else {
        core.extension.hashing.remove(group);
        return;
    };

    let (now_ms, interval_ms) = (core.now_ms(), core.config().election_ms() + delay_ms);
    let hashing = &mut core.extension.hashing;
    if hashing
        .planned
        .get(&group)
        .is_some_and(|it| (it.step, it.interval_ms) == (step, interval_ms))
    {
        return;
    }

    // The last step may have shown the state to be larger, so that the next one must wait longer.
    let due_ms = hashing.remove(group).map_or(now_ms + interval_ms, |earlier| {
        earlier.due_ms + interval_ms.saturating_sub(earlier.interval_ms)
    });
    hashing.insert(group, Planned { step, interval_ms, due_ms });
}

pub(super) fn tick(core: &mut Core<Managed>) {
    if core.root().version < ClusterVersion::V6 || core.is_leaving() {
        return;
    }

    let now_ms = core.now_ms();
    let due = core.extension.hashing.queue.range(..(now_ms + 1, GroupId(0)));
    let due = Vec::from_iter(due.take(GROUPS_PER_TICK).map(|(_, group)| *group));

    let mut steps = 0;
    for group in due {
        let planned = core.extension.hashing.remove(group).expect("it is in the queue");
        let Some(leads) = core.leads(group) else { continue };

        if leads && core.failure(group).is_none() {
            core.propose_internal(group, &Operation::Hash(planned.step).into());
            steps += 1;
        }
        core.extension
            .hashing
            .insert(group, Planned { due_ms: now_ms + planned.interval_ms, ..planned });

        if steps == STEPS_PER_TICK {
            return;
        }
    }
}
