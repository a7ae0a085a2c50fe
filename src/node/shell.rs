//! The async runtime of a member: the tasks that drive the synchronous core and its workers, each
//! on a thread of its own.
//!
//! ```text
//!  clients ─► core mailbox ─► core task: handle, end_turn ─► frames to peers
//!                                │ WAL batch: write and fdatasync on this thread
//!                                ▼ apply jobs
//!                             apply task: apply, publish the view, feed watchers, respond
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
//! wrong. This module decides only *when* a step runs. What the step does is in `core` and `lanes`,
//! which the simulator can drive without this module.

mod tell;

use super::action::{Action, StopReason};
use super::bell::WakeBatch;
use super::clean_shutdown::{Marker, Position};
use super::core::Core;
use super::effect::{Effect, publish};
use super::engine::Engine;
use super::handle::NodeHandle;
use super::lanes::log::{Maintenance, WalJob};
use super::lanes::state::{StateJob, StateStep};
use super::lanes::store::{StoreJob, StoreStep};
use super::lanes::{self, ApplyWorker, StoreWorker, WalWorker};
use super::mailbox::Mailbox;
use super::shared::{ExitReason, Shared, lock};
use super::streams::Streams;
use super::{readiness, watching};
use crate::io::{Clock, DiskLock, TaskHandle, TaskKind, biased_select};
use crate::multiraft::turn::{SoftState, Stepped};
use crate::types::{GroupId, LogIndex, StorageError};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Maximum number of WAL maintenance steps per tick. Each writes about a megabyte and syncs.
const WAL_UPKEEP_STEPS_PER_TICK: usize = 4;
/// WAL write rate at which maintenance is skipped. Such a busy WAL extends itself with its batches,
/// and soon has old segments to reuse.
const BUSY_BYTES_PER_TICK: u64 = 64 << 10;
/// WAL syncs queue behind the store's writes to the same disk. So a checkpoint that is not urgent
/// syncs in small chunks, and after each one pauses for this multiple of the time that the chunk
/// took.
const PAUSE_PER_WORK: u32 = 3;
/// Time after which a paced checkpoint continues at full speed.
const PACING_MAX: Duration = Duration::from_secs(5);
/// How often the store worker checks for pinned snapshots that are no longer being fetched.
const STORE_UPKEEP: Duration = Duration::from_secs(1);
/// How often watchers are checked for progress notifications and for catching up.
const WATCH_UPKEEP: Duration = Duration::from_millis(100);

/// Each group's last log index, recorded by the core task when it exits.
type LogEnds = Arc<Mutex<Vec<(GroupId, LogIndex)>>>;

/// The tasks of a running member.
pub struct Running {
    pub handle: NodeHandle,
    tasks: Vec<TaskHandle>,
    streams: Arc<Streams>,
    log_ends: LogEnds,
    /// Set by `start::open`, which knows the data directory.
    pub(super) marker: Option<Marker>,
    /// Keeps the data directory locked while the tasks run.
    _lock: Box<dyn DiskLock>,
}

impl Running {
    /// Starts a graceful shutdown: transfers leadership, writes a final checkpoint and stops every
    /// task.
    pub fn stop(&self) {
        self.handle.shared.core.send(Action::Stop);
    }

    /// Waits until every task has exited, and returns the reason.
    pub async fn ended(&self) -> ExitReason {
        for task in &self.tasks {
            task.finished().await;
        }
        self.streams.stop();
        self.why()
    }

    /// Takes the reason why the member is stopping. Returns `Asked` if there is none, or it was
    /// already taken.
    pub fn why(&self) -> ExitReason {
        self.handle.shared.take_end().unwrap_or(ExitReason::Asked)
    }

    /// Returns the positions of the replicas that had caught up. Call it only after every task has
    /// exited.
    pub(super) fn final_positions(&self) -> Vec<Position> {
        let position = |&(group, last): &(GroupId, LogIndex)| {
            let applied = self.handle.stats(group)?.applied;
            self.handle.is_group_current(group).then_some(Position { group, applied, last })
        };
        lock(&self.log_ends).iter().filter_map(position).collect()
    }
}

