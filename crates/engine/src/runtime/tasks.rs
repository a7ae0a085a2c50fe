//! The async runtime of a member: the tasks that drive the synchronous core and its workers, each
//! on a thread of its own.
//!
//! ```text
//!  clients ─► core mailbox ─► core task: handle, end_iteration ─► frames to peers
//!                                │ WAL batch: write and fdatasync on this thread
//!                                ▼ apply jobs
//!                             apply tasks: apply, publish the view, run hooks, respond
//!                                │ frozen trees            ▲ checkpoint is durable
//!                                ▼                         │
//!                             store task: checkpoint steps, snapshot chunks in and out
//! ```
//!
//! The core task waits for its own fdatasync on purpose. The next batch accumulates in the mailbox
//! meanwhile, so the disk's latency provides the batching, and a batch needs no wake-up of another
//! thread. Also, a leader whose disk stalls stops sending heartbeats and is replaced. Messages to
//! followers are sent before the write.
//!
//! A disk error stops the member: nothing is retried, and no client gets a response that might be
//! wrong. This module decides only *when* a step runs. What the step does is in `core` and
//! `workers`, which the simulator can drive without this module.

mod apply_threads;

use super::clean_shutdown::{CleanShutdownFile, Position};
use super::mailbox::Mailbox;
use super::outdated_copy::OutdatedFile;
use super::peers::Streams;
use super::shared::{ExitReason, Shared, lock};
use super::wake_queue::WakeBatch;
use super::{Frontend, Observation, catch_up};
use crate::boot::engine::Engine;
use crate::core::Core;
use crate::core::action::{Action, StopReason};
use crate::core::effect::{Effect, publish};
use crate::core::events::Event;
use crate::io::{Clock, DiskLock, TaskHandle, TaskKind, biased_select};
use crate::multiraft::output::{SoftState, Stepped};
use crate::repair::RepairEvent;
use crate::types::{GroupId, LogIndex, StorageError};
use crate::workers::apply::ApplyWorkerJob;
use crate::workers::store::{StoreJob, StoreStep, StoreWorker};
use crate::workers::wal::{Maintenance, WalJob, WalWorker};
use apply_threads::Spares;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Maximum number of WAL maintenance steps per tick. Each writes about a megabyte and syncs.
const WAL_UPKEEP_STEPS_PER_TICK: usize = 4;
/// WAL maintenance, which preallocates segment files, is skipped in any tick in which at least this
/// many bytes were appended. Under such a load, the appends themselves allocate segments, and old
/// segments soon become available for reuse.
const BUSY_BYTES_PER_TICK: u64 = 64 << 10;
/// A checkpoint that is not urgent is written and synced in small chunks. After each chunk it
/// pauses for this many times as long as the chunk took. Without the pauses, WAL syncs would queue
/// behind the checkpoint's writes to the same disk.
const PAUSE_PER_WORK: u32 = 3;
/// Time after which a checkpoint stops pausing between chunks and continues at full speed.
const PACING_MAX: Duration = Duration::from_secs(5);
/// How often the store worker checks for Raft snapshots that it keeps for a peer that has stopped
/// fetching them.
const STORE_UPKEEP: Duration = Duration::from_secs(1);

/// Each group's last log index, recorded by the core task when it exits.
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
            self.shared.is_current(group).then_some(Position { group, applied, last })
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
    shared.election_ms.store(core.config().election_ms(), Ordering::Relaxed);
    let router = Router {
        shared: shared.clone(),
        streams: streams.clone(),
        store: Arc::default(),
        is_save_urgent: Arc::default(),
        spares: Arc::default(),
    };
    let log_ends = LogEnds::default();
    let core = CoreTask { router: router.clone(), core, log, log_ends: log_ends.clone() };
    let spawner = &shared.io.tasks;
    let mut tasks = vec![spawner.spawn("core", TaskKind::Dedicated, Box::pin(core.run()))];
    tasks.extend(apply_threads::spawn(&router, state));
    let store = StoreTask { router, worker: store };
    tasks.push(spawner.spawn("store", TaskKind::Dedicated, Box::pin(store.run())));
    tasks.extend(F::spawn_tasks(&shared));
    tasks.push(spawner.spawn(
        "readiness",
        TaskKind::Shared,
        Box::pin(catch_up::run(shared.clone())),
    ));
    Running { shared, tasks, streams, log_ends, marker: None, outdated: None, _lock: lock }
}

fn now_ms(clock: &dyn Clock) -> u64 {
    clock.now().0 / 1_000_000
}

