//! The task that drives the core and the WAL worker.
//!
//! With one Raft thread, this task waits for its own fdatasync. The next batch accumulates in the
//! mailbox meanwhile, so the disk's latency provides the batching, and a batch needs no wake-up of
//! another thread. Messages to followers are sent before the write.
//!
//! With more, it lends the steps of a large iteration to the `raft` threads, and a large batch to the
//! `wal` thread. It runs at most one iteration during that write, and never a tick. In both cases, a
//! leader whose disk stalls therefore stops sending heartbeats and is replaced.

use super::helper::Helper;
use super::{LogEnds, Router};
use crate::core::Core;
use crate::core::action::Action;
use crate::core::effect::Effect;
use crate::io::{TaskHandle, TaskKind, biased_select};
use crate::multiraft::host::LentShard;
use crate::multiraft::output::{SoftState, Stepped};
use crate::runtime::shared::{ExitReason, Shared, lock};
use crate::runtime::wake_queue::WakeBatch;
use crate::runtime::{Frontend, Observation};
use crate::types::{GroupId, StorageError};
use crate::workers::apply::ApplyWorkerJob;
use crate::workers::wal::{Maintenance, WalJob, WalWorker};
use quorate_raft::buggify;
use quorate_storage::wal::Record;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum number of WAL maintenance steps per tick. Each writes about a megabyte and syncs.
const WAL_UPKEEP_STEPS_PER_TICK: usize = 4;
/// WAL maintenance, which preallocates segment files, is skipped in any tick in which at least this
/// many bytes were appended. Under such a load, the appends themselves allocate segments, and old
/// segments soon become available for reuse.
const BUSY_BYTES_PER_TICK: u64 = 64 << 10;
/// Fewer Raft steps than this take less time than waking a thread for them.
const LENT_STEPS_MIN: usize = 24;
/// A WAL batch with fewer entries than this shows that the core has time to wait for the disk.
const LENT_ENTRIES_MIN: usize = 16;

/// The WAL worker, and the results of its jobs.
struct Log<F: Frontend> {
    worker: WalWorker,
    results: Vec<Action<F::Machine>>,
    error: Option<StorageError>,
}

impl<F: Frontend> Log<F> {
    /// Runs the pending jobs, up to the first error.
    fn run_jobs(&mut self, shared: &Shared<F>) {
        let clock = &shared.io.clock;
        while let Some(job) = self.worker.next() {
            let (is_write, is_sync) =
                (matches!(job, WalJob::Write(_)), matches!(job, WalJob::Sync(_)));
            let (began, before) = (clock.now(), self.worker.wal.appended_bytes());
            match self.worker.step() {
                Ok(result) => self.results.extend(result),
                Err(error) => return self.error = Some(error),
            }
            let took = clock.now() - began;
            if is_write {
                let written = self.worker.wal.appended_bytes() - before;
                F::observe(shared, Observation::WalWritten(took, written));
            } else if is_sync {
                F::observe(shared, Observation::WalSynced(took));
            }
        }
    }
}

fn is_large_write(job: &WalJob) -> bool {
    let WalJob::Write(write) = job else { return false };
    let entries = write.batch.records.iter().map(|record| match record {
        Record::Append { entries, .. } => entries.len(),
        _ => 0,
    });
    entries.sum::<usize>() >= buggify::limit("lent-work", LENT_ENTRIES_MIN, 1)
}

struct CoreTask<F: Frontend> {
    router: Router<F>,
    core: Core<F::Machine>,
    inbox: Vec<Action<F::Machine>>,
    /// `None` while it is lent to `wal_thread`.
    log: Option<Box<Log<F>>>,
    /// The jobs that have yet to be given to the WAL worker.
    wal_jobs: Vec<WalJob>,
    wal_thread: Option<Helper<Box<Log<F>>>>,
    raft_threads: Vec<Helper<Vec<LentShard>>>,
}

/// Starts the core task and its helpers.
pub(super) fn spawn<F: Frontend>(
    router: &Router<F>,
    core: Core<F::Machine>,
    worker: WalWorker,
    log_ends: LogEnds,
) -> Vec<TaskHandle> {
    let (tasks, shared) = (&*router.shared.io.tasks, router.shared.clone());
    let threads = tasks.threads().on(tasks.cores()).raft;
    let mut handles = Vec::new();
    let step = |shards: &mut Vec<LentShard>| shards.iter_mut().for_each(LentShard::run);
    let raft_threads =
        (1..threads).map(|_| Helper::spawn(tasks, "raft", &mut handles, step)).collect();
    let write = move |log: &mut Box<Log<F>>| log.run_jobs(&shared);
    let wal_thread = (threads > 1).then(|| Helper::spawn(tasks, "wal", &mut handles, write));
    let task = CoreTask {
        router: router.clone(),
        core,
        inbox: Vec::new(),
        log: Some(Box::new(Log { worker, results: Vec::new(), error: None })),
        wal_jobs: Vec::new(),
        wal_thread,
        raft_threads,
    };
    handles.insert(0, tasks.spawn("core", TaskKind::Dedicated, Box::pin(task.run(log_ends))));
    handles
}

