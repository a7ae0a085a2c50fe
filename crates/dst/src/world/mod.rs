//! The event loop of the simulation: one event queue, one clock, and whole members.
//!
//! Everything that takes time in production is a separate event here: a message's arrival, a WAL
//! write, its sync, an apply job, and each step of a checkpoint, compaction or snapshot. A member
//! can crash between any two events, and may then lose whatever it had not synced. The clock
//! advances only between events, and is the only source of time.

mod application;
pub mod calls;
pub mod checks;
pub mod client;
pub mod clock;
pub mod cluster;
mod crash_points;
mod deadlines;
mod decisions;
mod effects;
mod event;
mod failover_checks;
mod idle_checks;
pub mod inject;
mod inspection;
mod lifecycle;
pub mod limits;
pub mod live_member;
mod messages;
mod publication;
pub mod self_test;
pub mod slot;
mod timed_run;
mod tracing_hooks;

pub mod workers;

pub use crate::checkers::Checkers;
pub use crate::kit::net::SLOTS_MAX;
pub use application::{Application, CallKind, Ending, Probe, Stage, decode, decode_entry};
pub use event::{Event, Process};
pub use lifecycle::UPKEEP_US;
pub use messages::HeldDuplicate;

pub use slot::{Condition, Gone, Slot};

use crate::broken;
use crate::checkers::invariants::is_corrupted;
use crate::coverage::{Coverage, Mark};
use crate::faults::crash_points::EffectPairCounts;
use crate::faults::{Counters, Fault};
use crate::job::{Job, Outcome};
use crate::kit::event_queue::EventQueue;
use crate::kit::invariants::catch_panic;
use crate::kit::net::Net;
use crate::kit::raft::{Checked, Safety, Violation};
use crate::kit::seed;
use crate::kit::tape::{MessageFaults, Script};
use crate::kit::trace::Trace;
use crate::kit::trace::names::MemberNames;
use crate::plan::Plan;
use crate::world::event::NEMESIS_CODE;
use crate::world::live_member::CLUSTER;
use calls::Calls;
use decisions::Decisions;
use inject::{Chaos, LivenessCheck};
use live_member::Work;
use quorate_engine::core::action::{Action, StopReason};
use quorate_engine::types::{ClusterId, NodeId};
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::rc::Rc;
use timed_run::TimedRun;

/// One cluster with its network, clients, faults and checkers. Each field's type is defined next to
/// the code that uses it.
pub struct World<A: Application> {
    pub app: A,
    pub cluster: ClusterId,
    pub plan: Rc<Plan>,
    pub now_us: u64,
    queue: EventQueue<Event<A>>,
    pub slots: Vec<Slot<A>>,
    pub processes: Process,
    pub net: Net<Fault>,
    pub clients: Vec<A::Client>,
    pub calls: Calls,

    pub chaos: Chaos<A>,
    pub service: LivenessCheck,
    timed: TimedRun,
    pub checkers: Checkers,
    pub decisions: Decisions,
    pub report: Report,
}

/// The trace, coverage and statistics that a run reports at its end.
pub struct Report {
    pub faults: Counters,
    pub trace: Trace,
    pub coverage: Coverage,
    pub effects: EffectPairCounts,
    pub restarts: u64,
    pub snapshots: u64,
    /// The application's own counts.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Report {
    pub fn count(&mut self, what: &'static str, more: u64) {
        *self.counts.entry(what).or_default() += more;
    }
}

impl<A: Application> World<A> {
    /// Creates a world with the plan's initial members, which are not started yet.
    pub fn new(app: A, clients: Vec<A::Client>, plan: Plan, job: &Job) -> Self {
        let plan = Rc::new(plan);
        let script = job.tape.as_ref().map(|tape| Script::new(tape));
        let slots = (0..plan.members).map(|m| Slot::of_initial_member(&plan, m)).collect();
        let initial_members: Vec<NodeId> = (0..plan.members).map(slot::initial_member_id).collect();
        World {
            app,
            cluster: CLUSTER,
            now_us: 0,
            queue: EventQueue::default(),
            slots,
            processes: 0,
            net: Net::new(
                &plan.name,
                plan.delay,
                |fault| plan.on(fault),
                MessageFaults::new(script.as_ref(), job.record),
                A::group_of_message,
            ),
            clients,
            calls: Calls::default(),
            chaos: Chaos::new(&plan),
            service: LivenessCheck::default(),
            timed: TimedRun::default(),
            checkers: Checkers {
                time: TimedRun::checker::<A>(&plan),
                ..Checkers::new(Safety::new(plan.groups, &initial_members), plan.drift_ppm())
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
                counts: BTreeMap::new(),
            },
            plan,
        }
    }

    /// Runs the seed to its end.
    pub fn play(mut self) -> Outcome {
        self.plan.enable_buggify();
        self.report.coverage.begin();
        let end = catch_panic(|| self.run()).unwrap_or_else(|message| broken!("panic", message));
        self.plan.finish_buggify(&mut self.report.faults);
        self.report.coverage.end(&self.report.faults);
        self.trace_active_faults();
        // After a panic, reading the final state may panic again.
        let last = catch_panic(|| self.last()).unwrap_or_default();
        let end = end.map_err(|it| Violation {
            detail: MemberNames::of(&last.nodes).apply(&it.detail),
            ..it
        });
        let (lines, renderings) = self.report.trace.take_event_log(self.now_us, last, A::DESCRIBER);
        let tape = self.take_tape();
        let Report { faults, trace, coverage, effects, restarts, snapshots, counts, .. } =
            self.report;
        let mut outcome = Outcome {
            tape,
            pairs: effects.pairs.into_iter().collect(),
            places: effects.places.unwrap_or_default(),
            point_reached: self.decisions.point.is_none(),
            features: coverage.features,
            probes: coverage.probes,
            trace: trace.hash(),
            events: trace.events(),
            virtual_us: self.now_us,
            acked: self.calls.acked,
            elections: self.checkers.safety.elections,
            violation: end.err(),
            restarts,
            snapshots,
            counts,
            faults,
            lines,
            renderings,
        };
        self.app.finish(&mut outcome);
        outcome
    }

