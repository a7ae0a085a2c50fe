//! The threads that drive the apply worker. `workers::apply` says how they share it.
//!
//! Only one idle thread waits for the worker's queue, so a light load stays on one thread and its
//! CPU's cache. Another is woken when the worker has been busy for a while and a second job can run,
//! when a job has enough entries to prepare, or when the core sees that jobs are waiting and no thread
//! has looked at them.

use super::Router;
use crate::core::effect::{Effect, publish};
use crate::io::{Mono, TaskHandle, TaskKind, biased_select};
use crate::runtime::shared::{ExitReason, Shared, lock};
use crate::runtime::{Frontend, Observation};
use crate::types::{GroupId, LogIndex, StorageError};
use crate::workers::apply::{ApplyWorker, ApplyWorkerJob, ApplyWorkerStep};
use crate::workers::store::StoreJob;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// A thread asks for help once it has worked for this long without a pause.
const BUSY: Duration = Duration::from_millis(1);
/// The core wakes a thread if none has looked at the waiting jobs for this long.
const UNATTENDED: Duration = Duration::from_millis(10);

/// What the core needs to wake an idle apply thread.
#[derive(Default)]
pub(super) struct Spares {
    wanted: Notify,
    /// When a thread last looked for a step, and whether it left any jobs.
    looked_at_ns: AtomicU64,
    has_backlog: AtomicBool,
}

impl Spares {
    /// Wakes a thread if the others seem to be stuck in a slow `apply`.
    pub fn review<F: Frontend>(&self, shared: &Shared<F>, now: Mono) {
        let is_unattended = now > Mono(self.looked_at_ns.load(Relaxed)) + UNATTENDED;
        if is_unattended && (self.has_backlog.load(Relaxed) || !shared.state.is_empty()) {
            self.wanted.notify_one();
        }
    }
}

struct Common<F: Frontend> {
    worker: ApplyWorker<F::Machine>,
    inbox: Vec<ApplyWorkerJob>,
    /// The number of threads that have not exited, and of those that are idle.
    threads: usize,
    idle: usize,
    /// Whether an idle thread waits for the worker's queue.
    has_listener: bool,
}

struct ApplyThread<F: Frontend> {
    router: Router<F>,
    common: Arc<Mutex<Common<F>>>,
    /// False if the machine has no core for a second thread, which then only stands in for a stuck one.
    shares_load: bool,
    /// The group whose batch this thread has published, and has yet to release.
    published: Option<GroupId>,
    /// When this thread's last pause ended, unless it has found no step since.
    busy_since: Option<Mono>,
    wait: Option<Wait>,
}

/// What an idle thread waits for, besides a call for help.
#[derive(Clone, Copy)]
struct Wait {
    listens: bool,
    until: Option<Mono>,
}

/// Starts the threads.
pub(super) fn spawn<F: Frontend>(
    router: &Router<F>,
    worker: ApplyWorker<F::Machine>,
) -> Vec<TaskHandle> {
    let tasks = &router.shared.io.tasks;
    let threads = tasks.threads().on(tasks.cores()).apply;
    let shares_load = tasks.cores() >= 4 || tasks.threads().apply > 0;
    let common = Common { worker, inbox: Vec::new(), threads, idle: 0, has_listener: false };
    let common = Arc::new(Mutex::new(common));
    let start = |_| {
        let (router, common) = (router.clone(), common.clone());
        let thread = ApplyThread {
            router,
            common,
            shares_load,
            published: None,
            busy_since: None,
            wait: None,
        };
        tasks.spawn("state", TaskKind::Dedicated, Box::pin(thread.run()))
    };
    (0..threads).map(start).collect()
}

impl<F: Frontend> ApplyThread<F> {
    async fn run(mut self) {
        let (shared, spares) = (self.router.shared.clone(), self.router.spares.clone());
        let (clock, common) = (&shared.io.clock, self.common.clone());
        while self.turn(&shared, &common) {
            if let Some(Wait { listens, until }) = self.wait {
                biased_select! {
                    () = shared.state.filled(), if listens => {},
                    () = spares.wanted.notified() => {},
                    () = clock.sleep_until(until.unwrap_or(Mono(0))), if until.is_some() => {},
                }
            }
        }
        // Each thread that exits wakes the next.
        spares.wanted.notify_one();
        let mut common = lock(&common);
        common.threads -= 1;
        if common.threads == 0 {
            self.router.store.send(StoreJob::Stop);
        }
    }

