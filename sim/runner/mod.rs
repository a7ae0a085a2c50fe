//! The runner: selects seeds, runs them on worker threads, and reports the results.
//!
//! Each seed gets a fresh OS thread, because madsim's libc overrides keep hash keys and clocks per
//! thread, and so that a panic ends only one seed. Workers take seeds from a shared source. The
//! main thread watches the wall clock, because virtual time cannot detect a real deadlock.
//!
//! A tier (`TIERS`) is one way to run a seed, and the runner treats all tiers alike. `args` reads
//! the options from the environment, and `scheduler` prints the final report.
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

/// A simulator tier, which is one way to run seeds.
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
        // This tier does not use madsim's executor for scheduling. It runs inside madsim so that an
        // accidental use of the clock or of randomness still depends only on the seed.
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
    budget: Duration::from_secs(100),
};

const SERVERS: Tier = Tier {
    name: "servers",
    run: |job| simulated(job.seed.number, servers::run_seed(job.clone())),
    plan: |seed| servers::plan(seed).summary(),
    seeds: 1..101,
    budget: Duration::from_secs(30),
};

/// Maximum time spent on extra runs that crash members at kinds of crash points that no seed has
/// hit (see `crash_points::fill_coverage_gaps`).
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
    // Cache the commit now, because the working tree may change during a long run.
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
