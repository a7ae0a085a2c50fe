//! The loops around a member's synchronous core: three tasks with threads of their own, and the
//! peers' streams.
//!
//! ```text
//!  clients ─► core mailbox ─► core task: handle, end_turn ─► frames to peers
//!                                │ WAL batch: write, fdatasync, here
//!                                ▼ apply jobs
//!                             state task: apply, publish the view, feed watchers, answer
//!                                │ frozen trees            ▲ what is durable
//!                                ▼                         │
//!                             store task: checkpoint steps, snapshot chunks in and out
//! ```
//!
//! The core task waits for its own fdatasync on purpose: the next batch forms in the mailbox
//! meanwhile, so that batching comes from the disk's own latency, a batch costs no wake-up of
//! another thread, and a member whose disk stalls stops sending heartbeats and loses leadership
//! instead of holding it with nothing to show. Messages for followers leave before the write.
//!
//! An error of the disk ends the member: nothing is retried, nobody gets an answer that may not
//! hold. What is decided here is only *when* something runs, never *what* it does: that is in
//! `core` and `lanes`, which the simulator drives without this file.

mod tell;

use super::action::{Action, StopReason};
use super::bell::Woken;
use super::clean_shutdown::{Marker, Position};
use super::core::Core;
use super::effect::{Effect, publish};
use super::engine::Engine;
use super::handle::NodeHandle;
use super::lanes::log::{LogJob, Tidied};
use super::lanes::state::{StateJob, StateStep};
use super::lanes::store::{StoreJob, StoreStep};
use super::lanes::{self, LogLane, StateLane, StoreLane};
use super::mailbox::Mailbox;
use super::shared::{Ended, Shared, lock};
use super::streams::Streams;
use super::{readiness, watching};
use crate::io::{Clock, DiskLock, TaskHandle, TaskKind, biased_select};
use crate::multiraft::turn::{SoftState, Stepped};
use crate::types::{GroupId, LogIndex, StorageError};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Steps of the log's upkeep between two heartbeats; each is about a megabyte and a sync.
const TIDY_STEPS_PER_TICK: usize = 4;
/// A log that is so busy looks after itself with its batches, and soon has old segments to use again.
const BUSY_BYTES_PER_TICK: u64 = 64 << 10;
/// The log's syncs wait for whatever the store has given the same disk. So a checkpoint that nobody waits for syncs
/// short pieces, and after each leaves the disk alone for so many times as long as it took.
const REST_BY_WORK: u32 = 3;
/// After so long it goes on at full speed.
const GENTLE_MAX: Duration = Duration::from_secs(5);
/// How often the lane of the store looks for states that nobody fetches any more.
const STORE_UPKEEP: Duration = Duration::from_secs(1);
/// How often watchers are looked at that need no event: progress, catching up.
const WATCH_UPKEEP: Duration = Duration::from_millis(100);

/// Each group's last log index, as the core's task leaves it when it ends.
type LogEnds = Arc<Mutex<Vec<(GroupId, LogIndex)>>>;

/// The tasks of a running member.
pub struct Running {
    pub handle: NodeHandle,
    tasks: Vec<TaskHandle>,
    streams: Arc<Streams>,
    log_ends: LogEnds,
    /// Set by `start::open`, which knows the data directory.
    pub(super) marker: Option<Marker>,
    /// The data directory is this process's until every task has ended.
    _lock: Box<dyn DiskLock>,
}

impl Running {
    /// Hands leadership over, writes a last checkpoint and ends every task.
    pub fn stop(&self) {
        self.handle.shared.core.send(Action::Stop);
    }

    /// Waits until every task has ended; why they did.
    pub async fn ended(&self) -> Ended {
        for task in &self.tasks {
            task.finished().await;
        }
        self.streams.stop();
        self.why()
    }

    /// Why the member ends or has ended; `Asked` if nothing else is known. Told once.
    pub fn why(&self) -> Ended {
        self.handle.shared.take_end().unwrap_or(Ended::Asked)
    }

