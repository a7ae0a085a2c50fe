//! The `servers` tier (tier 2), which runs whole server processes, in which only the I/O is
//! simulated. It covers the async runtime, the gRPC services, the client connections, and the peer
//! connections with their handshake, dialing and framing. It uses madsim's executor and virtual time,
//! with the simulator's own network, disk, clock and randomness.
//!
//! The `members` tier already covers consensus and storage. This tier tests the code around them,
//! looking for work that is lost, duplicated or forgotten between tasks, streams and services. It
//! reuses the `members` tier's checkers where possible: it observes the Raft log as members apply
//! it, and compares every response with the reference model.
//!
//! Start with `world` (machines and processes), `net` and `process`, then read `checker` and
//! `nemesis`. `clients`, `watch`, `lease_holders` and `locks` make up the workload, whose keyspace
//! `keyspaces` administers. In half of the seeds, `operator` runs after the main cluster has ended. It starts a
//! second cluster, backs it up, wipes all its disks, and restores it. `migration` runs a source and
//! one or two clusters that follow it.

mod application;
mod auth;
mod authors;
mod checker;
mod clean_stop;
mod clients;
mod clock;
mod closed_keyspaces;
mod connections;
mod copies;
mod cost;
mod damage;
mod direct;
mod direct_clients;
mod disk;
mod early_clients;
mod embedded;
mod embedded_bank;
mod export;
mod failure;
mod final_checks;
mod flags;
mod gateway;
mod hold;
mod idle_keyspaces;
mod incidents;
mod inspection;
mod keyspaces;
mod lasting;
mod launch;
mod leaderless;
mod lease_holders;
mod lineage;
mod locks;
mod log_capture;
mod lost_disk;
mod machine_faults;
mod membership;
mod migration;
mod nemesis;
mod net;
mod operator;
mod outages;
mod own_connections;
mod plan;
mod process;
mod process_io;
mod retry;
mod revocations;
mod rpc;
mod run_state;
mod select;
mod session;
mod shards;
mod spreading;
mod standstill;
mod tasks;
mod tenants;
mod timed;
mod timeouts;
mod timer_wheel;
mod unknown_peer;
mod wait;
mod watch;
mod world;

use plan::{Part, runs};
pub use plan::{plan, space};

use crate::checkers::invariants::is_corrupted;
use crate::isolation::lock;
use crate::plan::{MS, Plan, SECOND};
use log_capture::Log;
use quorate_dst::broken;
use quorate_dst::faults::Fault;
use quorate_dst::job::{Job, Outcome};
use quorate_dst::kit::raft::Checked;
use quorate_raft::buggify;
use run_state::Recorder;
use select::{First, race};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use timer_wheel::Wheel;
use world::World;

/// Virtual time after which a seed is considered hung.
const RUN_US_MAX: u64 = 600 * SECOND;

type MakePlan = fn(&Plan) -> Plan;
type Run = fn(&Arc<World>) -> Pin<Box<dyn Future<Output = Checked> + '_>>;

/// The parts that run one cluster at a time.
const SINGLE_CLUSTERS: [(Part, MakePlan, Run); 10] = [
    (Part::Operator, operator::plan_with_faults, |world| Box::pin(operator::run(world.clone()))),
    (Part::LostDisk, lost_disk::plan, |world| Box::pin(lost_disk::run(world))),
    (Part::Embedded, lost_disk::plan, |world| Box::pin(embedded::run(world))),
    (Part::Copies, copies::plan, |world| Box::pin(copies::run(world))),
    (Part::Application, application::plan, |world| Box::pin(application::run(world))),
    (Part::Shards, application::plan, |world| Box::pin(shards::run(world))),
    (Part::Timed, Plan::clone, |world| Box::pin(timed::run(world))),
    (Part::Timeouts, timeouts::slow_plan, |world| Box::pin(timeouts::run_slow(world))),
    (Part::Outage, outages::plan, |world| Box::pin(outages::run(world))),
    (Part::Cost, cost::plan, |world| Box::pin(cost::run(world))),
];

/// Runs the checker self-tests for the invariants that are specific to this tier.
pub fn self_check() {
    watch::self_check();
    machine_faults::self_check();
    early_clients::self_check();
    operator::self_check();
    unknown_peer::self_check();
    tenants::self_check();
    keyspaces::self_check();
    closed_keyspaces::self_check();
    authors::self_check();
    incidents::self_check();
    revocations::self_check();
    locks::self_check();
    leaderless::self_check();
    lease_holders::self_check();
    session::self_check();
    damage::self_check();
    lost_disk::self_check();
    copies::self_check();
    migration::self_check();
    timeouts::self_check();
    timed::self_check();
    spreading::self_check();
    outages::self_check();
    clean_stop::self_check();
}

