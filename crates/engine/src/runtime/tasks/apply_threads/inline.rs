//! Lets one of the core's threads apply a lone, small command itself, while all apply threads are idle.
//!
//! Waking an apply thread, which then wakes the core again, takes longer than applying such a command.

use super::{ApplyThread, Common, millis};
use crate::io::Mono;
use crate::runtime::{Frontend, Observation};
use crate::workers::apply::{ApplyWorkerJob, Choice};
use quorate_raft::probes::probe;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// A command that takes longer than this has waited for the disk or woken many watchers. The core's
/// threads then apply nothing for `PAUSE_FACTOR` times as long, because they have the WAL to write.
const SLOW: Duration = Duration::from_millis(1);
const PAUSE_FACTOR: u32 = 50;

pub(in crate::runtime::tasks) struct InlineApply<F: Frontend> {
    thread: ApplyThread<F>,
    common: Arc<Mutex<Common<F>>>,
    /// A `Mono`.
    paused_until: AtomicU64,
}

/// The apply worker with its only job. The lock keeps later jobs behind that one.
pub(in crate::runtime::tasks) struct InlineJob<'a, F: Frontend> {
    apply: &'a InlineApply<F>,
    common: MutexGuard<'a, Common<F>>,
    began: Mono,
}

impl<F: Frontend> InlineApply<F> {
    pub(super) fn new(thread: ApplyThread<F>, common: Arc<Mutex<Common<F>>>) -> InlineApply<F> {
        InlineApply { thread, common, paused_until: AtomicU64::new(0) }
    }

    /// Queues the jobs of one iteration for the apply threads, unless the caller should run them.
    pub fn take_or_queue(&self, mut jobs: Vec<ApplyWorkerJob>) -> Option<InlineJob<'_, F>> {
        let shared = &self.thread.router.shared;
        if let [ApplyWorkerJob::Apply(job)] = &jobs[..]
            && F::is_quick(shared, job)
            && let began = self.thread.now()
            && began.0 >= self.paused_until.load(Relaxed)
            && let Ok(mut common) = self.common.try_lock()
            && common.idle == common.threads
            && common.worker.waiting() == 0
            && !common.worker.is_over()
            && shared.state.is_empty()
        {
            common.worker.add(jobs.remove(0));
            return Some(InlineJob { apply: self, common, began });
        }

        self.queue(jobs);
        None
    }

    /// Queues the jobs for the apply threads.
    pub fn queue(&self, jobs: Vec<ApplyWorkerJob>) {
        if !jobs.is_empty() {
            self.thread.router.shared.state.send_all(jobs);
        }
    }
}

impl<F: Frontend> InlineJob<'_, F> {
    /// Runs the job. `before_publishing` is called once nothing needs the disk any more.
    pub fn run(self, before_publishing: impl FnOnce()) {
        let InlineJob { apply, began, .. } = self;
        if self.step(before_publishing).is_none() {
            apply.thread.router.idle_threads.timer_moved.notify_one();
        }

        let took = apply.thread.now() - began;
        if took > SLOW {
            apply.paused_until.store((began + took * PAUSE_FACTOR).0, Relaxed);
        }
    }

    /// Returns `None` if an apply thread must look at the worker.
    fn step(self, before_publishing: impl FnOnce()) -> Option<()> {
        let InlineJob { apply: InlineApply { thread, .. }, mut common, began } = self;
        let now_ms = millis(began);
        let listens_until = common.listens_until?;
        let worker = &mut common.worker;
        let choice = worker.choose(now_ms).filter(|choice| matches!(choice, Choice::Change(_)))?;
        let group = thread.announce(worker, choice)?;
        probe("apply/applied-by-core");
        thread.router.idle_threads.looked_at_ns.store(began.0, Relaxed);

        let (mut effects, lent) = thread.begin(worker, choice, Some(group), began)?;
        if let Some(mut lent) = lent {
            thread.router.execute_all(effects);
            thread.run_lent(&mut lent);
            let ended = worker.end_step(lent, now_ms);
            worker.release(group, now_ms);
            effects = thread.stop_on_error(worker, ended)?;
        }
        F::observe(&thread.router.shared, Observation::ApplyEnded(group));

        let may_sleep =
            worker.choose(now_ms).is_none() && worker.wake_at_ms() >= millis(listens_until);
        before_publishing();
        thread.publish(common, effects, began);
        may_sleep.then_some(())
    }
}
