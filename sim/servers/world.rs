//! A cluster of whole servers: its machines and their processes. `launch` starts the processes.

use super::checker::Checker;
use super::connections::Connections;
use super::lineage::Lineage;
use super::net::Fabric;
use super::process::SimProcess;
use super::run_state::Recorder;
use crate::checkers::invariants;
use crate::isolation::lock;
use crate::plan::{MS, Plan};
use quorate::api::dispatch::Front;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::kv::types::{GroupId, NodeId};
use quorate::member::{NodeHandle, Running};
use quorate::migration::Dialer;
use quorate_dst::checkers::Checkers;
use quorate_dst::faults::Fault;
use quorate_dst::kit::progress::Transfers;
use quorate_dst::kit::raft::{Checked, Safety};
use quorate_engine::io::{BoxFuture, Io, MemDisk};
use quorate_engine::tls::AcceptedConnection;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{Notify, SetOnce, mpsc};

/// The kind of process that runs on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Member,
    /// The machine's own member, restarted with its usual flags but on an empty disk.
    Wiped,
    /// A member of another cluster, at this member's address.
    Foreign,
    /// A process with the member's flags and a data directory from another cluster.
    Misplaced,
    /// A member started by `operator`, which does its own checks of the member's responses and
    /// exit.
    Operated,
}

impl Role {
    pub fn is_member(self) -> bool {
        matches!(self, Role::Member | Role::Operated)
    }
}

pub struct Process {
    pub sim_process: Arc<SimProcess>,
    pub role: Role,
    pub has_started: bool,
    pub running: Option<Arc<Running>>,
    /// The services for requests without a connection.
    pub front: Option<Front>,
    /// Takes new client connections. The member closes it when it begins to stop.
    pub client_port: Option<mpsc::Sender<AcceptedConnection>>,
    /// Stands for SIGTERM.
    pub stop_signal: Arc<SetOnce<()>>,
}

impl Process {
    pub fn new(sim_process: Arc<SimProcess>, role: Role) -> Process {
        let stop_signal = Arc::default();
        Process {
            sim_process,
            role,
            has_started: false,
            running: None,
            front: None,
            client_port: None,
            stop_signal,
        }
    }
}

/// An application of the engine, which the machines run instead of the server.
pub trait Program: Send + Sync {
    /// Runs one process, which ends soon after `Machine::stopping` is set.
    fn run(self: Arc<Self>, world: Arc<World>, host: usize, io: Io) -> BoxFuture<Checked>;
}

/// The newest state of one keyspace that a member has served.
#[derive(Clone, Copy, Debug, Default)]
pub struct Served {
    pub revision: i64,
    pub has_auth: bool,
}

/// A keyspace that the reference model follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyspace {
    pub name: String,
    pub group: GroupId,
    /// Whether only some members have a replica, so that the others relay its requests.
    pub is_placed: bool,
}

impl Default for Keyspace {
    fn default() -> Keyspace {
        Keyspace { name: DEFAULT_KEYSPACE.to_owned(), group: GroupId::ROOT, is_placed: false }
    }
}

/// What explains a machine's failed start or exit, apart from the nemesis's other faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Normal,
    /// The member is being removed, and must then exit.
    Leaving,
    /// The member has been added. Its start fails while it reaches no peer that knows this.
    Joining,
    /// The disk is damaged, so the member may refuse to start.
    Damaged,
    /// The member has refused to run because of damage, and must be replaced.
    Lost,
}

pub struct Machine {
    pub condition: Condition,
    /// Whether the disk has been exchanged since the machine's member last started.
    pub has_other_disk: bool,
    /// Whether the disk is an old copy, which the other members must keep out of their history.
    pub is_outsider: bool,
    /// The fault that has damaged the disk, if any has.
    pub damage: Option<Fault>,
    /// The voters whose answers the member has last said that it needs for a damaged entry.
    pub awaits_answers_of: Vec<NodeId>,
    /// The handshakes of its processes that have failed for a cluster ID mismatch.
    pub cluster_id_mismatches: u64,
    /// Whether a segment without mirrors has been damaged. That can look like a torn write.
    pub may_lose_wal_tail: bool,
    /// The ID of the last member of this cluster that ran on the machine.
    pub member: Option<NodeId>,
    /// The role of that member.
    pub member_role: Role,
    pub disk: MemDisk,
    pub process: Option<Process>,
    /// An injected disk fault that is expected to stop the process.
    pub armed_disk_fault: Option<Fault>,
    /// Whether a graceful stop was requested.
    pub stopping: bool,
    /// If the machine's latest process has exited by itself, that process's `Role` and the reason
    /// for its exit.
    pub end: Option<(Role, String)>,
    /// Whether a fault of the nemesis is in progress on this machine.
    pub busy: bool,
    /// Flags that extend or override the default ones.
    pub flags: BTreeMap<&'static str, String>,
    /// The newest state that this machine's member has served, by keyspace.
    pub served: BTreeMap<String, Served>,
}

impl Machine {
    pub fn exchange_disk(&mut self, disk: MemDisk) {
        (self.disk, self.has_other_disk) = (disk, true);
    }

