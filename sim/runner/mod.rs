//! The runner: selects seeds, runs them on worker threads, and reports the results.
//!
//! Workers take seeds from a shared source, and run each seed on a fresh OS thread. This resets the
//! hash keys and clocks that madsim keeps per thread, and confines a panic to one seed. The main
//! thread detects hung seeds by the wall clock, because virtual time cannot detect a real deadlock.
//!
//! The simulator has several *tiers* (`TIERS`), which simulate different amounts of a member. The
//! runner treats all tiers alike. `args` reads the options from the environment, and `scheduler`
//! prints the final report.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the runner is outside the simulation, and uses real threads, time, \
                             files and processes"
)]

mod args;
mod corpus;
mod crash_points;
mod determinism;
mod failure;
mod ledger;
mod run_seed;
mod scheduler;
mod self_tests;
mod shrink;
mod totals;
mod trace_output;

use crate::checkers::invariants;
use crate::faults::Fault;
use crate::isolation::{install_panic_hook, simulated};
use crate::job::{Job, Outcome};
use crate::plan::{Plan, Seed};
use crate::{servers, world};
use args::{Args, Mode};
use scheduler::Scheduler;
use std::process::ExitCode;
use std::time::Duration;

/// One level of simulation. The `members` tier runs consensus and storage, and the `servers` tier
/// adds the async runtime, the peer connections and gRPC.
pub struct Tier {
    pub name: &'static str,
    /// Runs one seed to its end. It is called on a dedicated thread, and may panic.
    pub run: fn(&Job) -> Outcome,
    /// Returns the summary of a seed's plan, which a failure report prints and hashes.
    pub plan: fn(&Seed) -> String,
    /// The seeds of the default run, in addition to the regression seeds.
    pub seeds: std::ops::Range<u64>,
    /// Time after which the default run starts no more seeds of this tier.
    pub budget: Duration,
}

/// All tiers; a new tier needs only an entry here. `QUORATE_TIER` selects one by name or number.
pub const TIERS: &[Tier] = &[MEMBERS, SERVERS];

const MEMBERS: Tier = Tier {
    name: "members",
    run: |job| {
        // The `members` tier has its own event loop and does not need madsim's executor. It runs
        // inside madsim anyway, so that code that accidentally uses the system's clock or
        // randomness stays deterministic.
        simulated(job.seed.number, async {
            let plan = match &job.tape {
                Some(tape) => {
                    Plan::of_tape(tape).expect("the tape's plan was validated when it was read")
                }
                None => Plan::of(&job.seed),
            };
            world::run_seed(plan, job)
        })
    },
    plan: |seed| Plan::of(seed).summary(),
    seeds: 1..1_001,
    budget: Duration::from_secs(40),
};

const SERVERS: Tier = Tier {
    name: "servers",
    run: |job| simulated(job.seed.number, servers::run_seed(job.clone())),
    plan: |seed| servers::plan(seed).summary(),
    seeds: 1..101,
    budget: Duration::from_secs(20),
};

/// Time limit for the extra runs that close gaps in crash coverage. Each crashes a member at a kind
/// of point where no seed has crashed one (see `crash_points::fill_coverage_gaps`).
const FILL_MAX: Duration = Duration::from_secs(600);

pub fn main() -> ExitCode {
    let args = match Args::read() {
        Ok(Some(args)) => args,
        Ok(None) => {
            println!("0 passed, 0 failed");
            return ExitCode::SUCCESS;
        }
        Err(text) => {
            println!("{text}");
            return ExitCode::FAILURE;
        }
    };
    install_panic_hook();
    // Look up and cache the git commit for the reports now, because the working tree may change
    // during a long run.
    failure::commit();
    match args.mode {
        Mode::Same(times) => determinism::compare_many(&args, times),
        Mode::Points { all } => match args.first_job() {
            Some(job) => crash_points::enumerate(args.tiers[0], &job, all),
            None => {
                println!("QUORATE_CRASH_POINTS needs QUORATE_SEED");
                ExitCode::FAILURE
            }
        },
        Mode::Shrink => match args.first_job() {
            Some(job) => shrink::shrink(args.tiers[0], &job, args.shrink_budget),
            None => {
                println!("QUORATE_SHRINK needs QUORATE_SEED or QUORATE_TAPE");
                ExitCode::FAILURE
            }
        },
        Mode::Tables => {
            print_tables();
            ExitCode::SUCCESS
        }
        Mode::Run | Mode::Nightly => run_tiers(&args),
    }
}

fn print_tables() {
    println!("Faults\n");
    for fault in Fault::ALL {
        let tier = if fault.is_servers_only() { " (servers tier only)" } else { "" };
        println!("{:<24}{}{tier}", fault.name(), fault.about());
    }
    println!("\nInvariants\n");
    for rule in invariants::ALL {
        println!("{:<24}{}", rule.id, rule.meaning);
    }
}

fn run_tiers(args: &Args) -> ExitCode {
    // Run the checker self-tests first: each checker must detect a deliberately wrong observation.
    let mut failed = if args.child { 0 } else { self_tests::run(args.is_full_run()) };
    let mut passed = 0;
    for tier in &args.tiers {
        let scheduler = Scheduler::new(tier, args);
        scheduler.run();
        if !args.child {
            determinism::compare_processes(&scheduler);
        }
        if scheduler.is_bulk_run() {
            crash_points::fill_coverage_gaps(
                &scheduler,
                (args.budget_of(tier).min(FILL_MAX * 10)) / 10,
            );
        }
        scheduler.summary();
        scheduler.update_ledger();
        passed += scheduler.passed();
        failed += scheduler.failed();
    }
    println!("{passed} passed, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
