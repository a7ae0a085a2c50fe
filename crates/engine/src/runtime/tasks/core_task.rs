//! The threads that drive the core and the WAL worker.
//!
//! The core never waits for a disk, yet a lone write wakes no second thread. That is because the threads
//! are alike, and pass the core on instead of the work:
//!
//! ```text
//!   thread 1   ─ step ─ write and sync ──────────── step ─ apply ─ step ─
//!   thread 2   ·············· step ··· step ······························
//!                             ▲ a read ▲ a tick
//! ```
//!
//! The thread that has claimed the core's mailbox steps the core (`driver`). It gives up its claim before
//! it runs the WAL's jobs (`wal_jobs`), or applies a command, which may need a cold page. Only an input
//! that arrives meanwhile wakes another thread.

mod driver;
mod wal_jobs;

use super::apply_threads::InlineApply;
use super::{LogEnds, Router};
use crate::core::Core;
use crate::io::{Mono, TaskHandle, TaskKind, biased_select};
use crate::runtime::Frontend;
use crate::runtime::shared::{ExitReason, lock};
use crate::types::StorageError;
use crate::workers::apply::ApplyWorkerJob;
use crate::workers::wal::WalWorker;
use driver::Driver;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::AcqRel, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wal_jobs::WalJobs;

/// One may wait for the WAL and one for a cold page, and that leaves one for the core.
const THREADS: usize = 3;

/// What the threads share.
struct CoreThreads<F: Frontend> {
    router: Router<F>,
    /// Only the thread that has claimed the mailbox locks this.
    driver: Mutex<Driver<F>>,
    wal: WalJobs,
    apply: InlineApply<F>,
    tick: Duration,
    /// When the next tick is due, as a `Mono`.
    next_tick: AtomicU64,
    /// The longest time since the last tick by which a sleeping thread has missed its timer.
    overslept_ms: AtomicU64,
    running: AtomicUsize,
    log_ends: LogEnds,
}

/// Starts the threads.
pub(super) fn spawn<F: Frontend>(
    router: &Router<F>,
    core: Core<F::Machine>,
    worker: WalWorker,
    apply: InlineApply<F>,
    log_ends: LogEnds,
) -> Vec<TaskHandle> {
    let io = &router.shared.io;
    let threads = Arc::new(CoreThreads {
        router: router.clone(),
        tick: Duration::from_millis(core.config().tick_ms),
        driver: Mutex::new(Driver::new(core)),
        wal: WalJobs::new(worker),
        apply,
        next_tick: AtomicU64::new(io.clock.now().0),
        overslept_ms: AtomicU64::new(0),
        running: AtomicUsize::new(THREADS),
        log_ends,
    });

    let start = |_| io.tasks.spawn("core", TaskKind::Dedicated, Box::pin(threads.clone().run()));
    (0..THREADS).map(start).collect()
}

impl<F: Frontend> CoreThreads<F> {
    async fn run(self: Arc<Self>) {
        let shared = &self.router.shared;
        if let Err(error) = self.run_loop().await {
            tracing::error!(error = %error, "WAL operation failed; stopping the member");
            shared.end(ExitReason::Storage(error));
        }

        if self.running.fetch_sub(1, AcqRel) == 1 {
            shared.state.send(ApplyWorkerJob::Stop);
            let log_ends = lock(&self.driver).log_ends();
            *lock(&self.log_ends) = log_ends;
        }
    }

    async fn run_loop(&self) -> Result<(), StorageError> {
        let shared = &self.router.shared;
        let mut has_claim = shared.core.claim();

        while !shared.is_stopping() {
            if has_claim {
                has_claim = self.take_turn().await?;
            } else {
                self.wait_for_input().await;
                has_claim = shared.core.claim();
            }
        }
        Ok(())
    }

    /// Runs one iteration of the core, and the work that results. Returns whether this thread has the claim
    /// for another.
    async fn take_turn(&self) -> Result<bool, StorageError> {
        let mailbox = &self.router.shared.core;
        let mut has_claim = true;

        let applies = lock(&self.driver).iterate(self);
        if let Some(job) = self.apply.take_or_queue(applies) {
            mailbox.release();
            has_claim = false;
            job.run(|| has_claim = mailbox.claim());
        }

        if let Some(wal) = self.wal.borrow() {
            if has_claim {
                mailbox.release();
            }
            return self.wal.run(wal, &self.router).await;
        }

        if has_claim && mailbox.is_empty() {
            mailbox.release();
            return Ok(false);
        }
        Ok(has_claim)
    }

    /// Waits until the core has an input or a tick, or the member stops.
    async fn wait_for_input(&self) {
        let shared = &self.router.shared;
        let clock = &shared.io.clock;

        loop {
            let wake_at = self.next_wake_up(clock.now());
            let has_input = biased_select! {
                () = shared.core.filled() => true,
                () = shared.stopping() => true,
                () = clock.sleep_until(wake_at) => false,
            };

            // Unlike a late tick, this shows a lack of CPU time whatever the core's load is.
            let now = clock.now();
            if now > wake_at {
                self.overslept_ms.fetch_max((now - wake_at).as_millis() as u64, Relaxed);
            }

            if has_input || now.0 >= self.next_tick.load(Relaxed) {
                return;
            }
        }
    }

    fn next_wake_up(&self, now: Mono) -> Mono {
        // If the tick is already due, the thread that has the claim will probably run it.
        let next_tick = Mono(self.next_tick.load(Relaxed));
        if now >= next_tick {
            return now + self.tick / 10;
        }

        // A CPU quota can stop the process at the very rate of the ticks, which are then all on time.
        // So one more wake-up falls between two of them, each time in another place.
        let tick_ns = self.tick.as_nanos() as u64;
        let fifths = 1 + next_tick.0 / tick_ns % 4;
        let sample = Mono(next_tick.0.saturating_sub(tick_ns * fifths / 5));
        if now < sample { sample } else { next_tick }
    }
}
