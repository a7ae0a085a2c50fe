//! A cluster in one process: members, their disks, and a network that delivers in order.

use crate::kv::mvcc::KeyspaceView;
use crate::kv::types::command::{CompactRequest, PutRequest, RangeRequest};
use crate::kv::types::{
    ApiError, ClusterId, Command, GroupId, Incarnation, KeyRange, LeaseId, Member as Row, Message,
    NodeId,
};
use crate::kv::{Action, Answer, BootConfig, Effect, Engine, Request};
use bytes::{Bytes, BytesMut};
use quorate_engine::boot::{BootError, Bootstrap, boot};
use quorate_engine::cluster::membership::{cluster_id, member_id};
use quorate_engine::core::action::{StopReason, Token};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::core::effect::publish;
use quorate_engine::core::events::Event;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::multiraft::wire::NodeMessage;
use quorate_engine::workers::apply::{ApplyWorkerJob, ApplyWorkerStep};
use quorate_engine::workers::store::StoreStep;
use quorate_engine::workers::wal::WalJob;
use quorate_storage::btree::CheckpointJob;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub const STEP_MS: u64 = 10;
const TURNS_PER_STEP: usize = 8;

pub struct Node {
    pub disk: Arc<MemDisk>,
    pub member: Option<Engine>,
    pub config: BootConfig,
    pub boots: u64,
    todo: VecDeque<Action>,
    /// While this is `Some`, apply jobs are held here instead of being run.
    pub held_applies: Option<Vec<ApplyJob>>,
    pub stopped: Option<StopReason>,
    pub refused: u64,
    /// The events that the member has reported since its last start.
    pub events: Vec<Event>,
}

/// A message that `Cluster::intercepts` kept from its recipient.
#[derive(Debug)]
pub struct Intercepted {
    pub at_ms: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub message: NodeMessage,
}

pub struct Cluster {
    pub nodes: BTreeMap<NodeId, Node>,
    pub now_ms: u64,
    pub answers: BTreeMap<Token, Result<Answer, ApiError>>,
    pub wires: BTreeMap<(NodeId, NodeId), VecDeque<(Incarnation, NodeMessage)>>,
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// Selects the messages that go to `intercepted` instead of their recipients.
    pub intercepts: fn(&NodeMessage) -> bool,
    pub intercepted: Vec<Intercepted>,
    next_token: u64,
    pub tune: fn(&mut BootConfig),
}

pub fn url(n: u64) -> Vec<String> {
    vec![format!("http://10.0.0.{n}:2380")]
}

pub fn initial_members(n: u64) -> (ClusterId, Vec<Row>) {
    let rows: Vec<Row> = (1..=n)
        .map(|n| Row { id: member_id(&url(n), "t", None), peer_urls: url(n), ..Row::default() })
        .collect();
    (cluster_id(rows.iter().map(|row| row.id)), rows)
}

pub fn group_ids(n: u64) -> Vec<GroupId> {
    (1..=n).map(GroupId).collect()
}

/// Returns whether `frame` has a Raft message for which `is_wanted` returns true.
pub fn carries(frame: &NodeMessage, is_wanted: impl Fn(&Message) -> bool) -> bool {
    matches!(frame, NodeMessage::Raft(messages) if messages.iter().any(is_wanted))
}

impl Cluster {
    /// Creates a cluster without members.
    pub fn empty(tune: fn(&mut BootConfig)) -> Cluster {
        Cluster {
            nodes: BTreeMap::new(),
            now_ms: 0,
            answers: BTreeMap::new(),
            wires: BTreeMap::new(),
            cut: BTreeSet::new(),
            intercepts: |_| false,
            intercepted: Vec::new(),
            next_token: 1,
            tune,
        }
    }

    /// Creates and starts `n` members with `groups` groups.
    pub fn new(n: u64, groups: u64, tune: fn(&mut BootConfig)) -> Cluster {
        let (cluster, rows) = initial_members(n);
        let mut this = Cluster::empty(tune);
        for (at, row) in rows.iter().enumerate() {
            let bootstrap = Bootstrap::New { members: rows.clone(), groups: group_ids(groups) };
            this.add(row.id, cluster, bootstrap, at as u64 + 1);
        }
        this
    }

    /// Like `new`, and waits until every group has a leader.
    pub fn settled(n: u64, groups: u64, tune: fn(&mut BootConfig)) -> Cluster {
        let mut this = Cluster::new(n, groups, tune);
        this.settle(groups);
        this
    }

    pub fn add(&mut self, id: NodeId, cluster: ClusterId, bootstrap: Bootstrap, seed: u64) {
        self.add_on(MemDisk::new(seed), id, cluster, bootstrap, seed);
    }

