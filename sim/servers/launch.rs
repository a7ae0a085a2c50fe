//! Runs a server process from its start to its exit.
//!
//! A process starts as in production. `cli` parses the flags into a configuration, the product's
//! startup code starts the member, and the gRPC services serve it. This module also checks that
//! every process exit was expected.

use super::net::address;
use super::process::{Costs, SimProcess};
use super::process_io::io;
use super::rpc::Tunnel;
use super::world::{Condition, Process, Role, World};
use super::{damage, early_clients};
use crate::isolation::lock;
use crate::plan::{MS, Plan, pick};
use madsim::runtime::Handle;
use quorate::api::admission::tokens::AuthOptions;
use quorate::api::connection::server::RequestHandler as _;
use quorate::api::dispatch::{Front, Setup};
use quorate::api::routing::forwarding::{Relay, RelayChannel};
use quorate::api::rpc_table::Counters;
use quorate::kv::types::{Entry, GroupId};
use quorate::member::{NodeHandle, Observer, start};
use quorate_cli::server::config::Config;
use quorate_cli::{server, server_config};
use quorate_dst::faults::Fault;
use quorate_dst::world::limits::with_small_limits;
use quorate_dst::{broken, rule};
use quorate_engine::apply::snapshots::InstallStep;
use quorate_engine::io::{Io, TaskKind};
use quorate_engine::runtime::shared::ExitReason;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

impl World {
    /// Starts a process on `host`, which must not have one.
    pub fn start(self: &Arc<World>, host: usize, role: Role) {
        let number = self.process_count.fetch_add(1, Ordering::Relaxed) + 1;
        self.recorder.event(0xb0, number, &[host as u8, role as u8]);
        self.recorder.note(|| format!("{host} starts process {number} as {role:?}"));
        self.fabric.power_on(host);
        let node = Handle::current().create_node().name(format!("m{host}-{number}")).build();
        self.log_counts.know(node.id(), host);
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
            let process =
                Process { sim_process: sim_process.clone(), role, running: None, front: None };
            machine.process = Some(process);
            machine.stopping = false;
            machine.end = None;
            machine.disk.clone()
        });
        let io = io(&sim_process, &disk, &self.fabric, &self.plan);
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
        self.fabric.process_gone(host, number, false);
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

/// Runs one server process from start to exit. This is the simulator's version of `server::serve`
/// in the CLI crate.
async fn run(world: &Weak<World>, host: usize, number: u64, role: Role, io: Io) -> End {
    if let Some(world) = world.upgrade()
        && let Some(program) = world.program.get()
    {
        world.recorder.check(program.clone().run(world.clone(), host, io).await);
        return End::Member(ExitReason::Asked);
    }
    let Some((config, plan)) = world.upgrade().map(|w| {
        let mut extra = w.with(host, |machine| machine.flags.clone());
        if let Some(mut rng) = w.plan.setting_of(number, "scrub") {
            w.recorder.fired(Fault::Settings);
            w.recorder.mattered(Fault::Settings);
            extra.insert("scrub-interval", pick(&mut rng, &["0s", "5s", "24h"]).to_owned());
        }
        let config = flags(&w.plan, host, role, extra);
        (config, w.plan.clone())
    }) else {
        return End::Member(ExitReason::Asked);
    };
    let mut options = server::startup_options(&config);
    options.boot = with_small_limits(&plan.of_process(number), options.boot);
    // A write that exceeds this limit is never accepted, and restores send large chunks.
    options.boot.core.waiting_bytes_max = options.boot.core.waiting_bytes_max.max(1 << 20);
    // Such a member is a cluster of its own until a peer reaches it (`lost_disk` checks that part). The
    // workload's model does not describe it, but it must not affect the real cluster.
    let is_second_cluster = role == Role::Wiped && config.initial_cluster.len() == 1;
    if role == Role::Operated {
        options.start.observer = world.upgrade().and_then(|world| world.observer.get().cloned());
    } else if !is_second_cluster {
        options.start.observer = Some(Arc::new(ApplyObserver { world: world.clone(), host, role }));
    }
    let running = match quorate::startup::start(&io, options).await {
        Ok(running) => Arc::new(running),
        Err(error) => return End::Refused(error.to_string()),
    };
    running.handle.configure_site(plan.leader_priority(number), learners_serve(&plan));
    if let Some(dialer) = world.upgrade().and_then(|it| Some(it.dialers.get()?[host].clone())) {
        quorate::migration::start(&running.handle, dialer);
    }
    let shards = Counters::shards(config.client_threads);
    // Use the minimum bcrypt cost, to keep runs fast.
    let options = Arc::new(AuthOptions { bcrypt_cost: 4, ..AuthOptions::default() });
    let weak = world.clone();
    let open = move |from: &NodeHandle, to| {
        RelayChannel::by(Tunnel { world: weak.clone(), from: from.clone(), to })
    };
    let setup = Setup::new(options, shards[0].clone(), shards.clone());
    let front =
        Front::new(&running.handle, Setup { relay: Arc::new(Relay::new(Box::new(open))), ..setup });
    let beside = front.beside();
    if let Some(world) = world.upgrade() {
        world.with(host, |machine| {
            if let Some(process) =
                machine.process.as_mut().filter(|p| p.sim_process.number == number)
            {
                process.front = (!is_second_cluster).then_some(front);
                process.running = Some(running.clone());
                if role.is_member() {
                    machine.member_role = role;
                    machine.member = Some(running.handle.member_id());
                    world.recorder.name(running.handle.member_id(), host);
                }
            }
        });
        if role.is_member() {
            let disk = world.with(host, |machine| machine.disk.clone());
            world.recorder.check(super::clean_stop::check_started(host, &disk));
            early_clients::connect(&world, host);
        }
    }
    io.tasks.spawn("beside", TaskKind::Shared, Box::pin(beside));
    running.handle.stopping().await;
    End::Member(start::close(&running, &*io.clock).await)
}

