//! The store worker. It does the slow I/O on the store file: writing checkpoints, serving Raft
//! snapshots to followers, installing fetched ones, scrubbing, and repairing pages.

mod transfers;

pub(crate) use transfers::LentTransfer;

use crate::StateMachine;
use crate::apply::snapshots::{InstallStep, Installer, SnapshotServer};
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::effects::jobs::ApplyWorkerJob;
pub use crate::effects::jobs::StoreJob;
use crate::multiraft::wire::{NodeMessage, SnapshotFetch};
use crate::repair::{RangeFetch, RepairAction, RepairMessage, StoreRepairJob};
use crate::types::{GroupId, NodeId, StorageError};
use quorate_storage::btree::{CheckpointJob, Step, StoreScrub, StoreScrubStep};
use std::collections::{BTreeSet, VecDeque};
use transfers::Route;

/// The next step of the store worker.
#[derive(Debug)]
pub enum StoreStep<'a> {
    /// Run a queued job.
    Job(&'a StoreJob),
    /// Continue the running checkpoint.
    Checkpoint,
}

/// The store worker: its queue of snapshot jobs and the running checkpoint.
#[derive(Debug)]
pub struct StoreWorker {
    /// Holds the Raft snapshots that followers may fetch, and answers their requests for chunks.
    pub server: SnapshotServer,
    installer: Installer,
    jobs: VecDeque<StoreJob>,
    /// The groups whose transfers have a step on another thread. Their next steps wait.
    lent: BTreeSet<GroupId>,
    checkpoint: Option<Box<CheckpointJob>>,
    /// Whether the next step goes to the running checkpoint instead of a queued job. The two
    /// alternate, so that neither delays the other for long.
    is_checkpoint_next: bool,
    is_over: bool,
    scrub: StoreScrub,
}

impl StoreWorker {
    /// Creates a worker with an empty queue.
    pub fn new(server: SnapshotServer, installer: Installer) -> StoreWorker {
        let jobs = VecDeque::new();
        let checkpoint = None;
        StoreWorker {
            server,
            installer,
            jobs,
            lent: BTreeSet::new(),
            checkpoint,
            is_checkpoint_next: false,
            is_over: false,
            scrub: StoreScrub::default(),
        }
    }

    /// Queues a job. Panics if it is a checkpoint and another one is still running.
    pub fn add(&mut self, job: StoreJob) {
        match job {
            StoreJob::Checkpoint(job) => {
                assert!(self.checkpoint.is_none(), "one checkpoint runs at a time");
                self.checkpoint = Some(job);
            }
            StoreJob::Repair(StoreRepairJob::Examine) if self.will_examine() => {}
            // A peer repeats its request for as long as the application hangs.
            StoreJob::Serve { to, fetch } if self.lent.contains(&fetch.group) => {
                let is_repeated = |job: &StoreJob| match job {
                    StoreJob::Serve { to: peer, fetch: it } => {
                        *peer == to && it.group == fetch.group
                    }
                    _ => false,
                };
                self.jobs.retain(|job| !is_repeated(job));
                self.jobs.push_back(StoreJob::Serve { to, fetch });
            }
            job => self.jobs.push_back(job),
        }
    }

