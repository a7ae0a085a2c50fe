//! The lane of what takes its time on the store's file: checkpoints, states that followers fetch, and
//! the one that this member fetches.

use super::state::StateJob;
use crate::btree::{CheckpointJob, Step};
use crate::multiraft::snapshots::{InstallOutcome, InstallStep, Installer, Pin, SnapshotServer};
use crate::multiraft::wire::SnapshotFetch;
use crate::node::action::Action;
use crate::node::effect::Effect;
use crate::types::{NodeId, StorageError};
use std::collections::VecDeque;

#[derive(Debug)]
pub enum StoreJob {
    /// Ends in `StateJob::Saved`.
    Checkpoint(Box<CheckpointJob>),
    /// A state that followers may fetch from now on.
    Offer(Pin),
    Serve {
        to: NodeId,
        fetch: SnapshotFetch,
    },
    Install(InstallStep),
    /// Everything is saved: the member ends.
    Stop,
}

/// What the next step is about.
#[derive(Debug)]
pub enum StoreStep<'a> {
    Job(&'a StoreJob),
    Checkpoint,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct StoreLane {
    pub server: SnapshotServer,
    installer: Installer,
    jobs: VecDeque<StoreJob>,
    checkpoint: Option<Box<CheckpointJob>>,
    /// A job, a step of the checkpoint: neither holds the other up for long.
    is_checkpoints_turn: bool,
    is_over: bool,
}

impl StoreLane {
    pub fn new(server: SnapshotServer, installer: Installer) -> StoreLane {
        let (jobs, checkpoint) = (VecDeque::new(), None);
        StoreLane {
            server,
            installer,
            jobs,
            checkpoint,
            is_checkpoints_turn: false,
            is_over: false,
        }
    }

    pub fn add(&mut self, job: StoreJob) {
        match job {
            StoreJob::Checkpoint(job) => {
                assert!(self.checkpoint.is_none(), "one checkpoint runs at a time");
                self.checkpoint = Some(job);
            }
            job => self.jobs.push_back(job),
        }
    }

    pub fn is_over(&self) -> bool {
        self.is_over
    }
    pub fn waiting(&self) -> usize {
        self.jobs.len()
    }
    pub fn is_saving(&self) -> bool {
        self.checkpoint.is_some()
    }
    #[cfg(any(test, feature = "inside"))]
    pub fn is_installing(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, StoreJob::Install(_)))
    }

    /// See `CheckpointJob::set_gentle`.
    pub fn set_gentle(&mut self, is_gentle: bool) -> bool {
        self.checkpoint.as_mut().is_some_and(|job| job.set_gentle(is_gentle))
    }

    pub fn next(&self) -> Option<StoreStep<'_>> {
        match self.jobs.front() {
            Some(job) if self.checkpoint.is_none() || !self.is_checkpoints_turn => {
                Some(StoreStep::Job(job))
            }
            _ => self.checkpoint.is_some().then_some(StoreStep::Checkpoint),
        }
    }

    /// One job, or one bounded step of the checkpoint.
    pub fn step(&mut self) -> Result<Vec<Effect>, StorageError> {
        let is_checkpoint = matches!(self.next(), Some(StoreStep::Checkpoint));
        self.is_checkpoints_turn = !is_checkpoint;
        let effect = if is_checkpoint {
            let job = self.checkpoint.as_mut().expect("it is next");
            match job.step()? {
                Step::More => None,
                Step::Done(done) => {
                    self.checkpoint = None;
                    Some(Effect::State(StateJob::Saved(Box::new(done))))
                }
            }
        } else {
            match self.jobs.pop_front() {
                None | Some(StoreJob::Checkpoint(_)) => None,
                Some(StoreJob::Stop) => {
                    self.is_over = true;
                    None
                }
                Some(StoreJob::Offer(pin)) => {
                    self.server.offer(pin);
                    None
                }
                Some(StoreJob::Serve { to, fetch }) => {
                    Some(Effect::SendPiece { to, message: self.server.serve(&fetch)? })
                }
                Some(StoreJob::Install(step)) => self.install(step)?,
            }
        };
        Ok(effect.into_iter().collect())
    }

    fn install(&mut self, step: InstallStep) -> Result<Option<Effect>, StorageError> {
        if let InstallStep::Chunk(chunk) = &step
            && self.installer.reserve(chunk)? > 0
        {
            let (group, index) = (chunk.group, chunk.meta_index);
            return Ok(Some(Effect::Core(Action::SnapshotTooLarge { group, index })));
        }
        Ok(match self.installer.step(step)? {
            InstallOutcome::Nothing => None,
            InstallOutcome::Taken(taken) => Some(Effect::Core(Action::ChunkInstalled(taken))),
            InstallOutcome::Ready(ready) => Some(Effect::State(StateJob::Install(ready))),
        })
    }
}
