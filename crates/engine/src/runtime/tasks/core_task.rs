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
//! that arrives meanwhile wakes another thread. An idle thread also reads the peers' messages
//! (`io::readers`), so that each wakes only the thread that handles it.

mod commit_notices;
mod driver;
mod wal_jobs;

use super::apply_threads::InlineApply;
use super::{CoreClaim, LogEnds, Router};
use crate::core::Core;
use crate::io::readers::{Reader, Readers};
use crate::io::{Mono, TaskHandle, TaskKind, biased_select, until};
use crate::runtime::Frontend;
use crate::runtime::shared::{ExitReason, lock};
use crate::types::StorageError;
use crate::workers::apply::ApplyWorkerJob;
use crate::workers::wal::WalWorker;
use commit_notices::CommitNotices;
use driver::Driver;
use quorate_raft::buggify;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::AcqRel, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wal_jobs::WalJobs;

/// One may wait for the WAL and one for a cold page, and that leaves one for the core.
const THREADS: usize = 3;
const NEVER: Mono = Mono(u64::MAX);

/// What the threads share.
struct CoreThreads<F: Frontend> {
    router: Router<F>,
    /// Only the thread that has claimed the mailbox locks this.
    driver: Mutex<Driver<F>>,
    notices: Mutex<CommitNotices>,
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
        notices: Mutex::default(),
        wal: WalJobs::new(worker),
        apply,
        next_tick: AtomicU64::new(io.clock.now().0),
        overslept_ms: AtomicU64::new(0),
        running: AtomicUsize::new(THREADS),
        log_ends,
    });

    let mut readers = share_reading(router);
    let start = |_| {
        let task = threads.clone().run(readers.pop());
        io.tasks.spawn("core", TaskKind::Dedicated, Box::pin(task))
    };
    (0..THREADS).map(start).collect()
}

/// Returns a `Reader` for each thread, or none if the shared runtime must read the peers' messages.
fn share_reading<F: Frontend>(router: &Router<F>) -> Vec<Reader> {
    let Some(peers) = router.streams.peers() else { return Vec::new() };
    let group = if router.shared.io.tasks.can_lend_sockets() {
        Readers::new(THREADS)
    } else {
        buggify::limit("lent-sockets", false, true).then(|| Readers::simulated(THREADS))
    };

    let Some((readers, each)) = group else { return Vec::new() };
    peers.set_readers(readers);
    each
}

impl<F: Frontend> CoreThreads<F> {
    async fn run(self: Arc<Self>, reader: Option<Reader>) {
        let shared = &self.router.shared;
        if let Err(error) = self.run_loop(reader).await {
            tracing::error!(error = %error, "WAL operation failed; stopping the member");
            shared.end(ExitReason::Storage(error));
        }

        if self.running.fetch_sub(1, AcqRel) == 1 {
            shared.state.send(ApplyWorkerJob::Stop);
            let log_ends = lock(&self.driver).log_ends();
            *lock(&self.log_ends) = log_ends;
        }
    }

    async fn run_loop(&self, mut reader: Option<Reader>) -> Result<(), StorageError> {
        let shared = &self.router.shared;
        let mut claim = shared.core.claim();

        while !shared.is_stopping() {
            claim = match claim {
                Some(claim) => self.take_turn(claim).await?,
                None => {
                    self.wait_for_input(&mut reader).await;
                    shared.core.claim()
                }
            };

            // With the claim, the messages wake no other thread.
            if let Some(reader) = &mut reader {
                reader.read(claim.is_some());
            }
        }
        Ok(())
    }

    /// Runs one iteration of the core, and the work that results. Returns the claim for another, if this thread
    /// has that.
    async fn take_turn<'a>(
        &'a self,
        claim: CoreClaim<'a, F>,
    ) -> Result<Option<CoreClaim<'a, F>>, StorageError> {
        let claim = self.iterate(claim);

        if let Some(wal) = self.wal.lend() {
            drop(claim);

            // No other thread knows their deadline.
            self.release_notices(NEVER);
            return self.wal.run(wal, &self.router).await;
        }

        if claim.is_some() && self.router.shared.core.is_empty() {
            return Ok(None);
        }
        Ok(claim)
    }

    /// Steps the core, and applies a lone command. Another thread may take the claim meanwhile.
    fn iterate<'a>(&'a self, claim: CoreClaim<'a, F>) -> Option<CoreClaim<'a, F>> {
        let applies = lock(&self.driver).iterate(self);
        let Some(job) = self.apply.take_or_queue(applies) else { return Some(claim) };
        drop(claim);
        let claim = job.run()?;

        // The job's report would otherwise wake another thread while this one writes the WAL.
        let applies = lock(&self.driver).iterate(self);
        self.apply.queue(applies);
        Some(claim)
    }

    /// Sends the commit notices whose deadline is at most `by`.
    fn release_notices(&self, by: Mono) {
        lock(&self.notices).release(by, |to, frames| self.router.streams.send_all(to, frames));
    }

    /// Waits until the core has an input or a tick, a peer has sent data, or the member stops.
    async fn wait_for_input(&self, reader: &mut Option<Reader>) {
        let shared = &self.router.shared;
        let clock = &shared.io.clock;

        loop {
            let began = clock.now();
            self.release_notices(began);
            let notices_due = lock(&self.notices).deadline().unwrap_or(NEVER);
            let wake_at = self.next_wake_up(began).min(notices_due);

            let input = async {
                biased_select! {
                    () = shared.core.filled() => {},
                    () = shared.stopping() => {},
                }
            };
            let has_input = match reader {
                Some(reader) => reader.wait(input, &**clock, wake_at).await,
                None => until(&**clock, wake_at, input).await.is_some(),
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
