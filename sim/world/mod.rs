//! The event loop of the `members` tier: one event queue, one clock, and whole members.
//!
//! Everything that takes time in production is a separate event here: a message's arrival, a WAL
//! write, its sync, an apply job, and each step of a checkpoint, compaction or snapshot. A member
//! can crash between any two events, and may then lose whatever it had not synced. The clock
//! advances only between events, and is the only source of time.

mod auth;
mod calls;
pub mod clock;
mod crash_points;
mod decisions;
mod early_checks;
mod event;
mod idle_checks;
pub mod inject;
mod lifecycle;
pub mod live_member;
mod messages;
mod reads;
mod sampled_checks;
mod self_test;
mod slot;
mod tracing_hooks;
mod watches;
pub mod workers;

pub use event::{Event, Process};
pub use lifecycle::UPKEEP_US;
pub use messages::HeldDuplicate;
pub use quorate_dst::kit::net::SLOTS_MAX;
pub use self_test::self_check;
pub use slot::{Condition, Gone, Slot};

use crate::checkers::auto_compaction::RevisionTimes;
use crate::checkers::check_counts::CheckCounts;
use crate::checkers::early::EarlyCheckers;
use crate::checkers::grace_periods::GracePeriods;
use crate::checkers::history::History;
use crate::checkers::invariants::is_corrupted;
use crate::checkers::raft::{Checked, Safety, Violation, broken};
use crate::coverage::Coverage;
use crate::faults::crash_points::EffectPairCounts;
use crate::faults::{Counters, Fault};
use crate::isolation::take_panic;
use crate::job::{Job, Outcome};
use crate::plan::Plan;
use crate::workload::{Client, ProgramChecker};
use calls::Calls;
use decisions::Decisions;
use inject::{Chaos, LivenessCheck};
use live_member::Work;
use quorate::kv::Action;
use quorate::kv::types::NodeId;
use quorate_dst::kit::event_queue::EventQueue;
use quorate_dst::kit::net::Net;
use quorate_dst::kit::seed;
use quorate_dst::kit::tape::{MessageFaults, Script};
use quorate_dst::kit::trace::Trace;
use quorate_engine::core::action::StopReason;
use quorate_raft::types::prng::Prng;
use sampled_checks::HashKvs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;
use watches::Watchers;

/// The black-box linearizability checker, which uses only the clients' history, runs on one seed in
/// this many. It also runs whenever the event log is recorded.
const BLACK_BOX_ONE_IN: u64 = 4;

/// One cluster with its network, clients, faults and checkers. Each field's type is defined next to
/// the code that uses it.
pub struct World {
    pub plan: Rc<Plan>,
    pub now_us: u64,
    queue: EventQueue<Event>,
    pub slots: Vec<Slot>,
    pub processes: Process,
    pub net: Net<Fault>,
    pub clients: Vec<Client>,
    pub calls: Calls,
    pub watching: Watchers,
    pub chaos: Chaos,
    pub service: LivenessCheck,
    pub checkers: Checkers,
    pub decisions: Decisions,
    pub report: Report,
}

/// The state of all checkers that follow a run.
pub struct Checkers {
    pub history: History,
    pub safety: Safety,
    pub early: EarlyCheckers,
    grace_periods: GracePeriods,
    pub promises: ProgramChecker,
    pub revision_times: RevisionTimes,
    hash_kvs: HashKvs,
    /// How many checks of each kind have been performed, for the checks that run only on a sample.
    pub sampled: CheckCounts,
}

/// The trace, coverage and statistics that a run reports at its end.
pub struct Report {
    pub faults: Counters,
    pub trace: Trace,
    pub coverage: Coverage,
    pub effects: EffectPairCounts,
    pub restarts: u64,
    pub snapshots: u64,
}

/// Runs one seed to its end.
pub fn run_seed(plan: Plan, job: &Job) -> Outcome {
    plan.enable_buggify();
    let mut outcome = run_world(World::new(plan.clone(), job));
    plan.finish_buggify(&mut outcome.faults);
    outcome
}

