//! Runs the mutants of `list.txt` one at a time: first against seeds, then against unit tests.

use crate::checks::{self, Verdict};
use crate::list;
use crate::process::{self, Violation};
use crate::results::{MutantResult, load, save, summary};
use crate::tree::{self, Program};
use std::path::Path;
use std::time::{Duration, Instant};

/// Default number of seeds per mutant; `--limit` overrides it.
const LIMIT: u64 = 200;
struct Args {
    limit: u64,
    /// Reuse the last build, even if the source has changed.
    built: bool,
    /// Restart all mutants at the first seed, ignoring saved results.
    again: bool,
    /// Test the undetected mutants from seed 1 again, instead of continuing after the seeds already
    /// tried. Use this after the simulator has changed.
    unseen: bool,
    /// Run only the mutants that were detected before, and fail if one of them now survives.
    detected: bool,
    /// Leave out the unit tests, and the mutants that only they have detected.
    seeds_only: bool,
    /// The mutants to run; all of them if empty.
    names: Vec<String>,
}

fn args(given: &[String]) -> Result<Args, String> {
    let mut args = Args {
        limit: LIMIT,
        built: false,
        again: false,
        unseen: false,
        detected: false,
        seeds_only: false,
        names: Vec::new(),
    };
    let mut given = given.iter();
    while let Some(word) = given.next() {
        match word.as_str() {
            "--limit" => {
                let number = given.next().and_then(|n| n.parse().ok());
                args.limit = number.ok_or("--limit takes a number")?;
            }
            "--built" => args.built = true,
            "--again" => args.again = true,
            "--unseen" => args.unseen = true,
            "--detected" => args.detected = true,
            "--seeds-only" => args.seeds_only = true,
            name if !name.starts_with('-') => args.names.push(name.to_string()),
            other => return Err(format!("unknown option {other}")),
        }
    }
    Ok(args)
}

pub fn run(root: &Path, given: &[String]) -> Result<(), String> {
    let args = args(given)?;
    let mutants = list::read(root, list::LISTED)?;
    list::check_names(&mutants, &args.names)?;
    let work = root.join("target/mutants/list");
    let programs = match (args.seeds_only, args.built) {
        (true, _) => Vec::new(),
        (false, true) => tree::last_build(&work)?,
        (false, false) => tree::build(root, &work, &mutants)?,
    };
    // The seeds take most of the time, which repays a second, optimised build.
    let simulator = &match args.built {
        true => tree::last_simulator(&work)?,
        false => tree::build_simulator(root, &work, &mutants)?,
    };
    let tests = checks::measure(&programs, 0, &work)?;
    let mut found = load(root)?;
    let control = run_seeds(simulator, None, 1, args.limit + 1)?;
    if let MutantResult::Detected { seed, rule, .. } = control {
        return Err(format!("seed {seed} violates [{rule}] with no mutant active"));
    }
    println!("{} seeds pass with no mutant active", args.limit);
    let mut regressions = Vec::new();
    for mutant in &mutants {
        let name = &mutant.name;
        if !args.names.is_empty() && !args.names.contains(name) {
            continue;
        }
        let from =
            match found.get(name) {
                _ if !mutant.equivalent.is_empty() => continue,
                Some(&MutantResult::Detected { seed, .. }) if args.detected => {
                    // First try the seed that detected this mutant last time. A search from seed 1
                    // might not reach that seed within `--limit`.
                    let again = run_seeds(simulator, Some(name), seed, seed + 1)?;
                    if matches!(again, MutantResult::Detected { .. }) {
                        continue;
                    }
                    1
                }
                Some(MutantResult::FailsTest { .. }) if args.seeds_only => continue,
                Some(MutantResult::FailsTest { seeds, .. }) if args.detected => seeds + 1,
                _ if args.detected => continue,
                Some(MutantResult::Detected { .. }) if !args.again => continue,
                Some(
                    MutantResult::Undetected { seeds } | MutantResult::FailsTest { seeds, .. },
                ) if !args.again && !args.unseen => seeds + 1,
                _ => 1,
            };
        let needs_test = matches!(found.get(name), Some(MutantResult::FailsTest { .. }));
        let mut outcome = if from > args.limit || args.detected && needs_test {
            MutantResult::Undetected { seeds: from - 1 }
        } else {
            run_seeds(simulator, Some(name), from, args.limit + 1)?
        };
        if let MutantResult::Undetected { seeds } = outcome
            && let Verdict::Detected { by } = checks::try_mutant(&tests, mutant, Duration::MAX)
        {
            outcome = MutantResult::FailsTest { seeds, test: by };
        }
        println!("{:10} {name}: {} (expected: {})", mutant.area, describe(&outcome), mutant.by);
        if args.detected && matches!(outcome, MutantResult::Undetected { .. }) {
            regressions.push(name.as_str());
            continue;
        }
        found.insert(name.clone(), outcome);
        save(root, &mutants, &found)?;
    }
    if !regressions.is_empty() {
        return Err(format!("no longer detected: {}", regressions.join(" ")));
    }
    println!("{}", summary(&mutants, &found));
    let is_chosen = |name: &&String| args.names.is_empty() || args.names.contains(name);
    let survives =
        |name: &&String| matches!(found.get(*name), None | Some(MutantResult::Undetected { .. }));
    let names =
        mutants.iter().filter(|mutant| mutant.equivalent.is_empty()).map(|mutant| &mutant.name);
    let survivors: Vec<String> = names.filter(is_chosen).filter(survives).cloned().collect();
    if args.detected || survivors.is_empty() {
        return Ok(());
    }
    Err(format!("these mutants survive: {}", survivors.join(" ")))
}

fn describe(found: &MutantResult) -> String {
    match found {
        MutantResult::Detected { seed, seconds, rule } => {
            format!("seed {seed}, {seconds:.1} s, [{rule}]")
        }
        MutantResult::FailsTest { seeds, test } => format!("not in {seeds} seeds, but by {test}"),
        MutantResult::Undetected { seeds } => format!("not detected in {seeds} seeds"),
    }
}

/// Runs seeds `from..to` with the mutant `name` active, until an invariant is violated.
fn run_seeds(
    simulator: &Program,
    name: Option<&str>,
    from: u64,
    to: u64,
) -> Result<MutantResult, String> {
    let began = Instant::now();
    let mut command = process::command(simulator, name.unwrap_or_default(), None);
    // As a child, the simulator skips its self-tests and runs each seed only once.
    command.env("QUORATE_CHILD", "1").env("QUORATE_SEEDS", format!("{from}..{to}"));
    let run = process::simulate(command)?;
    let seeds = (from - 1 + run.seeds.len() as u64).min(to - 1);
    Ok(match run.violation {
        Some(Violation { seed, rule }) => MutantResult::Detected {
            // A process that dies does not name its seed.
            seed: seed.parse().unwrap_or(seeds + 1),
            seconds: began.elapsed().as_secs_f64(),
            rule,
        },
        None => MutantResult::Undetected { seeds },
    })
}