    /// Returns whether the machine runs a member that has recovered from its files.
    pub fn has_started(&self) -> bool {
        self.process.as_ref().is_some_and(|it| it.has_started)
    }
}

/// A simulated cluster with its machines, network and checkers.
pub struct World {
    pub plan: Plan,
    pub recorder: Arc<Recorder>,
    pub fabric: Arc<Fabric>,
    /// Whether clients use real connections. Otherwise they call the members' services directly.
    pub has_connections: bool,
    pub connections: Connections,
    pub authors: Mutex<super::authors::Authors>,
    /// For each machine, makes the clients cancel the calls that wait there.
    pub cancellations: Vec<Notify>,
    /// The checkers of etcd's invariants, and those of the engine's.
    pub checker: Mutex<Checker>,
    pub checkers: Mutex<Checkers>,
    pub lineage: Mutex<Lineage>,
    machines: Mutex<Vec<Machine>>,
    pub process_count: AtomicU64,
    /// Whether clients should stop sending requests.
    pub quiet: AtomicBool,
    pub liveness: Liveness,
    /// Whether the membership is changing or a disk is damaged. No second fault that removes or
    /// replaces a member's data may begin then, because a quorum could be lost permanently.
    pub is_degraded: AtomicBool,
    /// Whether the operator has enabled auth in the default keyspace, which no model follows.
    pub needs_login: AtomicBool,
    /// The keyspace that the workload uses, once it exists.
    keyspace: Mutex<Option<Keyspace>>,
    /// The token that each user last received in each keyspace.
    pub tokens: Mutex<BTreeMap<(GroupId, &'static str), String>>,
    /// Connects the members to another cluster, for keyspaces that follow it.
    pub dialers: OnceLock<Vec<Arc<dyn Dialer>>>,
    /// Is notified whenever a member publishes a view.
    pub on_publication: OnceLock<Arc<Notify>>,
    pub program: OnceLock<Arc<dyn Program>>,
    /// The tasks of bursts and commands, each of which has a timeout.
    pub racers: Mutex<Vec<madsim::task::JoinHandle<()>>>,
    /// Whether all machines are permanently lost.
    pub is_lost: AtomicBool,
}

impl World {
    pub fn new(plan: Plan, recorder: Arc<Recorder>) -> Arc<World> {
        let machine = |host: usize| Machine {
            condition: Condition::Normal,
            has_other_disk: false,
            is_outsider: false,
            damage: None,
            awaits_answers_of: Vec::new(),
            cluster_id_mismatches: 0,
            may_lose_wal_tail: false,
            member: None,
            member_role: Role::Member,
            disk: MemDisk::new(plan.seed ^ (host as u64 + 1) << 32),
            process: None,
            armed_disk_fault: None,
            stopping: false,
            end: None,
            busy: false,
            flags: BTreeMap::new(),
            served: BTreeMap::new(),
        };
        Arc::new(World {
            fabric: Fabric::new(&plan, recorder.clone()),
            has_connections: super::plan::has_connections(&plan),
            authors: Mutex::default(),
            connections: Connections::new(recorder.wheel.clone()),
            cancellations: (0..plan.members).map(|_| Notify::new()).collect(),
            checker: Mutex::new(Checker::new(&plan, recorder.is_verbose)),
            checkers: Mutex::new(Checkers::new(Safety::default(), plan.drift_ppm())),
            lineage: Mutex::default(),
            machines: Mutex::new((0..plan.members).map(machine).collect()),
            process_count: AtomicU64::new(0),
            liveness: Liveness::default(),
            quiet: AtomicBool::new(false),
            is_degraded: AtomicBool::new(false),
            needs_login: AtomicBool::new(false),
            keyspace: Mutex::default(),
            tokens: Mutex::default(),
            dialers: OnceLock::new(),
            on_publication: OnceLock::new(),
            program: OnceLock::new(),
            racers: Mutex::default(),
            is_lost: AtomicBool::new(false),
            plan,
            recorder,
        })
    }

    pub fn hosts(&self) -> std::ops::Range<usize> {
        0..self.plan.members
    }

    pub fn keyspace(&self) -> Option<Keyspace> {
        lock(&self.keyspace).clone()
    }

    /// Directs the workload to `keyspace`.
    pub fn set_keyspace(&self, keyspace: Keyspace) {
        *lock(&self.keyspace) = Some(keyspace);
    }

    pub fn with<T>(&self, host: usize, act: impl FnOnce(&mut Machine) -> T) -> T {
        act(&mut lock(&self.machines)[host])
    }

    /// Calls `note` to update the `Served` record for `host` and `keyspace`, which holds the newest
    /// state that the member has served.
    pub fn note_served(&self, host: usize, keyspace: &str, note: impl FnOnce(&mut Served)) {
        self.with(host, |machine| note(machine.served.entry(keyspace.to_string()).or_default()));
    }

    /// Returns each member's status, for a failure report.
    pub fn states(&self) -> String {
        let state = |host| match self.node(host) {
            Some(node) => format!("{host}: {:?}", node.status()),
            None => format!("{host}: {:?}", self.with(host, |machine| machine.end.clone())),
        };
        self.hosts().map(state).collect::<Vec<_>>().join("\n  ")
    }