    /// Where the replicas that had caught up stand, once every task has ended.
    pub(super) fn final_positions(&self) -> Vec<Position> {
        let position = |&(group, last): &(GroupId, LogIndex)| {
            let applied = self.handle.figures(group)?.applied;
            self.handle.is_group_current(group).then_some(Position { group, applied, last })
        };
        lock(&self.log_ends).iter().filter_map(position).collect()
    }
}

/// Starts the tasks around a member that `boot` has opened.
pub fn start(shared: Arc<Shared>, member: Engine, streams: Arc<Streams>) -> Running {
    let Engine { core, log, state, store, lock } = member;
    shared.election_ms.store(core.config().election_ms(), Ordering::Relaxed);
    let ways = Ways {
        shared: shared.clone(),
        streams: streams.clone(),
        store: Arc::default(),
        is_save_urgent: Arc::default(),
    };
    let log_ends = LogEnds::default();
    let core = CoreTask { ways: ways.clone(), core, log, log_ends: log_ends.clone() };
    let state = StateTask { ways: ways.clone(), lane: state };
    let store = StoreTask { ways, lane: store };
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

/// The ways from each of the tasks to the others and to the outside.
#[derive(Clone)]
struct Ways {
    shared: Arc<Shared>,
    streams: Arc<Streams>,
    store: Arc<Mailbox<StoreJob>>,
    is_save_urgent: Arc<AtomicBool>,
}

impl Ways {
    fn act_on_all(&self, effects: Vec<Effect>) {
        let mut answered = Woken::default();
        effects.into_iter().for_each(|effect| self.act(effect, &mut answered));
        answered.wake();
    }

    /// Whoever is `answered` is woken by the caller, together with the others.
    fn act(&self, effect: Effect, answered: &mut Woken) {
        let shared = &self.shared;
        match effect {
            Effect::Core(action) => shared.core.send(action),
            Effect::State(job) => shared.state.send(job),
            Effect::Store(job) => self.store.send(job),
            Effect::Log(_) | Effect::Roles { .. } => {
                unreachable!("the core's task has these itself")
            }
            Effect::Send { to, message } => self.streams.send(to, message),
            Effect::SendPiece { to, message } => {
                self.piece_sent(to, &message);
                self.streams.send_bulk(to, message);
            }
            Effect::Answer { token, answer } => shared.waiters.answer(token, answer, answered),
            Effect::Root(root) => {
                self.streams.membership(&root);
                shared.follow(root);
            }
            Effect::Refuse(peer, refusal) => self.streams.refuse(peer, refusal),
            Effect::Publish(batch) => self.act_on_all(publish(batch)),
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
            Effect::Tell(told) => self.tell(told),
            Effect::Stop(reason) => shared.end(match reason {
                StopReason::Asked => Ended::Asked,
                StopReason::Removed => Ended::Removed,
                StopReason::IncarnationRefused => Ended::IncarnationRefused,
                StopReason::OlderCopy { acked, last } => Ended::OlderCopy { acked, last },
            }),
        }
    }
}

/// The core, and the log that it waits for.
struct CoreTask {
    ways: Ways,
    core: Core,
    log: LogLane,
    log_ends: LogEnds,
}

impl CoreTask {
    async fn run(mut self) {
        if let Err(error) = self.turns().await {
            tracing::error!(error = %error, "WAL operation failed; stopping the member");
            self.ways.shared.end(Ended::Storage(error));
        }
        self.ways.shared.state.send(StateJob::Stop);
        let end = |group| Some((group, self.core.logged(group)?.1));
        *lock(&self.log_ends) = self.core.group_ids().filter_map(end).collect();
    }

    async fn turns(&mut self) -> Result<(), StorageError> {
        let shared = self.ways.shared.clone();
        let clock = &shared.io.clock;
        let tick = Duration::from_millis(self.core.config().tick_ms);
        let mut next_tick = clock.now();
        let mut inbox = Vec::new();
        let mut appended = 0;
        // The log has told the core something that it has yet to act on.
        let mut is_busy = false;
        while !shared.is_stopping() {
            if !is_busy && shared.core.is_empty() {
                biased_select! {
                    () = shared.core.filled() => {},
                    () = clock.sleep_until(next_tick) => {},
                }
            }
            let now = clock.now();
            // Time first, and with every turn, however much there is to do: heartbeats are due. Leases
            // and requests are timed from here as well.
            self.core.at(now.0 / 1_000_000);
            let is_tick = now >= next_tick;
            if is_tick {
                let late = now - next_tick;
                if late > tick && self.core.leads_others(GroupId::ROOT) {
                    shared.metrics.late_heartbeats.fetch_add(1, Ordering::Relaxed);
                    shared.telling.heartbeat_late(tick, tick + late);
                }
                self.core.handle(Action::Tick { now_ms: now.0 / 1_000_000 });
                // Ticks missed while the disk was slow are not made up for.
                next_tick = now + tick;
            }
            shared.core.take(&mut inbox);
            for action in inbox.drain(..) {
                self.core.handle(action);
            }
            is_busy = false;
            let mut answered = Woken::default();
            for effect in self.core.end_turn() {
                match effect {
                    Effect::Log(job) => self.log.add(job),
                    Effect::Roles { roles, stepped } => self.show_roles(&roles, &stepped),
                    effect => {
                        if let Effect::Stop(_) = &effect {
                            answered.wake();
                            self.write_log()?;
                        }
                        self.ways.act(effect, &mut answered);
                    }
                }
                is_busy = true;
            }
            answered.wake();
            self.write_log()?;
            shared.turns.fetch_add(1, Ordering::Relaxed);
            if is_tick {
                shared
                    .metrics
                    .awake_groups
                    .store(self.core.awake_groups() as u64, Ordering::Relaxed);
                let before = std::mem::replace(&mut appended, self.log.wal.appended_bytes());
                self.tidy_log(appended - before)?;
            }
        }
        Ok(())
    }

    /// Does what waits for the log, and tells the core.
    fn write_log(&mut self) -> Result<(), StorageError> {
        let Shared { io, metrics, telling, .. } = &*self.ways.shared;
        while let Some(job) = self.log.next() {
            let (is_write, is_sync) =
                (matches!(job, LogJob::Write(_)), matches!(job, LogJob::Sync(_)));
            let (began, before) = (io.clock.now(), self.log.wal.appended_bytes());
            let told = self.log.step()?;
            let took = io.clock.now() - began;
            if is_write {
                metrics.wal_write.observe(took);
                let written = self.log.wal.appended_bytes() - before;
                metrics.wal_bytes.fetch_add(written, Ordering::Relaxed);
            } else if is_sync {
                metrics.wal_fsync.observe(took);
                telling.synced(took);
            }
            if let Some(action) = told {
                self.core.handle(action);
            }
        }
        Ok(())
    }

    /// The log's upkeep, a few steps of it while nothing else waits. Without a leader nobody writes, and
    /// an election should not wait for it. `bytes` were appended since the last time.
    fn tidy_log(&mut self, bytes: u64) -> Result<(), StorageError> {
        if self.core.soft(GroupId::ROOT).is_some_and(|soft| soft.leader.is_none()) {
            return Ok(());
        }
        let steps = match bytes {
            0 => TIDY_STEPS_PER_TICK,
            1..BUSY_BYTES_PER_TICK => 1,
            _ => 0,
        };
        for _ in 0..steps {
            if !self.log.needs_upkeep() || !self.ways.shared.core.is_empty() {
                break;
            }
            if let Tidied::NoRoom(error) = self.log.tidy()? {
                tracing::warn!(%error, "not enough disk space to preallocate the next WAL segment");
            }
        }
        Ok(())
    }

    /// Makes roles, terms and indexes visible to clients' tasks.
    fn show_roles(&self, roles: &[SoftState], stepped: &BTreeMap<GroupId, Stepped>) {
        let shared = &self.ways.shared;
        shared.tell_standings(roles.iter().map(|soft| (soft.group, soft)), |shown, soft| {
            let before = shown.leader.swap(soft.leader.0, Ordering::AcqRel);
            if before != soft.leader.0 {
                shown.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            shown.term.store(soft.term.0, Ordering::Release);
        });
        shared.tell_standings(stepped.iter().map(|it| (*it.0, it)), |shown, (group, stepped)| {
            shown.commit.store(stepped.commit.0, Ordering::Relaxed);
            // Written before the state's task can make a change of configuration visible.
            let is_alone = stepped.leads_alone && self.core.reads_alone(*group);
            shown.alone.store(is_alone, Ordering::Release);
        });
    }
}

struct StateTask {
    ways: Ways,
    lane: StateLane,
}

impl StateTask {
    async fn run(mut self) {
        if let Err(error) = self.turns().await {
            tracing::error!(error = %error, "store operation failed; stopping the member");
            self.ways.shared.end(Ended::Storage(error));
        }
        self.ways.store.send(StoreJob::Stop);
    }

    async fn turns(&mut self) -> Result<(), StorageError> {
        let shared = self.ways.shared.clone();
        let clock = &shared.io.clock;
        let mut inbox = Vec::new();
        while !self.lane.is_over() {
            let now = now_ms(&**clock);
            self.lane.applier.fold(now, |group| shared.fold(group));
            let is_busy = self.lane.next(now).is_some() || self.lane.applier.is_fold_due(now);
            if shared.state.is_empty() && !is_busy {
                let idle_at = crate::io::Mono(self.lane.wake_at_ms() * 1_000_000);
                biased_select! {
                    () = shared.state.filled() => {},
                    // Who is stopping only waits for its last checkpoint.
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
            self.ways.is_save_urgent.store(self.lane.is_save_urgent(), Ordering::Relaxed);
            self.ways.act_on_all(effects);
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
    ways: Ways,
    lane: StoreLane,
}

impl StoreTask {
    async fn run(mut self) {
        if let Err(error) = self.turns().await {
            tracing::error!(error = %error, "store operation failed; stopping the member");
            self.ways.shared.end(Ended::Storage(error));
            // Otherwise the state's task would wait for the end of a checkpoint that has none.
            self.ways.shared.state.send(StateJob::Abandon);
        }
    }

    async fn turns(&mut self) -> Result<(), StorageError> {
        let clock = self.ways.shared.io.clock.clone();
        let mut inbox = Vec::new();
        // Of the checkpoint: when it began, and what its present piece has taken.
        let (mut began, mut piece) = (None, Duration::ZERO);
        while !self.lane.is_over() {
            if self.ways.store.is_empty() && self.lane.next().is_none() {
                biased_select! {
                    () = self.ways.store.filled() => {},
                    () = clock.sleep_until(clock.now() + STORE_UPKEEP) => {},
                }
            }
            self.lane.server.tick(now_ms(&*clock));
            self.ways.store.take(&mut inbox);
            inbox.drain(..).for_each(|job| self.lane.add(job));
            if let Some(StoreStep::Job(StoreJob::Install(step))) = self.lane.next() {
                self.ways.installs(step);
            }
            if !matches!(self.lane.next(), Some(StoreStep::Checkpoint)) {
                self.ways.act_on_all(self.lane.step()?);
                continue;
            }
            let now = clock.now();
            let is_late = now - *began.get_or_insert(now) >= GENTLE_MAX;
            let is_gentle = !is_late && !self.ways.is_save_urgent.load(Ordering::Relaxed);
            let ends_piece = self.lane.set_gentle(is_gentle);
            self.ways.act_on_all(self.lane.step()?);
            piece += clock.now() - now;
            began = began.filter(|_| self.lane.is_saving());
            if ends_piece || began.is_none() {
                let took = std::mem::take(&mut piece);
                self.ways.shared.metrics.backend_commit.observe(took);
                if ends_piece && is_gentle && self.lane.waiting() == 0 {
                    biased_select! {
                        () = self.ways.store.filled() => {},
                        () = clock.sleep_until(clock.now() + (took * REST_BY_WORK).min(STORE_UPKEEP)) => {},
                    }
                }
            }
        }
        Ok(())
    }
}

/// Looks after watchers that no event wakes, those that catch up and those that asked to be told of
/// progress, and after answers that nobody takes. While there are neither, it sleeps.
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
