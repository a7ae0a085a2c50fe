//! The jobs that run under the apply worker's lock.

use super::{ApplyWorker, ApplyWorkerJob};
use crate::StateMachine;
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
            ApplyWorkerJob::Install(ready) => {
                let group = ready.group;
                let meta = ready.meta.clone();
                self.busy_ms = now_ms;
                let installed = match self.applier.install(*ready) {
                    Ok(installed) => installed,
                    Err(error) => {
                        let cause = TransferError::cause(error)?;
                        let fetched = Some(meta.index);
                        effects.push(Effect::Core(Action::TransferFailed {
                            group,
                            fetched,
                            cause,
                        }));
                        return Ok(());
                    }
                };

                match installed {
                    Some(batch) => {
                        debug_assert!(
                            !self.parked.iter().any(|job| match job {
                                ApplyWorkerJob::Apply(job) if job.group == group =>
                                    job.entries.iter().any(|entry| entry.index > meta.index),
                                _ => false,
                            }),
                            "entries after the snapshot are dropped"
                        );
                        // Drop the group's jobs that were waiting for its repair, because the
                        // installed snapshot already includes their entries.
                        self.parked.retain(|job| job.changes() != Some(group));
                        effects.push(Effect::Report(Event::SnapshotInstalled { group, meta }));
                        self.publish(Box::new(batch), effects);
                    }
                    None => effects.push(Effect::Core(Action::SnapshotRefused { group, meta })),
                }
            }
            // `begin` has loaded the group.
            ApplyWorkerJob::Unfold(_) => {}
            // `add` has recorded the news.
            ApplyWorkerJob::FollowWal(_) => {}
            ApplyWorkerJob::Saved(done) => {
                self.review_shrinking(now_ms);
                let (outcome, visited) = self.applier.end_checkpoint(&done)?;
                self.checkpoint_ended_ms = Some(now_ms);
                self.busy_ms = now_ms;
                self.age.checkpoint_ended(now_ms);
                self.begin_turns(now_ms);
                self.applier.refill_reserve_file()?;
                self.copies.add(now_ms, self.applier.store().hold_pages(), done.written_bytes);

                effects.push(Effect::Report(Event::Checkpointed(outcome.written)));
                for group in visited {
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
                effects.push(Effect::Core(Action::CheckpointDone { held: outcome.held }));

                let version = self.applier.prepared_version();
                if std::mem::replace(&mut self.reported_version, version) != version {
                    effects.push(Effect::Core(Action::VersionPrepared { version }));
                }
            }
            ApplyWorkerJob::Defragment => {
                self.retry_ms = 0;
                if self.applier.defragment() {
                    self.defragment_began_ms = Some(now_ms);
                    let store = self.applier.store();
                    let path = store.path().to_path_buf();
                    let sizes = store.sizes();
                    effects.push(Effect::Report(Event::DefragmentationStarted { path, sizes }));
                }
            }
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
                self.retry_ms = 0;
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
}
