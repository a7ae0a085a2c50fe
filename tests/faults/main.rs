//! Runs three real members under partitions, pauses, kills and power failures, and checks what
//! their clients saw with the simulator's checkers. It covers what the simulator replaces: the file
//! system, sockets, threads and TLS.
//!
//! ```text
//! cargo test --features sim --test faults
//! ```
//!
//! Two further runs have a deliberate bug, which the checks must detect. `QUORATE_FAULT_ROUNDS`
//! sets how often each fault is injected (default 2), and `QUORATE_SEED` their order.
//!
//! The tests in `disks` damage a single member's device and files. The run `migration` moves the
//! clients from the etcd in `QUORATE_ETCD` to Quorate. The run `greedy` overloads the members
//! beside a polite tenant. An argument selects the runs whose names
//! contain it, such as `disks`, `xfs` or `correct`.
//!
//! Needs root, loop devices, FUSE, and the Debian packages iproute2, nftables, e2fsprogs and xfsprogs.
//! The program restarts itself in new network, mount and PID namespaces, so nothing outlives it.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this test uses the real clock, files and sockets"
)]

mod clients;
mod cluster;
mod disks;
mod greedy;
mod migration;
mod watchers;

use clients::History;
use cluster::{Cluster, Fault, MEMBERS};
use quorate::kv::types::reply::Event;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_raft::types::prng::Prng;
use quorate_test_support::{grpc, harness};
use std::process::{Command, ExitCode};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

/// Names the directory for the members' disks and logs. It is set only inside the namespaces.
const DIRECTORY_VARIABLE: &str = "QUORATE_FAULT_DIRECTORY";
/// Several election timeouts, so that the other members move on during a fault.
const FAULT_DURATION: Duration = Duration::from_millis(2_000);
/// Busy keyspaces, including the default one. They share four apply threads.
const KEYSPACES: usize = 16;
const HEALTHY_DURATION: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The members run with `--unsafe-no-fsync`.
    SkippedFsync,
    /// The clients' reads skip the read index, but are recorded as linearizable.
    StaleRead,
}

