//! The simulation's event loop, which runs all members of the cluster from one event queue and one
//! virtual clock.
//!
//! Everything that takes time in production is a separate event here: a message's arrival, a WAL
//! write, its sync, an apply job, and each step of a checkpoint or snapshot. The clock advances
//! only between events, and is the only source of time.

mod clients;
mod final_checks;
mod member;
mod messages;
mod nemesis;
mod operator;
mod responses;
mod tracing;
mod workers;

use crate::checkers::reference::Reference;
use crate::kit::event_queue::EventQueue;
use crate::kit::invariants::{Checked, Violation, catch_panic};
use crate::kit::net::Net;
use crate::kit::raft::Safety;
use crate::kit::seed;
use crate::kit::tape::{Decision, MessageFaults, Script, Tape};
use crate::kit::trace::{Renderings, Trace};
use crate::plan::{Act, Plan};
use crate::spec::Spec;
use crate::{Fault, Machine, Summary};
use clients::{ClientEvent, Clients};
use member::Member;
use messages::Frame;
use operator::Operator;
use quorate_engine::GroupId;
use quorate_engine::core::action::Action;
use quorate_engine::types::ClusterId;
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::Store;
use std::collections::{BTreeMap, BTreeSet};
use workers::Worker;

/// The ID of the simulated cluster.
const CLUSTER: ClusterId = ClusterId(0xc1);

/// An event that one process of a member handles.
enum Input<M: Machine> {
    Tick,
    Action(Box<Action<M>>),
    EndIteration,
    Work(Worker),
    /// A client's request arrives at the member. The number is the request's unique ID.
    Request(u64),
}

enum Event<M: Machine> {
    /// An input for the process with ID `process` of member `m`. The input is dropped if that
    /// process is no longer running when the input is due.
    Input {
        m: usize,
        process: u64,
        input: Input<M>,
    },
    Arrive(Frame),
    Client(ClientEvent),
    Inject {
        word: u64,
        act: Act,
    },
    HealLinks,
    Resume {
        m: usize,
    },
    Start {
        m: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Faults,
    /// The second phase, after the faults have ended. It lasts until every group has acknowledged a
    /// client's command.
    Service,
    /// The last phase, in which all data is read back after a power failure. Clients begin no more
    /// calls.
    ReadBack,
}

/// One cluster with its network, clients, faults and checkers.
struct World<'a, M: Machine> {
    spec: &'a Spec<M>,
    plan: Plan,
    phase: Phase,
    now_us: u64,
    queue: EventQueue<Event<M>>,
    /// The generator of random latencies. It is reseeded from the virtual time at each event, so
    /// that removing one fault or call from a recorded run changes little else in that run.
    noise: Prng,
    noise_key: u64,
    members: Vec<Member<M>>,
    /// Number of member processes started so far. Each start takes the next number as its process
    /// ID.
    processes: u64,
    net: Net<Fault>,
    clients: Clients<M>,
    operator: Operator,
    safety: Safety,
    references: BTreeMap<GroupId, Reference<'a, M>>,
    reference_store: Store,
    /// The replicas, as (member, group), that have been read and checked since the power failure at
    /// the end of the run.
    read_back: BTreeSet<(usize, GroupId)>,
    /// The fault injections and client calls so far, recorded so that the run can be replayed.
    decisions: Vec<Decision>,
    trace: Trace,
    summary: Summary,
}

/// The result of one run.
pub struct Outcome {
    pub plan: Plan,
    pub violation: Option<Violation>,
    pub end_us: u64,
    pub tape: Tape,
    pub summary: Summary,
    /// The event log as text, if the run was traced.
    pub lines: Vec<String>,
    pub renderings: Renderings,
}

/// Performs one run with the parameters in `plan`. The faults and client calls are replayed from
/// `tape` if it is given, and otherwise drawn from the seed.
pub fn run<M: Machine>(
    spec: &Spec<M>,
    plan: Plan,
    tape: Option<&Tape>,
    is_traced: bool,
) -> Outcome {
    let mut world = World::new(spec, plan, tape.map(Script::new), is_traced);
    let violation = match catch_panic(|| world.run()) {
        Ok(result) => result.err(),
        Err(detail) => Some(Violation { rule: "panic", detail }),
    };
    // If the run panicked, the members may be in an inconsistent state, so `final_state` may panic
    // too.
    let last = is_traced.then(|| catch_panic(|| world.final_state()).ok()).flatten();
    let describer = tracing::describer::<M>();
    let (lines, renderings) =
        world.trace.take_event_log(world.now_us, last.unwrap_or_default(), describer);
    let recorded = || {
        Tape([world.plan.decisions(), world.decisions, world.net.take_message_faults()].concat())
    };
    let tape = tape.cloned().unwrap_or_else(recorded);
    let summary = Summary {
        runs: 1,
        trace_hash: world.trace.hash(),
        virtual_ms: world.now_us / 1000,
        elections: world.safety.elections,
        ..world.summary
    };
    Outcome { plan: world.plan, violation, end_us: world.now_us, tape, summary, lines, renderings }
}

