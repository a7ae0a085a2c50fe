//! Parses the runner's options from the environment and from `cargo test`'s arguments.

use super::{TIERS, Tier};
use crate::job::Job;
use crate::plan::Seed;
use quorate_dst::kit::tape::Tape;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// First seed of long runs, far above the seeds of the default run.
const LONG_FROM: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Run,
    /// A long run on all cores, whose passed and failed seeds are recorded (see `ledger`).
    Nightly,
    /// Runs one seed this many times, across threads and processes, to check determinism.
    Same(u64),
    /// Reruns one seed many times, each with a crash at a different point (see `crash_points`).
    /// Tries every point if `all` is set, and a sample otherwise.
    Points {
        all: bool,
    },
    /// Reduces a failing seed or recorded run to a smaller run that fails in the same way.
    Shrink,
    /// Prints the lists of faults and invariants, and runs nothing.
    Tables,
}

#[derive(Clone, Debug)]
pub enum Seeds {
    /// Each tier's default seeds.
    Default,
    List(Vec<Seed>),
    Range(Range<u64>),
    /// All seeds from this one on, until the time budget is used up.
    Endless(u64),
}

pub struct Args {
    pub mode: Mode,
    pub tiers: Vec<&'static Tier>,
    pub seeds: Seeds,
    /// Time budget for starting seeds, shared by all tiers. `None` selects each tier's default, and
    /// explicitly listed seeds have no limit.
    pub budget: Option<Duration>,
    pub verbose: bool,
    /// Output file for the event log of the single seed, or of the first seed that fails.
    pub trace: Option<String>,
    /// A tape (the recorded decisions of a run) to replay instead of a seed's random decisions.
    pub tape: Option<Arc<Tape>>,
    pub shrink_budget: Duration,
    /// Whether this is a child process of a determinism check, which skips self-tests and reruns.
    pub child: bool,
}

fn var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|v| !v.trim().is_empty())
}

fn number(name: &str, text: &str) -> Result<u64, String> {
    text.trim().parse().map_err(|_| format!("{name}={text}: expected a number"))
}

impl Args {
    /// Reads the options. Returns `None` if `cargo test`'s arguments select other tests only.
    pub fn read() -> Result<Option<Args>, String> {
        let Some(mode) = selected(std::env::args().skip(1)) else { return Ok(None) };
        let nightly = mode == Mode::Nightly;
        let mut args = Args {
            mode,
            tiers: TIERS.iter().collect(),
            seeds: if nightly { Seeds::Endless(LONG_FROM) } else { Seeds::Default },
            budget: nightly.then_some(Duration::from_secs(8 * 3600)),
            verbose: false,
            trace: trace_path(std::env::args()).filter(|_| var("QUORATE_CHILD").is_none()),
            tape: None,
            shrink_budget: Duration::from_secs(300),
            child: var("QUORATE_CHILD").is_some(),
        };
        if let Some(name) = var("QUORATE_TIER") {
            let numbered = name.parse().ok().and_then(|n: usize| TIERS.get(n.checked_sub(1)?));
            args.tiers.retain(|tier| {
                tier.name == name || numbered.is_some_and(|asked| asked.name == tier.name)
            });
            if args.tiers.is_empty() {
                let names: Vec<&str> = TIERS.iter().map(|t| t.name).collect();
                return Err(format!(
                    "QUORATE_TIER={name}: unknown tier; expected one of {}",
                    names.join(", ")
                ));
            }
        }
        if let Some(minutes) = var("QUORATE_MINUTES") {
            let minutes = number("QUORATE_MINUTES", &minutes)?;
            args.seeds = Seeds::Endless(LONG_FROM);
            args.budget = Some(Duration::from_secs(minutes * 60));
        }
        if let Some(text) = var("QUORATE_SEEDS") {
            args.seeds = range(&text)?;
            // Explicit seeds have no time limit unless `QUORATE_MINUTES` sets one.
            if var("QUORATE_MINUTES").is_none() {
                args.budget = Some(Duration::MAX);
            }
        }
        if let Some(text) = var("QUORATE_SEED") {
            args.seeds = Seeds::List(vec![text.parse()?]);
            args.budget = Some(Duration::MAX);
            args.verbose = !args.child;
            if var("QUORATE_TIER").is_none() {
                args.tiers.truncate(1);
            }
        }
        if let Some(path) = var("QUORATE_TAPE") {
            let text = std::fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))?;
            let tape = Tape::parse(&text).map_err(|e| format!("{path}: {e}"))?;
            let plan = crate::plan::Plan::of_tape(&tape).map_err(|e| format!("{path}: {e}"))?;
            args.seeds = Seeds::List(vec![plan.name]);
            args.tape = Some(Arc::new(tape));
            args.verbose = true;
            args.budget = Some(Duration::MAX);
            args.tiers.truncate(1);
        }
        match var("QUORATE_SHRINK").as_deref() {
            None | Some("0") => {}
            Some("1") => args.mode = Mode::Shrink,
            Some(other) => return Err(format!("QUORATE_SHRINK={other}: expected 0 or 1")),
        }
        match var("QUORATE_CRASH_POINTS").as_deref() {
            None | Some("0") => {}
            Some(which @ ("1" | "all")) => args.mode = Mode::Points { all: which == "all" },
            Some(other) => {
                return Err(format!("QUORATE_CRASH_POINTS={other}: expected 0, 1 or all"));
            }
        }
        if let Some(text) = var("QUORATE_SAME") {
            match number("QUORATE_SAME", &text)? {
                0 | 1 => return Err(format!("QUORATE_SAME={text}: expected at least 2")),
                times => args.mode = Mode::Same(times),
            }
        }
        args.check_combination()?;
        Ok(Some(args))
    }

    /// Refuses options that would have no effect together.
    fn check_combination(&self) -> Result<(), String> {
        let records = var("QUORATE_RECORD").is_some();
        if records && (var("QUORATE_SEED").is_none() || self.tape.is_some()) {
            return Err("QUORATE_RECORD needs QUORATE_SEED, and no QUORATE_TAPE".to_owned());
        }
        let has_point =
            matches!(&self.seeds, Seeds::List(list) if list.iter().any(|it| it.point.is_some()));
        let needs_members = records
            || has_point
            || self.tape.is_some()
            || matches!(self.mode, Mode::Shrink | Mode::Points { .. });
        if needs_members && self.tiers.iter().any(|tier| tier.name != TIERS[0].name) {
            return Err("tapes, shrinking and crash points need QUORATE_TIER=members".to_owned());
        }
        Ok(())
    }

    /// Returns the time after which no more seeds of `tier` are started. An overall budget is split
    /// equally among the tiers.
    pub fn budget_of(&self, tier: &Tier) -> Duration {
        match self.budget {
            None => tier.budget,
            Some(Duration::MAX) => Duration::MAX,
            Some(whole) => whole / self.tiers.len().max(1) as u32,
        }
    }

    /// Returns whether this is a full run (default or open-ended) instead of a run of selected
    /// seeds.
    pub fn is_full_run(&self) -> bool {
        matches!(self.seeds, Seeds::Default | Seeds::Endless(_))
    }

    /// Returns the job for the first explicitly listed seed, for modes that run a single seed.
    pub fn first_job(&self) -> Option<Job> {
        let Seeds::List(list) = &self.seeds else { return None };
        Some(Job { tape: self.tape.clone(), ..Job::new(list.first()?.clone()) })
    }
}

