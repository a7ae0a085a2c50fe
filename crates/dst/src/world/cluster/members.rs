//! A cluster for tests: members with production settings, which the test starts, stops and disturbs.
//! Every method panics if an invariant of the world is violated.

use super::Cluster;
use super::script::{Node, Script};
use crate::faults::Fault;
use crate::kit::raft::Violation;
use crate::plan::{MS, Plan};
use crate::world::live_member::{CLUSTER, Live, MemberSetup, Origin};
use crate::world::slot::{first_url, initial_member_id};
use crate::world::{Slot, World};
use bytes::Bytes;
use quorate_engine::StateMachine;
use quorate_engine::boot::engine::Engine;
use quorate_engine::boot::{BootConfig, BootError, Bootstrap, boot};
use quorate_engine::core::action::{Action, StopReason};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::core::effect::Effect;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::multiraft::{ApplyJob, NodeMessage};
use quorate_engine::types::{ClusterId, GroupId, Incarnation, Member, NodeId};
use quorate_engine::workers::apply::ApplyWorkerJob;
use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::sync::Arc;

/// The interval at which `run_until` checks its condition.
pub const STEP_MS: u64 = 10;

/// Changes the settings of each member.
pub type Tune<K> = fn(&mut BootConfig<<K as KeyValue>::Machine>);

pub struct TestCluster<K: KeyValue> {
    pub inner: Cluster<K::Machine>,
}

impl<K: KeyValue> Deref for TestCluster<K> {
    type Target = Script<K::Machine>;

    fn deref(&self) -> &Self::Target {
        &self.inner.world.app
    }
}

impl<K: KeyValue> DerefMut for TestCluster<K> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner.world.app
    }
}

/// Returns the peer URLs of member `n`, counted from 1.
pub fn url(n: u64) -> Vec<String> {
    vec![first_url(n as usize - 1)]
}

pub fn group_ids(n: u64) -> Vec<GroupId> {
    (1..=n).map(GroupId).collect()
}

