//! Checks the order in which the apply worker lends groups and publishes their batches. A wrong order
//! does harm only if a thread is preempted at that point while a client reads.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::StateMachine;
use quorate_engine::core::effect::Effect;
use quorate_engine::types::GroupId;

/// Checks that member `m` may do `what` with `group`, while other threads have the groups `taken`.
pub fn check_is_free(m: usize, what: &str, group: GroupId, taken: &[GroupId]) -> Checked {
    ensure!(
        !taken.contains(&group),
        "publication-order",
        "member {m} {what} group {group}, whose previous batch another thread has not yet published"
    );
    Ok(())
}

/// Checks that readers can see a batch before a client, a watcher or the core learns of it.
pub fn check_view_is_first<M: StateMachine>(m: usize, batch: &[Effect<M>]) -> Checked {
    let first = batch.iter().find(|effect| !matches!(effect, Effect::Pressure(_)));
    ensure!(
        matches!(first, Some(Effect::View { .. })),
        "publication-order",
        "member {m} executes {first:?} before it publishes the batch's view"
    );
    Ok(())
}

pub(super) fn self_check() {
    control("publication-order", |corrupt| {
        check_is_free(0, "lends", GroupId(2), &[GroupId(if corrupt { 2 } else { 3 })])
    });
}
