//! Reduces a failing run to a smaller one, using the shrinker in `quorate_dst`. The smaller run
//! must violate the same invariant or, for a panic, fail at the same source location.

use super::failure::Class;
use super::run_seed::run_isolated;
use super::{Tier, failure};
use crate::job::{Job, Outcome};
use crate::plan::Seed;
use quorate_dst::kit::shrink::{Shrinker, simpler};
use quorate_dst::kit::tape::{Decision, Tape};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Shrinks a failing run, and writes the smaller run's recorded decisions (its tape) to a file.
pub fn shrink(tier: &'static Tier, first: &Job, budget: Duration) -> ExitCode {
    let started = Instant::now();
    let outcome = run_isolated(tier, &Job { record: true, ..first.clone() });
    let Some(violation) = &outcome.violation else {
        println!("seed {} passes, so there is nothing to shrink", first.seed);
        return ExitCode::FAILURE;
    };
    let Some(tape) = first.tape.as_deref().or(outcome.tape.as_ref()) else {
        println!("tier {} does not record tapes", tier.name);
        return ExitCode::FAILURE;
    };
    let (seed, class) = (&first.seed, Class::of(violation));
    let run = |tape: &Tape| {
        run_isolated(tier, &Job { tape: Some(Arc::new(tape.clone())), ..Job::new(seed.clone()) })
    };
    let fails =
        |outcome: &Outcome| outcome.violation.as_ref().is_some_and(|v| Class::of(v) == class);
    println!("seed {seed} violates [{class}], {} decisions", tape.0.len());
    let again = run(tape);
    if !fails(&again) {
        println!(
            "replaying the seed's tape does not reproduce the failure; the result is {:?}",
            again.violation.map(|v| v.rule)
        );
        return ExitCode::FAILURE;
    }
    let likeness = if again.trace == outcome.trace { "the same" } else { "a different" };
    println!("  the tape reproduces the failure with {likeness} trace");
    let play = |tape: &Tape| Some(run(tape)).filter(fails).map(|outcome| outcome.virtual_us);
    let mut shrinker =
        Shrinker::new(tape.clone(), outcome.virtual_us, &play, simpler_field, started + budget);
    shrinker.run(|so_far| {
        let (events, seconds) = (so_far.best.events(), so_far.end_us as f64 / 1e6);
        println!("  {events} events after {} runs, failing at {seconds:.3}s", so_far.runs);
    });
    write_result(seed, &class, &shrinker, started.elapsed());
    ExitCode::SUCCESS
}

/// Returns simpler values for a field of the plan, simplest first.
fn simpler_field(field: &str, value: &str, end_us: u64) -> Vec<String> {
    match field {
        "key_stem_bytes" => vec!["0".to_owned()],
        _ => simpler(field, value, end_us),
    }
}

fn write_result(seed: &Seed, class: &Class, shrinker: &Shrinker<'_>, took: Duration) {
    let Shrinker { best, runs, .. } = shrinker;
    let name = seed.to_string().replace(['/', ':'], "-");
    // `target/` may not exist, if cargo builds elsewhere.
    let folder = format!("{}/target", crate::repository().display());
    let path = format!("{folder}/seed-{name}.tape");
    let text = format!("# seed {seed} shrunk on commit {}: [{class}]\n{best}", failure::commit());
    let written = std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(&path, &text));
    if let Err(error) = written {
        println!("{path}: {error}");
    }
    for decision in best.0.iter().filter(|d| !matches!(d, Decision::Plan { .. })) {
        println!("    {decision}");
    }
    let (events, seconds) = (best.events(), took.as_secs_f64());
    println!("shrunk to {events} events in {seconds:.0}s and {runs} runs: {path}");
    println!("  replay: QUORATE_TAPE={path} {}", failure::cargo_test());
}
