//! The `threads` tier: the real runtime of one member, whose threads shuttle interleaves at every lock.
//!
//! Several client threads keep several keyspaces busy (`clients`). The other tiers run a step of a
//! thread as a whole, so only this one sees the orders within it. A lone member needs no timer to
//! answer, so a request that waits while all threads are idle has lost its wake-up.

mod clients;
mod machine;

use crate::checkers::invariants::control::control;
use crate::isolation::{lock, on_fresh_thread};
use crate::plan::{Plan, pick};
use clients::{Clients, groups};
use quorate::kv::BootConfig;
use quorate::kv::types::{Incarnation, Member, NodeId};
use quorate::member::handle::RequestLimits;
use quorate::member::start::{self, Running, StartConfig};
use quorate_dst::checkers::Checkers;
use quorate_dst::job::{Job, Outcome};
use quorate_dst::kit::raft::{Checked, Safety};
use quorate_dst::world::limits::with_small_limits;
use quorate_dst::{broken, ensure};
use quorate_engine::boot::Bootstrap;
use quorate_engine::cluster::membership::cluster_id;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Io, MemDisk, until};
use quorate_engine::runtime::shared::ExitReason;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const STACK_BYTES: usize = 1 << 20;
const RUN_NS_MAX: u64 = 120_000_000_000;

/// Returns the plan, and the number of apply threads.
fn plan(job: &Job) -> (Plan, usize) {
    let (mut plan, mut rng) = (Plan::of(&job.seed), job.seed.stream("threads"));
    plan.groups = rng.between(2, 4);
    plan.clients = rng.between(2, 6) as usize;
    (plan, pick(&mut rng, &[2, 2, 3, 4]))
}

pub fn describe_plan(job: &Job) -> String {
    let (plan, apply_threads) = plan(job);
    format!("groups {} clients {} apply threads {apply_threads}", plan.groups, plan.clients)
}

pub fn run(job: &Job) -> Outcome {
    on_fresh_thread(|| explore(job)).unwrap_or_else(|message| Outcome {
        violation: Checked::err(broken!("panic", message)),
        ..Outcome::default()
    })
}

fn explore(job: &Job) -> Outcome {
    let (plan, apply_threads) = plan(job);
    // Otherwise the subscriber of an earlier run decides whether a log line takes its locks.
    let _silence = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
    plan.enable_buggify();
    machine::power_on(plan.stream("machine"), job.verbose);
    let mut config = shuttle::Config::new();
    config.stack_size = STACK_BYTES;
    config.max_steps = shuttle::MaxSteps::None;
    config.failure_persistence = shuttle::FailurePersistence::None;
    let scheduler =
        shuttle::scheduler::RandomScheduler::new_from_seed(plan.stream("schedule").next_u64(), 1);
    let clients = Arc::new(Clients::new(plan));
    let supervised = clients.clone();
    shuttle::Runner::new(scheduler, config).run(move || {
        shuttle::future::block_on(supervise(supervised.clone(), apply_threads));
    });
    let acked = lock(&clients.seen).answers;
    machine::with(|state| Outcome {
        trace: state.trace,
        events: state.points,
        virtual_us: state.now_ns / 1_000,
        acked,
        violation: state.violation.take(),
        lines: state.lines.take().unwrap_or_default(),
        ..Outcome::default()
    })
}

/// Checks the clients whenever all threads are idle, and only then skips time.
async fn supervise(clients: Arc<Clients>, apply_threads: usize) {
    let run = serve(clients.clone(), apply_threads);
    let main = machine::spawn(Box::pin(async { machine::check(run.await) }));
    loop {
        machine::idle().await;
        machine::check(check_none_waits(&machine::frozen(|| clients.waiting())));
        if main.is_finished() || machine::with(|state| state.violation.is_some()) {
            break;
        }
        if !machine::skip_to_next_timer() || machine::with(|state| state.now_ns > RUN_NS_MAX) {
            machine::check(broken!(
                "hang",
                format!("the run never ends: {:?}", lock(&clients.seen))
            ));
        }
    }
    lock(&clients.seen).is_stopping = true;
    machine::kill_threads().await;
    quorate_raft::buggify::set_scheduler(None);
}

fn check_none_waits(waiting: &[String]) -> Checked {
    ensure!(
        waiting.is_empty(),
        "lost-wake-up",
        "all threads are idle, but these wait: {waiting:?}"
    );
    Ok(())
}

pub fn self_check() {
    control("lost-wake-up", |corrupt| check_none_waits(corrupt.then(String::new).as_slice()));
}

/// Runs the clients, stops the member, and checks what it has after a power failure.
async fn serve(clients: Arc<Clients>, apply_threads: usize) -> Checked {
    let disk = MemDisk::new(clients.plan.seed);
    let checkers = Arc::new(Mutex::new(Checkers::new(Safety::default(), 0)));
    let io = machine::io(&disk, 1, apply_threads, &checkers);
    let running = open(&io, &clients.plan).await;
    let threads = clients.spawn(&running.handle);
    // A third of the runs stop the member under the other clients' requests.
    let awaited = if machine::draw(3) == 0 { 1 } else { threads.len() };
    for thread in &threads[..awaited] {
        thread.finished().await;
    }
    lock(&clients.seen).is_stopping = true;
    running.stop();
    let ended = until(&*io.clock, io.clock.now() + Duration::from_secs(20), running.ended()).await;
    ensure!(
        matches!(ended, Some(ExitReason::Asked)),
        "stop-hangs",
        "a stop has ended with {ended:?}"
    );
    for thread in threads {
        thread.finished().await;
    }
    let restarted = open(&machine::io(&disk.fork(), 2, 1, &checkers), &clients.plan).await;
    for group in groups(&clients.plan) {
        clients.read(&restarted.handle.load(group).await.expect("the keyspace exists"))?;
    }
    Ok(())
}

/// Starts the member, and waits until it leads every group.
async fn open(io: &Io, plan: &Plan) -> Running {
    let member =
        Member { id: NodeId(1), peer_urls: vec!["http://m0:2380".into()], ..Member::default() };
    let core =
        CoreConfig::new(cluster_id([member.id]), member.id, Incarnation(1), io.entropy.u64());
    let bootstrap = Bootstrap::New { members: vec![member], groups: groups(plan).collect() };
    let boot = with_small_limits(plan, BootConfig::new("/data", core, bootstrap));
    let config = StartConfig {
        listen_peers: vec!["m0:2380".into()],
        peer_urls: Vec::new(),
        ask_peers: Vec::new(),
        limits: RequestLimits {
            request_bytes_max: 1 << 20,
            txn_ops_max: 128,
            token_ttl_ms: 300_000,
        },
        checkpoint_entries: plan.state_bounds().save_entries,
        progress_interval_ms: 600_000,
        expected: Default::default(),
    };
    let running = start::open(io, boot, config).await.expect("the member starts");
    for group in groups(plan) {
        let node = running.handle.load(group).await.expect("the keyspace exists");
        while node.read_barrier().await.is_err() {
            node.sleep_until(node.now() + Duration::from_millis(10)).await;
        }
    }
    running
}
