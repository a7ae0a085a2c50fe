//! Runs a `Simulation` inside an ordinary test, until the first failure. Fixed seeds run on the test's
//! thread, and a search on all cores.

#![allow(clippy::disallowed_methods, reason = "the runs are spread over real threads")]

use crate::faults::Fault;
use crate::job::{Job, Outcome};
use crate::kit::invariants::catch_panic;
use crate::kit::raft::Violation;
use crate::machine::plan::Plan;
use crate::machine::spec::Spec;
use crate::plan::Seed;
use crate::runner::Tier;
use crate::runner::args::{Args, Mode};
use crate::runner::lock;
use crate::runner::source::Source;
use crate::runner::totals::Totals;
use crate::runner::{failure, shrink};
use crate::search::Space;
use crate::{Failure, Summary, machine};
use std::collections::BTreeMap;
use std::sync::Mutex;

fn with_tier<T>(spec: &Spec, run: impl FnOnce(&[Tier]) -> T) -> T {
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    let mut shape = spec.shape();
    let plan = |job: &Job| Plan::of_job(job, &spec.shape());
    shape.faults.retain(|fault| !shape.excluded.contains(fault));
    run(&[Tier {
        name: test.unwrap_or("simulation"),
        run: &|job| machine::run(spec, plan(job).expect("the tape was validated"), job),
        plan: &|job| plan(job).map(|it| it.summary()),
        command: format!("cargo test {}", test.unwrap_or_default()),
        commit: "",
        seeds: spec.seeds.clone(),
        share: 1,
        has_tapes: true,
        space: Space::of(&shape.faults),
    }])
}

fn run(spec: &Spec, args: &Args, source: &Source) -> Result<Summary, (Seed, Box<Failure>)> {
    let (tier, totals, failed) =
        (args.tiers[0], Mutex::new(Totals::default()), Mutex::new(BTreeMap::new()));
    let work = || {
        while let Some((n, seed)) = source.take() {
            let job = Job {
                verbose: args.verbose,
                record: true,
                tape: args.tape.clone(),
                ..Job::new(seed)
            };
            // Other threads may be waiting for this result.
            let outcome = catch_panic(|| (tier.run)(&job)).unwrap_or_else(|detail| Outcome {
                violation: Some(Violation { rule: "panic", detail }),
                ..Outcome::default()
            });
            source.finish(n, &job.seed, &outcome);
            if let Some(path) = &args.trace {
                let written =
                    failure::write_trace(path, tier, &job, &outcome, outcome.violation.as_ref());
                written.unwrap_or_else(|error| panic!("QUORATE_TRACE: {path}: {error}"));
            }
            lock(&totals).add(&job, &outcome, None, false);
            if outcome.violation.is_some() {
                source.stop();
                lock(&failed).insert(n, (job, outcome));
            }
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in (1..cores).filter(|_| source.is_search()) {
            scope.spawn(work);
        }
        work();
    });
    // All earlier runs have finished, so the first failure does not depend on the threads.
    if let Some((_, (job, outcome))) = lock(&failed).pop_first() {
        let failure = match job.tape {
            Some(_) => {
                outcome.violation.as_ref().map(|it| failure::describe(tier, &job, &outcome, it))
            }
            None => shrink::shrink(tier, &job, &outcome, spec.shrink_for),
        };
        return Err((job.seed, failure.expect("the run has failed")));
    }
    let mut totals = std::mem::take(&mut *lock(&totals));
    // The power failures at the end of a run are part of its checks, whichever faults are allowed.
    let final_faults = [Fault::Crash, Fault::CrashRare, Fault::LostWrites, Fault::TornWrites];
    totals
        .faults
        .0
        .retain(|fault, _| spec.shape.faults.contains(fault) || !final_faults.contains(fault));
    Ok(Summary::of(totals))
}

/// Replays `tape`, or else runs the simulation's seeds.
pub fn check(spec: &Spec, tape: Option<&str>) -> Result<Summary, Box<Failure>> {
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
        let source = Source::new(&tiers[0], &args).expect("there is no corpus to read");
        run(spec, &args, &source).map_err(|it| it.1)
    })
}

/// Runs what the environment selects. The error is the report for the user.
pub fn run_from_environment(spec: &Spec) -> Result<Summary, String> {
    with_tier(spec, |tiers| {
        let args = Args::from_environment(tiers, Mode::Run)?;
        if args.trace.is_some() && !args.verbose {
            return Err("QUORATE_TRACE needs QUORATE_SEED or QUORATE_TAPE".to_owned());
        }
        let source = Source::new(&tiers[0], &args)?;
        let result = run(spec, &args, &source);
        let ended = source.end();
        let summary = result.map_err(|(seed, it)| shrink::report(&tiers[0], &seed, &it))?;
        println!("{summary}\n{}", crate::report::fault_counts(&summary.faults));
        summary.own_probes().inspect(|line| println!("{line}"));
        ended?.inspect(|line| println!("{line}"));
        Ok(summary)
    })
}

impl Summary {
    pub(crate) fn of(totals: Totals) -> Summary {
        let count =
            |name| totals.counts.get(name).or(totals.probes.get(name)).copied().unwrap_or(0);
        Summary {
            runs: totals.seeds,
            trace_hash: totals.trace,
            virtual_ms: totals.virtual_us / 1000,
            commands: count("commands"),
            reads: count("reads"),
            duplicates: count("duplicates"),
            elections: totals.elections,
            restarts: totals.restarts,
            checkpoints: count("checkpoint-finished"),
            snapshots: totals.snapshots,
            evictions: count("keyspace-folded"),
            undecided: count("undecided"),
            swaps: (count("upgrades"), count("rollbacks")),
            faults: totals.faults,
            probes: totals.probes,
        }
    }
}
