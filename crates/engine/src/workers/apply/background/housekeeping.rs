//! What the worker does once it has been idle for a while.

use crate::StateMachine;
use crate::effects::effect::Effect;
use crate::types::StorageError;
use crate::workers::apply::ApplyWorker;

impl<M: StateMachine> ApplyWorker<M> {
    /// Returns the time at which the worker does its housekeeping, unless other work comes first.
    pub fn idle_at_ms(&self) -> u64 {
        self.background.busy_ms + self.bounds.idle_ms
    }

    pub(super) fn do_housekeeping(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        self.background.note_busy(now_ms);
        self.changes.shrink_to_fit();

        // Entries that wait have a checkpoint of their own coming, which a trickle of writes must not hasten.
        if self.schedule.has_interval_ended(now_ms) && self.behind_since_ms().is_none() {
            self.applier.request_checkpoint();
        }

        // Check here too whether the store file needs defragmenting. The usual check is at
        // the end of each checkpoint, and a member that gets no writes after startup may
        // never run one.
        self.review_shrinking(now_ms);
        self.applier.defragment_if_worth_it();

        self.applier.refill_reserve_file()?;
        self.expire_copy_window(now_ms);
        self.applier.measure_disk();
        self.report_pressure(effects);
        Ok(())
    }
}
