//! The replicas whose state machines have failed (`apply/failures.rs`).
//!
//! Such a replica applies nothing, but still votes and stores entries, so its group keeps its fault
//! tolerance for a while.

use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::repair::{ApplyRepairJob, RepairEvent};
use crate::types::failure::{FailureKind, ReplicaFailure};
use crate::types::{GroupId, LogIndex};
use quorate_raft::buggify;
use std::collections::BTreeMap;

/// The failed replicas share this much WAL space for the entries that they cannot apply.
const LOG_BYTES_MAX: u64 = 64 << 20;
/// Each gets at least this much of it.
const LOG_BYTES_MIN: u64 = 64 << 10;
/// The pause between two attempts to open a state doubles up to this many election timeouts.
const PAUSE_ELECTIONS_MAX: u64 = 32;

#[derive(Debug, Default)]
pub struct Failures(BTreeMap<GroupId, Failed>);

#[derive(Debug)]
struct Failed {
    failure: ReplicaFailure,
    needs_snapshot: bool,
    reopen_at_ms: u64,
    pause_ms: u64,
}

impl Failures {
    pub fn get(&self, group: GroupId) -> Option<&ReplicaFailure> {
        self.0.get(&group).map(|failed| &failed.failure)
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }

    pub fn needs_snapshot(&self, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|failed| failed.needs_snapshot)
    }

    pub fn groups_to_resync(&self) -> impl Iterator<Item = GroupId> {
        self.0.keys().copied().filter(|group| self.needs_snapshot(*group))
    }

    pub fn on_failed(
        &mut self,
        facts: &Facts,
        group: GroupId,
        failure: ReplicaFailure,
        out: &mut Decisions,
    ) {
        let before = self.0.remove(&group);
        if before.as_ref().is_none_or(|before| before.failure != failure) {
            out.report_repair(RepairEvent::ReplicaFailed(group, failure.clone()));
        }

        let needs_snapshot =
            failure.kind == FailureKind::Discarded || buggify::sometimes("failure-resyncs", 2);
        let pause_ms = before.map_or(facts.election_ms() / 4, |before| before.pause_ms);
        let reopen_at_ms = facts.now_ms + pause_ms;
        self.0.insert(group, Failed { failure, needs_snapshot, reopen_at_ms, pause_ms });
    }

    /// Notes that the replica works again, or has left this member.
    pub fn forget(&mut self, group: GroupId, out: &mut Decisions) {
        if self.0.remove(&group).is_some() {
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
        for (&group, failed) in &mut self.0 {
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
        let share = (LOG_BYTES_MAX / self.0.len() as u64).max(LOG_BYTES_MIN);
        let bytes = buggify::limit("failed-log", share, 256);
        facts.host.index_with_at_most(group, bytes) > failure.index.max(LogIndex(1))
    }
}
