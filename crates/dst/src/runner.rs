//! Runs seeds and tapes (recorded runs), shrinks a failing run, and writes its tape and timeline to
//! files.

#![allow(
    clippy::disallowed_methods,
    reason = "the runner is outside the simulation: it has a real deadline and writes real files"
)]

use crate::kit::invariants::Violation;
use crate::kit::seed::Seed;
use crate::kit::shrink::{Shrinker, simpler};
use crate::kit::tape::Tape;
use crate::kit::trace::{html, text};
use crate::plan::Plan;
use crate::spec::Spec;
use crate::world::{self, Outcome};
use crate::{Failure, Machine, Summary};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Number of key events, such as commits and role changes, that a failure report shows.
const LAST_EVENTS: usize = 15;

/// Runs each seed, and stops at the first failure.
pub fn run_seeds<M: Machine>(spec: &Spec<M>, seeds: Range<u64>) -> Result<Summary, Box<Failure>> {
    let mut summary = Summary::default();
    for seed in seeds {
        let outcome = world::run(spec, Plan::of(&Seed::new(seed), &spec.shape), None, false);
        if outcome.violation.is_some() {
            return Err(shrink(spec, outcome));
        }
        summary.add(&outcome.summary);
    }
    Ok(summary)
}

/// Parses the text of a recorded run, and replays it.
pub fn replay<M: Machine>(spec: &Spec<M>, tape: &str) -> Result<Summary, Box<Failure>> {
    match Tape::parse(tape).and_then(|tape| run_tape(spec, &tape, true)) {
        Ok(outcome) => verdict(&outcome),
        Err(message) => Err(Box::new(Failure {
            seed: 0,
            invariant: "tape",
            message,
            tape: tape.to_owned(),
            original_decisions: 0,
            decisions: 0,
            last_events: String::new(),
            timeline: String::new(),
        })),
    }
}

fn run_tape<M: Machine>(spec: &Spec<M>, tape: &Tape, is_traced: bool) -> Result<Outcome, String> {
    Ok(world::run(spec, Plan::of_tape(tape, &spec.shape)?, Some(tape), is_traced))
}

fn verdict(outcome: &Outcome) -> Result<Summary, Box<Failure>> {
    if let Some(violation) = &outcome.violation {
        return Err(failure(outcome, violation));
    }
    let mut summary = Summary::default();
    summary.add(&outcome.summary);
    Ok(summary)
}

fn shrink<M: Machine>(spec: &Spec<M>, original: Outcome) -> Box<Failure> {
    let violation = original.violation.as_ref().expect("only failures are shrunk");
    let rule = violation.rule;
    let is_alike = |outcome: &Outcome| outcome.violation.as_ref().is_some_and(|v| v.rule == rule);
    let play = |tape: &Tape| Some(run_tape(spec, tape, false).ok().filter(is_alike)?.end_us);
    let deadline = Instant::now() + spec.shrink_for;
    let mut shrinker =
        Shrinker::new(original.tape.clone(), original.end_us, &play, simpler, deadline);
    shrinker.run(|_| {});
    // Rerun the failure with tracing on. With a nondeterministic state machine, a run that has just
    // failed may pass when it is repeated. So try the shrunk run up to three times, and then fall
    // back to the original run.
    let tapes = [&shrinker.best; 3].into_iter().chain([&original.tape]);
    let traced = tapes.filter_map(|tape| run_tape(spec, tape, true).ok()).find(is_alike);
    let shown = traced.as_ref().unwrap_or(&original);
    let mut failure = failure(shown, shown.violation.as_ref().unwrap_or(violation));
    failure.original_decisions = original.tape.events();
    failure
}