    pub fn at(&mut self, at_us: u64, event: Event<A>) {
        self.enqueue(at_us, event.rank(), event);
    }
    /// Schedules `event` ahead of the other events of this instant.
    fn before_others(&mut self, event: Event<A>) {
        self.enqueue(self.now_us, 0, event);
    }
    fn enqueue(&mut self, at_us: u64, rank: u8, event: Event<A>) {
        if let Event::Work { m, work, .. } = &event
            && *work != Work::Turn
        {
            self.report.trace.work_begins(self.now_us, *m, work.name());
        }
        self.queue.push(at_us.max(self.now_us), rank, event);
    }
    pub fn after(&mut self, delay_us: u64, event: Event<A>) {
        self.at(self.now_us + delay_us, event);
    }
    /// Delivers `action` to the member's core after `delay_us`, if the same process is still
    /// running.
    pub fn deliver_after(&mut self, delay_us: u64, m: usize, action: Action<A::Machine>) {
        let p = self.slots[m].process;
        self.after(delay_us, Event::Tell { m, p, action: Box::new(action) });
    }
    pub fn note(&mut self, line: impl FnOnce() -> String) {
        self.report.trace.note(self.now_us, line);
    }

    /// Starts all members and clients.
    pub fn begin(&mut self) -> Checked {
        A::at(self, Stage::BeforeStart)?;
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
        // This may take time, and a tape has no calls from before the faults begin.
        A::at(self, Stage::Started)?;
        for c in 0..self.clients.len() {
            let think = A::pause_us(self, c, 0);
            self.schedule_call(c, think);
        }
        if self.plan.on(Fault::MoveGroup) {
            self.place_first();
        }
        Ok(())
    }

    fn run(&mut self) -> Checked {
        self.begin()?;
        assert!(!is_corrupted("panic"), "deliberate panic for the self-test");
        if self.plan.is_timed {
            return self.run_timed();
        }
        // Delay the first fault by three election timeouts. That usually, but not always, gives the
        // members time to learn each other's incarnations (data directory IDs).
        let from_us = self.now_us + self.plan.election_us() * 3;
        let first_us = self.chaos.nemesis.begin(&self.plan, from_us);
        self.schedule_act(first_us);
        self.chaos.is_on = true;
        for episode in self.chaos.lasting.0.clone() {
            self.report.faults.fired(Fault::Episodes);
            self.note(|| format!("an episode is planned: {episode}"));
        }
        self.start_upgrades();
        self.add_early_learner();
        let mut end_us = self.plan.faults_end_us();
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
        self.now_us = self.now_us.max(end_us);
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
        mut done: impl FnMut(&World<A>) -> bool,
    ) -> Result<bool, Violation> {
        while !done(self) {
            if self.queue.next_us().is_none_or(|at_us| at_us > end_us) {
                self.now_us = self.now_us.max(end_us);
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
        self.now_us = self.now_us.max(at_us);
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
        if kind != NEMESIS_CODE {
            self.report.trace.event(self.now_us, kind);
        }
        // Seed the latency generator from the event's time, member and kind. The event then keeps
        // its latencies when shrinking removes an unrelated fault or call from the run.
        let place = target.map_or(0, |(m, _)| m as u64 + 1) << 8 | kind;
        self.decisions.latency_rng =
            Prng::new(seed::at(seed::at(self.decisions.latency_key, self.now_us), place));
        let member = match event {
            Event::Restart { m } => Some(m),
            _ => event.member(),
        };
        let can_branch = self.chaos.is_on
            && !self.plan.is_timed
            && self.service.phase.is_none()
            && self.now_us < self.plan.faults_end_us();
        self.report.coverage.mark =
            can_branch.then_some(Mark { at_us: self.now_us, member, waiting: None });
        let changes_faults =
            matches!(event, Event::Nemesis | Event::Act { .. } | Event::Wake { .. });
        let done = self.event(event);
        if changes_faults {
            self.report.coverage.active_faults = self.fault_bits();
        }
        self.report.coverage.collect(self.now_us);
        self.trace_active_faults();
        done
    }

    fn event(&mut self, event: Event<A>) -> Checked {
        match event {
            Event::Tick { m, p } => {
                self.report.trace.word(m as u64);
                let slot = &self.slots[m];
                let every_us = slot.clock.true_us(slot.live.as_ref().map_or(0, |it| it.tick_us));
                let (now_ms, starved) =
                    (slot.now_ms(self.now_us), slot.starved_until_us > self.now_us);
                if slot.clock.drifts() {
                    self.report.faults.mattered(clock::drift_fault(&self.plan));
                }
                self.after(every_us, Event::Tick { m, p });
                self.report_delays_of_tick(m, every_us);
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
            Event::Request { m, call, group, what, .. } => self.request(m, call, group, &what),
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
            Event::Application { event, .. } => A::on_event(self, event),
        }
    }
}
