//! Goes on without a group whose lent job does not return, and takes the job in again if it does.
//!
//! The job may only be slow, as a large migration is. So its work is kept, unless the replica has been
//! replaced or removed meanwhile.

use super::lent_job::Work;
use super::{ApplyWorker, LentJob};
use crate::StateMachine;
use crate::effects::effect::Effect;
use crate::types::StorageError;
use quorate_raft::buggify;

/// Checkpoints wait for a lent job for this long. Setting a job aside loses nothing, so a slow disk
/// that causes it does no harm.
const HUNG_MS: u64 = 5_000;

impl<M: StateMachine> ApplyWorker<M> {
    /// Quarantines the groups whose jobs have been running for too long.
    #[doc(hidden)]
    pub fn set_aside_hung(&mut self, now_ms: u64) -> Result<Vec<Effect<M>>, StorageError> {
        let mut effects = Vec::new();
        for hold in self.held.older_than(now_ms, buggify::limit("hung-job", HUNG_MS, 20)) {
            let seconds = (now_ms - hold.since_ms) / 1_000;
            let cause = format!("the state machine has been {} for {seconds} s", hold.activity);
            if self.applier.set_aside(hold.group, hold.applied, (hold.index, cause))? {
                self.held.set_aside(hold.group);
            }
        }

        self.follow_quarantines(&mut effects);
        self.publish_opened(&mut effects);
        Ok(effects)
    }

    /// Returns the number of jobs that have been set aside and are still running.
    pub(crate) fn hung(&self) -> usize {
        self.held.hung
    }

    /// Call this when a job has run. Returns whether to pass it to `end_step`, and not to drop it.
    #[doc(hidden)]
    pub fn take_in(
        &mut self,
        lent: &mut LentJob<M>,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<bool, StorageError> {
        if self.held.has_ticket(lent.ticket) {
            return Ok(true);
        }

        let group = lent.group();
        let is_latest = self.held.end_hang(group, lent.ticket);
        let is_load = matches!(*lent.work, Work::Load(_));
        if is_latest && !self.held.contains(group) && self.applier.take_in(group, is_load) {
            // The jobs that were parked meanwhile must be queued before the rest of this one goes in front.
            self.follow_quarantines(effects);
            lent.ticket = self.held.add(&lent.work, now_ms);
            return Ok(true);
        }

        if let Work::Pin { recipient, .. } = &mut *lent.work {
            recipient.take().map_or(Ok(()), |it| it.deliver(group, None, effects))?;
        }
        Ok(false)
    }
}
