//! The hooks through which a `Cluster` configures and observes its members.

use crate::kit::raft::{Checked, Violation};
use crate::kit::trace::{CallRequest, CallResult};
use crate::plan::MS;
use crate::world::client::{CallId, ClientState};
use crate::world::{Application, Probe, World};
use quorate_engine::StateMachine;
use quorate_engine::boot::BootConfig;
use quorate_engine::core::action::{RequestResult, StopReason, Token};
use quorate_engine::core::effect::Effect;
use quorate_engine::core::events::Event;
use quorate_engine::extension::ConfigOf;
use quorate_engine::multiraft::{ApplyJob, NodeMessage};
use quorate_engine::types::{Entry, GroupId, Message, NodeId};
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerLimits};
use std::collections::BTreeMap;
use std::convert::Infallible;

/// The application of a `Cluster`, which records what the members do.
pub struct Script<M: StateMachine> {
    pub(super) tune: Tune<M>,
    pub(super) extension: ConfigOf<M>,
    pub answers: BTreeMap<Token, RequestResult<M>>,
    pub committed: Vec<(GroupId, Entry)>,
    /// The members that have stopped by themselves.
    pub stopped: BTreeMap<usize, StopReason>,
    /// Sees each effect of a member, and may change or swallow it.
    pub filter: Filter<M>,
    /// The members that a `TestCluster` has started. Other clusters have none.
    pub nodes: BTreeMap<NodeId, Node<M>>,
    /// Selects the messages that go to `intercepted` instead of their recipients.
    pub intercepts: fn(&NodeMessage) -> bool,
    pub intercepted: Vec<Intercepted>,
}

pub struct Node<M: StateMachine> {
    /// Replaces the settings that the plan would give the member.
    pub config: BootConfig<M>,
    /// The events that the member has reported since its last start.
    pub events: Vec<Event>,
    pub(super) held_applies: Option<Vec<ApplyJob>>,
}

impl<M: StateMachine> Node<M> {
    pub(super) fn new(config: BootConfig<M>) -> Self {
        Node { config, events: Vec::new(), held_applies: None }
    }
}

#[derive(Debug)]
pub struct Intercepted {
    pub at_ms: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub message: NodeMessage,
}

/// Returns whether `frame` has a Raft message for which `is_wanted` returns true.
pub fn carries(frame: &NodeMessage, is_wanted: impl Fn(&Message) -> bool) -> bool {
    matches!(frame, NodeMessage::Raft(messages) if messages.iter().any(is_wanted))
}

type Tune<M> = Box<dyn Fn(&mut BootConfig<M>)>;
type Filter<M> = Box<dyn FnMut(usize, Effect<M>) -> Option<Effect<M>>>;

impl<M: StateMachine> Script<M> {
    pub(super) fn new(tune: impl Fn(&mut BootConfig<M>) + 'static) -> Self {
        Script {
            tune: Box::new(tune),
            extension: Default::default(),
            answers: BTreeMap::new(),
            committed: Vec::new(),
            stopped: BTreeMap::new(),
            filter: Box::new(|_, effect| Some(effect)),
            nodes: BTreeMap::new(),
            intercepts: |_| false,
            intercepted: Vec::new(),
        }
    }
}

impl<M: StateMachine> Application for Script<M> {
    type Machine = M;
    type Client = Box<ClientState<Infallible>>;
    type Call = Infallible;
    type Answer = Infallible;
    type Event = Infallible;

    fn next_call(
        _: &mut World<Self>,
        _: usize,
        _: &[GroupId],
        _: Option<GroupId>,
    ) -> (GroupId, Infallible) {
        unreachable!("a script has no clients")
    }
    fn probe(_: &mut World<Self>, _: GroupId, _: Probe) -> Infallible {
        unreachable!("a script runs no final checks")
    }
    fn failure(_: quorate_engine::Error) -> Infallible {
        unreachable!("a script has no calls")
    }
    fn describe_call(call: &Infallible) -> CallRequest {
        match *call {}
    }
    fn describe_answer(answer: &Infallible) -> CallResult {
        match *answer {}
    }

    fn extension(&self) -> ConfigOf<M> {
        self.extension.clone()
    }
    fn configure(&self, _: usize, config: &mut BootConfig<M>) {
        match self.nodes.get(&config.core.node) {
            Some(node) => *config = node.config.clone(),
            None => (self.tune)(config),
        }
    }
    fn on_start(world: &mut World<Self>, m: usize) {
        if !world.app.nodes.is_empty() {
            let member = &mut world.live(m).member;
            member.state.bounds = ApplyWorkerLimits { compact_entries: 100, ..Default::default() };
            member.core.configure_scrub(Default::default());
        }
    }
    fn needs_upkeep(&self) -> bool {
        !self.nodes.is_empty()
    }
    /// The real transport dials even if it has nothing to send.
    fn upkeep(world: &mut World<Self>, m: usize) -> Checked {
        world.dial_all(m)
    }
    fn on_answer(
        world: &mut World<Self>,
        _: usize,
        id: CallId,
        result: RequestResult<M>,
    ) -> Checked {
        let before = world.app.answers.insert(Token(id), result);
        assert!(before.is_none(), "request {id} is answered twice");
        Ok(())
    }
    fn on_commit(world: &mut World<Self>, group: GroupId, entry: &Entry) -> Checked {
        world.app.committed.push((group, entry.clone()));
        Ok(())
    }
    fn on_effect(
        world: &mut World<Self>,
        m: usize,
        effect: Effect<M>,
    ) -> Result<Option<Effect<M>>, Violation> {
        if let Effect::Stop(reason) = effect {
            world.app.stopped.insert(m, reason);
        }
        let (from, at_ms, app) = (world.slots[m].node, world.now_us / MS, &mut world.app);
        let Some(node) = app.nodes.get_mut(&from) else { return Ok((app.filter)(m, effect)) };
        // The world would start a member that has just been added. Leave that to the test.
        world.slots[world.plan.members..].iter_mut().for_each(|it| it.restart_at_us = u64::MAX);
        match (effect, &mut node.held_applies) {
            (Effect::State(ApplyWorkerJob::Apply(job)), Some(held)) => held.push(job),
            (Effect::Send { to, message } | Effect::SendChunk { to, message }, _)
                if (app.intercepts)(&message) =>
            {
                app.intercepted.push(Intercepted { at_ms, from, to, message });
            }
            (Effect::Report(event), _) => {
                world.on_log_event(m, &event)?;
                world.app.nodes.entry(from).and_modify(|node| node.events.push(event));
            }
            // The process stays, so that the test can inspect it.
            (Effect::Stop(StopReason::Asked), _) => {}
            (effect, _) => return Ok((app.filter)(m, effect)),
        }
        Ok(None)
    }
}
