//! Checks a leader's lease timers while they run. `lease-early` and `lease-late` see a wrong timer
//! only if no keepalive or election replaces it before it is due.

use crate::checkers::invariants::control::control;
use crate::plan::MS;
use quorate::kv::types::{GroupId, LeaseId, NodeId};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_storage::types::map::Map;

/// Minimum time between two checks of all of a group's leases.
const SAMPLE_US: u64 = 200 * MS;

/// When each group's leases are next due for a check.
#[derive(Default)]
pub struct LeaseSamples {
    due_us: Map<GroupId, u64>,
}

impl LeaseSamples {
    /// Returns whether the group's leases are due for a check, and if so starts the next interval.
    pub fn take_due(&mut self, now_us: u64, group: GroupId) -> bool {
        let due_us = self.due_us.entry(group).or_default();
        let is_due = now_us >= *due_us;
        if is_due {
            *due_us = now_us + SAMPLE_US;
        }
        is_due
    }
}

/// Checks a leader that has applied its whole log. Its timers must be running even if it has no
/// leases, because a lease that is granted later would otherwise never expire.
pub fn check_running(node: NodeId, group: GroupId, are_running: bool) -> Checked {
    ensure!(
        are_running,
        "lease-timer",
        "group {group}: member {node} leads and has applied its whole log, but its lease timers \
         are stopped"
    );
    Ok(())
}

/// Checks the timer of a live lease. `left_us` is the true time until it is due, or `None` if there
/// is no timer. `promised_us` is the time for which a client may still rely on the lease.
pub fn check_timer(
    node: NodeId,
    group: GroupId,
    id: LeaseId,
    left_us: Option<u64>,
    promised_us: u64,
) -> Checked {
    ensure!(
        left_us.is_some_and(|left_us| left_us >= promised_us),
        "lease-timer",
        "group {group}: lease {id} is alive and promised for another {promised_us} us, but its \
         timer on the leader, member {node}, has {left_us:?} us left"
    );
    Ok(())
}

pub(super) fn self_check() {
    let (node, group, id) = (NodeId(1), GroupId::ROOT, LeaseId(5));
    control("lease-timer", |corrupt| check_running(node, group, !corrupt));
    control("lease-timer", |corrupt| check_timer(node, group, id, (!corrupt).then_some(0), 0));
    control("lease-timer", |corrupt| {
        check_timer(node, group, id, Some(if corrupt { 99 } else { 100 }), 100)
    });
}