/// Runs a seed with one response deliberately corrupted, to test that the checkers notice.
pub fn run_corrupted(plan: Plan) -> Outcome {
    let mut world = World::new(plan, &Job { verbose: true, ..Job::default() });
    world.calls.corrupts_next_reply = true;
    run_world(world)
}

fn run_world(mut world: World) -> Outcome {
    let end = catch_unwind(AssertUnwindSafe(|| world.run()));
    world.trace_active_faults();
    let violation = match end {
        Ok(Ok(())) => None,
        Ok(Err(mut violation)) => {
            world.add_black_box_verdict(&mut violation);
            Some(violation)
        }
        Err(_) => Checked::err(broken!("panic", take_panic())),
    };
    // After a panic, reading the final state may panic again.
    let last = catch_unwind(AssertUnwindSafe(|| world.last())).unwrap_or_default();
    let (lines, renderings) =
        world.report.trace.take_event_log(world.now_us, last, crate::describe::DESCRIBER);
    let tape = world.take_tape();
    Outcome {
        tape,
        pairs: world.report.effects.pairs.drain().collect(),
        places: world.report.effects.places.take().unwrap_or_default(),
        point_reached: world.decisions.point.is_none(),
        states: std::mem::take(&mut world.report.coverage.states),
        probes: std::mem::take(&mut world.report.coverage.probes),
        trace: world.report.trace.hash(),
        events: world.report.trace.events(),
        virtual_us: world.now_us,
        acked: world.checkers.history.acked(),
        elections: world.checkers.safety.elections,
        restarts: world.report.restarts,
        snapshots: world.report.snapshots,
        watched: world.watching.heard,
        checked: world.checkers.sampled,
        faults: world.report.faults.clone(),
        violation,
        lines,
        renderings,
    }
}

impl World {
    pub fn new(plan: Plan, job: &Job) -> World {
        let plan = Rc::new(plan);
        let script = job.tape.as_ref().map(|tape| Script::new(tape));
        let slots = (0..plan.members).map(|m| Slot::of_initial_member(&plan, m)).collect();
        let initial_members: Vec<NodeId> = (0..plan.members).map(slot::initial_member_id).collect();
        let (clients, keepers) = (plan.clients as u64, plan.lease_keepers);
        let plain = (0..clients).map(|c| Client::new(&plan, c));
        let clients =
            plain.chain((clients..clients + keepers).map(|c| Client::keeper(&plan, c))).collect();
        let mut history = History::new(plan.groups, plan.drift_ppm());
        history.lease_grace(plan.election_us());
        history.quota = plan.quota_bytes > 0;
        if job.verbose || plan.seed.is_multiple_of(BLACK_BOX_ONE_IN) {
            history.keep_record();
        }
        World {
            now_us: 0,
            queue: EventQueue::default(),
            slots,
            processes: 0,
            net: Net::new(
                &plan.name,
                plan.delay,
                |fault| plan.on(fault),
                MessageFaults::new(script.as_ref(), job.record),
                messages::group_of_lease_message,
            ),
            clients,
            calls: Calls::default(),
            watching: Watchers::new(&plan),
            chaos: Chaos::new(&plan),
            service: LivenessCheck::default(),
            checkers: Checkers {
                history,
                safety: Safety::new(plan.groups, &initial_members),
                early: EarlyCheckers::default(),
                grace_periods: GracePeriods::new(plan.deleted_grace_us(), plan.drift_ppm()),
                promises: ProgramChecker::new(plan.drift_ppm()),
                revision_times: RevisionTimes::default(),
                hash_kvs: HashKvs::default(),
                sampled: CheckCounts::default(),
            },
            decisions: Decisions {
                script,
                kept: job.record.then(Vec::new),
                point: job.seed.point,
                latency_rng: plan.stream("noise"),
                latency_key: plan.name.key("noise"),
            },
            report: Report {
                faults: Counters::default(),
                trace: Trace::new(job.verbose),
                coverage: Coverage::default(),
                effects: EffectPairCounts::new(job.places),
                restarts: 0,
                snapshots: 0,
            },
            plan,
        }
    }

