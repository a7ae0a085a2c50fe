//! The unit tests and seeds that may detect a mutant. Each runs in a process of its own. A first
//! run without a mutant records its duration and the mutants that it reaches, so that a mutant is
//! tried only with the checks that reach it, fastest first.

use crate::list::Mutant;
use crate::process::{self, TIERS};
use crate::tree::Program;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub struct Check<'a> {
    /// A test's path, or a tier and a seed.
    pub name: String,
    program: &'a Program,
    seed: Option<(&'static str, String)>,
    took: Duration,
    reached: BTreeSet<u64>,
}

pub enum Verdict {
    Detected { by: String },
    Survived { tried: usize, reached_by: usize },
}

/// Lists the unit tests of `programs` and the first `seeds` runs of a search, and runs each without
/// a mutant. Each tier but `members` gets a tenth as many runs.
pub fn measure<'a>(
    programs: &'a [Program],
    seeds: u64,
    work: &Path,
) -> Result<Vec<Check<'a>>, String> {
    let mut all = Vec::new();
    for program in programs {
        if program.is_simulator {
            for (tier, _) in TIERS {
                let runs = if tier == "members" { seeds } else { seeds / 10 };
                for seed in search(program, tier, runs)? {
                    all.push((program, format!("{tier} seed {seed}"), Some((tier, seed))));
                }
            }
        } else {
            all.extend(tests(program)?.into_iter().map(|name| (program, name, None)));
        }
    }
    let measured = in_parallel(all.into_iter(), |(program, name, seed)| {
        let check = Check { name, program, seed, took: Duration::ZERO, reached: [].into() };
        let (began, command) = (Instant::now(), check.command("", Duration::from_secs(600)));
        let passes = |mut it: Command| Ok(it.status().is_ok_and(|status| status.success()));
        match process::with_reached(command, work, passes)? {
            (true, reached) => Ok(Check { took: began.elapsed(), reached, ..check }),
            (false, _) => Err(format!("{} fails with no mutant active", check.name)),
        }
    });
    let failures: Vec<&str> =
        measured.iter().filter_map(|it| it.as_ref().err()).map(|it| &**it).collect();
    if !failures.is_empty() {
        return Err(failures.join("\n"));
    }
    let mut checks: Vec<Check> = measured.into_iter().flatten().collect();
    checks.sort_by_key(|check| check.took);
    let took: Duration = checks.iter().map(|check| check.took).sum();
    println!("{} checks pass with no mutant active, in {took:.0?}", checks.len());
    Ok(checks)
}

/// Returns the seeds that a search chooses with no mutant active.
fn search(simulator: &Program, tier: &str, runs: u64) -> Result<Vec<String>, String> {
    if runs == 0 {
        return Ok(Vec::new());
    }
    let mut command = process::in_tier(process::command(simulator, "", None), tier);
    command.env("QUORATE_RUNS", runs.to_string());
    let run = process::simulate(command)?;
    run.violation.map_or(Ok(run.seeds), |it| Err(it.without_mutant(tier)))
}

fn tests(program: &Program) -> Result<Vec<String>, String> {
    let listed = Command::new(&program.path).arg("--list").output();
    let listed = listed.map_err(|error| format!("{}: {error}", program.path.display()))?;
    let text = String::from_utf8_lossy(&listed.stdout);
    Ok(text.lines().filter_map(|line| Some(line.strip_suffix(": test")?.to_owned())).collect())
}

/// Runs the checks that reach `mutant` until one fails, or until they have taken `budget`.
pub fn try_mutant(checks: &[Check], mutant: &Mutant, budget: Duration) -> Verdict {
    let id = mutant.id();
    let reaching: Vec<&Check> = checks.iter().filter(|it| it.reached.contains(&id)).collect();
    let (began, mut tried) = (Instant::now(), 0);
    for check in reaching.iter().take_while(|_| began.elapsed() < budget) {
        let time_max = 5 * check.took + Duration::from_secs(5);
        let run = || check.command(&mutant.name, time_max).status().expect("bash can be started");
        // A test that uses the real clock can fail by chance, so a failure must occur twice.
        if !run().success() && !run().success() {
            return Verdict::Detected { by: check.name.clone() };
        }
        tried += 1;
    }
    Verdict::Survived { tried, reached_by: reaching.len() }
}

impl Check<'_> {
    fn command(&self, mutant: &str, time_max: Duration) -> Command {
        let mut command = process::command(self.program, mutant, Some(time_max));
        match &self.seed {
            Some((tier, seed)) => {
                command.env("QUORATE_SEEDS", seed);
                command = process::in_tier(command, tier);
            }
            None => _ = command.args(["--exact", &self.name]),
        }
        command.stdout(Stdio::null());
        command
    }
}

/// Applies `work` to `items` on all cores. The results are in no particular order.
pub fn in_parallel<T, R: Send>(
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let items = Mutex::new(items);
    let next = || items.lock().expect("no holder panics").next();
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    std::thread::scope(|scope| {
        let worker = || std::iter::from_fn(next).map(&work).collect::<Vec<R>>();
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker panicked")).collect()
    })
}
