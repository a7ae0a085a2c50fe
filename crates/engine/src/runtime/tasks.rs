//! The async runtime of a member: the tasks that drive the synchronous core and its workers, each
//! on a thread of its own.
//!
//! ```text
//!  clients ─► core mailbox ─► core tasks: handle, end_iteration ─► frames to peers
//!                                │ WAL batch: one writes and syncs, and another steps the core
//!                                ▼ apply jobs
//!                             apply tasks: apply, publish the view, run hooks, respond
//!                                │ frozen trees            ▲ checkpoint is durable
//!                                ▼                         │
//!                             store task: checkpoint steps, snapshot chunks in and out
//! ```
//!
//! A disk error stops the member: nothing is retried, and no client gets a response that might be
//! wrong. This module decides only *when* a step runs. What the step does is in `core` and
//! `workers`, which the simulator can drive without this module.

mod apply_threads;
mod core_task;

use super::clean_shutdown::{CleanShutdownFile, Position};
use super::history_file::DiskFile;
use super::mailbox::Mailbox;
use super::outdated_copy::OutdatedFile;
use super::peers::Streams;
use super::shared::{ExitReason, Shared, lock};
use super::wake_queue::WakeBatch;
use super::{Frontend, Observation, catch_up};
use crate::boot::engine::Engine;
use crate::effects::action::{Action, StopReason};
use crate::effects::effect::{Effect, publish};
use crate::effects::events::Event;
use crate::io::tasks::wait_for_disk;
use crate::io::threads::LIMIT_HINT;
use crate::io::{Clock, DiskLock, TaskHandle, TaskKind, biased_select};
use crate::repair::RepairEvent;
use crate::types::{GroupId, LogIndex, StorageError};
use crate::witness::{Step, show};
use crate::workers::apply::ApplyWorkerJob;
use crate::workers::store::{LentTransfer, StoreJob, StoreStep, StoreWorker};
use apply_threads::IdleThreads;
use futures_util::future::select_all;
use quorate_raft::Note;
use quorate_storage::io::operations::Operations;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A checkpoint that is not urgent is written and synced in small chunks. After each chunk it
/// pauses for this many times as long as the chunk took. Without the pauses, WAL syncs would queue
/// behind the checkpoint's writes to the same disk.
const PAUSE_PER_WORK: u32 = 3;
/// Time after which a checkpoint stops pausing between chunks and continues at full speed. The
/// pauses are measured, so this keeps them from multiplying the time of a slow disk.
const PACING_MAX: Duration = Duration::from_secs(5);
/// How often the store worker checks for Raft snapshots that it keeps for a peer that has stopped
/// fetching them, and saves the member's history. Neither has a deadline.
const STORE_UPKEEP: Duration = Duration::from_secs(1);

/// The right to step the core.
type CoreClaim<'a, F> = super::mailbox::Claim<'a, Action<<F as Frontend>::Machine>>;

/// Each group's last log index, recorded by the last core task that exits.
type LogEnds = Arc<Mutex<Vec<(GroupId, LogIndex)>>>;

/// The tasks of a running member.
pub struct Running<F: Frontend> {
    /// The state that the member's tasks share with its clients.
    pub shared: Arc<Shared<F>>,
    tasks: Vec<TaskHandle>,
    streams: Arc<Streams<F>>,
    log_ends: LogEnds,
    /// The clean-shutdown file. It is set by `start::start`, which knows the data directory.
    pub(super) marker: Option<CleanShutdownFile>,
    pub(super) outdated: Option<OutdatedFile>,
    /// Keeps the data directory locked while the tasks run.
    _lock: Box<dyn DiskLock>,
}

impl<F: Frontend> Running<F> {
    /// Starts a graceful shutdown: transfers leadership, writes a final checkpoint and stops every
    /// task.
    pub fn stop(&self) {
        self.shared.core.send(Action::Stop);
    }

    /// Waits until all of the member's tasks have exited, and returns why the member stopped.
    pub async fn ended(&self) -> ExitReason {
        for task in &self.tasks {
            task.finished().await;
        }
        self.streams.stop();
        self.why()
    }