fn main() -> ExitCode {
    let Some(dir) = std::env::var_os(DIRECTORY_VARIABLE) else { return run_in_namespaces() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    cluster::create_network();
    std::fs::create_dir_all(&dir).expect("a new directory");
    let filter = std::env::args().skip(1).find(|it| !it.starts_with('-')).unwrap_or_default();
    let mut is_ok = disks::run(dir.as_ref(), &filter);
    for (name, bug) in
        [("correct", None), ("no-fsync", Some(Bug::SkippedFsync)), ("stale", Some(Bug::StaleRead))]
    {
        if !name.contains(&filter) {
            continue;
        }
        let cluster = Cluster::start(&std::path::Path::new(&dir).join(name), bug);
        let result = LocalSet::new().block_on(&runtime, run(cluster, bug));
        is_ok &= result.is_ok() == bug.is_none();
        match (result, bug) {
            (Ok(()), None) => println!("ok: no violation"),
            (Ok(()), Some(bug)) => println!("FAILED: the deliberate bug {bug:?} was not detected"),
            (Err(found), None) => println!("FAILED: [{}] {}", found.rule, found.detail),
            (Err(found), Some(bug)) => {
                println!("ok: detected {bug:?}: [{}] {:.200}", found.rule, found.detail);
            }
        }
    }
    if "migration".contains(&filter) {
        match LocalSet::new().block_on(&runtime, migration::run()) {
            Ok(()) => {}
            Err(found) => {
                println!("FAILED: migration: [{}] {}", found.rule, found.detail);
                is_ok = false;
            }
        }
    }
    if "greedy".contains(&filter) {
        is_ok &= runtime.block_on(greedy::run(dir.as_ref()));
    }
    if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_in_namespaces() -> ExitCode {
    let dir = std::env::temp_dir().join(format!("quorate-faults-{}", std::process::id()));
    let status = Command::new("unshare")
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .arg(std::env::current_exe().expect("a running program"))
        .args(std::env::args_os().skip(1))
        .env(DIRECTORY_VARIABLE, &dir)
        .status();
    if status.expect("unshare is installed").success() {
        std::fs::remove_dir_all(dir).expect("the directory is ours");
        return ExitCode::SUCCESS;
    }
    match dir.exists() {
        true => eprintln!("The members' logs and disk images are in {}.", dir.display()),
        false => eprintln!("This test needs root, and the programs ip, nft, mkfs.ext4 and xfs_io."),
    }
    ExitCode::FAILURE
}

fn setting(name: &str, default: u64) -> u64 {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{name} must be a number"));
    std::env::var(name).map_or(default, parse)
}

async fn run(mut cluster: Cluster, bug: Option<Bug>) -> Checked {
    cluster.wait_until_healthy().await?;
    cluster.sync_disks();
    let history = Rc::new(History::new(&cluster::urls()));
    let mut keyspaces =
        vec![(start_clients(&history, 0..MEMBERS, bug == Some(Bug::StaleRead)), history)];
    for number in (1..KEYSPACES).filter(|_| bug.is_none()) {
        let history =
            Rc::new(History::in_new_keyspace(&cluster::urls(), format!("k{number}")).await);
        keyspaces.push((start_clients(&history, number..number + 1, false), history));
    }
    let mut prng = Prng::new(setting("QUORATE_SEED", 1));
    let rounds = if bug.is_some() { 1 } else { setting("QUORATE_FAULT_ROUNDS", 2) };
    for _ in 0..rounds {
        let mut faults = Fault::ALL.to_vec();
        while !faults.is_empty() {
            sleep(HEALTHY_DURATION).await;
            let fault = faults.swap_remove(prng.below(faults.len() as u64) as usize);
            let leader = cluster.wait_until_healthy().await?;
            // Half of the faults hit the leader.
            let member = (leader + [0, 0, 1, 2][prng.below(4) as usize]) % MEMBERS;
            cluster.inject(fault, member);
            sleep(FAULT_DURATION).await;
            cluster.heal();
        }
    }
    keyspaces.iter().for_each(|(_, history)| history.stop_clients());
    println!("{} faults", rounds * Fault::ALL.len() as u64);
    for ((clients, watchers), history) in keyspaces {
        clients.join_all().await;
        cluster.wait_until_healthy().await?;
        check(&history, watchers).await?;
    }
    Ok(())
}

/// Starts a writer for each of `numbers`, and a reader and a watcher at the next member.
fn start_clients(
    history: &Rc<History>,
    numbers: std::ops::Range<usize>,
    is_stale: bool,
) -> (JoinSet<()>, JoinSet<Vec<Event>>) {
    let (mut clients, mut watchers) = (JoinSet::new(), JoinSet::new());
    for number in numbers {
        for is_reader in [false, true] {
            clients.spawn_local(clients::run(
                history.clone(),
                number + usize::from(is_reader),
                is_reader,
                is_stale,
            ));
        }
        watchers.spawn_local(watchers::run(history.clone(), number + 1));
    }
    (clients, watchers)
}

/// Checks what the clients, which have stopped, and the watchers have seen.
async fn check(history: &History, watchers: JoinSet<Vec<Event>>) -> Checked {
    let newest = clients::read_everything(history).await;
    let verdict = history.check_linearizable()?;
    history.end_at(newest);
    let model = watchers::rebuild_model(history, newest).await;
    let mut events = 0;
    for received in watchers.join_all().await {
        events += received.len();
        watchers::check(&model, received)?;
    }
    println!(
        "{newest} revisions, {} calls on {} keys ({} undecided), {events} watch events",
        verdict.calls, verdict.keys, verdict.undecided
    );
    assert!(verdict.calls > 100 && verdict.undecided * 10 < verdict.keys, "too little was checked");
    Ok(())
}

fn violation(rule: &'static str, detail: String) -> Violation {
    Violation { rule, detail }
}
