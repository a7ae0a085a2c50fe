//! The etcd server's simulator; see SIMULATION.md. Its `members` tier (`world`) runs etcd's workload and
//! checkers in the world of `quorate_dst`. Its `servers` tier adds the async runtime, the peer
//! connections and gRPC. `applications` runs other state machines, and `threads` one member's threads.

#[cfg(not(madsim))]
compile_error!("the simulator needs `--cfg madsim`: unset RUSTFLAGS, run from the repository root");

mod applications;
mod checkers;
mod commit;
mod isolation;
mod plan;
mod probes;
mod self_tests;
mod servers;
mod threads;
mod workload;
mod world;

use crate::isolation::isolated;
use crate::plan::Plan;
use quorate_dst::Fault;
use quorate_dst::runner::{SEARCH_SEED, Seeds, Tier};
use quorate_dst::search::Space;
use quorate_model::checkers::describe;
use std::process::ExitCode;

fn repository() -> &'static std::path::Path {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("sim/ is inside the repository")
}

#[global_allocator]
static ALLOCATOR: quorate_cli::allocator::Mimalloc = quorate_cli::allocator::Mimalloc;

fn main() -> ExitCode {
    // Cargo starts in sim/, but users give tape and trace paths relative to the repository root.
    std::env::set_current_dir(repository()).expect("the repository directory exists");
    // A seed makes the same run in the profiles `test` and `search`.
    let release = if cfg!(debug_assertions) { "" } else { " --release" };
    let (command, commit) =
        (format!("cargo test{release} --features sim --test sim"), commit::commit());
    let members = Tier {
        name: "members",
        // This tier needs no executor, but madsim keeps an accidental use of the clock deterministic.
        run: &|job| {
            isolated(job, |job| async move {
                world::new(Plan::of_job(&job).expect("the tape was validated"), &job).play()
            })
        },
        plan: &|job| Plan::of_job(job).map(|it| it.summary()),
        command: command.clone(),
        commit,
        seeds: Seeds::Search { seed: SEARCH_SEED, runs: 100 },
        space: Space::of(Fault::LISTED).with_timed_runs(3),
        share: 4,
        has_tapes: true,
    };
    let servers = Tier {
        name: "servers",
        run: &|job| isolated(job, servers::run_seed),
        plan: &|job| Ok(servers::plan(&job.seed).summary()),
        command: format!("QUORATE_TIER=servers {command}"),
        commit,
        seeds: Seeds::Search { seed: SEARCH_SEED, runs: 22 },
        space: servers::space(),
        share: 4,
        has_tapes: false,
    };
    let applications = Tier {
        name: "applications",
        run: &|job| isolated(job, |job| async move { applications::run(&job) }),
        plan: &applications::describe_plan,
        command: format!("QUORATE_TIER=applications {command}"),
        commit,
        seeds: Seeds::Search { seed: SEARCH_SEED, runs: 12 },
        space: Space::of(Fault::ALL).with_timed_runs(6),
        share: 2,
        has_tapes: true,
    };
    let threads = Tier {
        name: "threads",
        run: &threads::run,
        plan: &|job| Ok(threads::describe_plan(job)),
        command: format!("QUORATE_TIER=threads {command}"),
        commit,
        seeds: Seeds::Search { seed: SEARCH_SEED, runs: 40 },
        space: Space::default(),
        share: 1,
        has_tapes: false,
    };
    quorate_dst::runner::main(
        &[members, servers, applications, threads],
        checkers::invariants::ALL,
        probes::reachable,
        self_tests::run,
    )
}