    /// Returns the reason why the member is stopping. The call consumes the reason, so later calls
    /// return `ExitReason::Asked`. That is also the result if no reason was recorded.
    pub fn why(&self) -> ExitReason {
        let reason = self.shared.take_end().unwrap_or(ExitReason::Asked);
        if let Some(file) = &self.outdated {
            file.record(&*self.shared.io.disk, &reason);
        }
        reason
    }

    /// Returns the applied index and last log index of each replica that had caught up, for the
    /// clean-shutdown file. Call it only after every task has exited.
    pub(super) fn final_positions(&self) -> Vec<Position> {
        let position = |&(group, last): &(GroupId, LogIndex)| {
            let applied = self.shared.applied(group)?;
            let is_behind = self.shared.slot(group).is_some_and(|it| F::is_behind_its_clients(&it));
            (self.shared.is_current(group) && !is_behind).then_some(Position {
                group,
                applied,
                last,
            })
        };
        lock(&self.log_ends).iter().filter_map(position).collect()
    }
}

/// Spawns the tasks of a member that `boot` has opened.
pub fn spawn<F: Frontend>(
    shared: Arc<Shared<F>>,
    member: Engine<F::Machine>,
    streams: Arc<Streams<F>>,
) -> Running<F> {
    let Engine { core, log, state, store, lock } = member;
    shared.origin.store(core.config().origin, Ordering::Relaxed);
    shared.election_ms.store(core.config().election_ms(), Ordering::Relaxed);
    let router = Router {
        shared: shared.clone(),
        streams: streams.clone(),
        store: Arc::default(),
        store_operations: state.applier.store().operations(),
        is_save_urgent: Arc::default(),
        idle_threads: Arc::default(),
    };

    let log_ends = LogEnds::default();
    let spawner = &shared.io.tasks;
    let (appliers, inline) = apply_threads::spawn(&router, state);
    let mut tasks = core_task::spawn(&router, core, log, inline, log_ends.clone());
    tasks.extend(appliers);
    let store = StoreTask { router: router.clone(), worker: store, returned: Arc::default() };
    tasks.push(spawner.spawn("store", TaskKind::Dedicated, Box::pin(store.run())));
    tasks.extend(F::spawn_tasks(&shared));
    tasks.push(spawner.spawn(
        "readiness",
        TaskKind::Shared,
        Box::pin(catch_up::run(shared.clone())),
    ));

    let watchdog = Box::pin(stop_if_a_task_ends(router, tasks.clone()));
    tasks.push(spawner.spawn("watchdog", TaskKind::Shared, watchdog));
    Running { shared, tasks, streams, log_ends, marker: None, outdated: None, _lock: lock }
}

/// Stops the member if one of `tasks` ends before it does, or has got no thread.
async fn stop_if_a_task_ends<F: Frontend>(router: Router<F>, tasks: Vec<TaskHandle>) {
    let (_, first, _) = select_all(tasks.iter().map(|task| Box::pin(task.finished()))).await;
    let task = &tasks[first];
    let shared = &router.shared;
    let (action, cause) = match task.has_started() {
        true if shared.is_stopping() => return,
        true => ("cannot continue without", format!("the task {} has ended", task.name)),
        false => ("cannot start", LIMIT_HINT.to_string()),
    };
    shared.end(ExitReason::Storage(StorageError::io(action, THREAD, std::io::Error::other(cause))));
    shared.state.send(ApplyWorkerJob::Abandon);
    router.store.send(StoreJob::Stop);
}

/// Stands for the file in the `ExitReason::Storage` of a member that lacks a task. `ExitReason` is
/// released, and has no better variant.
const THREAD: &str = "a thread";

impl ExitReason {
    /// Returns whether the member has stopped for lack of a task or thread. A restart can help.
    pub fn is_missing_task(&self) -> bool {
        matches!(self, ExitReason::Storage(StorageError::Io { path, .. }) if path.as_os_str() == THREAD)
    }
}

fn now_ms(clock: &dyn Clock) -> u64 {
    clock.now().0 / 1_000_000
}

/// Routes each task's effects to the other tasks, the peers and the clients.
struct Router<F: Frontend> {
    shared: Arc<Shared<F>>,
    streams: Arc<Streams<F>>,
    store: Arc<Mailbox<StoreJob>>,
    store_operations: Arc<Operations>,
    is_save_urgent: Arc<AtomicBool>,
    idle_threads: Arc<IdleThreads>,
}