    /// Runs one step, or sets `wait`. Returns false if the worker is over.
    fn turn(&mut self, shared: &Shared<F>, mutex: &Mutex<Common<F>>) -> bool {
        let (clock, spares) = (&shared.io.clock, &self.router.spares);
        let mut common = lock(mutex);
        let began = clock.now();
        let now_ms = began.0 / 1_000_000;
        let Common { worker, inbox, idle, has_listener, .. } = &mut *common;
        if let Some(wait) = self.wait.take() {
            *idle -= 1;
            *has_listener &= !wait.listens;
        }
        self.published.take().into_iter().for_each(|group| worker.release(group, now_ms));
        shared.state.take(inbox);
        inbox.drain(..).for_each(|job| worker.add(job));
        if worker.is_over() {
            return false;
        }
        worker.evict(now_ms, |group| shared.evict(group));
        worker.update_pacing(now_ms);
        spares.looked_at_ns.store(began.0, Relaxed);
        let applying = match worker.next(now_ms) {
            Some(ApplyWorkerStep::Job(ApplyWorkerJob::Apply(job))) => {
                F::inspect(shared, job);
                Some(job.group)
            }
            Some(_) => None,
            None if worker.applier.is_eviction_due(now_ms) => return true,
            None => {
                if self.shares_load
                    && let Some(preparation) = worker.take_preparation()
                {
                    if *idle > 0 && worker.has_lent_entries_to_prepare() {
                        spares.wanted.notify_one();
                    }
                    drop(common);
                    preparation.run();
                    return true;
                }
                spares.has_backlog.store(false, Relaxed);
                let listens = !std::mem::replace(has_listener, true);
                // A thread that has changed nothing leaves the timers to those that have. A stopping
                // member needs none: it only waits for its final checkpoint.
                let has_timer = self.busy_since.take().is_some() || listens || worker.held() > 0;
                let until = Mono(worker.wake_again_at_ms(now_ms) * 1_000_000);
                let until = (has_timer && !shared.is_stopping()).then_some(until);
                (self.wait, *idle) = (Some(Wait { listens, until }), *idle + 1);
                return true;
            }
        };
        applying.into_iter().for_each(|group| F::before_apply(shared, &mut worker.applier, group));
        let begun = catch_unwind(AssertUnwindSafe(|| worker.begin_step(now_ms)));
        let mut stepped = begun.unwrap_or_else(|panic| {
            let applied =
                applying.and_then(|group| Some((group, worker.applier.meta(group)?.applied)));
            applied.into_iter().for_each(|(group, applied)| report_panic(shared, group, applied));
            resume_unwind(panic)
        });
        let is_busy = began - *self.busy_since.get_or_insert(began) >= BUSY;
        if let Ok((effects, lent)) = &mut stepped
            && let Some(mut lent) = lent.take()
        {
            spares.has_backlog.store(worker.waiting() > worker.held(), Relaxed);
            if self.shares_load
                && *idle > 0
                && (is_busy && worker.next(now_ms).is_some()
                    || worker.has_lent_entries_to_prepare())
            {
                spares.wanted.notify_one();
            }
            self.router.execute_all(std::mem::take(effects));
            drop(common);
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| lent.run())) {
                if !lent.is_compaction() {
                    report_panic(shared, lent.group(), lent.applied());
                }
                resume_unwind(panic)
            }
            self.published = Some(lent.group());
            common = lock(mutex);
            let now_ms = clock.now().0 / 1_000_000;
            stepped = common.worker.end_step(lent, now_ms).map(|effects| (effects, None));
        }
        applying.into_iter().for_each(|group| F::after_apply(shared, group));
        let worker = &mut common.worker;
        let mut effects = match stepped {
            Ok((effects, _)) => effects,
            Err(error) => return fail(shared, worker, error),
        };
        if let Some(Effect::Publish(batch)) = effects.last() {
            F::observe(shared, Observation::Applied(batch, clock.now() - began));
        }
        let behind_since = worker.behind_since_ms().map(|ms| Mono(ms * 1_000_000));
        F::observe(shared, Observation::StoreBehindSince(behind_since));
        self.router.is_save_urgent.store(worker.is_save_urgent(), Relaxed);
        let job = worker.take_newest();
        // Only a held group's batch is sure to stay in order without the lock.
        let is_held = self.published.is_some();
        let batch = effects.pop_if(|effect| is_held && matches!(effect, Effect::Publish(_)));
        self.router.execute_all(effects);
        drop(common);
        if let Some(Effect::Publish(batch)) = batch {
            self.router.execute_all(publish(batch));
        }
        if let Some(job) = job {
            F::observe(shared, Observation::Published(&job, clock.now() - began));
        }
        true
    }
}

/// Stops the member, and lets no thread begin another step.
fn fail<F: Frontend>(
    shared: &Shared<F>,
    worker: &mut ApplyWorker<F::Machine>,
    error: StorageError,
) -> bool {
    tracing::error!(error = %error, "store operation failed; stopping the member");
    worker.add(ApplyWorkerJob::Abandon);
    shared.end(ExitReason::Storage(error));
    false
}

/// Names the entry after `applied`, which has caused a panic.
fn report_panic<F: Frontend>(shared: &Shared<F>, group: GroupId, applied: LogIndex) {
    let (name, index) = (lock(&shared.root).catalogue.name_of(group), applied.next());
    tracing::error!(group = name, %index, "applying a log entry has caused a panic");
    // The panic's own message goes to standard error, and the program may log nothing.
    eprintln!("the panic occurred while applying log entry {index} of Raft group {name:?}");
}