/// Runs one seed. Must be called inside a madsim runtime, on a dedicated thread.
pub async fn run_seed(job: Job) -> Outcome {
    let wheel = Wheel::new();
    let recorder = Recorder::new(wheel.clone(), job.verbose);
    let log = Log(recorder.clone());
    let _listening = tracing::subscriber::set_default(log);
    let world = World::new(plan(&job.seed), recorder.clone());
    world.plan.enable_buggify();
    lock(&recorder.coverage).begin();
    let run_us_max = if is_corrupted("hang") { MS } else { RUN_US_MAX };
    if runs(&world.plan, Part::Main)
        && let First::B(()) = race(run_phases(&world), wheel.sleep_us(run_us_max)).await
    {
        recorder.check(broken!(
            "hang",
            "the seed did not finish within its virtual time limit".to_owned()
        ));
    }
    for host in world.hosts() {
        world.kill(host, false);
    }
    let mut worlds = vec![Arc::downgrade(&world)];
    for (part, plan, run) in SINGLE_CLUSTERS {
        if runs(&world.plan, part) && !recorder.is_broken() {
            // Small limits make requests wait or fail by design.
            if matches!(part, Part::Outage | Part::Cost) {
                buggify::enable(None);
            }

            let world = World::new(plan(&world.plan), recorder.clone());
            worlds.push(Arc::downgrade(&world));
            recorder.check(run(&world).await);
            world.hosts().for_each(|host| world.kill(host, false));
        }
    }
    if runs(&world.plan, Part::Migration) && !recorder.is_broken() {
        let new = |side| World::new(migration::plan(&world.plan, side), recorder.clone());
        let sides = Vec::from_iter((0..migration::sides(&world.plan)).map(new));
        worlds.extend(sides.iter().map(Arc::downgrade));
        recorder.check(migration::run(sides.clone()).await);
        sides.iter().for_each(|world| world.hosts().for_each(|host| world.kill(host, false)));
    }
    let (trace, events) = recorder.trace_hash();
    let acked = lock(&world.checker).history.acked();
    let mut faults = recorder.counters();
    world.plan.finish_buggify(&mut faults);
    let mut coverage = std::mem::take(&mut *lock(&recorder.coverage));
    coverage.end(&faults);
    let mut outcome = Outcome {
        features: coverage.features,
        probes: coverage.probes,
        trace,
        events,
        virtual_us: recorder.now_us(),
        acked,
        elections: world.elections(),
        restarts: world.restarts(),
        snapshots: recorder.snapshots.load(Ordering::Relaxed),
        counts: recorder.take_counts(),
        faults,
        violation: recorder.take_violation(),
        lines: recorder.take_lines(),
        ..Outcome::default()
    };
    drop(world);
    tasks::abort_all().await;

    // An assertion would lose the run's trace.
    let references: Vec<usize> = worlds.iter().map(Weak::strong_count).collect();
    if outcome.violation.is_none() && references.iter().any(|count| *count > 0) {
        let detail = format!("the simulator leaks its worlds, with {references:?} references");
        let leak: Checked = broken!("panic", detail);
        outcome.violation = leak.err();
    }
    outcome
}

async fn run_phases(world: &Arc<World>) {
    membership::start_cluster(world);
    let (administration, recorder) = (keyspaces::run(world.clone()), world.recorder.clone());
    let administrators = vec![
        wait::spawn(world, "the administration of keyspaces", async move {
            recorder.check(administration.await)
        }),
        wait::spawn(world, "the creation of idle keyspaces", idle_keyspaces::create(world.clone())),
        wait::spawn(world, "an operator's work on incidents", incidents::run(world.clone())),
    ];
    if world.plan.on(Fault::Locks) {
        locks::spawn(world);
    }
    let clients = (1..=world.plan.clients as u64)
        .map(|id| tasks::spawn(clients::run(world.clone(), id)))
        .collect();
    let watchers = watch::spawn(world);
    lease_holders::spawn(world);
    let tenants = (0..tenants::TENANTS).filter(|_| world.plan.on(Fault::CreateGroup));
    let tenants = tenants
        .map(|number| {
            wait::spawn(world, "a tenant's scenario", tenants::Tenant::run(world.clone(), number))
        })
        .collect();
    lasting::begin_episodes(world);
    nemesis::run(world.clone()).await;
    world.recorder.check(standstill::check(world).await);
    if world.recorder.is_broken() {
        return;
    }
    let checks = final_checks::FinalChecks::new(world.clone(), watchers, clients);
    let checks = checks.run(administrators, tenants);
    let checked = if plan::DAMAGES.iter().any(|fault| world.plan.on(*fault)) {
        let First::A(checked) = race(checks, damage::discard_torn_entries(world)).await;
        checked
    } else {
        checks.await
    };
    world.recorder.check(checked);
}