impl<F: Frontend> Clone for Router<F> {
    fn clone(&self) -> Router<F> {
        Router {
            shared: self.shared.clone(),
            streams: self.streams.clone(),
            store: self.store.clone(),
            store_operations: self.store_operations.clone(),
            is_save_urgent: self.is_save_urgent.clone(),
            idle_threads: self.idle_threads.clone(),
        }
    }
}

impl<F: Frontend> Router<F> {
    fn execute_all(&self, effects: impl IntoIterator<Item = Effect<F::Machine>>) {
        let mut answered = WakeBatch::default();
        effects.into_iter().for_each(|effect| self.execute(effect, &mut answered));
        answered.wake();
    }

    async fn save_history(&self, beside: DiskFile) -> Result<(), StorageError> {
        // The core itself sees how long its batches wait for the WAL.
        let _operation = (beside == DiskFile::Store).then(|| self.store_operations.begin());
        self.streams.save_history(beside)?;
        wait_for_disk(&*self.shared.io.tasks).await;
        Ok(())
    }

    /// Executes one effect. Responses are added to `answered`, which the caller delivers as one
    /// batch.
    fn execute(&self, effect: Effect<F::Machine>, answered: &mut WakeBatch<F::Machine>) {
        let shared = &self.shared;
        show(&*shared.io.tasks, || Step::Executing(&effect));

        match effect {
            Effect::Core(action) => shared.core.send(action),
            Effect::State(job) => shared.state.send(job),
            Effect::Store(job) => self.store.send(job),
            Effect::Log(_) | Effect::Roles { .. } => {
                unreachable!("the core task handles these effects itself")
            }
            Effect::Send { to, message } => self.streams.send(to, message),
            Effect::SendChunk { to, message } => {
                F::observe(shared, Observation::ChunkSent(to, &message));
                self.streams.send_bulk(to, message);
            }
            Effect::Answer { token, answer } => shared.waiters.answer(token, answer, answered),
            Effect::Root(root) => {
                self.streams.membership(&root);
                shared.follow(root);
                F::observe(shared, Observation::GroupChanged(None));
            }
            Effect::Refuse(peer, refusal) => self.streams.refuse(peer, refusal),
            Effect::Publish(batch) => self.execute_all(publish(batch)),
            Effect::View { group, applied, view } => shared.publish_view(group, applied, view),
            Effect::Pressure(pressure) => *lock(&shared.pressure) = pressure,
            Effect::Extension(effect) => F::execute(shared, effect),
            Effect::Wake(group) => {
                answered.wake();
                F::after_publish(shared, group);
            }
            Effect::Report(Event::Repair(event)) => {
                // `RepairStatus` does not cover these.
                if matches!(event, RepairEvent::FileDeleted(_) | RepairEvent::FileRestored(_)) {
                    F::observe(shared, Observation::Event(Event::Repair(event.clone())));
                }
                shared.on_repair_event(event);
            }
            Effect::Report(Event::Raft(group, Note::Contradicted { leader, index })) => {
                self.streams.diverge(group, leader, index);
            }
            Effect::Report(Event::VerdictsChanged(verdicts)) => shared.set_verdicts(*verdicts),
            Effect::Report(event) => F::observe(shared, Observation::Event(event)),
            Effect::Stop(reason) => shared.end(match reason {
                StopReason::Asked => ExitReason::Asked,
                StopReason::Removed => ExitReason::Removed,
                StopReason::IncarnationRefused => ExitReason::IncarnationRefused,
                StopReason::OlderCopy { acked, last } => ExitReason::OlderCopy { acked, last },
            }),
        }
    }
}

struct StoreTask<F: Frontend> {
    router: Router<F>,
    worker: StoreWorker,
    /// The steps of transfers that other threads have run.
    returned: Arc<Mailbox<LentTransfer>>,
}

/// Gives a transfer back when its thread has ended. If that could not be started, the step is tried again.
struct Borrowed {
    transfer: Option<LentTransfer>,
    returned: Arc<Mailbox<LentTransfer>>,
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        self.returned.send(self.transfer.take().expect("it is dropped once"));
    }
}

