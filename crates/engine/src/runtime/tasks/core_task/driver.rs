//! Runs the core's iterations, and executes their effects.

use super::{CoreThreads, NEVER};
use crate::core::Core;
use crate::effects::action::{Action, StopReason};
use crate::effects::effect::Effect;
use crate::io::Mono;
use crate::multiraft::output::{SoftState, Stepped};
use crate::multiraft::wire::NodeMessage;
use crate::runtime::shared::{Shared, lock};
use crate::runtime::wake_queue::WakeBatch;
use crate::runtime::{Frontend, Observation};
use crate::types::health::Resource;
use crate::types::{GroupId, LogIndex};
use crate::witness::{Step, show};
use crate::workers::apply::ApplyWorkerJob;
use crate::{NodeId, StateMachine};
use std::collections::BTreeMap;
use std::iter::{Peekable, from_fn};
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(super) struct Driver<F: Frontend> {
    core: Core<F::Machine>,
    inbox: Vec<Action<F::Machine>>,
    /// One iteration's frames for one peer.
    frames: Vec<NodeMessage>,
    /// The store's oldest operation that the last tick has seen, and how many earlier ticks had seen it.
    store_operation: Option<(u64, u64)>,
    /// Why the core has decided to stop, and until when the WAL may finish its jobs before that.
    stop: Option<(StopReason, Mono)>,
}

impl<F: Frontend> Driver<F> {
    pub fn new(core: Core<F::Machine>) -> Driver<F> {
        Driver { core, inbox: Vec::new(), frames: Vec::new(), store_operation: None, stop: None }
    }

    pub fn log_ends(&self) -> Vec<(GroupId, LogIndex)> {
        let end = |group| Some((group, self.core.logged(group)?.1));
        self.core.group_ids().filter_map(end).collect()
    }

    /// Handles a tick if one is due, and the queued actions. Returns the jobs for the apply worker, and
    /// queues those for the WAL.
    pub fn iterate(&mut self, threads: &CoreThreads<F>) -> Vec<ApplyWorkerJob> {
        let shared = &threads.router.shared;
        shared.core.take(&mut self.inbox);
        if let Some((reason, deadline)) = self.stop {
            // The stop fails these requests. A disk that hangs must not put it off.
            self.inbox.clear();
            if shared.io.clock.now() >= deadline {
                threads.router.execute_all([Effect::Stop(reason)]);
            }
            return Vec::new();
        }

        // Request deadlines and the extension's timers start from the core's clock, so it is updated in
        // every iteration. A tick comes first, so that heartbeats go out even under load.
        let now = shared.io.clock.now();
        self.core.at(now.0 / 1_000_000);
        threads.router.idle_threads.wake_if_stalled(shared, now);
        let is_tick = now.0 >= threads.next_tick.load(Ordering::Relaxed);
        if is_tick {
            self.tick(threads, now);
        }

        for action in self.inbox.drain(..) {
            if let Action::Frame { from, message, .. } = &action {
                lock(&threads.notices).observe(*from, message);
            }
            handle(&mut self.core, shared, action);
        }
        let effects = self.core.end_iteration();
        show(&*shared.io.tasks, || Step::Iterated(&self.core, &effects));
        let jobs = self.execute(threads, effects, now);
        threads.release_notices(if self.stop.is_some() { NEVER } else { now });
        shared.iterations.fetch_add(1, Ordering::Relaxed);

        if is_tick {
            self.after_tick(threads);
        }
        jobs
    }

    fn tick(&mut self, threads: &CoreThreads<F>, now: Mono) {
        let (shared, tick) = (&threads.router.shared, threads.tick);

        // Ticks that were missed are skipped.
        let was_due = Mono(threads.next_tick.swap((now + tick).0, Ordering::Relaxed));
        let late = now - was_due;
        if late > tick && self.core.leads_others(GroupId::ROOT) {
            F::observe(shared, Observation::HeartbeatLate(tick, tick + late));
        }

        let overslept_ms = threads.overslept_ms.swap(0, Ordering::Relaxed);
        let oldest = threads.router.store_operations.oldest();
        let store_ms = self.count_store_ticks(oldest) * self.core.config().tick_ms;
        handle(&mut self.core, shared, Action::Delayed { by: Resource::Cpu, ms: overslept_ms });
        handle(&mut self.core, shared, Action::Delayed { by: Resource::Store, ms: store_ms });

        handle(&mut self.core, shared, Action::Tick { now_ms: now.0 / 1_000_000 });
    }

