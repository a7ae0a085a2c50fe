//! The steps that begin and end a checkpoint.

use super::ApplyWorker;
use crate::StateMachine;
use crate::apply::CheckpointAttempt;
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::effects::events::Event;
use crate::effects::jobs::StoreJob;
use crate::types::StorageError;
use quorate_storage::btree::CheckpointDone;

impl<M: StateMachine> ApplyWorker<M> {
    /// Returns whether any checkpoint is due, even an empty one.
    pub(super) fn is_save_due(&self, now_ms: u64) -> bool {
        self.should_checkpoint(now_ms) || self.applier.is_empty_checkpoint_due()
    }

    fn may_checkpoint(&self) -> bool {
        !self.applier.is_checkpoint_running() && !self.applier.is_frozen()
    }

    pub(super) fn checkpoint_at_ms(&self) -> Option<u64> {
        if !self.may_checkpoint() {
            return None;
        }
        self.schedule.begin_at_ms(&self.bounds, self.applier.is_checkpoint_due())
    }

    pub(super) fn should_checkpoint(&self, now_ms: u64) -> bool {
        if self.checkpoint_at_ms().is_some_and(|at_ms| now_ms >= at_ms) {
            return true;
        }

        let checkpoints = &self.applier.checkpoints;
        self.schedule.has_enough_entries(&self.bounds, checkpoints.unsaved_entries(), now_ms)
            && self.may_checkpoint()
            && checkpoints.is_cheap(&self.applier.facts())
    }

    /// Returns whether the running checkpoint should write at full speed, because something is
    /// waiting for it or soon will be.
    pub fn is_save_urgent(&self) -> bool {
        self.is_stopping || self.schedule.age.is_unpaced() || self.applier.is_checkpoint_urgent()
    }

    /// Returns when the oldest entry that is not yet checkpointed was applied, or `None` if all
    /// entries are checkpointed.
    pub fn behind_since_ms(&self) -> Option<u64> {
        self.schedule.age.behind_since_ms()
    }

    /// Updates the pacing of compactions and checkpoints, as `begin_step` does first. That can change the
    /// result of `next`, so call this before `next` to learn exactly which step will run.
    pub fn update_pacing(&mut self, now_ms: u64) {
        self.background.tick(now_ms);

        let is_late =
            self.schedule.age.end_pacing_at_ms(self.bounds.idle_ms).is_some_and(|at| now_ms >= at);
        if is_late || self.is_save_urgent() {
            self.schedule.age.end_pacing(now_ms);
        }
    }

    pub(super) fn expire_copy_window(&mut self, now_ms: u64) {
        let file_bytes = self.applier.store().sizes().file_bytes;
        self.copies.expire(now_ms, file_bytes, self.applier.copy_window_bytes());
    }

    pub(super) fn begin_checkpoint(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        self.expire_copy_window(now_ms);
        let attempt = if self.should_checkpoint(now_ms) {
            self.applier.try_begin_checkpoint()?
        } else {
            self.applier.try_begin_empty_checkpoint()?
        };

        match attempt {
            CheckpointAttempt::Begun(job) => {
                self.schedule.began(now_ms);
                if self.applier.checkpoints.syncs.delay(job) {
                    effects.push(Effect::Core(Action::CheckpointAwaitsWal));
                }
            }
            CheckpointAttempt::Releasing(job) => {
                effects.push(Effect::Store(StoreJob::Checkpoint(Box::new(job))))
            }
            CheckpointAttempt::Postponed => self.schedule.postponed(now_ms),
        }

        self.report_pressure(effects);
        self.background.note_busy(now_ms);
        Ok(())
    }

    pub(super) fn end_checkpoint(
        &mut self,
        done: &CheckpointDone,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        self.review_shrinking(now_ms);
        let outcome = self.applier.finish_checkpoint(done)?;
        self.schedule.age.checkpoint_wrote(now_ms, done.written_bytes, self.bounds.idle_ms);
        self.schedule.ended(now_ms);
        self.background.note_busy(now_ms);
        self.begin_turns(now_ms);
        self.applier.refill_reserve_file()?;
        self.copies.add(now_ms, self.applier.store().hold_pages(), done.written_bytes);

        effects.push(Effect::Report(Event::Checkpointed(outcome.written)));
        for group in outcome.visited {
            self.publish_view(group, effects);
            // A state machine that keeps its state in memory changes its trees only for a checkpoint.
            self.report_size(group, effects);
        }
        for (group, meta) in outcome.durable {
            effects.push(Effect::Core(Action::SnapshotDurable { group, meta }));
        }
        if self.applier.needs_clean_up() {
            effects.push(Effect::Store(StoreJob::CleanUp));
        }

        self.report_pressure(effects);
        effects.push(Effect::Core(Action::CheckpointDone { trim_to: outcome.trim_to }));
        self.report_version(effects);
        Ok(())
    }
}
