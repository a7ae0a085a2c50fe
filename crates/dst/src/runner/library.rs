//! Runs a `Simulation` inside an ordinary test: on the test's thread, and only until the first failure.

use super::args::{Args, Mode};
use super::{failure, shrink};
use crate::faults::Fault;
use crate::job::{Job, Outcome};
use crate::kit::raft::Violation;
use crate::machine::plan::Plan;
use crate::machine::spec::Spec;
use crate::plan::Seed;
use crate::runner::Tier;
use crate::runner::scheduler::Scheduler;
use crate::runner::totals::Totals;
use crate::{Failure, Machine, Summary, machine};
use std::time::Duration;

fn with_tier<M: Machine, T>(spec: &Spec<M>, run: impl FnOnce(&[Tier]) -> T) -> T {
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    let plan = |job: &Job| Plan::of_job(job, &spec.shape);
    run(&[Tier {
        name: test.unwrap_or("simulation"),
        run: &|job| machine::run(spec, plan(job).expect("the tape was validated"), job),
        plan: &|job| plan(job).map(|it| it.summary()),
        command: format!("cargo test {}", test.unwrap_or_default()),
        commit: "",
        seeds: spec.seeds.clone(),
        budget: Duration::MAX,
    }])
}

fn run<M: Machine>(spec: &Spec<M>, args: &Args) -> Result<Summary, (Seed, Box<Failure>)> {
    let (tier, mut totals) = (args.tiers[0], Totals::default());
    let scheduler = Scheduler::new(tier, args);
    while let Some((_, seed)) = scheduler.take() {
        let job =
            Job { verbose: args.verbose, record: true, tape: args.tape.clone(), ..Job::new(seed) };
        let outcome = (tier.run)(&job);
        let violation = outcome.violation.as_ref();
        if let Some(path) = &args.trace {
            let written = failure::write_trace(path, tier, &job, &outcome, violation);
            written.unwrap_or_else(|error| panic!("QUORATE_TRACE: {path}: {error}"));
        }
        let failure = match job.tape {
            Some(_) => violation.map(|it| failure::describe(tier, &job, &outcome, it)),
            None => shrink::shrink(tier, &job, &outcome, spec.shrink_for),
        };
        if let Some(failure) = failure {
            return Err((job.seed, failure));
        }
        totals.add(&job, &outcome, None, false);
    }
    // The power failures at the end of a run are part of its checks, whichever faults are allowed.
    let final_faults = [Fault::Crash, Fault::CrashRare, Fault::LostWrites, Fault::TornWrites];
    totals
        .faults
        .0
        .retain(|fault, _| spec.shape.faults.contains(fault) || !final_faults.contains(fault));
    Ok(Summary::of(totals))
}

/// Replays `tape`, or else runs the simulation's seeds.
pub fn check<M: Machine>(spec: &Spec<M>, tape: Option<&str>) -> Result<Summary, Box<Failure>> {
    with_tier(spec, |tiers| {
        let mut args = Args::new(tiers);
        if let Some(tape) = tape
            && let Err(detail) = args.set_tape(tape)
        {
            let violation = Violation { rule: "tape", detail };
            let failure =
                failure::describe(&tiers[0], &Job::default(), &Outcome::default(), &violation);
            return Err(Box::new(Failure { tape: tape.to_owned(), ..*failure }));
        }
        run(spec, &args).map_err(|it| it.1)
    })
}

/// Runs what the environment selects. The error is the report for the user.
pub fn run_from_environment<M: Machine>(spec: &Spec<M>) -> Result<Summary, String> {
    with_tier(spec, |tiers| {
        let args = Args::from_environment(tiers, Mode::Run)?;
        if args.trace.is_some() && !args.verbose {
            return Err("QUORATE_TRACE needs QUORATE_SEED or QUORATE_TAPE".to_owned());
        }
        let summary =
            run(spec, &args).map_err(|(seed, it)| shrink::report(&tiers[0], &seed, &it))?;
        println!("{summary}\n{}", crate::report::fault_counts(&summary.faults));
        Ok(summary)
    })
}