    pub async fn sleep_us(&self, us: u64) {
        self.recorder.wheel.sleep_us(us).await;
    }

    /// Like `Plan::round_trips_us`, but in this tier every step takes at least a millisecond.
    pub fn round_trips_us(&self, draw: u64) -> u64 {
        2 * self.plan.round_trips_us(draw).max((2 * MS) << (draw % 5))
    }

    pub fn is_quiet(&self) -> bool {
        self.quiet.load(Ordering::Relaxed) || self.recorder.is_broken()
    }

    /// Returns the gRPC services and the process of `host`, if it currently accepts requests.
    pub fn front(&self, host: usize) -> Option<(Front, Arc<SimProcess>)> {
        if !self.fabric.is_up(host) {
            return None;
        }
        self.with(host, |machine| {
            let process = machine.process.as_ref()?;
            Some((process.front.clone()?, process.sim_process.clone()))
        })
    }

    /// Returns the client port of `host`, if it is open.
    pub fn client_port(&self, host: usize) -> Option<mpsc::Sender<AcceptedConnection>> {
        let port = self.with(host, |machine| machine.process.as_ref()?.client_port.clone());
        port.filter(|port| !port.is_closed())
    }

    /// Asks the process on `host` to stop gracefully, as SIGTERM does.
    pub fn terminate(&self, host: usize) {
        self.with(host, |machine| {
            machine.stopping = true;
            machine.process.iter().for_each(|process| _ = process.stop_signal.set(()));
        });
    }

    /// Returns the member's `NodeHandle`, for inspecting state that clients cannot see.
    pub fn node(&self, host: usize) -> Option<NodeHandle> {
        self.with(host, |machine| {
            let process = machine.process.as_ref().filter(|p| p.role.is_member())?;
            Some(process.running.as_ref()?.handle.clone())
        })
    }

    /// Returns the process of the member on `host`, if that has started.
    pub fn member_process(&self, host: usize) -> Option<Arc<SimProcess>> {
        let has_started = match self.program.get() {
            Some(_) => self.with(host, |machine| machine.member.is_some()),
            None => self.node(host).is_some(),
        };
        let process =
            self.with(host, |machine| Some(machine.process.as_ref()?.sim_process.clone()));
        process.filter(|_| has_started)
    }

    pub fn leader(&self) -> Option<usize> {
        self.hosts().find(|host| {
            self.node(*host).is_some_and(|node| {
                let status = node.status();
                status.leader == node.member_id()
            })
        })
    }

    /// Kills the process on `host`, if there is one. With `power`, the machine also loses power,
    /// and unsynced writes may be lost.
    pub fn kill(&self, host: usize, power: bool) {
        let Some((sim_process, disk)) = self.with(host, |machine| {
            let process = machine.process.take()?;
            Some((process.sim_process, machine.disk.clone()))
        }) else {
            return;
        };
        self.recorder.event(0xb1, sim_process.number, &[u8::from(power)]);
        self.recorder.note(|| format!("{host} is killed (power failure: {power})"));
        sim_process.kill();
        self.process_gone(host, sim_process.number, power);
        if power {
            if disk.unsynced_bytes() > 0 {
                self.recorder.fired(Fault::LostWrites);
                self.recorder.mattered(Fault::LostWrites);
            }
            disk.crash();
        } else {
            disk.kill_process();
        }
    }

    /// Tells the network and the checkers that a process has ended.
    pub fn process_gone(&self, host: usize, number: u64, power: bool) {
        self.fabric.process_gone(host, number, power);
        lock(&self.recorder.coverage).on_exit(host);
        lock(&self.checkers).time.iter_mut().for_each(|time| time.on_exit(host));
    }

    /// Returns the number of process starts, not counting each machine's first.
    pub fn restarts(&self) -> u64 {
        self.process_count.load(Ordering::Relaxed).saturating_sub(self.plan.members as u64)
    }

    /// Returns the number of leaders that the groups have had.
    pub fn elections(&self) -> u64 {
        lock(&self.checkers).safety.elections
    }

    pub fn violated(&self, rule: &'static str, detail: String) {
        self.recorder.check(invariants::report(rule, || detail));
    }
}

/// Returns the member IDs, or `None` if no member is running.
pub fn member_ids(world: &World) -> Option<Vec<NodeId>> {
    let node = world.hosts().find_map(|host| world.node(host))?;
    Some(node.members().into_iter().map(|member| member.id).collect())
}

/// What the waits need to know about the run.
#[derive(Default)]
pub struct Liveness {
    /// Whether the cluster must make progress, because no fault is active.
    pub is_required: AtomicBool,
    /// When a connection last became half-open. Healing the network does not close it.
    pub half_open_us: Mutex<Option<u64>>,
    pub transfers: Mutex<Transfers>,
    pub steps: AtomicU64,
}

impl Liveness {
    /// Records that the calling task has completed one of its finitely many steps.
    pub fn step_done(&self) {
        self.steps.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }
}
