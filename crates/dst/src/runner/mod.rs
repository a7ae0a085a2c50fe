//! The runner: selects seeds, runs them on worker threads, and reports the results.
//!
//! `main` is for a test binary of its own, and `library` for a `Simulation` inside an ordinary test.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the runner is outside the simulation, and uses real threads, time, \
                             files and processes"
)]

pub(crate) mod args;

mod crash_points;
mod determinism;
pub(crate) mod failure;
pub mod scheduler;
pub(crate) mod shrink;
pub(crate) mod source;
pub(crate) mod totals;

use crate::checkers::invariants;
use crate::checkers::invariants::Rule;
use crate::faults::Fault;
use crate::job::{Job, Outcome};
use crate::kit::invariants::install_panic_hook;
use crate::search::Space;
use args::{Args, Mode};
pub use args::{SEARCH_SEED, Seeds};
use scheduler::Scheduler;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

/// One way to run a seed.
pub struct Tier<'a> {
    pub name: &'a str,
    pub run: &'a (dyn Fn(&Job) -> Outcome + Sync),
    /// Returns the summary of a job's plan, or what is wrong with its tape.
    pub plan: &'a (dyn Fn(&Job) -> Result<String, String> + Sync),
    /// The shell command that runs this tier.
    pub command: String,
    /// Identifies the code under test.
    pub commit: &'a str,
    /// What the default run does.
    pub seeds: Seeds,
    pub space: Space,
    /// The tier's weight when several share a time limit.
    pub share: u32,
    /// Whether it runs in `World`, which has tapes and crash points.
    pub has_tapes: bool,
}

/// Time limit for the extra runs that close gaps in crash coverage. Each crashes a member at a kind
/// of point where no seed has crashed one (see `crash_points::fill_coverage_gaps`).
const FILL_MAX: Duration = Duration::from_secs(600);

/// Locks `mutex` and ignores poisoning, because a panic is reported as the failure of its seed.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Runs what the command line and the environment select. `self_tests`
/// is told whether to include the slow tests, and returns the number that failed.
/// `probes` lists the probes that a long search should reach.
pub fn main(
    tiers: &[Tier],
    rules: &[Rule],
    probes: fn() -> Vec<String>,
    self_tests: fn(bool) -> usize,
) -> ExitCode {
    let args = match Args::read(tiers) {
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
            Some(job) => shrink::print(args.tiers[0], &job),
            None => {
                println!("QUORATE_SHRINK needs QUORATE_SEED or QUORATE_TAPE");
                ExitCode::FAILURE
            }
        },
        Mode::Tables => {
            println!("Faults\n");
            Fault::LISTED.iter().for_each(|it| println!("{:<24}{}", it.name(), it.about()));
            println!("\nInvariants\n");
            invariants::ALL
                .iter()
                .chain(invariants::machine::ALL)
                .chain(rules)
                .for_each(|it| println!("{:<24}{}", it.id, it.meaning));
            ExitCode::SUCCESS
        }
        Mode::Run | Mode::Nightly => run_tiers(&args, probes, self_tests).unwrap_or_else(|text| {
            println!("{text}");
            ExitCode::FAILURE
        }),
    }
}

fn run_tiers(
    args: &Args,
    probes: fn() -> Vec<String>,
    self_tests: fn(bool) -> usize,
) -> Result<ExitCode, String> {
    // Run the checker self-tests first: each checker must detect a deliberately wrong observation.
    let mut failed = if args.child { 0 } else { self_tests(args.is_full_run()) };
    let (mut passed, mut reached) = (0, BTreeSet::<&str>::new());
    for tier in &args.tiers {
        let scheduler = Scheduler::new(tier, args)?;
        scheduler.run();
        if !args.child {
            determinism::compare_processes(&scheduler);
        }
        // These runs depend on the clock, so a search with a fixed budget does without them.
        if scheduler.is_bulk_run() && (args.budget.is_some() || !args.is_full_run()) {
            crash_points::fill_coverage_gaps(
                &scheduler,
                (args.budget_of(tier).min(FILL_MAX * 10)) / 10,
            );
        }
        scheduler.summary();
        scheduler.source.end()?.inspect(|line| println!("{line}"));
        reached.extend(lock(&scheduler.totals).probes.keys());

        passed += scheduler.passed();
        failed += scheduler.failed();
    }
    if passed > 1 {
        let mut missed = probes();
        let all = missed.len();
        missed.retain(|name| !reached.contains(name.as_str()));
        println!("{} of {all} probes not reached: {}", missed.len(), missed.join(" "));
    }
    println!("{passed} passed, {failed} failed");
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
