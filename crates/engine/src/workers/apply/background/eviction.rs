//! Evicts unused groups between two steps. The driver calls this, because only it knows a group's readers.

use crate::StateMachine;
use crate::types::GroupId;
use crate::workers::apply::{ApplyWorker, ApplyWorkerJob};

/// Eviction steps before a checkpoint that is due. They examine about a thousand groups.
const EVICTION_STEPS_MAX: usize = 32;

impl<M: StateMachine> ApplyWorker<M> {
    /// Like `Applier::evict`, but spares the groups that are lent, or that a step is about to need.
    pub fn evict(&mut self, now_ms: u64, mut try_release: impl FnMut(GroupId) -> bool) {
        if !self.applier.is_eviction_due(now_ms) {
            return;
        }

        let steps = if self.is_save_due(now_ms) { EVICTION_STEPS_MAX } else { 1 };
        let relocated = self.applier.group_to_relocate();
        let mut release = |group| {
            let is_own = |job: &ApplyWorkerJob| job.group() == Some(group);
            let has_job = self.changes.iter().chain(&self.others).any(is_own);
            !has_job
                && relocated != Some(group)
                && !self.loans.contains(group)
                && try_release(group)
        };

        for _ in 0..steps {
            self.applier.evict(now_ms, &mut release);
            if !self.applier.is_in_eviction_round() {
                break;
            }
        }
    }
}
