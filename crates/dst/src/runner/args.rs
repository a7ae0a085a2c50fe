//! Parses the runner's options from the environment and from `cargo test`'s arguments.

use super::Tier;
use crate::job::Job;
use crate::kit::tape::Tape;
use crate::plan::{Seed, variation};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The seed of a search, unless `QUORATE_SEARCH` gives another.
pub const SEARCH_SEED: u64 = 1;
/// The runs of a search that was given no budget.
const SEARCH_RUNS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Run,
    /// A run of eight hours.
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
    List(Vec<Seed>),
    Range(Range<u64>),
    /// A guided search, with at most this many runs.
    Search {
        seed: u64,
        runs: u64,
    },
}

pub struct Args<'a> {
    pub mode: Mode,
    pub tiers: Vec<&'a Tier<'a>>,
    /// `None` selects each tier's default.
    pub seeds: Option<Seeds>,
    /// Time budget for starting seeds, shared by all tiers.
    pub budget: Option<Duration>,
    /// The directory in which searches keep their corpus.
    pub corpus: Option<String>,
    pub verbose: bool,
    /// Output file for the event log of the single seed, or of the first seed that fails.
    pub trace: Option<String>,
    /// A tape (the recorded decisions of a run) to replay instead of a seed's random decisions.
    pub tape: Option<Arc<Tape>>,
    /// Whether this is a child process of a determinism check, which skips self-tests and reruns.
    pub child: bool,
}

fn var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|v| !v.trim().is_empty())
}

fn number(name: &str, text: &str) -> Result<u64, String> {
    text.trim().parse().map_err(|_| format!("{name}={text}: expected a whole number"))
}

