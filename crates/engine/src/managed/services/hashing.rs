//! Proposes the entries at which replicas hash their state (`managed::engine_hash`).
//!
//! A group gets one an election timeout after a change, or later if it is large. Every replica keeps that
//! schedule, because any of them may lead by then. A slow cluster only compares its replicas later.

use crate::core::Core;
use crate::managed::{HashStep, Managed, Operation};
use crate::types::GroupId;
use crate::types::version::ClusterVersion;
use std::collections::BTreeMap;

#[derive(Debug)]
struct Planned {
    step: HashStep,
    interval_ms: u64,
    due_ms: u64,
}

/// The groups that need a step.
#[derive(Debug, Default)]
pub(super) struct Hashing(BTreeMap<GroupId, Planned>);

/// Follows a batch, after which the group needs `step`.
pub(super) fn on_changes(core: &mut Core<Managed>, group: GroupId, step: Option<(HashStep, u64)>) {
    let Some((step, delay_ms)) = step else {
        core.extension.hashing.0.remove(&group);
        return;
    };

    let interval_ms = core.config().election_ms() + delay_ms;
    let due_ms = core.now_ms() + interval_ms;
    let planned = core.extension.hashing.0.entry(group);
    let planned = planned.or_insert(Planned { step, interval_ms, due_ms });

    // The last step may have shown the state to be larger, so that the next one must wait longer.
    planned.due_ms += interval_ms.saturating_sub(planned.interval_ms);
    planned.interval_ms = interval_ms;
    planned.step = step;
}

pub(super) fn tick(core: &mut Core<Managed>) {
    if core.root().version < ClusterVersion::V6 || core.is_leaving() {
        return;
    }

    let now_ms = core.now_ms();
    let mut due = Vec::new();
    for (group, planned) in &mut core.extension.hashing.0 {
        if planned.due_ms <= now_ms {
            planned.due_ms = now_ms + planned.interval_ms;
            due.push((*group, planned.step));
        }
    }

    for (group, step) in due {
        match core.group(group).map(|entry| entry.leads()) {
            None => _ = core.extension.hashing.0.remove(&group),
            Some(true) if core.failure(group).is_none() => {
                core.propose_internal(group, &Operation::Hash(step).into());
            }
            Some(_) => {}
        }
    }
}