    /// Returns for how many whole ticks the store's operation has been running. Unlike its age, that
    /// leaves out a pause of the whole process.
    fn count_store_ticks(&mut self, running: Option<u64>) -> u64 {
        self.store_operation = match self.store_operation {
            Some((seen, ticks)) if running == Some(seen) => Some((seen, ticks + 1)),
            _ => running.map(|operation| (operation, 0)),
        };
        self.store_operation.map_or(0, |(_, ticks)| ticks)
    }

    fn after_tick(&self, threads: &CoreThreads<F>) {
        let shared = &threads.router.shared;
        shared.repairs.tick();
        F::observe(shared, Observation::Ticked(self.core.awake_groups()));

        // Without a leader there are no writes, and maintenance would delay the election.
        if self.core.soft(GroupId::ROOT).is_none_or(|soft| !soft.leader.is_none()) {
            threads.wal.allow_upkeep();
        }
    }

    fn execute(
        &mut self,
        threads: &CoreThreads<F>,
        effects: Vec<Effect<F::Machine>>,
        now: Mono,
    ) -> Vec<ApplyWorkerJob> {
        let mut answered = WakeBatch::default();
        let mut apply_jobs = Vec::new();
        let mut wal_jobs = Vec::new();

        let mut effects = effects.into_iter().peekable();
        while let Some(effect) = effects.next() {
            match effect {
                Effect::Send { to, message } => {
                    // The core lists a peer's messages together.
                    self.frames.push(message);
                    self.frames.extend(from_fn(|| next_message(&mut effects, to)));
                    self.send_frames(threads, to, now);
                }
                Effect::State(job) => apply_jobs.push(job),
                Effect::Log(job) => wal_jobs.push(job),
                Effect::Store(job) => {
                    // Its result must not reach the apply worker before the earlier jobs.
                    threads.router.shared.state.send_all(std::mem::take(&mut apply_jobs));
                    threads.router.store.send(job);
                }
                Effect::Roles { roles, stepped } => {
                    // The reports that came with the votes must outlast the new leader's entries.
                    if roles.iter().any(|soft| !soft.leader.is_none()) {
                        threads.wal.save_history_first();
                    }
                    self.publish_roles(&threads.router.shared, &roles, &stepped);
                }
                Effect::Stop(reason) => {
                    let limit = Duration::from_millis(self.core.config().election_ms());
                    self.stop = Some((reason, threads.router.shared.io.clock.now() + limit));
                    threads.wal.add(std::mem::take(&mut wal_jobs));
                    threads.wal.stop_afterwards(reason);
                }
                effect => threads.router.execute(effect, &mut answered),
            }
        }

        answered.wake();
        threads.wal.add(wal_jobs);
        apply_jobs
    }

    fn send_frames(&mut self, threads: &CoreThreads<F>, to: NodeId, now: Mono) {
        lock(&threads.notices).combine(to, &mut self.frames, now);
        if !self.frames.is_empty() {
            threads.router.streams.send_all(to, self.frames.drain(..));
        }
    }

    /// Publishes leaders, terms and commit indexes to the client tasks.
    fn publish_roles(
        &self,
        shared: &Shared<F>,
        roles: &[SoftState],
        stepped: &BTreeMap<GroupId, Stepped>,
    ) {
        shared.update_statuses(roles.iter().map(|soft| (soft.group, soft)), |shown, soft| {
            if soft.leader.is_none() && shown.leader.load(Ordering::Relaxed) != 0 {
                shown.leader_lost_at.store(shared.io.clock.now().0, Ordering::Release);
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

#[inline(always)]
fn handle<F: Frontend>(
    core: &mut Core<F::Machine>,
    shared: &Shared<F>,
    action: Action<F::Machine>,
) {
    show(&*shared.io.tasks, || Step::Handling(core, &action));
    core.handle(action);
}

/// Takes the next effect if it is a message to `peer`.
fn next_message<M: StateMachine>(
    effects: &mut Peekable<impl Iterator<Item = Effect<M>>>,
    peer: NodeId,
) -> Option<NodeMessage> {
    match effects.next_if(|effect| matches!(effect, Effect::Send { to, .. } if *to == peer)) {
        Some(Effect::Send { message, .. }) => Some(message),
        _ => None,
    }
}
