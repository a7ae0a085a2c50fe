//! Reduces a failing run to a smaller one, which must violate the same invariant or, for a panic, fail at
//! the same source location.

use super::failure::{Class, describe};
use crate::Failure;
use crate::job::{Job, Outcome};
use crate::kit::shrink::{Shrinker, simpler};
use crate::kit::tape::Tape;
use crate::kit::trace::hash_bytes;
use crate::plan::Seed;
use crate::runner::Tier;
use crate::search::simplify::simplify;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time for shrinking with `QUORATE_SHRINK`.
const BUDGET: Duration = Duration::from_secs(300);

/// Shrinks a recorded run, if it has failed.
pub fn shrink(tier: &Tier, job: &Job, outcome: &Outcome, budget: Duration) -> Option<Box<Failure>> {
    let violation = outcome.violation.as_ref()?;
    let Some(tape) = job.tape.as_deref().or(outcome.tape.as_ref()) else {
        return Some(describe(tier, job, outcome, violation));
    };
    let fails = |tape: &Tape, verbose| {
        let job = Job { tape: Some(Arc::new(tape.clone())), verbose, ..Job::new(job.seed.clone()) };
        let outcome = (tier.plan)(&job).ok().map(|_| (tier.run)(&job))?;
        let found =
            outcome.violation.as_ref().filter(|it| Class::of(it) == Class::of(violation))?;
        Some((outcome.virtual_us, describe(tier, &job, &outcome, found)))
    };
    let play = |tape: &Tape| Some(fails(tape, false)?.0);
    let mut shrinker =
        Shrinker::new(tape.clone(), outcome.virtual_us, &play, simpler, Instant::now() + budget);
    shrinker.run(|_| {});
    // With a nondeterministic state machine, a run that has just failed may pass when it is repeated.
    let traced = [&shrinker.best; 3].into_iter().chain([tape]).find_map(|it| fails(it, true));
    let mut failure = traced.map_or_else(|| describe(tier, job, outcome, violation), |it| it.1);
    failure.original_decisions = tape.events();
    Some(failure)
}

/// Runs a job, and prints its shrunk failure.
pub fn print(tier: &Tier, job: &Job) -> ExitCode {
    let outcome = (tier.run)(&Job { record: true, ..job.clone() });
    if let (None, None, Some(violation)) = (&job.tape, &outcome.tape, &outcome.violation) {
        let deadline = Instant::now() + BUDGET;
        let fails = |seed: &Seed| {
            let outcome =
                (Instant::now() < deadline).then(|| (tier.run)(&Job::new(seed.clone())))?;
            (Class::of(outcome.violation.as_ref()?) == Class::of(violation)).then_some(outcome)
        };
        let job =
            Job { verbose: true, ..Job::new(simplify(&tier.space, &job.seed, &outcome, &fails)) };
        let shrunk = (tier.run)(&job);
        println!("shrunk from {} to {} events", outcome.events, shrunk.events);
        super::failure::print(tier, &job, &shrunk, shrunk.violation.as_ref().unwrap_or(violation));
        return ExitCode::SUCCESS;
    }
    let Some(failure) = shrink(tier, job, &outcome, BUDGET) else {
        println!("seed {} passes, so there is nothing to shrink", job.seed);
        return ExitCode::FAILURE;
    };
    println!("{}", report(tier, &job.seed, &failure));
    ExitCode::SUCCESS
}

/// Writes the failure's recorded run and HTML timeline to files. Returns the report for the user,
/// which includes the shell commands that replay the failed run.
pub fn report(tier: &Tier, seed: &Seed, failure: &Failure) -> String {
    let (command, name) = (&tier.command, tier.name.replace("::", "-"));
    let mut report = format!("{failure}\n\nreplay:   QUORATE_SEED={seed} {command}");
    let variant = match seed.is_plain() {
        true => String::new(),
        false => format!("-{:08x}", hash_bytes(failure.name.as_bytes()) as u32),
    };
    match write_files(failure, &format!("{name}-{}{variant}", failure.seed)) {
        Ok((tape, page)) => {
            report += &format!("\nshrunk:   QUORATE_TAPE={} {command}", tape.display());
            report.extend(page.map(|page| format!("\ntimeline: {}", page.display())));
        }
        Err(error) => report += &format!("\ncannot write the tape and the timeline: {error}"),
    }
    report
}

fn write_files(failure: &Failure, name: &str) -> std::io::Result<(PathBuf, Option<PathBuf>)> {
    let dir = std::env::current_exe()?.parent().unwrap_or(Path::new(".")).join("quorate-dst");
    std::fs::create_dir_all(&dir)?;
    let tape = dir.join(format!("{name}.tape"));
    std::fs::write(&tape, &failure.tape)?;
    let page = (!failure.timeline.is_empty()).then(|| dir.join(format!("{name}.html")));
    page.iter().try_for_each(|page| std::fs::write(page, &failure.timeline))?;
    Ok((tape, page))
}
