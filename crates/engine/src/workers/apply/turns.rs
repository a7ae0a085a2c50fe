//! Gives the work that cannot run beside a checkpoint a turn after each one.
//!
//! On a slow disk or under heavy writes, the next checkpoint is already due when one ends. This work would
//! then never find a gap:
//!
//! | work | its turn |
//! |---|---|
//! | moving pages for a defragmentation | one step, and more for a share of the time that the checkpoint took |
//! | eviction | up to `EVICTION_STEPS_MAX` steps |
//! | spilling large commands, and housekeeping | a part of the step that ends the checkpoint |
//!
//! Compaction needs no turn, because it continues during checkpoints.

use super::{ApplyWorker, ApplyWorkerJob};
use crate::StateMachine;
use crate::types::GroupId;

/// The longest that a defragmentation delays a checkpoint. Its turn also ends once it has dirtied its share
/// of the cache, which usually comes first. The time sets no deadline.
const TURN_MS_MAX: u64 = 1_000;
/// Nobody waits for an automatic defragmentation, so its turn is shorter by this factor.
const AUTOMATIC_TURN_DIVISOR: u64 = 4;
/// Eviction steps before a checkpoint that is due. They examine about a thousand groups.
const EVICTION_STEPS_MAX: usize = 32;

/// The defragmentation's turn after the latest checkpoint.
#[derive(Debug, Default)]
pub(super) struct DefragmentationTurn {
    pub is_step_owed: bool,
    until_ms: u64,
}

impl<M: StateMachine> ApplyWorker<M> {
    /// Runs when a checkpoint has ended.
    pub(super) fn begin_turns(&mut self, now_ms: u64) {
        let mut turn_ms = self.age.work_ms().min(TURN_MS_MAX);
        if !self.applier.is_asked_to_defragment() {
            turn_ms /= AUTOMATIC_TURN_DIVISOR;
        }
        self.defragmentation_turn =
            DefragmentationTurn { is_step_owed: true, until_ms: now_ms + turn_ms };

        if self.applier.has_unfinished_commands() {
            self.spill_retry_ms = Some(now_ms);
        }
        self.changes.shrink_to(2 * self.changes.len().max(self.bounds.turn_entries));
    }

    /// Returns whether a checkpoint that is due must wait for the defragmentation.
    pub(super) fn is_defragmentations_turn(&self, now_ms: u64) -> bool {
        let DefragmentationTurn { is_step_owed, until_ms } = self.defragmentation_turn;
        (is_step_owed || now_ms < until_ms) && self.has_defragment_step()
    }

    /// Like `Applier::evict`, but spares the groups that are held, or that a step is about to need.
    #[doc(hidden)]
    pub fn evict(&mut self, now_ms: u64, mut try_release: impl FnMut(GroupId) -> bool) {
        if !self.applier.is_eviction_due(now_ms) {
            return;
        }

        let steps = if self.is_save_due(now_ms) { EVICTION_STEPS_MAX } else { 1 };
        let relocated = self.applier.group_to_relocate();
        let mut release = |group| {
            let is_own = |job: &ApplyWorkerJob| job.group() == Some(group);
            let has_job = self.changes.iter().chain(&self.others).any(is_own);
            !has_job && relocated != Some(group) && !self.held.contains(group) && try_release(group)
        };
        for _ in 0..steps {
            self.applier.evict(now_ms, &mut release);
            if !self.applier.is_in_eviction_round() {
                break;
            }
        }
    }
}