    /// Adds and starts a member on an existing `disk`.
    pub fn add_on(
        &mut self,
        disk: MemDisk,
        id: NodeId,
        cluster: ClusterId,
        bootstrap: Bootstrap,
        seed: u64,
    ) {
        let mut core = CoreConfig::new(cluster, id, Incarnation(0x1000 + seed), 0x9_0000 * seed);
        core.name = format!("n{seed}");
        let mut config = BootConfig::new("/data", core, bootstrap);
        config.wal.segment_bytes = 256 << 10;
        (self.tune)(&mut config);
        let node = Node {
            disk: Arc::new(disk),
            member: None,
            config,
            boots: 0,
            todo: VecDeque::new(),
            held_applies: None,
            stopped: None,
            refused: 0,
            events: Vec::new(),
        };
        self.nodes.insert(id, node);
        self.start(id).expect("a fresh member starts");
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub fn start(&mut self, id: NodeId) -> Result<(), BootError> {
        let node = self.nodes.get_mut(&id).expect("a known node");
        node.boots += 1;
        let mut config = node.config.clone();
        config.core.origin = config.core.origin * 1000 + node.boots;
        config.core.seed = config.core.origin;
        if node.boots > 1 {
            // Offer a new data directory ID (incarnation) at every start, as a real member does.
            // The new ID is used only if the data directory has to be created.
            config.core.incarnation = Incarnation(config.core.incarnation.0 + 0x100 * node.boots);
        }
        let disk: Arc<dyn Disk> = node.disk.clone();
        let mut member = boot(disk, config)?;
        member.state.bounds.compact_entries = 100;
        node.member = Some(member);
        node.todo.clear();
        node.stopped = None;
        node.events.clear();
        node.todo.push_back(Action::Tick { now_ms: self.now_ms });
        for peer in self.ids() {
            if peer != id && self.nodes[&peer].member.is_some() {
                self.tell(id, Action::PeerUp { peer });
                self.tell(peer, Action::PeerUp { peer: id });
            }
        }
        Ok(())
    }

    /// Simulates a power failure of the member.
    pub fn crash(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("a known node");
        node.disk.crash();
        node.member = None;
        node.todo.clear();
        self.wires.retain(|(from, to), _| *from != id && *to != id);
        for peer in self.ids() {
            if peer != id {
                self.tell(peer, Action::PeerDown { peer: id });
            }
        }
    }

    pub fn tell(&mut self, id: NodeId, action: Action) {
        if let Some(node) = self.nodes.get_mut(&id)
            && node.member.is_some()
        {
            node.todo.push_back(action);
        }
    }

    /// Hands `message` to member `to` as if member `from` had sent it.
    pub fn deliver(&mut self, from: NodeId, to: NodeId, message: NodeMessage) {
        self.tell(to, Action::Frame { from, incarnation: Incarnation::default(), message });
    }

    /// Returns all members except `id`.
    pub fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.ids().into_iter().filter(|other| *other != id).collect()
    }