fn range(text: &str) -> Result<Seeds, String> {
    let Some((from, to)) = text.split_once("..") else {
        let list: Result<Vec<Seed>, String> = text.split(',').map(|s| s.trim().parse()).collect();
        return Ok(Seeds::List(list?));
    };
    match (from.trim().parse(), to.trim().parse()) {
        (Ok(from), _) if to.is_empty() => Ok(Seeds::Endless(from)),
        (Ok(from), Ok(to)) if from < to => Ok(Seeds::Range(from..to)),
        _ => Err(format!(
            "QUORATE_SEEDS={text}: expected FROM.. or FROM..TO, where TO is excluded and greater \
             than FROM"
        )),
    }
}

/// Returns the regression seeds of `tier`. Each line of `regressions.txt` is `[tier] seed #
/// description`.
pub fn regressions(tier: &str) -> Vec<Seed> {
    let first = TIERS[0].name;
    include_str!("../regressions.txt")
        .lines()
        .filter_map(|line| {
            let line = line.split('#').next()?.trim();
            let (owner, seed) = line.split_once(' ').unwrap_or((first, line));
            if owner == tier { seed.parse().ok() } else { None }
        })
        .collect()
}

/// Returns the path from `--trace FILE` or `--trace=FILE`, or else from `QUORATE_TRACE`.
fn trace_path(mut args: impl Iterator<Item = String>) -> Option<String> {
    let given = args.find_map(|arg| match arg.strip_prefix("--trace")? {
        "" => Some(None),
        rest => Some(Some(rest.strip_prefix('=')?.to_owned())),
    });
    given.and_then(|path| path.or_else(|| args.next())).or_else(|| var("QUORATE_TRACE"))
}

/// Returns the mode that `cargo test`'s arguments select, or `None` if they exclude this target.
fn selected(args: impl Iterator<Item = String>) -> Option<Mode> {
    const WITH_VALUE: [&str; 7] =
        ["--test-threads", "--format", "--color", "--skip", "--logfile", "-Z", "--trace"];
    let (mut wanted, mut mode) = (true, Mode::Run);
    let mut args = args.peekable();
    while let Some(arg) = args.next() {
        if arg == "--list" || arg == "--ignored" {
            return None;
        }
        if WITH_VALUE.contains(&arg.as_str()) {
            let value = args.next();
            if arg == "--skip" && value.is_some_and(|v| "sim".contains(&v)) {
                return None;
            }
        } else if arg == "nightly" {
            mode = Mode::Nightly;
        } else if arg == "tables" {
            mode = Mode::Tables;
        } else if !arg.starts_with('-') {
            wanted &= "sim".contains(&arg);
        }
    }
    wanted.then_some(mode)
}
