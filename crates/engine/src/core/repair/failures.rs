//! The replicas whose state machines have failed (`apply/applier/failures.rs`).
//!
//! Such a replica applies nothing, but still votes and stores entries, so its group keeps its fault
//! tolerance for a while.

use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::repair::{ApplyRepairJob, RepairEvent};
use crate::types::failure::{FailureKind, ReplicaFailure};
use crate::types::{GroupId, LogIndex};
use quorate_raft::buggify;
use std::collections::{BTreeMap, BTreeSet};

/// The failed replicas share this much WAL space for the entries that they cannot apply.
const LOG_BYTES_MAX: u64 = 64 << 20;
/// Each gets at least this much of it.
const LOG_BYTES_MIN: u64 = 64 << 10;
/// The pause between two attempts to open a state doubles up to this many election timeouts.
const PAUSE_ELECTIONS_MAX: u64 = 32;

#[derive(Debug, Default)]
pub struct Failures {
    failed: BTreeMap<GroupId, Failed>,
    /// The discarded replicas that work again, but whose new state a crash would still take back. The end of
    /// their failure has not been reported yet.
    unsaved: BTreeSet<GroupId>,
}

#[derive(Debug)]
struct Failed {
    failure: ReplicaFailure,
    needs_snapshot: bool,
    reopen_at_ms: u64,
    pause_ms: u64,
}

impl Failures {
    pub fn get(&self, group: GroupId) -> Option<&ReplicaFailure> {
        self.failed.get(&group).map(|failed| &failed.failure)
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.failed.contains_key(&group)
    }

    pub fn needs_snapshot(&self, group: GroupId) -> bool {
        self.failed.get(&group).is_some_and(|failed| failed.needs_snapshot)
    }

    pub fn groups_to_resync(&self) -> impl Iterator<Item = GroupId> {
        self.failed.keys().copied().filter(|group| self.needs_snapshot(*group))
    }

    pub fn on_failed(
        &mut self,
        facts: &Facts,
        group: GroupId,
        failure: ReplicaFailure,
        out: &mut Decisions,
    ) {
        self.unsaved.remove(&group);
        let before = self.failed.remove(&group);
        if before.as_ref().is_none_or(|before| before.failure != failure) {
            out.report_repair(RepairEvent::ReplicaFailed(group, failure.clone()));
        }

        let needs_snapshot =
            failure.kind == FailureKind::Discarded || buggify::sometimes("failure-resyncs", 2);
        let pause_ms = before.map_or(facts.election_ms() / 4, |before| before.pause_ms);
        let reopen_at_ms = facts.now_ms + pause_ms;
        self.failed.insert(group, Failed { failure, needs_snapshot, reopen_at_ms, pause_ms });
    }

    /// Notes that the replica works again. If `is_fetching`, its new state is not durable yet.
    pub fn on_released(&mut self, group: GroupId, is_fetching: bool, out: &mut Decisions) {
        let is_discarded = self.get(group).is_some_and(|it| it.kind == FailureKind::Discarded);
        if is_discarded && is_fetching {
            self.failed.remove(&group);
            self.unsaved.insert(group);
        } else {
            self.forget(group, out);
        }
    }

    pub fn on_fetch_ended(&mut self, group: GroupId, out: &mut Decisions) {
        if self.unsaved.contains(&group) {
            self.forget(group, out);
        }
    }

    /// Ends the replica's failure, if it has one.
    pub fn forget(&mut self, group: GroupId, out: &mut Decisions) {
        if self.failed.remove(&group).is_some() || self.unsaved.remove(&group) {
            out.report_repair(RepairEvent::FailureEnded(group));
        }
    }

    /// Tries again to open the states that could not be opened, as for lack of file descriptors.
    pub fn tick(
        &mut self,
        facts: &Facts,
        is_fetching: impl Fn(GroupId) -> bool,
        out: &mut Decisions,
    ) {
        for (&group, failed) in &mut self.failed {
            let kind = failed.failure.kind;
            if kind.is_reopened() && facts.now_ms >= failed.reopen_at_ms && !is_fetching(group) {
                // Asking whether a slow store has opened costs nothing.
                let elections = if kind == FailureKind::Opening { 1 } else { PAUSE_ELECTIONS_MAX };
                failed.pause_ms = (2 * failed.pause_ms).min(elections * facts.election_ms());
                failed.reopen_at_ms = facts.now_ms + failed.pause_ms;
                out.on_apply_worker(ApplyRepairJob::Reopen(group));
            }
        }
    }

    /// Returns whether the replica has failed, and may store no more entries.
    pub fn is_log_full(&self, facts: &Facts, group: GroupId) -> bool {
        let Some(failure) = self.get(group) else { return false };
        let share = (LOG_BYTES_MAX / self.failed.len() as u64).max(LOG_BYTES_MIN);
        let bytes = buggify::limit("failed-log", share, 256);
        facts.host.index_with_at_most(group, bytes) > failure.index.max(LogIndex(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::decision::Decision;
    use crate::core::events::Event;
    use crate::core::testing::{GROUP, assert_decided, facts};

    #[test]
    fn a_discard_ends_only_when_the_new_state_is_durable() {
        let (mut failures, mut out) = (Failures::default(), Decisions::default());
        let kind = FailureKind::Discarded;
        let failure =
            ReplicaFailure { group: "a".into(), index: LogIndex(3), cause: String::new(), kind };
        failures.on_failed(&facts(), GROUP, failure, &mut Decisions::default());

        failures.on_released(GROUP, true, &mut out);
        assert!(!failures.contains(GROUP));
        assert_decided!(out, []);

        failures.on_fetch_ended(GROUP, &mut out);
        assert_decided!(out, [Decision::Report(Event::Repair(RepairEvent::FailureEnded(GROUP)))]);
    }
}
