//! Queues the WAL's work, and lends the WAL to one of the core's threads at a time.

use crate::effects::action::{Action, StopReason};
use crate::effects::effect::Effect;
use crate::io::tasks::wait_for_disk;
use crate::runtime::history_file::DiskFile;
use crate::runtime::shared::{Shared, lock};
use crate::runtime::tasks::{CoreClaim, Router};
use crate::runtime::{Frontend, Observation};
use crate::types::StorageError;
use crate::types::health::{DELAY_MS_MIN, Resource};
use crate::witness::{Step, show};
use crate::workers::wal::{Maintenance, WalJob, WalWorker};
use std::sync::Mutex;

/// Maximum number of maintenance steps per tick. Each writes about a megabyte and syncs.
const UPKEEP_STEPS_PER_TICK: usize = 4;
/// Maintenance, which preallocates segment files, is skipped in any tick in which at least this
/// many bytes were appended. Under such a load, the appends themselves allocate segments, and old
/// segments soon become available for reuse.
const BUSY_BYTES_PER_TICK: u64 = 64 << 10;

pub(super) struct WalJobs(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// The WAL, unless it is lent.
    wal: Option<Box<Wal>>,
    jobs: Vec<WalJob>,
    must_save_history: bool,
    is_upkeep_allowed: bool,
    stop: Option<StopReason>,
}

/// The WAL worker, and the work that it has taken from the queue.
pub(super) struct Wal {
    worker: WalWorker,
    must_save_history: bool,
    upkeep_steps: usize,
    stop: Option<StopReason>,
    /// The bytes that had been appended when maintenance was last allowed.
    appended_bytes: u64,
}

impl WalJobs {
    pub fn new(worker: WalWorker) -> WalJobs {
        let wal = Wal {
            worker,
            must_save_history: false,
            upkeep_steps: 0,
            stop: None,
            appended_bytes: 0,
        };

        // Recovery may have shortened the last process's run, which must not overlap this one's.
        let queue = Queue { wal: Some(Box::new(wal)), must_save_history: true, ..Queue::default() };
        WalJobs(Mutex::new(queue))
    }

    pub fn add(&self, jobs: Vec<WalJob>) {
        if !jobs.is_empty() {
            lock(&self.0).jobs.extend(jobs);
        }
    }

    /// Saves the member's history before the jobs that are added from now on.
    pub fn save_history_first(&self) {
        lock(&self.0).must_save_history = true;
    }

    /// Allows one tick's share of maintenance.
    pub fn allow_upkeep(&self) {
        lock(&self.0).is_upkeep_allowed = true;
    }

    /// Stops the member after the jobs that have been added, so that their errors come first.
    pub fn stop_afterwards(&self, reason: StopReason) {
        lock(&self.0).stop = Some(reason);
    }

    /// Returns the WAL if it has work, and no other thread is doing that. The caller must `run` it.
    pub fn lend(&self) -> Option<Box<Wal>> {
        let mut queue = lock(&self.0);
        let mut wal = queue.wal.take()?;

        wal.take_work(&mut queue);
        if !wal.has_work() {
            queue.wal = Some(wal);
            return None;
        }
        Some(wal)
    }

    /// Works until nothing is left. Then tries to claim the core, in order to handle the last results without
    /// a wake-up.
    pub async fn run<'a, F: Frontend>(
        &self,
        mut wal: Box<Wal>,
        router: &'a Router<F>,
    ) -> Result<Option<CoreClaim<'a, F>>, StorageError> {
        let mailbox = &router.shared.core;
        loop {
            let results = wal.work(router).await?;

            // The lock keeps another thread's later results behind these.
            let mut queue = lock(&self.0);
            wal.take_work(&mut queue);

            let is_done = !wal.has_work();
            let claim = if is_done { mailbox.claim() } else { None };
            mailbox.send_all(results);
            if is_done {
                queue.wal = Some(wal);
                return Ok(claim);
            }
        }
    }
}

impl Wal {
    fn take_work(&mut self, queue: &mut Queue) {
        self.must_save_history |= std::mem::take(&mut queue.must_save_history);
        queue.jobs.drain(..).for_each(|job| self.worker.add(job));
        self.stop = self.stop.take().or(queue.stop.take());

        if std::mem::take(&mut queue.is_upkeep_allowed) {
            let appended_bytes = self.worker.wal.appended_bytes();
            self.upkeep_steps = match appended_bytes - self.appended_bytes {
                0 => UPKEEP_STEPS_PER_TICK,
                1..BUSY_BYTES_PER_TICK => 1,
                _ => 0,
            };
            self.appended_bytes = appended_bytes;
        }
        if !self.worker.needs_upkeep() {
            self.upkeep_steps = 0;
        }
    }

    fn has_work(&self) -> bool {
        self.must_save_history
            || self.worker.next().is_some()
            || self.stop.is_some()
            || self.upkeep_steps > 0
    }

    /// Runs all jobs, or else one step of maintenance. Returns the results for the core.
    async fn work<F: Frontend>(
        &mut self,
        router: &Router<F>,
    ) -> Result<Vec<Action<F::Machine>>, StorageError> {
        if std::mem::take(&mut self.must_save_history) {
            router.save_history(DiskFile::Wal).await?;
        }

        // The results arrive together, so that a vote and the WAL's new length leave together.
        let mut results = Vec::new();
        if self.worker.next().is_some() {
            while self.worker.next().is_some() {
                self.run_job(&router.shared, &mut results).await?;
            }
        } else if self.upkeep_steps > 0 {
            self.maintain(&router.shared).await?;
        }

        if let Some(reason) = self.stop.take() {
            self.upkeep_steps = 0;
            router.execute_all([Effect::Stop(reason)]);
        }
        Ok(results)
    }

    async fn run_job<F: Frontend>(
        &mut self,
        shared: &Shared<F>,
        results: &mut Vec<Action<F::Machine>>,
    ) -> Result<(), StorageError> {
        let is_write = matches!(self.worker.next(), Some(WalJob::Write(_)));
        let is_sync = matches!(self.worker.next(), Some(WalJob::Sync(_)));
        let began = shared.io.clock.now();
        let bytes_before = self.worker.wal.appended_bytes();

        let tasks = &*shared.io.tasks;
        show::<F::Machine>(tasks, || Step::WalJobBegins(&self.worker));
        let result = self.worker.step()?;
        show(tasks, || Step::WalJobEnded(&self.worker, result.as_ref()));
        results.extend(result);
        wait_for_disk(tasks).await;

        let took = shared.io.clock.now() - began;
        if is_write {
            let written = self.worker.wal.appended_bytes() - bytes_before;
            F::observe(shared, Observation::WalWritten(took, written));
        } else if is_sync {
            F::observe(shared, Observation::WalSynced(took));
        }

        let ms = took.as_millis() as u64;
        if is_sync && ms >= DELAY_MS_MIN {
            results.push(Action::Delayed { by: Resource::Wal, ms });
        }
        Ok(())
    }

    async fn maintain<F: Frontend>(&mut self, shared: &Shared<F>) -> Result<(), StorageError> {
        self.upkeep_steps -= 1;

        let maintenance = self.worker.maintain()?;
        show::<F::Machine>(&*shared.io.tasks, || Step::WalMaintained(&self.worker, &maintenance));
        if let Maintenance::NoRoom(error) = maintenance {
            tracing::warn!(%error, "not enough disk space to preallocate the next WAL segment");
        }
        wait_for_disk(&*shared.io.tasks).await;
        Ok(())
    }
}