    pub fn at(&mut self, at_us: u64, event: Event) {
        if let Event::Work { m, work, .. } = &event
            && *work != Work::Turn
        {
            self.report.trace.work_begins(self.now_us, *m, work.name());
        }
        self.queue.push(at_us.max(self.now_us), event.rank(), event);
    }
    pub fn after(&mut self, delay_us: u64, event: Event) {
        self.at(self.now_us + delay_us, event);
    }
    /// Delivers `action` to the member's core after `delay_us`, if the same process is still
    /// running.
    pub fn deliver_after(&mut self, delay_us: u64, m: usize, action: Action) {
        let p = self.slots[m].process;
        self.after(delay_us, Event::Tell { m, p, action: Box::new(action) });
    }
    pub fn note(&mut self, line: impl FnOnce() -> String) {
        self.report.trace.note(self.now_us, line);
    }

    fn advance(&mut self, to_us: u64) {
        if to_us > self.now_us {
            madsim::time::advance(Duration::from_micros(to_us - self.now_us));
            self.now_us = to_us;
        }
    }

    /// Starts all members, clients and watchers.
    fn begin(&mut self) -> Checked {
        self.inherit()?;
        for m in 0..self.plan.members {
            self.maybe_crash_at_creation(m);
            self.boot(m)?;
        }
        // An injected power failure may have interrupted any start, so wait until at least one
        // member is running.
        while self.up().is_empty() {
            self.next_event()?;
        }
        let first = self.up()[0];
        self.chaos.roster.root = self.live(first).root();
        for c in 0..self.clients.len() {
            let think = self.clients[c].pause_us(&self.plan, 0);
            self.schedule_call(c, think);
        }
        self.start_watching();
        if self.plan.on(Fault::GroupMove) {
            self.place_first();
        }
        Ok(())
    }

    fn run(&mut self) -> Checked {
        self.begin()?;
        assert!(!is_corrupted("panic"), "deliberate panic for the self-test");
        // Delay the first fault by three election timeouts. That usually, but not always, gives the
        // members time to learn each other's incarnations (data directory IDs).
        self.chaos.nemesis.reseed_for_next();
        let gap = self.chaos.nemesis.gap_us(&self.plan);
        self.schedule_act(self.plan.election_us() * 3 + gap);
        self.chaos.is_on = true;
        self.start_upgrades();
        let mut end_us = self.plan.chaos_us;
        while self.now_us < end_us.min(self.chaos.ends_us) {
            // A requested crash shortens the fault phase. End it at exactly that time, because the
            // time of the next event can differ in a replay.
            let early_end_us = self.chaos.ends_us;
            if !self.run_to(end_us.min(early_end_us), |w| w.chaos.ends_us < early_end_us)? {
                // Time during which all members were frozen does not count toward the fault phase.
                end_us += std::mem::take(&mut self.chaos.frozen_us);
            }
        }
        if self.service.phase.is_none() && self.now_us < self.chaos.ends_us {
            self.crash_rarely_at_the_end();
            let end_us = self.now_us + self.plan.election_us() * 2;
            self.run_to(end_us, |w| w.service.phase.is_some())?;
        }
        self.chaos.is_on = false;
        self.force_new_cluster()?;
        self.run_final_checks()
    }

    /// Runs events until `end_us`.
    pub fn run_until(&mut self, end_us: u64) -> Checked {
        while self.queue.next_us().is_some_and(|at_us| at_us <= end_us) {
            self.next_event()?;
        }
        self.advance(end_us);
        self.reseed_latency_rng();
        Ok(())
    }

    /// Reseeds the random generator for latencies (`latency_rng`) from the current time. Call it
    /// before code that runs between events.
    ///
    /// Without this, the latencies that such code draws would depend on which event ran last. That
    /// event can differ between a recorded run and its replay, because the replay omits the nemesis
    /// events that injected no fault.
    fn reseed_latency_rng(&mut self) {
        self.decisions.latency_rng =
            Prng::new(seed::at(seed::at(self.decisions.latency_key, self.now_us), u64::MAX));
    }