/// Routes each task's effects to the other tasks, the peers and the clients.
struct Router<F: Frontend> {
    shared: Arc<Shared<F>>,
    streams: Arc<Streams<F>>,
    store: Arc<Mailbox<StoreJob>>,
    is_save_urgent: Arc<AtomicBool>,
    spares: Arc<Spares>,
}

impl<F: Frontend> Clone for Router<F> {
    fn clone(&self) -> Router<F> {
        Router {
            shared: self.shared.clone(),
            streams: self.streams.clone(),
            store: self.store.clone(),
            is_save_urgent: self.is_save_urgent.clone(),
            spares: self.spares.clone(),
        }
    }
}

impl<F: Frontend> Router<F> {
    fn execute_all(&self, effects: Vec<Effect<F::Machine>>) {
        let mut answered = WakeBatch::default();
        effects.into_iter().for_each(|effect| self.execute(effect, &mut answered));
        answered.wake();
    }

    /// Executes one effect. Responses are added to `answered`, which the caller delivers as one
    /// batch.
    fn execute(&self, effect: Effect<F::Machine>, answered: &mut WakeBatch<F::Machine>) {
        let shared = &self.shared;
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
                F::after_change(shared, None);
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

/// The task that drives the core and writes the WAL.
struct CoreTask<F: Frontend> {
    router: Router<F>,
    core: Core<F::Machine>,
    log: WalWorker,
    log_ends: LogEnds,
}

impl<F: Frontend> CoreTask<F> {
    async fn run(mut self) {
        if let Err(error) = self.run_loop().await {
            tracing::error!(error = %error, "WAL operation failed; stopping the member");
            self.router.shared.end(ExitReason::Storage(error));
        }
        self.router.shared.state.send(ApplyWorkerJob::Stop);
        let end = |group| Some((group, self.core.logged(group)?.1));
        *lock(&self.log_ends) = self.core.group_ids().filter_map(end).collect();
    }

    async fn run_loop(&mut self) -> Result<(), StorageError> {
        let shared = self.router.shared.clone();
        let clock = &shared.io.clock;
        let tick = Duration::from_millis(self.core.config().tick_ms);
        let mut next_tick = clock.now();
        let mut inbox = Vec::new();
        let mut appended = 0;
        // Whether to start the next iteration without waiting for an action or a tick. The flag is
        // set after any iteration that produced effects. Those effects may include WAL jobs, whose
        // results bypass the core's queue. The core needs another iteration to act on such results.
        let mut is_busy = false;
        while !shared.is_stopping() {
            if !is_busy && shared.core.is_empty() {
                biased_select! {
                    () = shared.core.filled() => {},
                    () = clock.sleep_until(next_tick) => {},
                }
            }
            let now = clock.now();
            // Update the core's clock and run a due tick before handling the queued actions, so
            // that heartbeats go out even under load. The clock is updated in every iteration,
            // because request deadlines and the extension's timers start from it.
            self.core.at(now.0 / 1_000_000);
            self.router.spares.review(&shared, now);
            let is_tick = now >= next_tick;
            if is_tick {
                let late = now - next_tick;
                if late > tick && self.core.leads_others(GroupId::ROOT) {
                    F::observe(&shared, Observation::HeartbeatLate(tick, tick + late));
                }
                self.core.handle(Action::Tick { now_ms: now.0 / 1_000_000 });
                // Ticks that were missed while the disk was slow are skipped.
                next_tick = now + tick;
            }
            shared.core.take(&mut inbox);
            self.core.handle_all(&mut inbox);
            is_busy = false;
            let (mut answered, mut applies) = (WakeBatch::default(), Vec::new());
            for effect in self.core.end_iteration() {
                // The apply jobs are consecutive, and wake their thread once.
                if !matches!(effect, Effect::State(ApplyWorkerJob::Apply(_))) && !applies.is_empty()
                {
                    shared.state.send_all(std::mem::take(&mut applies));
                }
                match effect {
                    Effect::State(job @ ApplyWorkerJob::Apply(_)) => applies.push(job),
                    Effect::Log(job) => self.log.add(job),
                    Effect::Roles { roles, stepped } => self.publish_roles(&roles, &stepped),
                    effect => {
                        if let Effect::Stop(_) = &effect {
                            answered.wake();
                            self.run_wal_jobs()?;
                        }
                        self.router.execute(effect, &mut answered);
                    }
                }
                is_busy = true;
            }
            shared.state.send_all(applies);
            answered.wake();
            self.run_wal_jobs()?;
            shared.iterations.fetch_add(1, Ordering::Relaxed);
            if is_tick {
                shared.repairs.tick();
                F::observe(&shared, Observation::Ticked(self.core.awake_groups()));
                let before = std::mem::replace(&mut appended, self.log.wal.appended_bytes());
                self.maintain_wal(appended - before)?;
            }
        }
        Ok(())
    }

    /// Runs the pending WAL jobs and passes their results to the core.
    fn run_wal_jobs(&mut self) -> Result<(), StorageError> {
        let shared = &*self.router.shared;
        let io = &shared.io;
        while let Some(job) = self.log.next() {
            let (is_write, is_sync) =
                (matches!(job, WalJob::Write(_)), matches!(job, WalJob::Sync(_)));
            let (began, before) = (io.clock.now(), self.log.wal.appended_bytes());
            let result = self.log.step()?;
            let took = io.clock.now() - began;
            if is_write {
                let written = self.log.wal.appended_bytes() - before;
                F::observe(shared, Observation::WalWritten(took, written));
            } else if is_sync {
                F::observe(shared, Observation::WalSynced(took));
            }
            if let Some(action) = result {
                self.core.handle(action);
            }
        }
        Ok(())
    }

    /// Runs a few steps of WAL maintenance while the core's queue is empty. `bytes` is the amount
    /// appended since the last call. Does nothing while the root group has no leader, because there
    /// are no writes then and maintenance would delay the election.
    fn maintain_wal(&mut self, bytes: u64) -> Result<(), StorageError> {
        if self.core.soft(GroupId::ROOT).is_some_and(|soft| soft.leader.is_none()) {
            return Ok(());
        }
        let steps = match bytes {
            0 => WAL_UPKEEP_STEPS_PER_TICK,
            1..BUSY_BYTES_PER_TICK => 1,
            _ => 0,
        };
        for _ in 0..steps {
            if !self.log.needs_upkeep() || !self.router.shared.core.is_empty() {
                break;
            }
            if let Maintenance::NoRoom(error) = self.log.maintain()? {
                tracing::warn!(%error, "not enough disk space to preallocate the next WAL segment");
            }
        }
        Ok(())
    }

    /// Publishes leaders, terms and commit indexes to the client tasks.
    fn publish_roles(&self, roles: &[SoftState], stepped: &BTreeMap<GroupId, Stepped>) {
        let shared = &self.router.shared;
        shared.update_statuses(roles.iter().map(|soft| (soft.group, soft)), |shown, soft| {
            let before = shown.leader.swap(soft.leader.0, Ordering::AcqRel);
            if before != soft.leader.0 {
                shown.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            shown.term.store(soft.term.0, Ordering::Release);
        });
        roles.iter().for_each(|soft| F::after_change(shared, Some(soft.group)));
        shared.update_statuses(stepped.iter().map(|it| (*it.0, it)), |shown, (group, stepped)| {
            shown.commit.store(stepped.commit.0, Ordering::Relaxed);
            // The `alone` flag says that this member is the group's only replica, and lets reads
            // skip the read index. The flag must be cleared before a second replica appears. So
            // update it here, before the apply task can make a configuration change visible.
            let is_alone = stepped.leads_alone && self.core.reads_alone(*group);
            shown.alone.store(is_alone, Ordering::Release);
        });
    }
}

struct StoreTask<F: Frontend> {
    router: Router<F>,
    worker: StoreWorker,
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

    async fn run_loop(&mut self) -> Result<(), StorageError> {
        let clock = self.router.shared.io.clock.clone();
        let mut inbox = Vec::new();
        // `began` is when the running checkpoint started. `chunk_time` is the time spent writing it
        // since its last sync.
        let (mut began, mut chunk_time) = (None, Duration::ZERO);
        while !self.worker.is_over() {
            if self.router.store.is_empty() && self.worker.next().is_none() {
                biased_select! {
                    () = self.router.store.filled() => {},
                    () = clock.sleep_until(clock.now() + STORE_UPKEEP) => {},
                }
            }
            self.worker.server.tick(now_ms(&*clock));
            self.router.store.take(&mut inbox);
            inbox.drain(..).for_each(|job| self.worker.add(job));
            if let Some(StoreStep::Job(StoreJob::Install(step))) = self.worker.next() {
                F::observe(&self.router.shared, Observation::Installing(step));
            }
            if !matches!(self.worker.next(), Some(StoreStep::Checkpoint)) {
                self.router.execute_all(self.worker.step()?);
                continue;
            }
            let now = clock.now();
            let is_late = now - *began.get_or_insert(now) >= PACING_MAX;
            let is_paced = !is_late && !self.router.is_save_urgent.load(Ordering::Relaxed);
            let ends_chunk = self.worker.set_gentle(is_paced);
            self.router.execute_all(self.worker.step()?);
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
        Ok(())
    }
}
