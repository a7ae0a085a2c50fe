//! Runs a task until it finishes, or until `kit::progress` finds that it has stalled.

use super::select::{First, race};
use super::world::World;
use super::{RUN_US_MAX, tasks};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use madsim::task::JoinHandle;
use quorate::kv::types::GroupId;
use quorate_dst::kit::progress::{Progress, Replica, Waited};
use quorate_dst::kit::raft::Checked;
use quorate_dst::{broken, rule};
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

const POLL_US: u64 = 20 * MS;
/// The time after which a member closes a silent bulk stream (`Timeouts::silence` in the transport).
const BULK_SILENCE_US: u64 = 30 * SECOND;

/// Runs `World::finish` as a task.
pub fn spawn<T: Send + 'static>(
    world: &Arc<World>,
    goal: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let (world, work) = (world.clone(), Box::pin(work));
    tasks::spawn(async move { world.finish(goal, work).await })
}

impl World {
    /// Waits until `holds`, and reports a stall as a violation of `rule`.
    pub async fn wait_for(
        &self,
        rule: &'static str,
        goal: &str,
        holds: impl Fn() -> bool,
    ) -> Checked {
        let poll = async {
            while !holds() && !self.recorder.is_broken() {
                self.sleep_us(POLL_US).await;
            }
        };
        self.require(rule, goal, poll).await
    }

    /// Runs `work`, and reports a stall as a violation of `rule`.
    pub async fn require(
        &self,
        rule: &'static str,
        goal: &str,
        work: impl Future<Output = ()>,
    ) -> Checked {
        match race(work, self.stall(&AtomicBool::new(false))).await {
            First::A(()) => Ok(()),
            First::B(stalled) => stalled.or_fail(rule, goal),
        }
    }

    /// Runs `work`, which retries each of its steps until it succeeds. A stall ends the run.
    pub async fn finish<T>(&self, goal: &str, work: impl Future<Output = T>) -> T {
        let (mut work, has_stepped) = (pin!(work), AtomicBool::new(false));
        // No other task runs during a poll, so only the steps of `work` are counted.
        let counted = poll_fn(|context| {
            let before = self.liveness.steps.load(Relaxed);
            let poll = work.as_mut().poll(context);
            has_stepped.fetch_or(self.liveness.steps.load(Relaxed) > before, Relaxed);
            poll
        });
        match race(counted, self.stall(&has_stepped)).await {
            First::A(output) => output,
            First::B(stalled) => {
                self.recorder.check(stalled.or_fail(rule!("no-service"), goal));
                pending().await
            }
        }
    }

    /// Like `finish`, for a scenario that has a cluster of its own and no nemesis.
    pub async fn run_scenario(
        &self,
        goal: &str,
        work: Pin<Box<dyn Future<Output = Checked> + '_>>,
    ) -> Checked {
        self.liveness.is_required.store(true, Relaxed);
        let ended = race(self.until_broken(), self.sleep_us(RUN_US_MAX));
        match race(self.finish(goal, work), ended).await {
            First::A(checked) => checked,
            First::B(First::A(())) => Ok(()),
            First::B(First::B(())) => {
                broken!("hang", format!("{goal} never ends\n  {}", self.states()))
            }
        }
    }

    /// Sleeps on purpose, so that the time does not count toward a stall of the calling task.
    pub async fn pause_us(&self, mut us: u64) {
        while us > 0 {
            let slice_us = us.min(SECOND);
            self.sleep_us(slice_us).await;
            self.liveness.step_done();
            us -= slice_us;
        }
    }

    pub async fn join_racers(&self) {
        while !lock(&self.racers).iter().all(JoinHandle::is_finished) {
            self.pause_us(POLL_US).await;
        }
    }

    /// Returns once an invariant is violated.
    pub async fn until_broken(&self) {
        while !self.recorder.is_broken() {
            self.sleep_us(self.plan.election_us()).await;
        }
    }

    /// Returns once the cluster has stalled. Each completed step begins a new wait.
    async fn stall(&self, has_stepped: &AtomicBool) -> Waited {
        let begin = || Progress::new(self.recorder.now_us(), self.plan.election_us());
        let mut progress = begin();
        loop {
            self.sleep_us(self.plan.election_us()).await;
            if has_stepped.swap(false, Relaxed) || !self.liveness.is_required.load(Relaxed) {
                progress = begin();
                continue;
            }
            progress.at(self.recorder.now_us());
            self.observe_progress(&mut progress);
            if progress.is_stalled() {
                return Waited::Stalled(format!("{}\n  {}", progress.describe(), self.states()));
            }
        }
    }

    fn observe_progress(&self, progress: &mut Progress) {
        let nodes: Vec<_> = self.hosts().map(|host| self.node(host)).collect();
        let newest = nodes.iter().flatten().max_by_key(|node| node.status().applied_index);
        let Some(root) = newest.map(|node| node.cluster_state()) else { return };
        progress.moves(&root);
        let transfers = lock(&self.liveness.transfers);
        for (host, node) in nodes.iter().enumerate() {
            node.iter().for_each(|node| progress.repairs(host, &node.repair_status()));
            for &group in [GroupId::ROOT].iter().chain(root.catalogue.groups.keys()) {
                progress.snapshots(host, group, &transfers);
                if let Some(stats) = node.as_ref().and_then(|node| node.stats(group)) {
                    // A server publishes only its applied index, and the checker follows only the main cluster.
                    let applied = nodes.iter().flatten().filter_map(|it| it.stats(group));
                    let committed = lock(&self.checker).committed(group).0;
                    let end = applied.map(|it| it.applied.0).fold(committed, u64::max);
                    let replica = Replica { last: end, applied: stats.applied.0 };
                    progress.replica(host, group, replica, end);
                }
            }
        }
        if let Some(since_us) = *lock(&self.liveness.half_open_us)
            && transfers.is_any_running()
        {
            progress.await_timer(since_us + BULK_SILENCE_US);
        }
    }
}