    /// Runs the cluster for `ms` of virtual time.
    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.tick();
            self.turns(TURNS_PER_STEP);
        }
    }

    fn tick(&mut self) {
        self.now_ms += STEP_MS;
        let now_ms = self.now_ms;
        for id in self.ids() {
            self.tell(id, Action::Tick { now_ms });
        }
    }

    /// Runs until `done` returns true, checking after every iteration.
    pub fn turn_until(&mut self, what: &str, mut done: impl FnMut(&Cluster) -> bool) {
        for n in 0..10_000 {
            if n % TURNS_PER_STEP == 0 {
                self.tick();
            }
            self.turn();
            if done(self) {
                return;
            }
        }
        panic!("not within many turns: {what}");
    }

    pub fn run_until(&mut self, what: &str, ms: u64, mut done: impl FnMut(&Cluster) -> bool) {
        let end = self.now_ms + ms;
        while !done(self) {
            assert!(self.now_ms < end, "not within {ms} ms: {what}");
            self.run(STEP_MS);
        }
    }

    /// Runs `n` iterations without advancing the time.
    pub fn turns(&mut self, n: usize) {
        for _ in 0..n {
            self.turn();
        }
    }

    /// Runs one iteration on every member: delivers all pending input to the core, then steps the
    /// workers.
    fn turn(&mut self) {
        for id in self.ids() {
            for (&(from, to), wire) in &mut self.wires {
                if to == id && !self.cut.contains(&(from, to)) {
                    let node = self.nodes.get_mut(&id).expect("a known node");
                    for (incarnation, message) in wire.drain(..) {
                        node.todo.push_back(Action::Frame { from, incarnation, message });
                    }
                }
            }
            let Some(mut member) = self.nodes.get_mut(&id).and_then(|node| node.member.take())
            else {
                continue;
            };
            let todo = std::mem::take(&mut self.nodes.get_mut(&id).expect("known").todo);
            for action in todo {
                if let Action::Tick { now_ms } = action {
                    member.store.server.tick(now_ms);
                }
                member.core.handle(action);
            }
            let effects = member.core.end_iteration();
            self.act(id, &mut member, effects);
            self.step_workers(id, &mut member);
            self.nodes.get_mut(&id).expect("known").member = Some(member);
        }
    }

    fn act(&mut self, id: NodeId, member: &mut Engine, effects: Vec<Effect>) {
        let incarnation = member.core.config().incarnation;
        for effect in effects {
            let node = self.nodes.get_mut(&id).expect("known");
            let effect = match (effect, &mut node.held_applies) {
                (Effect::State(ApplyWorkerJob::Apply(job)), Some(held)) => {
                    held.push(job);
                    continue;
                }
                // The core handles the action in its next iteration.
                (Effect::Core(action), _) => {
                    node.todo.push_back(action);
                    continue;
                }
                (effect, _) => member.take(effect),
            };
            match effect {
                Some(Effect::Publish(batch)) => self.act(id, member, publish(batch)),
                Some(Effect::Send { to, message } | Effect::SendChunk { to, message }) => {
                    // Encode and decode the message, as a real network would.
                    let mut bytes = BytesMut::new();
                    message.encode(&mut bytes);
                    let message = NodeMessage::decode(&bytes.freeze()).expect("what was encoded");
                    if (self.intercepts)(&message) {
                        let at_ms = self.now_ms;
                        self.intercepted.push(Intercepted { at_ms, from: id, to, message });
                    } else if self
                        .nodes
                        .get(&to)
                        .is_some_and(|peer| peer.member.is_some() || to == id)
                    {
                        self.wires.entry((id, to)).or_default().push_back((incarnation, message));
                    }
                }
                Some(Effect::Answer { token, answer }) => {
                    let before = self.answers.insert(token, answer);
                    assert!(before.is_none(), "{token:?} is answered twice");
                }
                Some(Effect::Report(event)) => node.events.push(event),
                Some(Effect::Refuse(..)) => node.refused += 1,
                Some(Effect::Stop(reason)) => node.stopped = Some(reason),
                _ => {}
            }
        }
    }

    /// Steps the workers for one iteration. The WAL worker does one write or sync and any reads
    /// that follow. The apply worker runs all of its jobs and one maintenance step. The store
    /// worker runs its jobs up to the next checkpoint step.
    fn step_workers(&mut self, id: NodeId, member: &mut Engine) {
        let now_ms = self.now_ms;
        let is_read = |member: &Engine| matches!(member.log.next(), Some(WalJob::Read(_)));
        let mut is_first = true;
        while std::mem::take(&mut is_first) || is_read(member) {
            let result = member.log.step().expect("no faults").map(Effect::Core);
            self.act(id, member, result.into_iter().collect());
        }
        let mut is_job = true;
        while is_job {
            is_job = matches!(member.state.next(now_ms), Some(ApplyWorkerStep::Job(_)));
            let effects = member.state.step(now_ms).expect("no faults");
            self.act(id, member, effects);
        }
        let mut is_job = true;
        while is_job {
            is_job = matches!(member.store.next(), Some(StoreStep::Job(_)));
            let effects = member.store.step().expect("no faults");
            self.act(id, member, effects);
        }
    }

    /// Runs the apply jobs that were delayed in `held_applies`, and stops delaying new ones.
    pub fn apply_held(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("a known node");
        let mut member = node.member.take().expect("a running node");
        for job in node.held_applies.take().unwrap_or_default() {
            member.state.add(ApplyWorkerJob::Apply(job));
        }
        while let Some(ApplyWorkerStep::Job(_)) = member.state.next(self.now_ms) {
            let effects = member.state.step(self.now_ms).expect("no faults");
            self.act(id, &mut member, effects);
        }
        self.nodes.get_mut(&id).expect("known").member = Some(member);
    }

    /// Begins a checkpoint of the current state. Nothing is written until `finish_checkpoint`.
    pub fn begin_checkpoint(&mut self, id: NodeId) -> CheckpointJob {
        let node = self.nodes.get_mut(&id).expect("a known node");
        let member = node.member.as_mut().expect("a running node");
        member.state.applier.begin_checkpoint().expect("no faults")
    }

    pub fn finish_checkpoint(&mut self, id: NodeId, mut job: CheckpointJob) {
        let node = self.nodes.get_mut(&id).expect("a known node");
        let member = node.member.as_mut().expect("a running node");
        member.state.add(ApplyWorkerJob::Saved(Box::new(job.run().expect("no faults"))));
    }

    pub fn member(&self, id: NodeId) -> &Engine {
        self.nodes[&id].member.as_ref().expect("a running node")
    }

    pub fn view(&self, id: NodeId, group: GroupId) -> KeyspaceView {
        self.member(id).state.applier.view(group).expect("a known group")
    }

    pub fn value(&self, id: NodeId, group: GroupId, key: &str) -> Option<Bytes> {
        let request = RangeRequest {
            range: KeyRange::single(Bytes::copy_from_slice(key.as_bytes())),
            ..RangeRequest::default()
        };
        let reply = self.view(id, group).range(&request).expect("a plain read");
        reply.kvs.first().map(|kv| kv.value.clone())
    }

    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leads = |id: &NodeId| {
            let node = &self.nodes[id];
            node.member.as_ref().is_some_and(|member| {
                let soft = member.core.soft(group).expect("a known group");
                soft.role == quorate_raft::Role::Leader
            })
        };
        let leaders: Vec<NodeId> = self.ids().into_iter().filter(leads).collect();
        let term = |id: &NodeId| self.member(*id).core.soft(group).expect("known").term;
        leaders.into_iter().max_by_key(term)
    }

    pub fn settle(&mut self, groups: u64) {
        self.run_until("a leader everywhere", 20_000, |cluster| {
            group_ids(groups).iter().all(|&group| cluster.leader(group).is_some())
        });
    }

    /// Waits until `id` knows a live leader in every group, because proposals forwarded to a dead
    /// leader are lost.
    pub fn settle_at(&mut self, id: NodeId, groups: u64) {
        self.run_until("a leader that lives", 20_000, |cluster| {
            group_ids(groups).iter().all(|&group| {
                let leader = cluster.member(id).core.soft(group).expect("known").leader;
                cluster.nodes.get(&leader).is_some_and(|node| node.member.is_some())
                    && cluster.leader(group) == Some(leader)
            })
        });
    }

    pub fn token(&mut self) -> Token {
        self.next_token += 1;
        Token(self.next_token)
    }

    pub fn ask(&mut self, id: NodeId, action: impl FnOnce(Token) -> Action) -> Token {
        let token = self.token();
        let action = action(token);
        self.tell(id, action);
        token
    }

    pub fn put(&mut self, id: NodeId, group: GroupId, key: &str, value: &str) -> Token {
        let command = Command::Put(PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            ..PutRequest::default()
        });
        self.ask(id, |token| Action::Propose { group, token, command: Request::from(command) })
    }

    pub fn wait(&mut self, token: Token) -> Result<Answer, ApiError> {
        self.run_until("an answer", 15_000, |cluster| cluster.answers.contains_key(&token));
        self.answers[&token].clone()
    }

    /// Sends a request and waits for the response.
    pub fn call(
        &mut self,
        id: NodeId,
        action: impl FnOnce(Token) -> Action,
    ) -> Result<Answer, ApiError> {
        let token = self.ask(id, action);
        self.wait(token)
    }

    /// Puts a key and waits for the response.
    pub fn write(
        &mut self,
        id: NodeId,
        group: GroupId,
        key: &str,
        value: &str,
    ) -> Result<Answer, ApiError> {
        let token = self.put(id, group, key, value);
        self.wait(token)
    }

    pub fn wait_all(&mut self, tokens: &[Token]) {
        for &token in tokens {
            self.wait(token).expect("a good answer");
        }
    }

    /// Waits until all running members have the same applied index and state hash.
    pub fn converge(&mut self, groups: u64) {
        self.run_until("the same state everywhere", 60_000, |cluster| {
            group_ids(groups).iter().all(|&group| {
                let states: BTreeSet<_> = cluster
                    .nodes
                    .values()
                    .filter_map(|node| node.member.as_ref())
                    .map(|member| member.state.applier.state_hash(group).expect("a known group"))
                    .collect();
                states.len() == 1
            })
        });
    }
}

/// Returns a cluster whose two groups have some history: overwritten keys, a lease and a
/// compaction.
pub fn with_history() -> Cluster {
    let mut cluster = Cluster::new(3, 2, |config| {
        config.checkpoint.tail_entries = 40;
        config.chunk_bytes = 700;
    });
    cluster.settle(2);
    let id = cluster.ids()[0];
    let mut tokens = Vec::new();
    for n in 0..60 {
        tokens.push(cluster.put(id, GroupId::ROOT, &format!("k{:02}", n % 20), &format!("v{n}")));
        tokens.push(cluster.put(id, GroupId(2), &format!("other{n}"), &"x".repeat(300)));
    }
    cluster.wait_all(&tokens);
    let propose = |command| {
        move |token| Action::Propose {
            group: GroupId::ROOT,
            token,
            command: Request::from(command),
        }
    };
    let grant = Command::LeaseGrant { id: LeaseId(77), ttl_seconds: 600 };
    cluster.call(id, propose(grant)).unwrap();
    let compact = Command::Compact(CompactRequest { revision: 30, physical: true });
    cluster.call(id, propose(compact)).unwrap();
    cluster.converge(2);
    cluster
}