/// Returns whether the members have `--learner-serves-clients`.
pub fn learners_serve(plan: &Plan) -> bool {
    plan.stream("learners-serve").chance(1, 2)
}

pub fn peer_url(host: usize) -> String {
    format!("http://{}", address(host))
}

/// Returns the value of `--initial-cluster` for the first `members` machines.
pub fn initial_cluster(members: usize) -> String {
    let each = (0..members).map(|host| format!("m{host}={}", peer_url(host)));
    each.collect::<Vec<_>>().join(",")
}

/// Builds and parses the command line of the member on `host`.
fn flags(plan: &Plan, host: usize, role: Role, extra: BTreeMap<&str, String>) -> Config {
    let client = format!("http://10.0.0.{}:2379", host + 1);
    let token = if role == Role::Foreign { "another" } else { "ours" };
    let flags = [
        ("name", format!("m{host}")),
        ("data-dir", "/data".to_string()),
        ("listen-peer-urls", peer_url(host)),
        ("initial-advertise-peer-urls", peer_url(host)),
        ("listen-client-urls", client.clone()),
        ("advertise-client-urls", client),
        ("initial-cluster", initial_cluster(plan.members)),
        ("initial-cluster-token", token.to_string()),
        ("heartbeat-interval", (plan.tick_us / MS).to_string()),
        ("election-timeout", (plan.election_us() / MS).to_string()),
        ("client-threads", "1".to_string()),
        ("cache-bytes", plan.cache_bytes.max(1 << 20).to_string()),
        ("snapshot-count", plan.tail_entries.min(100_000).to_string()),
    ];
    let extra = extra.into_iter().filter(|_| role != Role::Foreign);
    let flags: BTreeMap<&str, String> = flags.into_iter().chain(extra).collect();
    let args = flags.iter().map(|(name, value)| format!("--{name}={value}").into());
    match server_config(args, []) {
        Ok((config, _)) => config,
        Err(exit) => panic!("invalid server flags: {}", exit.err),
    }
}

/// Passes the entries that a process is about to apply to the checker.
struct ApplyObserver {
    world: Weak<World>,
    host: usize,
    role: Role,
}

impl Observer for ApplyObserver {
    fn installing(&self, step: &InstallStep) {
        if let Some(world) = self.world.upgrade() {
            lock(&world.liveness.transfers).record(self.host, step);
        }
    }

    fn applying(&self, group: GroupId, entries: &[Entry]) {
        let Some(world) = self.world.upgrade() else { return };
        if self.role != Role::Member {
            let rule = match self.role {
                Role::Wiped => rule!("wiped-applies"),
                _ => rule!("foreign-heard"),
            };
            let detail = format!(
                "machine {} with role {:?} must not apply entries, but applied {entries:?}",
                self.host, self.role
            );
            world.violated(rule, detail);
            return;
        }
        let now_us = world.recorder.now_us();
        for entry in entries {
            let checked = lock(&world.checker).applying(now_us, self.host, group, entry);
            if world.recorder.is_verbose
                && let Some(line) =
                    lock(&world.checker).describe_commit(now_us, self.host, group, entry.index)
            {
                world.recorder.note(|| line);
            }
            world.recorder.check(checked);
        }
    }
}
