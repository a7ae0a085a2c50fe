//! The steps that apply entries, in which the groups take turns.

use super::lent_job::Work;
use super::{ApplyWorker, ApplyWorkerJob};
use crate::StateMachine;
use crate::apply::loan::{BatchLoan, removable_groups};
use crate::codec::command_batch;
use crate::effects::effect::Effect;
use crate::multiraft::output::ApplyJob;
use crate::types::{GroupId, StorageError};

impl<M: StateMachine> ApplyWorker<M> {
    /// Begins an apply job, and returns it unless it has ended already.
    pub(super) fn begin_batch(&mut self, job: ApplyJob) -> Result<Option<Work<M>>, StorageError> {
        let group = job.group;
        let is_own = |other: &ApplyWorkerJob| other.changes() == Some(group);

        // Find the entry that uses up the group's time slice. It ends the job only if another group
        // is waiting.
        let mut commands = if self.turn.0 == group { self.turn.1 } else { 0 };
        let last = job.entries.iter().position(|entry| {
            commands = commands.saturating_add(command_batch::count(&entry.data));
            commands >= self.bounds.turn_entries
        });
        let last = last.filter(|_| !self.changes.iter().all(is_own));
        let count = last.map_or(job.entries.len(), |at| at + 1);
        let ends_time_slice = last.is_some();
        self.turn = (group, commands);

        let budget = Some(self.bounds.compact_entries.max(1));
        let Some(mut loan) = self.applier.lend_to_apply(group, budget)? else {
            // Loading has met a damaged page, or the group was destroyed while the job was queued.
            if self.applier.is_quarantined(group) {
                self.put_back(job);
            } else {
                self.newest = Some(job);
            }
            return Ok(None);
        };

        if let Some(groups) = self.loans.removable_by(&job) {
            self.loans.reserved = groups.to_vec();
            self.loans.cluster_job = None;
            self.applier.lend_cluster_state(&mut loan);
        }
        Ok(Some(Work::Entries { loan, job, count, ends_time_slice }))
    }

    pub(super) fn end_batch(
        &mut self,
        loan: BatchLoan<M>,
        mut job: ApplyJob,
        ends_time_slice: bool,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        let group = job.group;
        let unsaved = self.applier.unsaved_entries();
        if group == GroupId::ROOT {
            self.loans.reserved.clear();
        }
        if let Some(last) = job.entries.last().filter(|_| loan.needs_membership()) {
            let applied =
                job.entries.partition_point(|entry| entry.index <= loan.loan.meta().applied);
            self.loans.cluster_job =
                Some((last.index, removable_groups::<M>(&job.entries[applied..])));
        }

        if let Some(batch) = self.applier.end_batch(loan)? {
            let done = job.entries.partition_point(|entry| entry.index <= batch.index);
            let entries = job.entries.split_off(done);
            if !entries.is_empty() {
                self.put_back(ApplyJob { group, entries });
            }
            if ends_time_slice {
                self.end_time_slice(group);
            }
            self.publish(batch, effects);
            self.newest = Some(job);
        } else {
            self.put_back(job);
            if self.applier.has_unfinished_command(group) {
                self.end_time_slice(group);
            }
            if self.applier.awaits_space(group) {
                self.spill_retry_ms = Some(now_ms + super::RETRY_MS);
                self.requeue();
            }
        }

        self.count_applied(unsaved, now_ms);
        Ok(())
    }

    /// Tells the schedules of a change. `unsaved_before` is the applier's count of entries before it.
    pub(super) fn count_applied(&mut self, unsaved_before: u64, now_ms: u64) {
        self.schedule.age.applied(now_ms, self.applier.unsaved_entries() - unsaved_before);
        self.background.applied(now_ms);
    }

    /// Queues the rest of a job before the other jobs of its group.
    fn put_back(&mut self, job: ApplyJob) {
        // The root group's damage may have parked those jobs while this one was lent.
        if self.applier.is_frozen() && job.group != GroupId::ROOT {
            self.parked.insert(0, ApplyWorkerJob::Apply(job));
        } else {
            self.changes.push_front(ApplyWorkerJob::Apply(job));
        }
    }

    /// Moves the group's jobs to the back of the queue. This is safe even if the group is later
    /// removed from this member and created again. The job that recreates a group is never queued
    /// while the group still exists, so the old replica's jobs cannot move behind the new
    /// replica's.
    fn end_time_slice(&mut self, group: GroupId) {
        let is_own = |job: &ApplyWorkerJob| job.changes() == Some(group);
        if !self.changes.iter().any(is_own) {
            return;
        }
        let (mut own, others) = self.changes.drain(..).partition(is_own);
        self.changes = others;
        self.changes.append(&mut own);
    }
}