    /// Runs events until `done` returns true. Returns false if `end_us` comes first.
    pub fn run_to(
        &mut self,
        end_us: u64,
        mut done: impl FnMut(&World) -> bool,
    ) -> Result<bool, Violation> {
        while !done(self) {
            if self.queue.next_us().is_none_or(|at_us| at_us > end_us) {
                self.advance(end_us);
                self.reseed_latency_rng();
                return Ok(done(self));
            }
            self.next_event()?;
        }
        self.reseed_latency_rng();
        Ok(true)
    }

    fn next_event(&mut self) -> Checked {
        let Some((at_us, event)) = self.queue.pop() else { return Ok(()) };
        self.advance(at_us);
        let (kind, target) = event.code_and_process();
        if let Some((m, p)) = target {
            let slot = &self.slots[m];
            if slot.process != p || slot.live.is_none() {
                return Ok(());
            }
        }
        let event = match event.member() {
            Some(m) => match self.park(m, event) {
                Some(event) => event,
                None => return Ok(()),
            },
            None => event,
        };
        // Leave nemesis events out of the trace here. `run_nemesis` adds such an event itself, and
        // only if the event injects a fault.
        if kind != Event::NEMESIS {
            self.report.trace.event(self.now_us, kind);
        }
        // Seed the latency generator from the event's time, member and kind. The event then keeps
        // its latencies when shrinking removes an unrelated fault or call from the run.
        let place = target.map_or(0, |(m, _)| m as u64 + 1) << 8 | kind;
        self.decisions.latency_rng =
            Prng::new(seed::at(seed::at(self.decisions.latency_key, self.now_us), place));
        let done = self.event(event);
        self.trace_active_faults();
        done
    }

    fn event(&mut self, event: Event) -> Checked {
        match event {
            Event::Tick { m, p } => {
                self.report.trace.word(m as u64);
                let slot = &self.slots[m];
                let every_us = slot.clock.true_us(self.plan.tick_us);
                let (now_ms, starved) =
                    (slot.now_ms(self.now_us), slot.starved_until_us > self.now_us);
                if slot.clock.drifts() {
                    self.report.faults.mattered(clock::drift_fault(&self.plan));
                }
                self.after(every_us, Event::Tick { m, p });
                if starved {
                    self.report.faults.mattered(Fault::TickStarvation);
                    return Ok(());
                }
                self.act(m, Action::Tick { now_ms })?;
                if self.is_removed(m) {
                    self.dial_all(m)?;
                }
                Ok(())
            }
            Event::Arrive { envelope, what } => self.arrive(envelope, &what),
            Event::Work { m, work, .. } => self.work(m, work),
            Event::Tell { m, action, .. } => {
                self.report.trace.word(m as u64);
                self.act(m, *action)
            }
            Event::Refused { m, .. } => self.stopped(m, StopReason::IncarnationRefused),
            Event::Bulk { m, to, message, .. } => self.send(m, to, *message),
            Event::Ask { c } => {
                self.ask(c);
                Ok(())
            }
            Event::Request { m, call, group, what, by, .. } => {
                self.request(m, call, group, &what, by)
            }
            Event::ReadOn { m, call, .. } => self.read_on(m, call),
            Event::Reply { c, call, answer } => self.reply(c, call, *answer),
            Event::GiveUp { c, call } => self.give_up(c, call),
            Event::Nemesis => self.run_nemesis(),
            Event::Act { act } => self.continue_act(act),
            Event::Wake { m } => {
                self.wake(m);
                Ok(())
            }
            Event::Restart { m } => self.restart(m),
            Event::Upgrade { refused } => self.upgrade_step(refused),
            Event::EndOfPhase => self.end_phase(),
            Event::Watching(step) => self.watching(step),
        }
    }
}
