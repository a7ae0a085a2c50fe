//! Runs a server process from its start to its exit.
//!
//! A process runs as in production. `cli` parses the flags into a configuration, the product's
//! startup code starts the member, and `cli` serves its clients and stops it. This module also checks
//! that every process exit was expected.

use super::process::{Costs, SimProcess};
use super::process_io::io;
use super::world::{Condition, Process, Role, World};
use super::{damage, early_clients, flags};
use madsim::runtime::Handle;
use quorate::api::Spawner;
use quorate::api::admission::tokens::AuthOptions;
use quorate::api::connection::server::{RequestHandler as _, Server, ServerOptions};
use quorate::api::dispatch::{Front, Setup};
use quorate::api::routing::forwarding::Relay;
use quorate::api::rpc_table::Counters;
use quorate::member::{NodeHandle, Running};
use quorate::migration::Dialer;
use quorate_cli::server::{self, serving};
use quorate_dst::broken;
use quorate_dst::faults::Fault;
use quorate_dst::world::limits::with_small_limits;
use quorate_engine::io::{Io, TaskKind};
use quorate_engine::runtime::shared::ExitReason;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use tokio::sync::{SetOnce, mpsc};

pub use flags::{initial_cluster, peer_url};

/// The connections that can wait at a client port until they are accepted.
const BACKLOG: usize = 1_024;

impl World {
    /// Starts a process on `host`, which must not have one.
    pub fn start(self: &Arc<World>, host: usize, role: Role) {
        let number = self.process_count.fetch_add(1, Ordering::Relaxed) + 1;
        self.recorder.event(0xb0, number, &[host as u8, role as u8]);
        self.recorder.note(|| format!("{host} starts process {number} as {role:?}"));
        self.fabric.power_on(host);
        let node = Handle::current().create_node().name(format!("m{host}-{number}")).build();
        self.recorder.add_process(node.id(), host);
        let costs = Costs { write_us: self.plan.write_us, sync_us: self.plan.sync_us };
        let weak = Arc::downgrade(self);
        let power = Box::new(move || {
            if let Some(world) = weak.upgrade() {
                world.power_failed(host, number);
            }
        });
        let sim_process = SimProcess::new(number, host, costs, self.recorder.clone(), node, power);
        let disk = self.with(host, |machine| {
            assert!(machine.process.is_none(), "a machine runs only one process at a time");
            machine.process = Some(Process::new(sim_process.clone(), role));
            machine.stopping = false;
            machine.end = None;
            machine.disk.clone()
        });
        let io = io(self, &sim_process, &disk, role);
        let weak = Arc::downgrade(self);
        sim_process.spawn(async move {
            let end = run(&weak, host, number, role, io).await;
            if let Some(world) = weak.upgrade() {
                world.ended(host, number, role, end);
            }
        });
    }

    /// Handles a power failure during a disk operation. The process has already been halted.
    fn power_failed(&self, host: usize, number: u64) {
        if self.with(host, |m| m.process.as_ref().is_some_and(|p| p.sim_process.number == number)) {
            self.recorder.mattered(Fault::CrashInWrite);
            self.kill(host, true);
        }
    }

    /// Handles a process that exited by itself, and checks that the exit was expected.
    fn ended(&self, host: usize, number: u64, role: Role, end: End) {
        let current = self.with(host, |machine| {
            machine.process.take_if(|process| process.sim_process.number == number)
        });
        let Some(process) = current else { return };
        self.recorder.event(0xb2, number, &[]);
        self.recorder.note(|| format!("{host} process {number} exits: {end:?}"));
        process.sim_process.kill();
        self.process_gone(host, number, false);
        let (disk, armed_disk_fault, stopping, condition) = self.with(host, |machine| {
            machine.end = Some((role, format!("{end:?}")));
            (machine.disk.clone(), machine.armed_disk_fault, machine.stopping, machine.condition)
        });
        let has_joined = self.with(host, |it| it.flags.contains_key("initial-cluster-state"));
        // Unlike a power failure, a process exit keeps unsynced writes. Only writes that a failed
        // sync has dropped are lost.
        disk.clear_faults();
        disk.kill_process();
        let expected = match (&end, role) {
            (_, Role::Operated) => true,
            (End::Member(ExitReason::Asked), _) => stopping,
            (
                End::Member(ExitReason::IncarnationRefused | ExitReason::OlderCopy { .. }),
                Role::Wiped,
            ) => true,
            // A member that once joined tries that again on an empty disk, and the peers refuse.
            (End::Refused(text), Role::Wiped) => {
                has_joined || text.contains("already been bootstrapped")
            }
            (End::Member(ExitReason::Removed), Role::Member) => condition == Condition::Leaving,
            (End::Refused(_), Role::Member) if condition == Condition::Joining => true,
            (End::Refused(text), Role::Member)
                if matches!(condition, Condition::Damaged | Condition::Lost)
                    && armed_disk_fault.is_none() =>
            {
                self.with(host, |machine| machine.condition = Condition::Lost);
                self.recorder.check(damage::check_refusal(host, text));
                true
            }
            (End::Member(ExitReason::OlderCopy { .. }), Role::Member) => {
                self.with(host, |machine| {
                    if machine.may_lose_wal_tail && condition == Condition::Damaged {
                        machine.condition = Condition::Lost;
                    }
                    machine.may_lose_wal_tail
                })
            }
            (End::Refused(text), Role::Misplaced) => text.contains("belongs to"),
            (End::Member(ExitReason::Storage(_)), _) | (End::Refused(_), Role::Member) => {
                if let Some(fault) = armed_disk_fault {
                    self.recorder.mattered(fault);
                    self.with(host, |machine| machine.armed_disk_fault = None);
                }
                armed_disk_fault.is_some()
            }
            _ => false,
        };
        if !expected {
            self.recorder.check(broken!(
                "unwanted-stop",
                format!(
                    "process {number} on machine {host}, with role {role:?}, exited unexpectedly: \
                     {end:?}"
                ),
            ));
        }
    }
}

