//! The sequence of a step. Every driver makes these calls, in this order.
//!
//! Several threads take turns on the worker under one lock, but work on a group's trees outside it:
//!
//! ```text
//! locked:    begin_step               end_step                   release
//! unlocked:             LentJob::run           publish the batch
//! ```
//!
//! A group is *lent* from `begin_step` until `release`, and has no other step meanwhile. So its
//! batches are applied and published in order, whichever threads do that.
//!
//! A step that concerns all groups, such as beginning a checkpoint, is *exclusive*: it runs only
//! while no group is lent. No job is lent while such a step waits, unless a lent group is slow. The
//! step is then postponed, and the groups that have been much faster continue while memory allows.
//! A cluster command is exclusive only while a group that it may remove is lent.

use super::lent_job::{LentJob, Recipient, Work};
use super::{ApplyWorker, ApplyWorkerJob, Choice};
use crate::StateMachine;
use crate::effects::effect::Effect;
use crate::effects::jobs::StoreJob;
use crate::types::{GroupId, StorageError};
use quorate_raft::probes::probe;

/// The effects of a step that has begun, and its job if that has yet to run.
pub type Begun<M> = (Vec<Effect<M>>, Option<LentJob<M>>);

/// The result of a step whose job has run.
#[derive(Debug)]
pub struct Ended<M: StateMachine> {
    /// If the last is an `Effect::Publish`, that one may be executed without the lock.
    pub effects: Vec<Effect<M>>,
    /// The job, if it has hung and its replica was replaced meanwhile. It needs no `release` then. Dropping it may
    /// take long.
    pub obsolete: Option<LentJob<M>>,
}

impl<M: StateMachine> ApplyWorker<M> {
    /// Runs the whole of the next step, for a driver with one thread.
    pub fn step(&mut self, now_ms: u64) -> Result<Vec<Effect<M>>, StorageError> {
        let (effects, lent) = self.begin_step(now_ms)?;
        let Some(mut lent) = lent else { return Ok(effects) };

        let group = lent.group();
        lent.run();
        let ended = self.end_step(lent, now_ms);
        self.release(group, now_ms);
        Ok(joined(effects, ended?.effects))
    }

    /// Begins the next step, if there is one. The state is consistent between steps.
    pub fn begin_step(&mut self, now_ms: u64) -> Result<Begun<M>, StorageError> {
        self.newest = None;
        self.update_pacing(now_ms);

        let Some(choice) = self.choose(now_ms) else {
            debug_assert!(
                self.is_stopping || self.wake_again_at_ms(now_ms) > now_ms,
                "a busy loop"
            );
            return Ok((Vec::new(), None));
        };
        self.begin(choice, now_ms)
    }

    /// Begins the step that `choose` has just returned.
    pub(crate) fn begin(&mut self, choice: Choice, now_ms: u64) -> Result<Begun<M>, StorageError> {
        let mut effects = Vec::new();
        self.newest = None;
        if let Some(load) = self.begin_load(choice)? {
            return Ok((effects, Some(self.lend(load, now_ms))));
        }

        if self.is_exclusive(choice) {
            self.loans.exclude();
        }
        let work = match choice {
            Choice::Change(at) => self.begin_change(at, now_ms, &mut effects)?,
            Choice::Other => self.begin_other(now_ms, &mut effects)?,
            Choice::Checkpoint => self.begin_checkpoint(now_ms, &mut effects).map(|()| None)?,
            Choice::Save(saving, group) => {
                let loan = self.applier.lend_to_save(saving, group);
                Some(Work::Save { loan, saving, result: Ok(()) })
            }
            Choice::Background(kind) => {
                let lent = self.begin_background(kind, now_ms, &mut effects)?;
                lent.map(|(loan, step)| Work::Background { loan, kind, step })
            }
        };

        let lent = work.map(|work| self.lend(work, now_ms));
        match lent {
            Some(_) => self.publish_opened(&mut effects),
            None => self.finish_step(now_ms, &mut effects)?,
        }
        Ok((effects, lent))
    }

