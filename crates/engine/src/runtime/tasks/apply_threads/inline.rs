//! Lets the core's thread apply a lone, small command itself, while all apply threads are idle.
//!
//! Waking an apply thread, which then wakes the core again, takes longer than applying such a command.

use super::{ApplyThread, Common, millis};
use crate::io::Mono;
use crate::runtime::{Frontend, Observation};
use crate::workers::apply::{ApplyWorkerJob, Choice};
use quorate_raft::probes::probe;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// A command that takes longer than this has waited for the disk or woken many watchers. The core then
/// applies nothing for `PAUSE_FACTOR` times as long.
const SLOW: Duration = Duration::from_millis(1);
const PAUSE_FACTOR: u32 = 50;

pub(in crate::runtime::tasks) struct InlineApply<F: Frontend> {
    thread: ApplyThread<F>,
    common: Arc<Mutex<Common<F>>>,
    paused_until: Mono,
}

impl<F: Frontend> InlineApply<F> {
    pub(super) fn new(thread: ApplyThread<F>, common: Arc<Mutex<Common<F>>>) -> InlineApply<F> {
        InlineApply { thread, common, paused_until: Mono(0) }
    }

    /// Runs the apply jobs of one iteration, or queues them for the apply threads.
    pub fn run_or_queue(&mut self, mut jobs: Vec<ApplyWorkerJob>) {
        let shared = &self.thread.router.shared;
        if let [ApplyWorkerJob::Apply(job)] = &jobs[..]
            && F::is_quick(shared, job)
            && let began = self.thread.now()
            && began >= self.paused_until
            && let Ok(mut common) = self.common.try_lock()
            && common.idle == common.threads
            && common.worker.waiting() == 0
            && !common.worker.is_over()
            && shared.state.is_empty()
        {
            common.worker.add(jobs.remove(0));
            if self.run(common, began).is_none() {
                self.thread.router.idle_threads.timer_moved.notify_one();
            }

            // The core must not be held up, so stop applying here for a while after a slow job.
            let took = self.thread.now() - began;
            if took > SLOW {
                self.paused_until = began + took * PAUSE_FACTOR;
            }
        } else if !jobs.is_empty() {
            shared.state.send_all(jobs);
        }
    }

    /// Runs the worker's only job. It keeps the lock, so that the core never waits for it. Returns
    /// `None` if an apply thread must look at the worker.
    fn run(&self, mut common: MutexGuard<'_, Common<F>>, began: Mono) -> Option<()> {
        let thread = &self.thread;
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
        thread.publish(common, effects, began);
        may_sleep.then_some(())
    }
}