impl<'a, M: Machine> World<'a, M> {
    fn new(spec: &'a Spec<M>, plan: Plan, script: Option<Script<Act>>, is_traced: bool) -> Self {
        let members: Vec<Member<M>> =
            (0..plan.members).map(|m| Member::initial(&plan, m)).collect();
        let nodes: Vec<_> = members.iter().map(|member| member.node).collect();
        let fates = MessageFaults::new(script.as_ref(), true);
        let mut queue = EventQueue::default();
        let acts = script.as_ref().map_or_else(|| plan.acts(), |it| it.acts.clone().into());
        for (at_us, word, act) in acts.into_iter().filter(|act| act.0 < plan.chaos_us) {
            queue.push(at_us, 0, Event::Inject { word, act });
        }
        World {
            spec,
            phase: Phase::Faults,
            now_us: 0,
            queue,
            noise: plan.name.stream("noise"),
            noise_key: plan.name.key("noise"),
            members,
            processes: 0,
            net: Net::new(&plan.name, plan.delay, |fault| plan.is_on(fault), fates, |_| None),
            clients: Clients::new(&plan, script.map(|script| script.calls)),
            operator: Operator::default(),
            safety: Safety::new(plan.groups, &nodes),
            references: BTreeMap::new(),
            reference_store: Store::in_memory(),
            read_back: BTreeSet::new(),
            decisions: Vec::new(),
            trace: Trace::new(is_traced),
            summary: Summary::default(),
            plan,
        }
    }

    fn run(&mut self) -> Checked {
        for group in (1..=self.plan.groups).map(GroupId) {
            self.add_reference(group)?;
        }
        for m in 0..self.members.len() {
            self.start(m)?;
        }
        self.operator.root = self.live(0).engine.core.root().clone();
        self.wake_clients();
        self.run_until(self.plan.chaos_us, |_| false)?;
        self.final_checks()
    }

    fn add_reference(&mut self, group: GroupId) -> Checked {
        let reference = Reference::new(self.spec, group, self.reference_store.clone())?;
        self.references.insert(group, reference);
        Ok(())
    }

    fn groups(&self) -> Vec<GroupId> {
        self.references.keys().copied().collect()
    }

    fn after(&mut self, delay_us: u64, event: Event<M>) {
        self.queue.push(self.now_us + delay_us, 1, event);
    }

    /// Schedules an input for the process that member `m` runs now.
    fn input_after(&mut self, delay_us: u64, m: usize, input: Input<M>) {
        let process = self.members[m].process;
        self.after(delay_us, Event::Input { m, process, input });
    }

    fn action_after(&mut self, delay_us: u64, m: usize, action: Action<M>) {
        self.input_after(delay_us, m, Input::Action(Box::new(action)));
    }

    fn note(&mut self, line: impl FnOnce() -> String) {
        self.trace.note(self.now_us, line);
    }

    /// Runs events until `is_done` returns true. Returns false if `end_us` comes first.
    fn run_until(
        &mut self,
        end_us: u64,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<bool, Violation> {
        while !is_done(self) {
            if self.queue.next_us().is_none_or(|at_us| at_us > end_us) {
                self.now_us = self.now_us.max(end_us);
                return Ok(false);
            }
            let (at_us, event) = self.queue.pop().expect("an event is due");
            self.now_us = at_us;
            let handled = self.handle(event);
            self.trace_faults();
            handled?;
        }
        Ok(true)
    }

    fn handle(&mut self, event: Event<M>) -> Checked {
        let (kind, m) = match &event {
            Event::Input { m, .. } => (1, Some(*m)),
            Event::Arrive(frame) => (2, Some(frame.to)),
            Event::Client(_) => (3, None),
            _ => (4, None),
        };
        if let Some(parked) = m.and_then(|m| self.members[m].live.as_mut()?.parked.as_mut()) {
            parked.push(event);
            return Ok(());
        }
        let place = m.map_or(0, |m| m as u64 + 1) << 8 | kind;
        self.trace.event(self.now_us, place);
        self.noise = Prng::new(seed::at(seed::at(self.noise_key, self.now_us), place));
        match event {
            Event::Input { m, process, input } if self.members[m].is_running(process) => {
                self.input(m, input)
            }
            Event::Input { .. } => Ok(()),
            Event::Arrive(frame) => self.arrive(frame),
            Event::Client(event) => self.client_event(event),
            Event::Inject { word, act } => self.inject(word, act),
            Event::HealLinks => {
                self.net.heal();
                Ok(())
            }
            Event::Resume { m } => self.resume(m),
            Event::Start { m } => self.start(m),
        }
    }

    fn input(&mut self, m: usize, input: Input<M>) -> Checked {
        match input {
            Input::Tick => self.tick(m),
            Input::Action(action) => self.act(m, *action),
            Input::EndIteration => self.end_iteration(m),
            Input::Work(worker) => self.work(m, worker),
            Input::Request(token) => self.request_arrives(m, token),
        }
    }
}