impl<F: Frontend> CoreTask<F> {
    async fn run(mut self, log_ends: LogEnds) {
        if let Err(error) = self.run_loop().await {
            tracing::error!(error = %error, "WAL operation failed; stopping the member");
            self.router.shared.end(ExitReason::Storage(error));
        }
        self.router.shared.state.send(ApplyWorkerJob::Stop);
        let end = |group| Some((group, self.core.logged(group)?.1));
        *lock(&log_ends) = self.core.group_ids().filter_map(end).collect();
    }

    async fn run_loop(&mut self) -> Result<(), StorageError> {
        let shared = self.router.shared.clone();
        let clock = &shared.io.clock;
        let tick = Duration::from_millis(self.core.config().tick_ms);
        let mut next_tick = clock.now();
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
            is_busy = self.iterate().await?;
            if self.lend_log() && !shared.core.is_empty() {
                self.core.at(clock.now().0 / 1_000_000);
                self.iterate().await?;
            }
            self.finish_wal_jobs().await?;
            shared.iterations.fetch_add(1, Ordering::Relaxed);
            if is_tick {
                shared.repairs.tick();
                F::observe(&shared, Observation::Ticked(self.core.awake_groups()));
                let before = std::mem::replace(&mut appended, self.wal().wal.appended_bytes());
                self.maintain_wal(appended - before)?;
            }
        }
        Ok(())
    }

    /// Handles the queued actions, and executes their effects except for the WAL jobs. Returns whether
    /// there were any effects.
    async fn iterate(&mut self) -> Result<bool, StorageError> {
        self.router.shared.core.take(&mut self.inbox);
        self.core.handle_all(&mut self.inbox);
        self.step_shards().await;
        let effects = self.core.end_iteration();
        let has_effects = !effects.is_empty();
        let (mut answered, mut applies) = (WakeBatch::default(), Vec::new());
        for effect in effects {
            // The apply jobs are consecutive, and wake their thread once.
            if !matches!(effect, Effect::State(ApplyWorkerJob::Apply(_))) && !applies.is_empty() {
                self.router.shared.state.send_all(std::mem::take(&mut applies));
            }
            match effect {
                Effect::State(job @ ApplyWorkerJob::Apply(_)) => applies.push(job),
                Effect::Log(job) => self.wal_jobs.push(job),
                Effect::Roles { roles, stepped } => {
                    // The reports that came with the votes must outlast the new leader's entries.
                    if roles.iter().any(|soft| !soft.leader.is_none()) {
                        self.router.streams.save_history()?;
                    }
                    self.publish_roles(&roles, &stepped);
                }
                effect => {
                    if let Effect::Stop(_) = &effect {
                        answered.wake();
                        self.finish_wal_jobs().await?;
                    }
                    self.router.execute(effect, &mut answered);
                }
            }
        }
        self.router.shared.state.send_all(applies);
        answered.wake();
        Ok(has_effects)
    }

    /// Steps the replicas on all Raft threads, if there are enough steps.
    async fn step_shards(&mut self) {
        let steps_min = buggify::limit("lent-work", LENT_STEPS_MIN, 1);
        let mut shares = self.core.lend_shards(self.raft_threads.len() + 1, steps_min).into_iter();
        let Some(mut shards) = shares.next() else { return };
        for (thread, share) in self.raft_threads.iter_mut().zip(shares) {
            if !share.is_empty() {
                thread.lend(share);
            }
        }
        shards.iter_mut().for_each(LentShard::run);
        for thread in &mut self.raft_threads {
            shards.extend(thread.take_back().await.into_iter().flatten());
        }
        shards.into_iter().for_each(|shard| self.core.give_back(shard));
    }

    fn wal(&mut self) -> &mut WalWorker {
        &mut self.log.as_mut().expect("the WAL worker is not lent").worker
    }

    /// Passes the WAL jobs to the `wal` thread if they include a large write, and returns whether it did.
    fn lend_log(&mut self) -> bool {
        let Some(thread) = &mut self.wal_thread else { return false };
        let Some(mut log) = self.log.take_if(|_| self.wal_jobs.iter().any(is_large_write)) else {
            return false;
        };
        self.wal_jobs.drain(..).for_each(|job| log.worker.add(job));
        thread.lend(log);
        true
    }

    /// Waits for the lent WAL jobs, runs the others, and passes all results to the core.
    async fn finish_wal_jobs(&mut self) -> Result<(), StorageError> {
        if let (None, Some(thread)) = (&self.log, &mut self.wal_thread) {
            self.log = thread.take_back().await;
        }
        let log = self.log.as_mut().expect("the WAL worker is back");
        if log.error.is_none() {
            self.wal_jobs.drain(..).for_each(|job| log.worker.add(job));
            log.run_jobs(&self.router.shared);
        }
        log.results.drain(..).for_each(|result| self.core.handle(result));
        log.error.take().map_or(Ok(()), Err)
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
            if !self.wal().needs_upkeep() || !self.router.shared.core.is_empty() {
                break;
            }
            if let Maintenance::NoRoom(error) = self.wal().maintain()? {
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