pub fn dyn_disk(disk: &MemDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// Returns the settings of member `m` of a new cluster.
pub fn new_config<M: StateMachine>(m: usize, members: usize, groups: u64) -> BootConfig<M> {
    let row =
        |m| Member { id: initial_member_id(m), peer_urls: vec![first_url(m)], ..Member::default() };
    let bootstrap =
        Bootstrap::New { members: (0..members).map(row).collect(), groups: group_ids(groups) };
    let n = m as u64 + 1;
    let mut core = CoreConfig::new(CLUSTER, initial_member_id(m), Incarnation(0x1000 + n), n << 32);
    core.name = format!("n{n}");
    let mut config = BootConfig::new("/data", core, bootstrap);
    config.wal.segment_bytes = 256 << 10;
    config
}

impl<K: KeyValue> TestCluster<K> {
    pub fn new(members: usize, groups: u64, tune: Tune<K>) -> Self {
        let member = |m| (new_config(m, members, groups), MemDisk::new(m as u64));
        Self::of((0..members).map(member).collect(), groups, tune)
    }

    /// Starts members on existing data directories.
    pub fn on_disks(
        cluster: ClusterId,
        disks: impl IntoIterator<Item = (NodeId, MemDisk)>,
        tune: Tune<K>,
    ) -> Self {
        let (mut members, mut groups) = (Vec::new(), 0);
        for (id, disk) in disks {
            let mut config = new_config(members.len(), 0, 0);
            (config.core.cluster, config.core.node, config.bootstrap) =
                (cluster, id, Bootstrap::Never);
            let core = boot(dyn_disk(&disk.fork()), config.clone()).expect("a data directory").core;
            config.core.incarnation = core.config().incarnation;
            groups = core.group_ids().count() as u64;
            members.push((config, disk));
        }
        Self::of(members, groups, tune)
    }

    fn of(members: Vec<(BootConfig<K::Machine>, MemDisk)>, groups: u64, tune: Tune<K>) -> Self {
        // This seed has the invariants expect a grace period of two election timeouts or more.
        let (mut plan, mut script, mut slots) =
            (super::quiet(&Plan::new(2)), Script::new(tune), Vec::new());
        plan.faults.extend([(Fault::LostWrites, true), (Fault::TornWrites, true)]);
        (plan.groups, plan.sync_us, plan.apply_us, plan.turn_us) = (groups, 2 * MS, 500, 100);
        for (m, (mut config, disk)) in members.into_iter().enumerate() {
            tune(&mut config);
            let CoreConfig { cluster, node, incarnation, upgrade: binary, tick_ms, .. } =
                config.core;
            (plan.tick_us, plan.cache_bytes) = (tick_ms * MS, config.store.cache_bytes);
            let origin = Origin::New { members: Vec::new() };
            let setup =
                MemberSetup { cluster, node, peer_urls: vec![first_url(m)], origin, binary };
            slots.push((setup, incarnation, disk));
            script.nodes.insert(node, Node::new(config));
        }
        TestCluster { inner: Cluster::start(plan, slots, script).expect("the members start") }
    }

    #[track_caller]
    fn checked<T>(
        &mut self,
        step: impl FnOnce(&mut World<Script<K::Machine>>) -> Result<T, Violation>,
    ) -> T {
        self.inner.with(step).expect("the invariants hold")
    }

    /// Turns the invariants off, for a test that breaks one on purpose.
    pub fn disable_invariants(&mut self) {
        self.inner.is_checked = false;
    }

    /// Returns the world's latencies.
    pub fn plan(&mut self) -> &mut Plan {
        Rc::make_mut(&mut self.inner.world.plan)
    }

    /// Changes how often the running members get a tick. Their settings stay the same.
    pub fn tick_every(&mut self, us: u64) {
        self.plan().tick_us = us;
        for live in self.inner.world.slots.iter_mut().filter_map(|slot| slot.live.as_mut()) {
            live.tick_us = us;
        }
    }

    // Members.

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }
    pub fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }
    fn index(&self, id: NodeId) -> usize {
        self.inner.world.index_of(self.inner.world.cluster, id).expect("a known member")
    }
    pub fn slot(&mut self, id: NodeId) -> &mut Slot<Script<K::Machine>> {
        let m = self.index(id);
        &mut self.inner.world.slots[m]
    }
    /// Returns the settings of the member's next start.
    pub fn config(&mut self, id: NodeId) -> &mut BootConfig<K::Machine> {
        &mut self.node(id).config
    }
    fn node(&mut self, id: NodeId) -> &mut Node<K::Machine> {
        self.nodes.get_mut(&id).expect("a known member")
    }
    pub fn running(&self) -> impl Iterator<Item = &Live<K::Machine>> {
        self.inner.world.slots.iter().filter_map(|slot| slot.live.as_ref())
    }
    pub fn live(&self, id: NodeId) -> &Live<K::Machine> {
        self.inner.live(self.index(id))
    }
    pub fn member(&self, id: NodeId) -> &Engine<K::Machine> {
        &self.live(id).member
    }
    pub fn member_mut(&mut self, id: NodeId) -> &mut Engine<K::Machine> {
        &mut self.slot(id).live.as_mut().expect("the member is up").member
    }
    pub fn stopped(&self, id: NodeId) -> Option<StopReason> {
        self.stopped.get(&self.index(id)).copied()
    }

    /// Starts a member that the cluster has added, on an empty disk.
    pub fn join(&mut self, id: NodeId) {
        let mut config = new_config(self.index(id), 0, 0);
        (config.core.node, config.bootstrap) = (id, Bootstrap::Join);
        (self.tune)(&mut config);
        self.nodes.insert(id, Node::new(config));
        self.start(id);
    }

    #[track_caller]
    pub fn start(&mut self, id: NodeId) {
        let (m, core) = (self.index(id), &mut self.config(id).core);
        core.origin += 1;
        core.seed = core.origin;
        (self.slot(id).setup.binary, self.slot(id).incarnation) = (core.upgrade, core.incarnation);
        self.node(id).events.clear();
        self.stopped.remove(&m);
        self.checked(|world| world.boot(m).and_then(|()| world.dial_all(m)));
        assert!(self.slot(id).live.is_some(), "{}", self.refused_start(id));
    }

    /// Returns the error with which the member refuses to start.
    #[track_caller]
    pub fn refused_start(&mut self, id: NodeId) -> BootError {
        boot(dyn_disk(&self.disk(id)), self.config(id).clone()).map(drop).expect_err("a refusal")
    }

    /// Cuts the member's power.
    pub fn crash(&mut self, id: NodeId) {
        let m = self.index(id);
        self.inner.world.power_off(m);
    }

    #[track_caller]
    pub fn restart(&mut self, id: NodeId) {
        self.crash(id);
        self.start(id);
    }

    /// Keeps the member's apply jobs from its worker, and returns those that are held so far.
    pub fn hold_applies(&mut self, id: NodeId) -> &mut Vec<ApplyJob> {
        self.node(id).held_applies.get_or_insert_default()
    }

    /// Queues the held jobs for the worker, and holds no more.
    #[track_caller]
    pub fn release_applies(&mut self, id: NodeId) {
        let (m, jobs) = (self.index(id), self.node(id).held_applies.take().expect("jobs are held"));
        let effects = jobs.into_iter().map(ApplyWorkerJob::Apply).map(Effect::State).collect();
        self.checked(|world| world.perform(m, effects));
    }

    // Disks.

    pub fn disk(&self, id: NodeId) -> MemDisk {
        self.inner.world.slots[self.index(id)].disk.clone()
    }

    /// Returns the member's disk, and tells the invariants to expect damage on it.
    pub fn disk_to_damage(&mut self, id: NodeId) -> MemDisk {
        self.slot(id).damaged = Some(Fault::BitRot);
        self.disk(id)
    }

    /// Fills the member's disk as another program would, except for `left` bytes.
    pub fn fill(&self, id: NodeId, left: u64) {
        self.disk(id).set_capacity(Some(self.disk(id).used_bytes() + left));
    }

    // The network.

    pub fn tell(&mut self, id: NodeId, action: Action<K::Machine>) {
        let m = self.index(id);
        self.inner.world.deliver(m, action);
    }

    /// Hands `message` to member `to` as if member `from` had sent it.
    pub fn deliver(&mut self, from: NodeId, to: NodeId, message: NodeMessage) {
        let incarnation = self.slot(from).incarnation;
        self.tell(to, Action::Frame { from, incarnation, message });
    }

    /// Drops the messages in one direction. Neither member notices.
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        let (from, to) = (self.index(from), self.index(to));
        self.inner.world.net.cut(from, to, Fault::Partition);
    }

    /// Breaks the connection on which `from` sends to `to`. It notices, and connects again.
    pub fn reset(&mut self, from: NodeId, to: NodeId) {
        let (from, to) = (self.index(from), self.index(to));
        self.inner.world.close_one_side(from, to);
    }

    pub fn heal(&mut self) {
        self.inner.world.net.heal();
    }

    /// Holds back the messages in one direction, so that they all arrive in `ms`.
    pub fn delay(&mut self, from: NodeId, to: NodeId, ms: u64) {
        let (from, to, world) = (self.index(from), self.index(to), &mut self.inner.world);
        world.net.clog(world.now_us, from, to, world.now_us + ms * MS, Fault::Partition);
    }

    /// Makes every message take at least `ms` from now on.
    pub fn set_latency(&mut self, ms: u64) {
        self.plan().delay.min_us = ms * MS;
        let world = &mut self.inner.world;
        world.net.set_delay(world.plan.delay);
    }

    // Time.

    pub fn now_ms(&self) -> u64 {
        self.inner.world.now_us / MS
    }

    #[track_caller]
    pub fn run(&mut self, ms: u64) {
        self.checked(|world| world.run_until(world.now_us + ms * MS));
    }

    /// Like `run`, but no timer fires.
    #[track_caller]
    pub fn run_without_ticks(&mut self, ms: u64) {
        let world = &mut self.inner.world;
        world.slots.iter_mut().for_each(|slot| slot.starved_until_us = world.now_us + ms * MS + 1);
        self.run(ms);
    }

    /// Advances the clocks while nothing runs.
    pub fn stall(&mut self, ms: u64) {
        self.inner.world.now_us += ms * MS;
    }

    #[track_caller]
    pub fn run_until(&mut self, what: &str, ms: u64, mut is_done: impl FnMut(&Self) -> bool) {
        let end_ms = self.now_ms() + ms;
        while !is_done(self) {
            assert!(self.now_ms() < end_ms, "not within {ms} ms: {what}");
            self.run(STEP_MS);
        }
    }

    /// Runs the world's next `events` events.
    #[track_caller]
    pub fn step(&mut self, events: usize) {
        let mut left = 0..events;
        self.checked(|world| world.run_to(u64::MAX, |_| left.next().is_none()));
    }

    /// Stops right after the event that makes `is_done` true.
    #[track_caller]
    pub fn step_until(&mut self, what: &str, mut is_done: impl FnMut(&Self) -> bool) {
        let end_ms = self.now_ms() + 12_000;
        while !is_done(self) {
            assert!(self.now_ms() < end_ms, "not in time: {what}");
            self.step(1);
        }
    }
}

/// How tests write and read a state machine.
pub trait KeyValue {
    type Machine: StateMachine;

    fn put(key: &str, value: &str) -> <Self::Machine as StateMachine>::Command;
    fn get(view: &<Self::Machine as StateMachine>::View, key: &str) -> Option<Bytes>;
}
