//! The jobs that run under the apply worker's lock.

use super::{ApplyWorker, ApplyWorkerJob};
use crate::StateMachine;
use crate::apply::snapshot_steps::InstallReady;
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::effects::events::Event;
use crate::effects::jobs::StoreJob;
use crate::extension::ApplyHooks;
use crate::extension::opener::TransferError;
use crate::repair::{ApplyRepairJob, RepairAction};
use crate::types::StorageError;

impl<M: StateMachine> ApplyWorker<M> {
    pub(super) fn job(
        &mut self,
        job: ApplyWorkerJob,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        match job {
            ApplyWorkerJob::Install(ready) => self.install(*ready, now_ms, effects)?,
            // `begin` has loaded the group.
            ApplyWorkerJob::Unfold(_) => {}
            // `add` has recorded the news.
            ApplyWorkerJob::FollowWal(_) => {}
            ApplyWorkerJob::Saved(done) => self.end_checkpoint(&done, now_ms, effects)?,
            ApplyWorkerJob::Defragment => self.request_defragmentation(now_ms, effects),
            ApplyWorkerJob::Extension(job) => effects.push(M::Extension::run_job(
                &mut self.applier,
                *job.downcast().expect("the core has the same state machine"),
            )?),
            ApplyWorkerJob::ResizeCache(bytes) => self.applier.resize_cache(bytes),
            ApplyWorkerJob::SpacePolicy(policy) => {
                self.applier.set_space_policy(policy);
                self.applier.refill_reserve_file()?;
            }
            ApplyWorkerJob::PrepareVersion(version) => self.applier.prepare_version(version),
            ApplyWorkerJob::Repair(ApplyRepairJob::Checkpoint(group)) => {
                self.applier.force_checkpoint(group)?
            }
            ApplyWorkerJob::Repair(ApplyRepairJob::PinRanges(group)) => {
                if let Some((pin, offer)) = self.applier.pin_ranges(group)? {
                    effects.push(Effect::Store(StoreJob::Offer(pin)));
                    let pinned = RepairAction::RangesPinned(Box::new(offer));
                    effects.push(Effect::Core(Action::Repair(pinned)));
                }
            }
            ApplyWorkerJob::Repair(ApplyRepairJob::Discard(group)) => {
                self.applier.discard(group)?
            }
            ApplyWorkerJob::Repair(ApplyRepairJob::Reopen(group)) => {
                if let Some(batch) = self.applier.reopen(group, &[])? {
                    self.publish(Box::new(batch), effects);
                }
            }
            ApplyWorkerJob::Repair(ApplyRepairJob::Replay(group, entries)) => {
                if let Some(batch) = self.applier.reopen(group, &entries)? {
                    self.publish(Box::new(batch), effects);
                }
            }
            ApplyWorkerJob::Stop => {
                self.schedule.retry_now();
                self.is_stopping = true;
                self.applier.request_checkpoint();
            }
            ApplyWorkerJob::Apply(_)
            | ApplyWorkerJob::Pin { .. }
            | ApplyWorkerJob::PinForBackup(..)
            | ApplyWorkerJob::Abandon => unreachable!("handled earlier"),
        }
        Ok(())
    }

    fn install(
        &mut self,
        ready: InstallReady,
        now_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        let group = ready.group;
        let meta = ready.meta.clone();
        self.background.note_busy(now_ms);

        let batch = match self.applier.install(ready) {
            Ok(Some(batch)) => batch,
            Ok(None) => {
                effects.push(Effect::Core(Action::SnapshotRefused { group, meta }));
                return Ok(());
            }
            Err(error) => {
                let cause = TransferError::cause(error)?;
                let fetched = Some(meta.index);
                effects.push(Effect::Core(Action::TransferFailed { group, fetched, cause }));
                return Ok(());
            }
        };

        // The snapshot includes the entries that were waiting for the group's repair.
        debug_assert!(
            !self.parked.iter().any(|job| match job {
                ApplyWorkerJob::Apply(job) if job.group == group =>
                    job.entries.iter().any(|entry| entry.index > meta.index),
                _ => false,
            }),
            "entries after the snapshot are dropped"
        );
        self.parked.retain(|job| job.changes() != Some(group));

        effects.push(Effect::Report(Event::SnapshotInstalled { group, meta }));
        self.publish(Box::new(batch), effects);
        Ok(())
    }
}