impl<F: Frontend> StoreTask<F> {
    async fn run(mut self) {
        if let Err(error) = self.run_loop().await {
            tracing::error!(error = %error, "store operation failed; stopping the member");
            self.router.shared.end(ExitReason::Storage(error));
            // Make the apply tasks exit. They would otherwise wait forever for a checkpoint that this
            // task will never finish.
            self.router.shared.state.send(ApplyWorkerJob::Abandon);
        }
    }

    fn run_on_another_thread(&self, transfer: LentTransfer) {
        let mut borrowed = Borrowed { transfer: Some(transfer), returned: self.returned.clone() };
        let router = self.router.clone();
        let task = async move {
            match borrowed.transfer.as_mut().expect("it is still lent").run() {
                Ok(effects) => router.execute_all(effects),
                Err(error) => router.shared.end(ExitReason::Storage(error)),
            }
            drop(borrowed);
        };
        self.router.shared.io.tasks.spawn("transfer", TaskKind::Dedicated, Box::pin(task));
    }

    async fn step(&mut self) -> Result<(), StorageError> {
        if let Some(transfer) = self.worker.lend() {
            self.run_on_another_thread(transfer);
            return Ok(());
        }
        let shared = &self.router.shared;

        // The transfer of a Raft snapshot may wait for the application instead of the disk.
        let is_transfer = matches!(
            self.worker.next(),
            Some(StoreStep::Job(StoreJob::Serve { .. } | StoreJob::Install(_)))
        );
        let operation = (!is_transfer).then(|| self.router.store_operations.begin());
        let effects = self.worker.step()?;
        show(&*shared.io.tasks, || Step::Stored(&effects));
        wait_for_disk(&*shared.io.tasks).await;
        drop(operation);

        self.router.execute_all(effects);
        Ok(())
    }

    async fn run_loop(&mut self) -> Result<(), StorageError> {
        let clock = self.router.shared.io.clock.clone();
        let mut inbox = Vec::new();
        let mut returned = Vec::new();
        // `began` is when the running checkpoint started. `chunk_time` is the time spent writing it
        // since its last sync.
        let mut began = None;
        let mut chunk_time = Duration::ZERO;
        let mut history_due = clock.now();
        while !self.worker.is_over() {
            if clock.now() >= history_due {
                self.router.save_history(DiskFile::Store).await?;
                history_due = clock.now() + STORE_UPKEEP;
            }

            if self.router.store.is_empty() && self.worker.next().is_none() {
                biased_select! {
                    () = self.router.store.filled() => {},
                    () = self.returned.filled() => {},
                    () = clock.sleep_until(history_due) => {},
                }
            }

            self.returned.take(&mut returned);
            returned.drain(..).for_each(|transfer| self.worker.take_back(transfer));
            self.worker.server.tick(now_ms(&*clock));
            self.router.store.take(&mut inbox);
            inbox.drain(..).for_each(|job| self.worker.add(job));
            if let Some(StoreStep::Job(StoreJob::Install(step))) = self.worker.next() {
                F::observe(&self.router.shared, Observation::Installing(step));
            }
            if !matches!(self.worker.next(), Some(StoreStep::Checkpoint)) {
                self.step().await?;
                continue;
            }

            let now = clock.now();
            let is_late = now - *began.get_or_insert(now) >= PACING_MAX;
            let is_paced = !is_late && !self.router.is_save_urgent.load(Ordering::Relaxed);
            let ends_chunk = self.worker.set_gentle(is_paced);
            self.step().await?;
            chunk_time += clock.now() - now;

            began = began.filter(|_| self.worker.is_saving());
            if ends_chunk || began.is_none() {
                let took = std::mem::take(&mut chunk_time);
                F::observe(&self.router.shared, Observation::CheckpointChunk(took));
                if ends_chunk && is_paced && self.worker.waiting() == 0 {
                    biased_select! {
                        () = self.router.store.filled() => {},
                        () = clock.sleep_until(clock.now() + (took * PAUSE_PER_WORK).min(STORE_UPKEEP)) => {},
                    }
                }
            }
        }
        self.router.streams.save_history(DiskFile::Store)
    }
}
