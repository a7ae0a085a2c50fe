//! The task that drives the core and the WAL worker.
//!
//! The task waits for its own fdatasync. The next batch accumulates in the mailbox meanwhile, so the
//! disk's latency provides the batching, and a batch needs no wake-up of another thread. Messages to
//! followers are sent before the write. A leader whose disk stalls stops sending heartbeats, and is
//! replaced.

use super::apply_threads::InlineApply;
use super::{LogEnds, Router};
use crate::core::Core;
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::io::tasks::wait_for_disk;
use crate::io::{TaskHandle, TaskKind, biased_select};
use crate::multiraft::output::{SoftState, Stepped};
use crate::runtime::disk_stalls::DiskUser;
use crate::runtime::shared::{ExitReason, lock};
use crate::runtime::wake_queue::WakeBatch;
use crate::runtime::{Frontend, Observation};
use crate::types::{GroupId, StorageError};
use crate::workers::apply::ApplyWorkerJob;
use crate::workers::wal::{Maintenance, WalJob, WalWorker};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum number of WAL maintenance steps per tick. Each writes about a megabyte and syncs.
const WAL_UPKEEP_STEPS_PER_TICK: usize = 4;
/// WAL maintenance, which preallocates segment files, is skipped in any tick in which at least this
/// many bytes were appended. Under such a load, the appends themselves allocate segments, and old
/// segments soon become available for reuse.
const BUSY_BYTES_PER_TICK: u64 = 64 << 10;

struct CoreTask<F: Frontend> {
    router: Router<F>,
    core: Core<F::Machine>,
    inbox: Vec<Action<F::Machine>>,
    log: WalWorker,
    apply: InlineApply<F>,
}

/// Starts the core task.
pub(super) fn spawn<F: Frontend>(
    router: &Router<F>,
    core: Core<F::Machine>,
    worker: WalWorker,
    apply: InlineApply<F>,
    log_ends: LogEnds,
) -> Vec<TaskHandle> {
    let task = CoreTask { router: router.clone(), core, inbox: Vec::new(), log: worker, apply };
    vec![router.shared.io.tasks.spawn("core", TaskKind::Dedicated, Box::pin(task.run(log_ends)))]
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
            self.router.idle_threads.wake_if_stalled(&shared, now);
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
            self.run_wal_jobs().await?;
            shared.iterations.fetch_add(1, Ordering::Relaxed);

            if is_tick {
                shared.repairs.tick();
                F::observe(&shared, Observation::Ticked(self.core.awake_groups()));
                let before = std::mem::replace(&mut appended, self.log.wal.appended_bytes());
                self.maintain_wal(appended - before).await?;
            }
        }
        Ok(())
    }

    /// Handles the queued actions, and executes their effects except for the WAL jobs. Returns whether
    /// there were any effects.
    async fn iterate(&mut self) -> Result<bool, StorageError> {
        self.router.shared.core.take(&mut self.inbox);
        for action in self.inbox.drain(..) {
            self.core.handle(action);
        }

        let effects = self.core.end_iteration();
        let has_effects = !effects.is_empty();
        let mut answered = WakeBatch::default();
        let mut applies = Vec::new();
        for effect in effects {
            // The apply jobs are consecutive, and wake their thread once.
            if !matches!(effect, Effect::State(ApplyWorkerJob::Apply(_))) && !applies.is_empty() {
                self.apply.run_or_queue(std::mem::take(&mut applies));
            }
            match effect {
                Effect::State(job @ ApplyWorkerJob::Apply(_)) => applies.push(job),
                Effect::Log(job) => self.log.add(job),
                Effect::Roles { roles, stepped } => {
                    // The reports that came with the votes must outlast the new leader's entries.
                    if roles.iter().any(|soft| !soft.leader.is_none()) {
                        self.router.save_history(DiskUser::Core).await?;
                    }
                    self.publish_roles(&roles, &stepped);
                }
                effect => {
                    if let Effect::Stop(_) = &effect {
                        answered.wake();
                        self.run_wal_jobs().await?;
                    }
                    self.router.execute(effect, &mut answered);
                }
            }
        }

        self.apply.run_or_queue(applies);
        answered.wake();
        Ok(has_effects)
    }

    /// Runs the pending WAL jobs, and passes their results to the core.
    async fn run_wal_jobs(&mut self) -> Result<(), StorageError> {
        let shared = &self.router.shared;
        while let Some(job) = self.log.next() {
            let is_write = matches!(job, WalJob::Write(_));
            let is_sync = matches!(job, WalJob::Sync(_));
            let began = shared.io.clock.now();
            let bytes_before = self.log.wal.appended_bytes();

            let operation = shared.disk_stalls.begin(DiskUser::WalWorker);
            let result = self.log.step()?;
            wait_for_disk(&*shared.io.tasks).await;
            drop(operation);

            let took = shared.io.clock.now() - began;
            if is_write {
                let written = self.log.wal.appended_bytes() - bytes_before;
                F::observe(shared, Observation::WalWritten(took, written));
            } else if is_sync {
                F::observe(shared, Observation::WalSynced(took));
            }
            if let Some(result) = result {
                self.core.handle(result);
            }
        }
        Ok(())
    }

    /// Runs a few steps of WAL maintenance while the core's queue is empty. `bytes` is the amount
    /// appended since the last call. Does nothing while the root group has no leader, because there
    /// are no writes then and maintenance would delay the election.
    async fn maintain_wal(&mut self, bytes: u64) -> Result<(), StorageError> {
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

            let _operation = self.router.shared.disk_stalls.begin(DiskUser::WalWorker);
            if let Maintenance::NoRoom(error) = self.log.maintain()? {
                tracing::warn!(%error, "not enough disk space to preallocate the next WAL segment");
            }
            wait_for_disk(&*self.router.shared.io.tasks).await;
        }
        Ok(())
    }

    /// Publishes leaders, terms and commit indexes to the client tasks.
    fn publish_roles(&self, roles: &[SoftState], stepped: &BTreeMap<GroupId, Stepped>) {
        let shared = &self.router.shared;
        shared.update_statuses(roles.iter().map(|soft| (soft.group, soft)), |shown, soft| {
            if soft.leader.is_none() && shown.leader.load(Ordering::Relaxed) != 0 {
                shared.leader_lost_at.store(shared.io.clock.now().0, Ordering::Release);
            }
            let before = shown.leader.swap(soft.leader.0, Ordering::AcqRel);
            // As in etcd, the loss of a leader does not count, or an election would count twice.
            if before != soft.leader.0 && !soft.leader.is_none() {
                shown.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            shown.term.store(soft.term.0, Ordering::Release);
        });
        for soft in roles {
            F::observe(shared, Observation::GroupChanged(Some(soft.group)));
        }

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