/// The reason why a process exited by itself.
#[derive(Debug)]
enum End {
    /// Startup failed with this error.
    Refused(String),
    Member(ExitReason),
}

/// Runs one server process from start to exit, with the steps of `server::serve` in the CLI crate.
async fn run(world: &Weak<World>, host: usize, number: u64, role: Role, io: Io) -> End {
    if let Some(world) = world.upgrade()
        && let Some(program) = world.program.get()
    {
        world.recorder.check(program.clone().run(world.clone(), host, io).await);
        return End::Member(ExitReason::Asked);
    }
    let Some((plan, extra)) = world.upgrade().map(|world| {
        if world.plan.on(Fault::Settings) {
            world.recorder.fired(Fault::Settings);
            world.recorder.mattered(Fault::Settings);
            if role != Role::Operated {
                world.recorder.note(|| format!("{host} has {:?}", flags::drawn(&world.plan, host)));
            }
        }
        (world.plan.clone(), world.with(host, |machine| machine.flags.clone()))
    }) else {
        return End::Member(ExitReason::Asked);
    };

    let config = flags::parse(&plan, (host, number), role, extra);
    let mut options = server::startup_options(&config);
    options.boot = with_small_limits(&plan.of_process(number), options.boot);
    // A write that exceeds this limit is never accepted, and restores send large chunks.
    options.boot.core.waiting_bytes_max = options.boot.core.waiting_bytes_max.max(1 << 20);
    // Such a member is a cluster of its own until a peer reaches it (`lost_disk` checks that part). The
    // workload's model does not describe it, but it must not affect the real cluster.
    let is_second_cluster = role == Role::Wiped && config.initial_cluster.len() == 1;
    let running = match quorate::startup::start(&io, options).await {
        Ok(running) => Arc::new(running),
        Err(error) => return End::Refused(error.to_string()),
    };

    let server_options = server::server_options(&config);
    let process = SimulatedProcess {
        world: world.clone(),
        host,
        number,
        role,
        io: io.clone(),
        server_options,
        has_clients: !is_second_cluster,
    };
    let stop_signal = process.register(&running);
    let stop = async move { _ = stop_signal.wait().await };

    let auth = AuthOptions { bcrypt_cost: config.bcrypt_cost, ..AuthOptions::default() };
    let ended = serving::serve_and_close(&config, auth, &running, &io, process, stop);
    ended.await.map_or_else(End::Refused, End::Member)
}

/// Takes the place of the operating system for the program's serving code.
struct SimulatedProcess {
    world: Weak<World>,
    host: usize,
    number: u64,
    role: Role,
    io: Io,
    server_options: ServerOptions,
    has_clients: bool,
}

impl SimulatedProcess {
    /// Changes the world's record of this process, unless the process has been killed.
    fn update(&self, change: impl FnOnce(&mut Process)) -> Option<Arc<World>> {
        let world = self.world.upgrade()?;
        world.with(self.host, |machine| {
            machine.process.as_mut().filter(|it| it.sim_process.number == self.number).map(change)
        })?;
        Some(world)
    }

    /// Makes the member known to the world. Returns the signal with which the world stops it.
    fn register(&self, running: &Arc<Running>) -> Arc<SetOnce<()>> {
        let mut stop_signal = Arc::default();
        let world = self.update(|process| {
            process.running = Some(running.clone());
            stop_signal = process.stop_signal.clone();
        });

        if let Some(world) = world.filter(|_| self.role.is_member()) {
            let id = running.handle.member_id();
            world.recorder.name(id, self.host);
            world.with(self.host, |machine| {
                machine.member_role = self.role;
                machine.member = Some(id);
            });
        }
        stop_signal
    }
}

impl serving::Process for SimulatedProcess {
    fn source_dialer(&self) -> Option<Arc<dyn Dialer>> {
        Some(self.world.upgrade()?.dialers.get()?[self.host].clone())
    }

    fn serve(
        &mut self,
        node: &NodeHandle,
        shards: &Arc<[Arc<Counters>]>,
        setup: &dyn Fn(Arc<Counters>) -> Setup,
    ) -> std::io::Result<Server> {
        let make = |counters, spawner| {
            let relay = Arc::new(Relay::with_spawner(spawner));
            Front::new(node, Setup { relay, ..setup(counters) })
        };
        let (port, accepted) = mpsc::channel(BACKLOG);
        let server = Front::serve_on(&self.io, accepted, &self.server_options, shards, &make);

        // Requests without a connection need services that outlast the client threads.
        let tasks = self.io.tasks.clone();
        let spawner = Spawner::new(move |task| drop(tasks.spawn("direct", TaskKind::Shared, task)));
        let front = make(shards[0].clone(), spawner.clone());
        spawner.spawn(front.beside());

        let world = self.update(|process| {
            process.front = self.has_clients.then_some(front);
            process.client_port = self.has_clients.then_some(port);
        });
        if let Some(world) = world.filter(|_| self.role.is_member()) {
            let disk = world.with(self.host, |machine| machine.disk.clone());
            world.recorder.check(super::clean_stop::check_started(self.host, &disk));
            early_clients::connect(&world, self.host);
        }
        Ok(server)
    }
}
