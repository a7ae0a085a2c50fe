//! The unit tests and seeds that may detect a mutant. Each runs in a process of its own. A first
//! run without a mutant records its duration and the mutants that it reaches, so that a mutant is
//! tried only with the checks that reach it, fastest first.

use crate::list::Mutant;
use crate::tree::Program;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Virtual memory limit for a process, because a mutant may allocate without bound.
const MEMORY_KIB_MAX: u64 = 8 << 20;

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

/// Returns a command that runs `program` with limited memory, and with `mutant` active. Without a
/// `time_max`, the child process is the program itself, so the caller can kill it.
pub fn command(program: &Program, mutant: &str, time_max: Option<Duration>) -> Command {
    let timeout = time_max.map_or(String::new(), |max| format!("timeout -k 1 {}", max.as_secs()));
    let script = format!("ulimit -v {MEMORY_KIB_MAX} -c 0; exec {timeout} \"$0\" \"$@\"");
    let mut command = Command::new("bash");
    command.args(["-c", &script]).arg(&program.path);
    // This variable has no `QUORATE_` prefix, because the simulator removes such variables from its
    // child processes.
    command.env("MUTANT", mutant).env_remove("QUORATE_SEED").env_remove("QUORATE_MINUTES");
    command.current_dir(&program.directory).stdin(Stdio::null()).stderr(Stdio::null());
    command
}

/// Lists the unit tests of `programs` and the first `seeds` runs of a search, and runs each without
/// a mutant. The slower `servers` tier gets a tenth as many runs.
pub fn measure<'a>(
    programs: &'a [Program],
    seeds: u64,
    work: &Path,
) -> Result<Vec<Check<'a>>, String> {
    let mut all = Vec::new();
    for program in programs {
        if program.is_simulator {
            for (tier, runs) in [("members", seeds), ("servers", seeds / 10)] {
                for seed in search(program, tier, runs)? {
                    all.push((program, format!("{tier} seed {seed}"), Some((tier, seed))));
                }
            }
        } else {
            all.extend(tests(program)?.into_iter().map(|name| (program, name, None)));
        }
    }
    let measured = in_parallel(all.into_iter().enumerate(), |(number, (program, name, seed))| {
        let mut check = Check { name, program, seed, took: Duration::ZERO, reached: [].into() };
        let record = work.join(format!("reached-{number}"));
        std::fs::write(&record, "").map_err(|error| format!("{}: {error}", record.display()))?;
        let began = Instant::now();
        let mut command = check.command("", Duration::from_secs(600));
        if !command.env("MUTANTS_REACHED", &record).status().is_ok_and(|status| status.success()) {
            return Err(format!("{} fails with no mutant active", check.name));
        }
        check.took = began.elapsed();
        check.reached = crate::read(&record)?.lines().filter_map(|id| id.parse().ok()).collect();
        std::fs::remove_file(&record).map_err(|error| format!("{}: {error}", record.display()))?;
        Ok(check)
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
    let mut command = command(simulator, "", None);
    command
        .env("QUORATE_CHILD", "1")
        .env("QUORATE_TIER", tier)
        .env("QUORATE_RUNS", runs.to_string());
    let out = command.output().map_err(|error| format!("{}: {error}", simulator.path.display()))?;
    let text = String::from_utf8_lossy(&out.stdout);
    if !out.status.success() {
        return Err(format!("{text}the search fails with no mutant active"));
    }
    let seed = |line: &str| Some(line.strip_prefix("seed ")?.split_once(" trace ")?.0.to_owned());
    Ok(text.lines().filter_map(seed).collect())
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
        let mut command = command(self.program, mutant, Some(time_max));
        match &self.seed {
            // As a child, the simulator skips its self-tests and runs the seed only once.
            Some((tier, seed)) => command
                .env("QUORATE_CHILD", "1")
                .env("QUORATE_TIER", tier)
                .env("QUORATE_SEEDS", seed),
            None => command.args(["--exact", &self.name]),
        };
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
