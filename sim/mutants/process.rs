//! Runs a test program or the simulator with a mutant active, and observes how it ends.

use crate::tree::Program;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Virtual memory limit for a process, because a mutant may allocate without bound.
const MEMORY_KIB_MAX: u64 = 8 << 20;
/// The unit of the CPU times in `/proc`.
const CLOCK_TICK: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The tiers, each with its share of the time, as in a long search.
pub const TIERS: [(&str, u32); 4] =
    [("members", 4), ("servers", 4), ("applications", 2), ("threads", 1)];

/// Returns a command that runs `program` with limited memory, and with `mutant` active. Without a
/// `time_max`, the child process is the program itself, so the caller can kill it.
pub fn command(program: &Program, mutant: &str, time_max: Option<Duration>) -> Command {
    let timeout = time_max.map_or(String::new(), |max| format!("timeout -k 1 {}", max.as_secs()));
    let script = format!("ulimit -v {MEMORY_KIB_MAX} -c 0; exec {timeout} \"$0\" \"$@\"");
    let mut command = Command::new("bash");
    command.args(["-c", &script]).arg(&program.path);
    for name in ["SEED", "SEEDS", "SEARCH", "RUNS", "MINUTES", "CORPUS"] {
        command.env_remove(format!("QUORATE_{name}"));
    }
    // This variable has no `QUORATE_` prefix, because the simulator removes such variables from its
    // child processes.
    command.env("MUTANT", mutant);
    command.current_dir(&program.directory).stdin(Stdio::null()).stderr(Stdio::null());
    command
}

/// Selects a tier. As a child, the simulator skips its self-tests and runs each seed only once.
pub fn in_tier(mut command: Command, tier: &str) -> Command {
    command.env("QUORATE_CHILD", "1").env("QUORATE_TIER", tier);
    command
}

/// Calls `run` with `command`, and also returns the IDs of the mutants that the process reached.
pub fn with_reached<T>(
    mut command: Command,
    work: &Path,
    run: impl FnOnce(Command) -> Result<T, String>,
) -> Result<(T, BTreeSet<u64>), String> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let record = work.join(format!("reached-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
    let describe = |error| format!("{}: {error}", record.display());
    std::fs::write(&record, "").map_err(describe)?;
    command.env("MUTANTS_REACHED", &record);
    let result = run(command)?;
    let reached = crate::read(&record)?.lines().filter_map(|id| id.parse().ok()).collect();
    std::fs::remove_file(&record).map_err(describe)?;
    Ok((result, reached))
}

/// A run of the simulator that failed.
#[derive(Clone, Debug, PartialEq)]
pub struct Violation {
    /// Empty if the process died: it ran out of memory or stack, or aborted.
    pub seed: String,
    pub rule: String,
}

impl Violation {
    /// Describes a violation that no mutant caused.
    pub fn without_mutant(&self, tier: &str) -> String {
        format!("{tier} seed {} violates [{}] with no mutant active", self.seed, self.rule)
    }
}

#[derive(Default)]
pub struct Simulated {
    /// The seeds that ended, in that order.
    pub seeds: Vec<String>,
    pub violation: Option<Violation>,
    pub cpu: Duration,
}

/// Runs the simulator until it ends or reports a violation.
pub fn simulate(command: Command) -> Result<Simulated, String> {
    simulate_within(command, Duration::MAX, &AtomicBool::new(false), |_| Ok(true))
}

/// Also ends once the simulator has used `cpu_max`, or another thread sets `stop`. It continues
/// after each violation that `counts` rejects.
pub fn simulate_within(
    mut command: Command,
    cpu_max: Duration,
    stop: &AtomicBool,
    mut counts: impl FnMut(&Violation) -> Result<bool, String>,
) -> Result<Simulated, String> {
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(|it| format!("bash: {it}"))?;
    let out = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        out.lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
    });
    let (mut run, mut has_ended, mut is_failing) = (Simulated::default(), false, false);
    let mut has_rejected = false;
    // After a failed run, the simulator repeats it for its report. That is not part of finding it.
    while run.violation.is_none() && !has_ended {
        if !is_failing {
            run.cpu = cpu_time(child.id());
            if run.cpu >= cpu_max || stop.load(Ordering::Relaxed) {
                break;
            }
        }
        match lines.recv_timeout(POLL_INTERVAL) {
            Ok(line) => {
                run.seeds.extend(ended_seed(&line));
                match violation(&line) {
                    Some(it) if counts(&it).inspect_err(|_| _ = child.kill())? => {
                        run.violation = Some(it);
                    }
                    Some(_) => (is_failing, has_rejected) = (false, true),
                    None => {}
                }
                if !is_failing {
                    run.cpu = cpu_time(child.id());
                    is_failing = line.ends_with(" FAILED");
                }
            }
            Err(error) => has_ended = error == RecvTimeoutError::Disconnected,
        }
    }
    if !has_ended {
        // Killing fails harmlessly if the process has just exited.
        let _ = child.kill();
    }
    let status = child.wait().map_err(|error| error.to_string())?;
    if has_ended && !status.success() {
        if status.code() != Some(1) {
            run.violation = Some(Violation { seed: String::new(), rule: "died".to_owned() });
        } else if !has_rejected {
            return Err(format!("{command:?} failed without a violation"));
        }
    }
    Ok(run)
}

/// Returns the CPU time of a child that has not been waited for. Other load does not affect it.
fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The user and system times are fields 14 and 15, and the name is field 2.
    let times = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    CLOCK_TICK * times.filter_map(|ticks| ticks.parse::<u32>().ok()).sum()
}

/// Parses a line of the form `seed 7 trace ...`.
fn ended_seed(line: &str) -> Option<String> {
    let (seed, rest) = line.strip_prefix("seed ")?.split_once(' ')?;
    rest.starts_with("trace ").then(|| seed.to_owned())
}

/// Parses a line of the form `FAILED commit ... seed 7/brief:1 plan ... rule [name] ...`.
fn violation(line: &str) -> Option<Violation> {
    let (seed, rest) = line.strip_prefix("FAILED ")?.split_once(" seed ")?.1.split_once(' ')?;
    let rule = rest.split_once(" rule [")?.1.split_once(']')?.0;
    Some(Violation { seed: seed.to_owned(), rule: rule.to_owned() })
}
