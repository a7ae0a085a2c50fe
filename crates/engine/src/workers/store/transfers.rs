//! The store worker's steps of snapshot transfers. Those that only call the application can be lent to
//! another thread, so that a call which hangs delays neither checkpoints nor other groups.

use super::{StoreJob, StoreWorker};
use crate::StateMachine;
use crate::apply::snapshots::{InstallOutcome, InstallStep, Installer, SnapshotServer};
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::effects::jobs::ApplyWorkerJob;
use crate::extension::opener::TransferError;
use crate::multiraft::wire::{NodeMessage, SnapshotFetch};
use crate::repair::RepairAction;
use crate::types::{GroupId, NodeId, StorageError};

/// One step of a transfer, with the group's part of the worker's state.
#[derive(Debug)]
pub(crate) struct LentTransfer {
    group: GroupId,
    work: Work,
}

#[derive(Debug)]
enum Work {
    Serve {
        server: SnapshotServer,
        route: Route,
        fetch: SnapshotFetch,
    },
    /// `step` is what remains to be done.
    Install {
        installer: Installer,
        step: Option<InstallStep>,
    },
}

/// The member that has asked for a chunk, and this one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub to: NodeId,
    pub from: NodeId,
}

impl LentTransfer {
    pub fn run<M: StateMachine>(&mut self) -> Result<Vec<Effect<M>>, StorageError> {
        match &mut self.work {
            Work::Serve { server, route, fetch } => serve(server, *route, fetch),
            Work::Install { installer, step: Some(InstallStep::Finish { group }) } => {
                let group = *group;
                let Err(error) = installer.finish_records(group) else { return Ok(Vec::new()) };
                let failed = failure(installer, group, error);
                self.take_step();
                Ok(vec![failed?])
            }
            Work::Install { installer, step } => {
                let step = step.take().expect("a transfer runs once");
                Ok(install(installer, step)?.into_iter().collect())
            }
        }
    }

    fn take_step(&mut self) -> Option<InstallStep> {
        let Work::Install { step, .. } = &mut self.work else { return None };
        step.take()
    }
}

impl StoreWorker {
    /// Returns the next step, if that is one for another thread. Pass it to `take_back` afterwards.
    pub(crate) fn lend(&mut self) -> Option<LentTransfer> {
        let at = self.next_job().filter(|_| !self.is_checkpoint_turn())?;
        let is_lendable = match &self.jobs[at] {
            StoreJob::Serve { fetch, .. } => self.server.has_records(fetch.group),
            StoreJob::Install(step) => self.installer.only_calls_sink(step),
            _ => false,
        };
        if !is_lendable {
            return None;
        }

        let job = self.jobs.remove(at).expect("it was just found");
        let group = job.transferred_group().expect("it belongs to a transfer");
        let work = match job {
            StoreJob::Serve { to, fetch } => {
                let route = Route { to, from: self.node() };
                Work::Serve { server: self.server.split_off(group), route, fetch }
            }
            StoreJob::Install(step) => {
                Work::Install { installer: self.installer.split_off(group), step: Some(step) }
            }
            _ => unreachable!("no other job is lent"),
        };

        self.lent.insert(group);
        Some(LentTransfer { group, work })
    }

    pub(crate) fn take_back(&mut self, mut lent: LentTransfer) {
        self.lent.remove(&lent.group);
        self.examine_new_damage();
        if let Some(step) = lent.take_step() {
            self.jobs.push_front(StoreJob::Install(step));
        }

        match lent.work {
            Work::Serve { server, .. } => self.server.merge(server),
            Work::Install { installer, .. } => self.installer.merge(installer),
        }
    }
}

pub(super) fn serve<M: StateMachine>(
    server: &mut SnapshotServer,
    Route { to, from }: Route,
    fetch: &SnapshotFetch,
) -> Result<Vec<Effect<M>>, StorageError> {
    let mut effects = Vec::new();
    let message = match server.serve_at(to, fetch, None) {
        Ok(message) => message,
        Err(error) => {
            let &SnapshotFetch { group, id, meta_index, .. } = fetch;
            let cause = TransferError::cause(error)?;
            effects.push(Effect::Core(Action::TransferFailed { group, fetched: None, cause }));
            NodeMessage::SnapshotGone { group, id, meta_index }
        }
    };

    effects.push(if to == from {
        Effect::Core(Action::Repair(RepairAction::RangeRead(Box::new(message))))
    } else {
        Effect::SendChunk { to, message }
    });
    Ok(effects)
}

pub(super) fn install<M: StateMachine>(
    installer: &mut Installer,
    step: InstallStep,
) -> Result<Option<Effect<M>>, StorageError> {
    let group = step.group();
    Ok(match installer.step(step) {
        Ok(InstallOutcome::Nothing) => None,
        Ok(InstallOutcome::Taken(taken)) => Some(Effect::Core(Action::ChunkInstalled(taken))),
        Ok(InstallOutcome::Ready(ready)) => Some(Effect::State(ApplyWorkerJob::Install(ready))),
        Err(error) => Some(failure(installer, group, error)?),
    })
}

fn failure<M: StateMachine>(
    installer: &Installer,
    group: GroupId,
    error: StorageError,
) -> Result<Effect<M>, StorageError> {
    let fetched = Some(installer.index_of(group));
    let cause = TransferError::cause(error)?;
    Ok(Effect::Core(Action::TransferFailed { group, fetched, cause }))
}