impl<'a> Args<'a> {
    /// Returns the options of the default run.
    pub fn new(tiers: &'a [Tier<'a>]) -> Self {
        Args {
            mode: Mode::Run,
            tiers: tiers.iter().collect(),
            seeds: None,
            corpus: None,
            budget: None,
            verbose: false,
            trace: None,
            tape: None,
            child: false,
        }
    }

    pub fn set_tape(&mut self, text: &str) -> Result<(), String> {
        let job = Job::of_tape(text)?;
        (self.tiers[0].plan)(&job)?;
        (self.seeds, self.tape, self.verbose) = (Some(Seeds::List(vec![job.seed])), job.tape, true);

        self.tiers.truncate(1);
        Ok(())
    }

    /// Reads the options. Returns `None` if `cargo test`'s arguments select other tests only.
    pub fn read(tiers: &'a [Tier<'a>]) -> Result<Option<Self>, String> {
        selected(std::env::args().skip(1))
            .map(|mode| Args::from_environment(tiers, mode))
            .transpose()
    }

    pub fn from_environment(tiers: &'a [Tier<'a>], mode: Mode) -> Result<Self, String> {
        let child = var("QUORATE_CHILD").is_some();
        let trace = trace_path(std::env::args()).filter(|_| !child);
        let mut args = Args { mode, trace, child, ..Args::new(tiers) };
        args.corpus = var("QUORATE_CORPUS");
        if let Some(name) = var("QUORATE_TIER").filter(|_| tiers.len() > 1) {
            let numbered = name.parse().ok().and_then(|n: usize| tiers.get(n.checked_sub(1)?));
            args.tiers.retain(|tier| {
                tier.name == name || numbered.is_some_and(|asked| asked.name == tier.name)
            });
            if args.tiers.is_empty() {
                let names: Vec<&str> = tiers.iter().map(|t| t.name).collect();
                return Err(format!(
                    "QUORATE_TIER={name}: unknown tier; expected one of {}",
                    names.join(", ")
                ));
            }
        }
        let given = |name| var(name).map(|text| number(name, &text)).transpose();
        let (search, runs) = (given("QUORATE_SEARCH")?, given("QUORATE_RUNS")?);
        let minutes = given("QUORATE_MINUTES")?.or((mode == Mode::Nightly).then_some(8 * 60));
        if [runs, minutes].contains(&Some(0)) {
            return Err("QUORATE_RUNS and QUORATE_MINUTES must be at least 1".to_owned());
        }
        args.budget = minutes.map(|it| Duration::from_secs(it.saturating_mul(60)));
        if search.or(runs).or(minutes).is_some() {
            let runs = runs.unwrap_or(if minutes.is_some() { u64::MAX } else { SEARCH_RUNS });
            args.seeds = Some(Seeds::Search { seed: search.unwrap_or(SEARCH_SEED), runs });
        }
        if let Some(text) = var("QUORATE_SEEDS") {
            args.seeds = Some(range(&text)?);
        }
        if let Some(text) = var("QUORATE_SEED") {
            args.seeds = Some(Seeds::List(vec![variation::parse(&text)?]));
            args.verbose = !args.child;
            if var("QUORATE_TIER").is_none() {
                args.tiers.truncate(1);
            }
        }
        if let Some(path) = var("QUORATE_TAPE") {
            let text = std::fs::read_to_string(&path).map_err(|error| error.to_string());
            text.and_then(|text| args.set_tape(&text))
                .map_err(|error| format!("QUORATE_TAPE: {path}: {error}"))?;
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
        Ok(args)
    }

    /// Refuses options that would have no effect together.
    fn check_combination(&self) -> Result<(), String> {
        let is_search = matches!(self.seeds_of(self.tiers[0]), Seeds::Search { .. });
        for name in ["QUORATE_SEARCH", "QUORATE_RUNS", "QUORATE_CORPUS"] {
            if !is_search && var(name).is_some() {
                return Err(format!("{name} applies to a search, but this run has fixed seeds"));
            }
        }
        let records = var("QUORATE_RECORD").is_some();
        if records && (var("QUORATE_SEED").is_none() || self.tape.is_some()) {
            return Err("QUORATE_RECORD needs QUORATE_SEED, and no QUORATE_TAPE".to_owned());
        }
        let has_point = matches!(&self.seeds, Some(Seeds::List(list)) if list.iter().any(|it| it.point.is_some()));
        let needs_tapes =
            records || has_point || self.tape.is_some() || matches!(self.mode, Mode::Points { .. });
        if needs_tapes && self.tiers.iter().any(|tier| !tier.has_tapes) {
            return Err(
                "tapes and crash points need QUORATE_TIER=members or applications".to_owned()
            );
        }
        Ok(())
    }

    /// Returns whether this is a full run (a search) instead of a run of selected
    /// seeds.
    pub fn is_full_run(&self) -> bool {
        matches!(self.seeds, None | Some(Seeds::Search { .. }))
    }

    pub fn seeds_of<'b>(&'b self, tier: &'b Tier) -> &'b Seeds {
        self.seeds.as_ref().unwrap_or(&tier.seeds)
    }

    /// Returns the time after which a tier starts no more seeds.
    pub fn budget_of(&self, tier: &Tier) -> Duration {
        let shares: u32 = self.tiers.iter().map(|tier| tier.share).sum();
        self.budget.map_or(Duration::MAX, |whole| whole / shares * tier.share)
    }

    /// Returns the job for the first explicitly listed seed, for modes that run a single seed.
    pub fn first_job(&self) -> Option<Job> {
        let Some(Seeds::List(list)) = &self.seeds else { return None };
        Some(Job { tape: self.tape.clone(), ..Job::new(list.first()?.clone()) })
    }
}

fn range(text: &str) -> Result<Seeds, String> {
    let Some((from, to)) = text.split_once("..") else {
        let list: Result<Vec<Seed>, String> = text.split(',').map(variation::parse).collect();
        return Ok(Seeds::List(list?));
    };
    match (from.trim().parse(), to.trim().parse()) {
        (Ok(from), _) if to.is_empty() => Ok(Seeds::Range(from..u64::MAX)),
        (Ok(from), Ok(to)) if from < to => Ok(Seeds::Range(from..to)),
        _ => Err(format!(
            "QUORATE_SEEDS={text}: expected FROM.. or FROM..TO, where TO is excluded and greater \
             than FROM"
        )),
    }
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