fn failure(outcome: &Outcome, violation: &Violation) -> Box<Failure> {
    let last = text::tail(&outcome.renderings.key_lines, &violation.detail, LAST_EVENTS);
    Box::new(Failure {
        seed: outcome.plan.name.number,
        invariant: violation.rule,
        message: violation.detail.clone(),
        tape: outcome.tape.to_string(),
        original_decisions: outcome.tape.events(),
        decisions: outcome.tape.events(),
        last_events: match last.is_empty() {
            true => String::new(),
            false => format!("{}\n{}", text::HEAD, last.join("\n")),
        },
        timeline: timeline(outcome),
    })
}

/// Returns the HTML timeline of a traced run, or an empty string if the run was not traced.
fn timeline(outcome: &Outcome) -> String {
    if outcome.renderings.timeline.is_empty() {
        return String::new();
    }
    let seed = outcome.plan.name.number.to_string();
    let caption = html::Caption {
        seed: &seed,
        violation: outcome.violation.as_ref(),
        plan: &outcome.plan.summary(),
        replay: &format!("QUORATE_SEED={seed} cargo test"),
    };
    html::page(&caption, &outcome.renderings.timeline)
}

/// Runs the seeds or the recorded run that the `QUORATE_*` environment variables select, or else
/// the simulation's own seeds. The error is the report for the user.
pub fn run_from_environment<M: Machine>(spec: &Spec<M>) -> Result<Summary, String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let trace = variable("QUORATE_TRACE");
    let result = if let Some(path) = variable("QUORATE_TAPE") {
        let text = std::fs::read_to_string(&path).map_err(|error| error.to_string());
        let outcome = text.and_then(|text| run_tape(spec, &Tape::parse(&text)?, true));
        let outcome = outcome.map_err(|error| format!("QUORATE_TAPE: {path}: {error}"))?;
        trace.map(|path| write_trace(&path, &outcome)).transpose()?;
        verdict(&outcome)
    } else if let Some(seed) = variable("QUORATE_SEED") {
        let seed = seed.parse().map_err(|_| format!("QUORATE_SEED: {seed:?} is not a number"))?;
        let outcome = world::run(spec, Plan::of(&Seed::new(seed), &spec.shape), None, true);
        trace.map(|path| write_trace(&path, &outcome)).transpose()?;
        if outcome.violation.is_some() { Err(shrink(spec, outcome)) } else { verdict(&outcome) }
    } else if trace.is_some() {
        return Err("QUORATE_TRACE needs QUORATE_SEED or QUORATE_TAPE".to_owned());
    } else {
        let seeds = variable("QUORATE_SEEDS").map(|text| parse_seeds(&text)).transpose()?;
        run_seeds(spec, seeds.unwrap_or(spec.seeds.clone()))
    };
    result.inspect(|summary| println!("{summary}")).map_err(|failure| report(&failure))
}

pub fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let parse = || {
        let (first, end) = text.split_once("..")?;
        Some(first.parse().ok()?..end.parse().ok()?).filter(|range: &Range<u64>| !range.is_empty())
    };
    parse().ok_or_else(|| format!("QUORATE_SEEDS: {text:?} is not a range such as 0..1000"))
}

fn write_trace(path: &str, outcome: &Outcome) -> Result<(), String> {
    let content = match path.ends_with(".html") {
        true => timeline(outcome),
        false => format!("{}\n{}\n", text::HEAD, outcome.lines.join("\n")),
    };
    std::fs::write(path, content).map_err(|error| format!("QUORATE_TRACE: {path}: {error}"))
}

/// Writes the failure's recorded run and HTML timeline to files. Returns the report for the user,
/// which includes the shell commands that replay the failed run.
fn report(failure: &Failure) -> String {
    // The test harness names each thread after its test.
    let test = std::thread::current().name().filter(|name| *name != "main").map(str::to_owned);
    let command = format!("cargo test {}", test.as_deref().unwrap_or_default());
    let name = test.as_deref().unwrap_or("simulation").replace("::", "-");
    let mut report = format!("{failure}\n\nreplay:   QUORATE_SEED={} {command}", failure.seed);
    match write_files(failure, &format!("{name}-{}", failure.seed)) {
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