/// Spawns the tasks of a member that `boot` has opened.
pub fn start(shared: Arc<Shared>, member: Engine, streams: Arc<Streams>) -> Running {
    let Engine { core, log, state, store, lock } = member;
    shared.election_ms.store(core.config().election_ms(), Ordering::Relaxed);
    let router = Router {
        shared: shared.clone(),
        streams: streams.clone(),
        store: Arc::default(),
        is_save_urgent: Arc::default(),
    };
    let log_ends = LogEnds::default();
    let core = CoreTask { router: router.clone(), core, log, log_ends: log_ends.clone() };
    let state = ApplyTask { router: router.clone(), lane: state };
    let store = StoreTask { router, lane: store };
    let tasks = &shared.io.tasks;
    let tasks = vec![
        tasks.spawn("core", TaskKind::Dedicated, Box::pin(core.run())),
        tasks.spawn("state", TaskKind::Dedicated, Box::pin(state.run())),
        tasks.spawn("store", TaskKind::Dedicated, Box::pin(store.run())),
        tasks.spawn("reads", TaskKind::Dedicated, Box::pin(lanes::run(shared.clone()))),
        tasks.spawn("watch-upkeep", TaskKind::Shared, Box::pin(watch_upkeep(shared.clone()))),
        tasks.spawn("readiness", TaskKind::Shared, Box::pin(readiness::run(shared.clone()))),
    ];
    Running { handle: NodeHandle::new(shared), tasks, streams, log_ends, marker: None, _lock: lock }
}

fn now_ms(clock: &dyn Clock) -> u64 {
    clock.now().0 / 1_000_000
}

/// Routes each task's effects to the other tasks, the peers and the clients.
#[derive(Clone)]
struct Router {
    shared: Arc<Shared>,
    streams: Arc<Streams>,
    store: Arc<Mailbox<StoreJob>>,
    is_save_urgent: Arc<AtomicBool>,
}

impl Router {
    fn execute_all(&self, effects: Vec<Effect>) {
        let mut answered = WakeBatch::default();
        effects.into_iter().for_each(|effect| self.execute(effect, &mut answered));
        answered.wake();
    }

    /// Executes one effect. Responses are added to `answered`, which the caller delivers as one
    /// batch.
    fn execute(&self, effect: Effect, answered: &mut WakeBatch) {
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
                self.record_chunk_sent(to, &message);
                self.streams.send_bulk(to, message);
            }
            Effect::Answer { token, answer } => shared.waiters.answer(token, answer, answered),
            Effect::Root(root) => {
                self.streams.membership(&root);
                shared.follow(root);
            }
            Effect::Refuse(peer, refusal) => self.streams.refuse(peer, refusal),
            Effect::Publish(batch) => self.execute_all(publish(batch)),
            Effect::View { group, applied, view } => shared.show(group, applied, view),
            Effect::Pressure(pressure) => *lock(&shared.pressure) = pressure,
            Effect::Tokens { group, applied: _, changes } => {
                if !changes.is_empty()
                    && let Some(slot) = shared.slot(group)
                {
                    let now_ms = now_ms(&*shared.io.clock);
                    let mut tokens = lock(&slot.tokens);
                    changes.into_iter().for_each(|change| tokens.changed(change, now_ms));
                }
            }
            Effect::Events { group, events } => {
                if let Some(slot) = shared.slot(group) {
                    lock(&slot.watches).publish(events);
                }
            }
            Effect::Wake(group) => {
                answered.wake();
                if let Some(slot) = shared.slot(group) {
                    let mut woken = lock(&slot.watches).ready();
                    woken.wake();
                }
            }
            Effect::Report(event) => self.report_event(event),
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
struct CoreTask {
    router: Router,
    core: Core,
    log: WalWorker,
    log_ends: LogEnds,
}

impl CoreTask {
    async fn run(mut self) {
        if let Err(error) = self.turns().await {
            tracing::error!(error = %error, "WAL operation failed; stopping the member");
            self.router.shared.end(ExitReason::Storage(error));
        }
        self.router.shared.state.send(StateJob::Stop);
        let end = |group| Some((group, self.core.logged(group)?.1));
        *lock(&self.log_ends) = self.core.group_ids().filter_map(end).collect();
    }