    /// Ends a step whose job has run. Call `release` once the effects are executed.
    pub fn end_step(
        &mut self,
        mut lent: LentJob<M>,
        now_ms: u64,
    ) -> Result<Ended<M>, StorageError> {
        let mut earlier = Vec::new();
        if !self.take_in(&mut lent, now_ms, &mut earlier)? {
            return Ok(Ended { effects: earlier, obsolete: Some(lent) });
        }

        // The caller reuses the list for the effects of publishing.
        let mut effects = Vec::with_capacity(6);
        self.newest = None;
        if !matches!(*lent.work, Work::Pin { .. } | Work::Load(_)) {
            self.background.note_busy(now_ms);
        }

        match *lent.work {
            Work::Entries { loan, job, ends_time_slice, .. } => {
                self.end_batch(loan, job, ends_time_slice, now_ms, &mut effects)?
            }
            Work::Background { loan, step, .. } => {
                self.changes_first = self.changes.len();
                step.end(loan, self, now_ms, &mut effects)?
            }
            Work::Save { loan, saving, result } => self.applier.end_saving(saving, loan, result)?,
            Work::Pin { loan, recipient, parts } => {
                let group = loan.group();
                let state = self.applier.end_pin(loan, parts.expect("the job has run"))?;
                recipient.expect("the job ends once").deliver(group, state, &mut effects)?;
            }
            Work::Load(load) => self.applier.end_load(*load)?,
        }

        self.finish_step(now_ms, &mut effects)?;
        Ok(Ended { effects: joined(earlier, effects), obsolete: None })
    }

    /// Allows further steps of a group whose effects have all been executed.
    pub fn release(&mut self, group: GroupId, now_ms: u64) {
        self.loans.release(group, now_ms);
    }

    /// Returns the work that opens what the step needs, if that must come first. The step is then chosen again.
    fn begin_load(&mut self, choice: Choice) -> Result<Option<Work<M>>, StorageError> {
        let load = if let Some(group) = self.group_to_load(choice) {
            Some(self.applier.begin_load(group)?)
        } else if let Choice::Change(at) = choice
            && let ApplyWorkerJob::Install(ready) = &mut self.changes[at]
        {
            self.applier.begin_open(ready)?
        } else {
            None
        };
        Ok(load.map(|load| Work::Load(Box::new(load))))
    }

    fn is_exclusive(&self, choice: Choice) -> bool {
        match choice {
            Choice::Other => self.loans.is_exclusive(&self.others[0]),
            Choice::Change(at) => self.loans.is_exclusive(&self.changes[at]),
            Choice::Checkpoint => true,
            Choice::Save(..) => false,
            Choice::Background(kind) => kind.is_exclusive(),
        }
    }

    #[inline]
    fn lend(&mut self, work: Work<M>, now_ms: u64) -> LentJob<M> {
        if !self.loans.is_empty() {
            probe("apply/groups-applied-at-once");
        }
        let work = Box::new(work);
        LentJob { ticket: self.loans.add(&work, now_ms), work }
    }

    fn begin_other(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<Option<Work<M>>, StorageError> {
        let (group, recipient) = match self.others.pop_front().expect("this job was just chosen") {
            ApplyWorkerJob::Pin { group, to } => (group, Recipient::Peer(to)),
            ApplyWorkerJob::PinForBackup(group, callback) => (group, Recipient::Backup(callback)),
            job => return self.job(job, now_ms, effects).map(|()| None),
        };
        self.lend_to_pin(group, recipient, effects)
    }

    fn begin_change(
        &mut self,
        at: usize,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<Option<Work<M>>, StorageError> {
        // Jobs alternate with defragmentation steps. Assert that this job is not taking the
        // turn of a defragmentation step that is due. There is no such assertion for
        // compaction steps: whether one is due depends on the store's memory usage, which
        // other threads may have changed since `next` checked it.
        let has_priority = self.changes_first > 0 || self.is_stopping || !self.loans.is_empty();
        let waits = !has_priority && self.applier.has_defragment_step();
        assert!(!waits, "upkeep gets its turn, however busy the writers are");
        if !self.loans.is_empty() && self.should_checkpoint(now_ms) {
            probe("apply/checkpoint-postponed-for-slow-group");
        }

        self.changes_first = self.changes_first.saturating_sub(1);
        let job = self.changes.remove(at).expect("this job was just chosen");
        if let ApplyWorkerJob::Apply(job) = job {
            return self.begin_batch(job);
        }

        let unsaved = self.applier.unsaved_entries();
        self.job(job, now_ms, effects)?;
        self.count_applied(unsaved, now_ms);
        Ok(None)
    }

    /// Runs after every step.
    fn finish_step(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        // Entries can still be applied after `ApplyWorkerJob::Stop` has requested its checkpoint.
        // Request another one for them, or the store would lack writes that clients have seen.
        if self.is_stopping && self.changes.is_empty() && !self.applier.is_checkpoint_running() {
            self.applier.request_checkpoint();
        }

        if let Some(job) = self.applier.checkpoints.syncs.take_job() {
            effects.insert(0, Effect::Store(StoreJob::Checkpoint(job)));
        }

        self.follow_quarantines(effects);
        self.retry_spills(now_ms)?;
        self.publish_opened(effects);
        self.report_needs(effects)
    }
}

/// Reuses the second list if the first is empty, as it nearly always is.
fn joined<T>(mut first: Vec<T>, second: Vec<T>) -> Vec<T> {
    if first.is_empty() {
        return second;
    }
    first.extend(second);
    first
}
