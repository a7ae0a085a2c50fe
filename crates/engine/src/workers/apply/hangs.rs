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
    pub fn set_aside_hung(&mut self, now_ms: u64) -> Result<Vec<Effect<M>>, StorageError> {
        let mut effects = Vec::new();
        for loan in self.loans.older_than(now_ms, buggify::limit("hung-job", HUNG_MS, 20)) {
            let seconds = (now_ms - loan.since_ms) / 1_000;
            let cause = format!("the state machine has been {} for {seconds} s", loan.activity);
            if self.applier.set_aside(loan.group, loan.applied, (loan.index, cause))? {
                self.loans.set_aside(loan.group);
            }
        }

        self.follow_quarantines(&mut effects);
        self.publish_opened(&mut effects);
        Ok(effects)
    }

    /// Returns the number of jobs that have been set aside and are still running.
    pub(crate) fn hung(&self) -> usize {
        self.loans.hung
    }

    /// Returns whether the work of a job that has run still counts.
    pub(super) fn take_in(
        &mut self,
        lent: &mut LentJob<M>,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<bool, StorageError> {
        if self.loans.has_ticket(lent.ticket) {
            return Ok(true);
        }

        let group = lent.group();
        let is_latest = self.loans.end_hang(group, lent.ticket);
        let is_load = matches!(*lent.work, Work::Load(_));
        if is_latest && !self.loans.contains(group) && self.applier.take_in(group, is_load) {
            // The jobs that were parked meanwhile must be queued before the rest of this one goes in front.
            self.follow_quarantines(effects);
            lent.ticket = self.loans.add(&lent.work, now_ms);
            return Ok(true);
        }

        if let Work::Pin { recipient, .. } = &mut *lent.work {
            recipient.take().map_or(Ok(()), |it| it.deliver(group, None, effects))?;
        }
        Ok(false)
    }
}
