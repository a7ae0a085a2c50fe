//! Failure reports, which end in one line with everything needed to reproduce the failure.

use super::{TIERS, Tier};
use crate::checkers::raft::Violation;
use crate::job::{Job, Outcome};
use crate::plan::Seed;
use quorate_dst::kit::trace::{hash_bytes, text};
use std::fmt;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::time::SystemTime;

/// Identifies equivalent failures: the violated invariant and, for a panic, its source location.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Class {
    pub rule: &'static str,
    pub place: Option<String>,
}

impl Class {
    pub fn of(violation: &Violation) -> Class {
        let place = (violation.rule == "panic")
            .then(|| violation.detail.split("panicked at ").nth(1))
            .flatten()
            .map(|text| text.split(":\n").next().unwrap_or(text).trim().to_owned());
        Class { rule: violation.rule, place }
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            Some(place) => write!(f, "{} at {place}", self.rule),
            None => write!(f, "{}", self.rule),
        }
    }
}

/// Returns the working tree's commit as of the first call. Appends `+changes` if the sources have
/// uncommitted changes, and `?` if they are newer than this executable.
pub fn commit() -> &'static str {
    static COMMIT: OnceLock<String> = OnceLock::new();
    COMMIT.get_or_init(|| {
        let git = |args: &[&str]| {
            let out = Command::new("git")
                .current_dir(crate::repository())
                .args(args)
                .output()
                .ok()
                .filter(|out| out.status.success())?;
            Some(String::from_utf8_lossy(&out.stdout).trim().to_owned())
        };
        let Some(rev) = git(&["rev-parse", "--short=10", "HEAD"]) else {
            return "unknown".to_owned();
        };
        let status = ["status", "--porcelain", "--untracked-files=no", "--"];
        let changed = git(&[&status[..], &SOURCE_DIRS[..]].concat());
        let changed = if changed.is_some_and(|c| !c.is_empty()) { "+changes" } else { "" };
        let stale = if is_older_than_sources() { "?" } else { "" };
        format!("{rev}{changed}{stale}")
    })
}

/// The directories whose code decides how a seed runs.
const SOURCE_DIRS: [&str; 3] = ["crates", "src", "sim"];

fn is_older_than_sources() -> bool {
    fn newest(dir: &Path) -> Option<SystemTime> {
        let entries = std::fs::read_dir(dir).ok()?.flatten();
        let time = |entry: std::fs::DirEntry| match entry.file_type().ok()?.is_dir() {
            true => newest(&entry.path()),
            false if entry.path().extension()? == "rs" => entry.metadata().ok()?.modified().ok(),
            false => None,
        };
        entries.filter_map(time).max()
    }
    let root = crate::repository();
    let sources = SOURCE_DIRS.iter().filter_map(|dir| newest(&root.join(dir))).max();
    let exe = std::env::current_exe().and_then(std::fs::metadata).and_then(|m| m.modified());
    matches!((sources, exe), (Some(sources), Ok(exe)) if sources > exe)
}

/// Returns the cargo command that runs the simulator with the current build profile.
pub fn cargo_test() -> &'static str {
    if cfg!(debug_assertions) {
        "cargo test --features sim --test sim"
    } else {
        "cargo test --release --features sim --test sim"
    }
}

pub fn replay_command(tier: &Tier, seed: &Seed) -> String {
    let which = if tier.name == TIERS[0].name {
        String::new()
    } else {
        format!("QUORATE_TIER={} ", tier.name)
    };
    format!("{which}QUORATE_SEED={seed} {}", cargo_test())
}

/// Prints a failure report. The line that begins with `FAILED` is enough to replay the failure.
pub fn print(tier: &Tier, job: &Job, outcome: &Outcome, violation: &Violation) {
    let seed = &job.seed;
    print_tail(outcome, violation, if job.verbose { 60 } else { 25 });
    println!("seed {seed} violates [{}]: {}", violation.rule, violation.detail);
    let plan = (tier.plan)(seed);
    println!("  plan: {plan}");
    println!("  timeline: run the replay command below with QUORATE_TRACE=seed.html");
    println!(
        "FAILED commit {} tier {} seed {seed} plan {:016x} rule [{}] replay: {}",
        commit(),
        tier.name,
        hash_bytes(plan.as_bytes()),
        Class::of(violation),
        match (&job.tape, std::env::var("QUORATE_TAPE")) {
            (Some(_), Ok(path)) => format!("QUORATE_TAPE={path} {}", cargo_test()),
            _ => replay_command(tier, seed),
        }
    );
}

/// Prints the last important events. If the violation names a group, events of other groups are
/// omitted.
fn print_tail(outcome: &Outcome, violation: &Violation, lines_max: usize) {
    let key_lines = if outcome.renderings.key_lines.is_empty() {
        &outcome.lines
    } else {
        &outcome.renderings.key_lines
    };
    let newest = text::tail(key_lines, &violation.detail, lines_max);
    if !newest.is_empty() {
        println!("    {}", text::HEAD);
    }
    for line in newest {
        println!("    {}", line.chars().take(200).collect::<String>());
    }
}