    async fn turns(&mut self) -> Result<(), StorageError> {
        let shared = self.router.shared.clone();
        let clock = &shared.io.clock;
        let tick = Duration::from_millis(self.core.config().tick_ms);
        let mut next_tick = clock.now();
        let mut inbox = Vec::new();
        let mut appended = 0;
        // Set after an iteration with effects, because WAL results may have given the core more to
        // do.
        let mut is_busy = false;
        while !shared.is_stopping() {
            if !is_busy && shared.core.is_empty() {
                biased_select! {
                    () = shared.core.filled() => {},
                    () = clock.sleep_until(next_tick) => {},
                }
            }
            let now = clock.now();
            // Handle the clock before the queue in every iteration, so that heartbeats go out even
            // under load. Leases and requests are timed from this value too.
            self.core.at(now.0 / 1_000_000);
            let is_tick = now >= next_tick;
            if is_tick {
                let late = now - next_tick;
                if late > tick && self.core.leads_others(GroupId::ROOT) {
                    shared.metrics.late_heartbeats.fetch_add(1, Ordering::Relaxed);
                    shared.telling.heartbeat_late(tick, tick + late);
                }
                self.core.handle(Action::Tick { now_ms: now.0 / 1_000_000 });
                // Ticks that were missed while the disk was slow are skipped.
                next_tick = now + tick;
            }
            shared.core.take(&mut inbox);
            for action in inbox.drain(..) {
                self.core.handle(action);
            }
            is_busy = false;
            let mut answered = WakeBatch::default();
            for effect in self.core.end_iteration() {
                match effect {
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
            answered.wake();
            self.run_wal_jobs()?;
            shared.turns.fetch_add(1, Ordering::Relaxed);
            if is_tick {
                shared
                    .metrics
                    .awake_groups
                    .store(self.core.awake_groups() as u64, Ordering::Relaxed);
                let before = std::mem::replace(&mut appended, self.log.wal.appended_bytes());
                self.maintain_wal(appended - before)?;
            }
        }
        Ok(())
    }

    /// Runs the pending WAL jobs and passes their results to the core.
    fn run_wal_jobs(&mut self) -> Result<(), StorageError> {
        let Shared { io, metrics, telling, .. } = &*self.router.shared;
        while let Some(job) = self.log.next() {
            let (is_write, is_sync) =
                (matches!(job, WalJob::Write(_)), matches!(job, WalJob::Sync(_)));
            let (began, before) = (io.clock.now(), self.log.wal.appended_bytes());
            let result = self.log.step()?;
            let took = io.clock.now() - began;
            if is_write {
                metrics.wal_write.observe(took);
                let written = self.log.wal.appended_bytes() - before;
                metrics.wal_bytes.fetch_add(written, Ordering::Relaxed);
            } else if is_sync {
                metrics.wal_fsync.observe(took);
                telling.synced(took);
            }
            if let Some(action) = result {
                self.core.handle(action);
            }
        }
        Ok(())
    }

    /// Runs a few steps of WAL maintenance while the core's queue is empty. `bytes` is the amount
    /// appended since the last call. Does nothing without a leader, because there are no writes
    /// then and maintenance would delay the election.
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
        shared.tell_standings(roles.iter().map(|soft| (soft.group, soft)), |shown, soft| {
            let before = shown.leader.swap(soft.leader.0, Ordering::AcqRel);
            if before != soft.leader.0 {
                shown.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            shown.term.store(soft.term.0, Ordering::Release);
        });
        shared.tell_standings(stepped.iter().map(|it| (*it.0, it)), |shown, (group, stepped)| {
            shown.commit.store(stepped.commit.0, Ordering::Relaxed);
            // This must be stored before the apply task can make a configuration change visible.
            let is_alone = stepped.leads_alone && self.core.reads_alone(*group);
            shown.alone.store(is_alone, Ordering::Release);
        });
    }
}

struct ApplyTask {
    router: Router,
    lane: ApplyWorker,
}

impl ApplyTask {
    async fn run(mut self) {
        if let Err(error) = self.turns().await {
            tracing::error!(error = %error, "store operation failed; stopping the member");
            self.router.shared.end(ExitReason::Storage(error));
        }
        self.router.store.send(StoreJob::Stop);
    }

    async fn turns(&mut self) -> Result<(), StorageError> {
        let shared = self.router.shared.clone();
        let clock = &shared.io.clock;
        let mut inbox = Vec::new();
        while !self.lane.is_over() {
            let now = now_ms(&**clock);
            self.lane.applier.evict(now, |group| shared.evict(group));
            let is_busy = self.lane.next(now).is_some() || self.lane.applier.is_eviction_due(now);
            if shared.state.is_empty() && !is_busy {
                let idle_at = crate::io::Mono(self.lane.wake_at_ms() * 1_000_000);
                biased_select! {
                    () = shared.state.filled() => {},
                    // A stopping member needs no timer: it only waits for its final checkpoint.
                    () = clock.sleep_until(idle_at), if !shared.is_stopping() => {},
                }
            }
            shared.state.take(&mut inbox);
            inbox.drain(..).for_each(|job| self.lane.add(job));
            let began = clock.now();
            let now_ms = began.0 / 1_000_000;
            if let Some(StateStep::Job(StateJob::Apply(job))) = self.lane.next(now_ms) {
                if let Some(observer) = &shared.observer {
                    observer.applying(job.group, &job.entries);
                }
                if let Some(slot) = shared.slot(job.group) {
                    let (group, wanted) = (job.group, lock(&slot.watches).wants_prev_kv());
                    self.lane.applier.want_prev_kv(group, wanted);
                }
            }
            let effects = self.lane.step(now_ms)?;
            if let Some(Effect::Publish(batch)) = effects.last() {
                shared.metrics.applied(batch, clock.now() - began);
            }
            shared.metrics.set_file_behind_since(self.lane.behind_since_ms());
            self.router.is_save_urgent.store(self.lane.is_save_urgent(), Ordering::Relaxed);
            self.router.execute_all(effects);
            if let Some(job) = self.lane.newest()
                && shared.telling.applied(job, clock.now() - began)
            {
                shared.metrics.slow_applies.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

struct StoreTask {
    router: Router,
    lane: StoreWorker,
}

impl StoreTask {
    async fn run(mut self) {
        if let Err(error) = self.turns().await {
            tracing::error!(error = %error, "store operation failed; stopping the member");
            self.router.shared.end(ExitReason::Storage(error));
            // Otherwise the apply task would wait forever for the failed checkpoint.
            self.router.shared.state.send(StateJob::Abandon);
        }
    }

    async fn turns(&mut self) -> Result<(), StorageError> {
        let clock = self.router.shared.io.clock.clone();
        let mut inbox = Vec::new();
        // When the running checkpoint began, and the time spent on its current chunk.
        let (mut began, mut chunk_time) = (None, Duration::ZERO);
        while !self.lane.is_over() {
            if self.router.store.is_empty() && self.lane.next().is_none() {
                biased_select! {
                    () = self.router.store.filled() => {},
                    () = clock.sleep_until(clock.now() + STORE_UPKEEP) => {},
                }
            }
            self.lane.server.tick(now_ms(&*clock));
            self.router.store.take(&mut inbox);
            inbox.drain(..).for_each(|job| self.lane.add(job));
            if let Some(StoreStep::Job(StoreJob::Install(step))) = self.lane.next() {
                self.router.record_install_step(step);
            }
            if !matches!(self.lane.next(), Some(StoreStep::Checkpoint)) {
                self.router.execute_all(self.lane.step()?);
                continue;
            }
            let now = clock.now();
            let is_late = now - *began.get_or_insert(now) >= PACING_MAX;
            let is_paced = !is_late && !self.router.is_save_urgent.load(Ordering::Relaxed);
            let ends_chunk = self.lane.set_gentle(is_paced);
            self.router.execute_all(self.lane.step()?);
            chunk_time += clock.now() - now;
            began = began.filter(|_| self.lane.is_saving());
            if ends_chunk || began.is_none() {
                let took = std::mem::take(&mut chunk_time);
                self.router.shared.metrics.backend_commit.observe(took);
                if ends_chunk && is_paced && self.lane.waiting() == 0 {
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

/// Periodically sends progress notifications, lets lagging watchers catch up, and releases
/// responses that clients have stopped reading. Sleeps while there are no watch streams and no
/// pinned responses.
async fn watch_upkeep(shared: Arc<Shared>) {
    let clock = shared.io.clock.clone();
    while !shared.is_stopping() {
        lock(&shared.watched).retain(|_, slot| lock(&slot.watches).has_streams());
        let is_idle = !shared.lanes.has_lent() && lock(&shared.watched).is_empty();
        biased_select! {
            () = shared.stopping() => return,
            () = shared.upkeep.notified(), if is_idle => {},
            () = clock.sleep_until(clock.now() + WATCH_UPKEEP), if !is_idle => {},
        }
        shared.lanes.let_go(clock.now());
        let watched: Vec<_> = lock(&shared.watched).values().cloned().collect();
        for slot in watched {
            watching::catch_up(&shared, slot);
        }
    }
}
