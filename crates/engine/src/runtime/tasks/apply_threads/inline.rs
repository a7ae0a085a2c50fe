//! Lets one of the core's threads apply a lone, small command itself, while all apply threads are idle.
//!
//! Waking an apply thread, which then wakes the core again, takes longer than applying such a command.

use super::{ApplyThread, Common, Stepped, millis};
use crate::io::Mono;
use crate::runtime::Frontend;
use crate::runtime::tasks::CoreClaim;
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

impl<'a, F: Frontend> InlineJob<'a, F> {
    /// Runs the job. Once nothing needs the disk any more, it tries to claim the core again, so that the job's
    /// report wakes no other thread.
    pub fn run(self) -> Option<CoreClaim<'a, F>> {
        let InlineJob { apply, began, .. } = self;
        let mut claim = None;
        if self.step(&mut claim).is_none() {
            apply.thread.router.idle_threads.timer_moved.notify_one();
        }

        let took = apply.thread.now() - began;
        if took > SLOW {
            apply.paused_until.store((began + took * PAUSE_FACTOR).0, Relaxed);
        }
        claim
    }

    /// Returns `None` if an apply thread must look at the worker.
    fn step(self, claim: &mut Option<CoreClaim<'a, F>>) -> Option<()> {
        let InlineJob { apply: InlineApply { thread, .. }, common, began } = self;
        let now_ms = millis(began);
        let listens_until = common.listens_until?;
        let choice = common.worker.choose(now_ms)?;
        if !matches!(choice, Choice::Change(_)) || common.worker.group_to_load(choice).is_some() {
            return None;
        }
        probe("apply/applied-by-core");
        thread.router.idle_threads.looked_at_ns.store(began.0, Relaxed);

        // The effects are executed under the lock, so they stay in order although the group is released.
        let Stepped { mut common, effects, lent } = thread.step(common, choice, began, None)??;
        let worker = &mut common.worker;
        if let Some(group) = lent {
            worker.release(group, now_ms);
        }

        let may_sleep =
            worker.choose(now_ms).is_none() && worker.wake_at_ms() >= millis(listens_until);
        *claim = thread.router.shared.core.claim();
        thread.publish(common, effects, began);
        may_sleep.then_some(())
    }
}