    fn will_examine(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, StoreJob::Repair(StoreRepairJob::Examine)))
    }

    /// Returns whether the worker has processed `StoreJob::Stop`.
    pub fn is_over(&self) -> bool {
        self.is_over
    }
    /// Returns the number of queued jobs, not counting the running checkpoint.
    pub fn waiting(&self) -> usize {
        self.jobs.len()
    }
    /// Returns whether the worker is in the middle of writing a checkpoint.
    pub fn is_saving(&self) -> bool {
        self.checkpoint.is_some()
    }
    /// Returns whether a step of a snapshot installation is queued.
    #[cfg(any(test, feature = "inside"))]
    pub fn is_installing(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, StoreJob::Install(_)))
    }

    /// Turns throttling of the running checkpoint on or off. A throttled checkpoint syncs after
    /// smaller amounts of data, so that other writers to the disk, such as the WAL, wait less.
    ///
    /// Returns whether the checkpoint's next step is a sync, after which the driver may pause.
    pub fn set_gentle(&mut self, is_paced: bool) -> bool {
        self.checkpoint.as_mut().is_some_and(|job| job.set_gentle(is_paced))
    }

    /// Returns the step that `step` would run, or `None` if there is nothing to do.
    pub fn next(&self) -> Option<StoreStep<'_>> {
        if self.is_checkpoint_turn() {
            return Some(StoreStep::Checkpoint);
        }
        self.next_job().map(|at| StoreStep::Job(&self.jobs[at]))
    }

    fn next_job(&self) -> Option<usize> {
        self.jobs.iter().position(|job| match job {
            StoreJob::Stop => self.lent.is_empty(),
            job => job.transferred_group().is_none_or(|group| !self.lent.contains(&group)),
        })
    }

    fn is_checkpoint_turn(&self) -> bool {
        self.checkpoint.is_some() && (self.is_checkpoint_next || self.next_job().is_none())
    }

    fn node(&self) -> NodeId {
        self.installer.store().identity().node
    }

    /// Runs one job or one bounded step of the checkpoint, and returns its effects.
    pub fn step<M: StateMachine>(&mut self) -> Result<Vec<Effect<M>>, StorageError> {
        // The steps of a checkpoint alternate with the other jobs.
        let is_checkpoint = self.is_checkpoint_turn();
        self.is_checkpoint_next = !is_checkpoint;

        let effect = if is_checkpoint {
            let job = self.checkpoint.as_mut().expect("`next` has just returned this step");
            match job.step()? {
                Step::More => None,
                Step::Done(done) => {
                    self.checkpoint = None;
                    Some(Effect::State(ApplyWorkerJob::Saved(Box::new(done))))
                }
            }
        } else {
            match self.next_job().and_then(|at| self.jobs.remove(at)) {
                None | Some(StoreJob::Checkpoint(_)) => None,
                Some(StoreJob::Stop) => {
                    self.is_over = true;
                    None
                }
                Some(StoreJob::Offer(pin)) => {
                    self.server.offer(pin);
                    None
                }
                Some(StoreJob::OfferStreamed(offer)) => {
                    let (pin, records) = *offer;
                    self.server.offer_with(pin, Some(records));
                    None
                }
                Some(StoreJob::Serve { to, fetch }) => {
                    let route = Route { to, from: self.node() };
                    let effects = transfers::serve(&mut self.server, route, &fetch)?;
                    self.examine_new_damage();
                    return Ok(effects);
                }
                Some(StoreJob::CleanUp) => self.installer.clean_up().map(|()| None)?,
                Some(StoreJob::Install(step)) => self.install(step)?,
                Some(StoreJob::Repair(job)) => self.repair(job)?,
            }
        };

        self.examine_new_damage();
        Ok(effect.into_iter().collect())
    }

    fn examine_new_damage(&mut self) {
        if self.installer.store().has_new_damage() {
            self.add(StoreJob::Repair(StoreRepairJob::Examine));
        }
    }

    fn repair<M: StateMachine>(
        &mut self,
        job: StoreRepairJob,
    ) -> Result<Option<Effect<M>>, StorageError> {
        let store = self.installer.store();
        let action = match job {
            StoreRepairJob::Examine => RepairAction::Examined(store.examine_damage()?),
            StoreRepairJob::Rebuild(to, leaf) => {
                let reply = RepairMessage::LeafReply { image: store.rebuild_leaf(&leaf)?, leaf };
                return Ok(Some(Effect::Send {
                    to,
                    message: NodeMessage::Repair(Box::new(reply)),
                }));
            }
            StoreRepairJob::Replace(leaf, image) => {
                let is_written = store.repair_leaf(&leaf, &image)?;
                RepairAction::LeafReplaced(leaf, is_written)
            }
            StoreRepairJob::CheckFile => {
                let Some(file) = store.check_file()? else { return Ok(None) };
                RepairAction::FilesDeleted(vec![file])
            }
            StoreRepairJob::ReadRange(to, RangeFetch { group, id, index, position, after }) => {
                let fetch = SnapshotFetch { group, id, meta_index: index, cursor: after };
                let message = self.server.serve_at(to, &fetch, Some(position))?;
                if to != store.identity().node {
                    return Ok(Some(Effect::SendChunk { to, message }));
                }
                RepairAction::RangeRead(Box::new(message))
            }
            StoreRepairJob::Scrub { is_first, bytes } => {
                if is_first {
                    self.scrub = StoreScrub::default();
                }
                let StoreScrubStep { bytes, rebuilt, is_done, .. } =
                    store.scrub_step(&mut self.scrub, bytes)?;
                RepairAction::Scrubbed { bytes, is_done, rebuilt, retired: None }
            }
        };
        Ok(Some(Effect::Core(Action::Repair(action))))
    }

    fn install<M: StateMachine>(
        &mut self,
        step: InstallStep,
    ) -> Result<Option<Effect<M>>, StorageError> {
        if let InstallStep::Chunk(chunk) = &step
            && self.installer.reserve(chunk)? > 0
        {
            let group = chunk.group;
            let index = chunk.meta_index;
            return Ok(Some(Effect::Core(Action::SnapshotTooLarge { group, index })));
        }

        transfers::install(&mut self.installer, step)
    }
}
