//! Determinism checks: a seed must produce the same trace on other threads and in other processes.
//!
//! Another process has different addresses, hasher keys and environment variables. If any of them
//! leaks into a run, the trace hash changes.

use super::Tier;
use super::args::{Args, Seeds};
use super::failure::replay_command;
use super::scheduler::{Scheduler, check_same_trace};
use crate::job::{Job, Outcome};
use crate::plan::Seed;
use crate::runner::lock;
use std::collections::BTreeMap;
use std::process::{Command, ExitCode, Stdio};

/// What two runs of a seed must agree on: the trace hash and the number of events.
type History = (u64, u64);

/// Maximum number of seeds that the determinism check reruns in a child process. A larger sample
/// would add little confidence.
const PROCESS_SEEDS_MAX: usize = 64;

/// Runs seeds in a child process of this executable, and returns their results in output order.
fn run_in_child(tier: &Tier, seeds: &[&Seed]) -> Result<Vec<(Seed, History)>, String> {
    let exe = std::env::current_exe()
        .map_err(|e| format!("cannot find the path of this executable: {e}"))?;
    let list: Vec<String> = seeds.iter().map(|s| s.to_string()).collect();
    let mut command = Command::new(exe);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("QUORATE_")) {
        command.env_remove(name);
    }
    let out = command
        .env("QUORATE_CHILD", "1")
        .env("QUORATE_TIER", tier.name)
        .env("QUORATE_SEEDS", list.join(","))
        // Add a large environment variable, to expose code that depends on stack addresses. The
        // environment is stored above the stack, so a larger one moves the stack.
        .env("QUORATE_NOISE", "x".repeat(4_000))
        .stderr(Stdio::inherit())
        .output()
        .map_err(|e| format!("cannot start a child process: {e}"))?;
    let mut found = Vec::new();
    for line in String::from_utf8_lossy(&out.stdout).lines() {
        let words: Vec<&str> = line.split(' ').collect();
        if let ["seed", seed, "trace", trace, "events", events, ..] = words[..]
            && let (Ok(seed), Ok(trace), Ok(events)) =
                (seed.parse(), u64::from_str_radix(trace, 16), events.parse())
        {
            found.push((seed, (trace, events)));
        }
    }
    Ok(found)
}

/// Checks determinism across processes. Takes a sample of the seeds that have already run twice in
/// this process, and runs them again in a child process. Reports each seed whose trace differs in
/// the child.
pub fn compare_processes(scheduler: &Scheduler) {
    let twice = lock(&scheduler.totals).twice.clone();
    if twice.is_empty() || scheduler.replays_tape() {
        return;
    }
    let step = twice.len().div_ceil(PROCESS_SEEDS_MAX);
    let seeds: Vec<&Seed> = twice.keys().step_by(step).collect();
    let there: BTreeMap<Seed, History> = match run_in_child(scheduler.tier, &seeds) {
        Ok(found) => found.into_iter().collect(),
        Err(text) => {
            println!("{text}");
            BTreeMap::new()
        }
    };
    let mut equal = 0;
    for seed in seeds {
        let here = twice[seed];
        let other = there.get(seed).copied().unwrap_or_default();
        if here == other {
            equal += 1;
            continue;
        }
        let outcome = Outcome { trace: here.0, events: here.1, ..Outcome::default() };
        let Err(violation) = check_same_trace(&outcome, other.0, other.1) else { continue };
        println!("in a child process: {}", violation.detail);
        let outcome = Outcome { violation: Some(violation), ..outcome };
        scheduler.report(&Job::new(seed.clone()), outcome, false);
    }
    println!("{equal} seeds produced the same trace in a child process");
}

/// Runs one seed `times` times, half of them in child processes, and reports whether all traces
/// agree.
pub fn compare_many(args: &Args, times: u64) -> ExitCode {
    let Some(Seeds::List(list)) = &args.seeds else {
        println!("QUORATE_SAME needs QUORATE_SEED");
        return ExitCode::FAILURE;
    };
    let (tier, seed) = (args.tiers[0], &list[0]);
    let processes = times.div_ceil(10);
    let per_process = (times / 2).div_ceil(processes);
    let mut hashes: BTreeMap<History, u64> = BTreeMap::new();
    for _ in 0..processes {
        let batch: Vec<&Seed> = (0..per_process).map(|_| seed).collect();
        match run_in_child(tier, &batch) {
            Ok(found) => found.into_iter().for_each(|(_, h)| *hashes.entry(h).or_default() += 1),
            Err(text) => println!("{text}"),
        }
    }
    let workers = std::thread::available_parallelism().map_or(2, usize::from) as u64;
    let here = times - processes * per_process;
    let done: Vec<History> = std::thread::scope(|scope| {
        let share = |w: u64| here / workers + u64::from(w < here % workers);
        let threads: Vec<_> = (0..workers)
            .map(|w| {
                scope.spawn(move || {
                    (0..share(w))
                        .map(|_| {
                            let outcome = (tier.run)(&Job::new(seed.clone()));
                            (outcome.trace, outcome.events)
                        })
                        .collect::<Vec<_>>()
                })
            })
            .collect();
        threads
            .into_iter()
            .flat_map(|t| t.join().expect("each run catches its own panics"))
            .collect()
    });
    done.into_iter().for_each(|hash| *hashes.entry(hash).or_default() += 1);
    let runs: u64 = hashes.values().sum();
    for ((trace, events), count) in &hashes {
        println!("seed {seed} trace {trace:016x} events {events}: {count} of {runs} runs");
    }
    println!(
        "{here} runs on threads of this process, and {} runs in {processes} child processes",
        processes * per_process
    );
    let same = hashes.len() == 1 && runs == times;
    println!("{} passed, {} failed", u64::from(same), u64::from(!same));
    if !same {
        println!("FAILED rule [determinism] replay: {}", replay_command(tier, seed));
    }
    if same { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
