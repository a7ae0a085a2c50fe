//! Failure reports, which end in one line with everything needed to reproduce the failure.

use super::Tier;
use crate::Failure;
use crate::job::{Job, Outcome};
use crate::kit::difference::abbreviate;
use crate::kit::raft::Violation;
use crate::kit::tape::Tape;
use crate::kit::trace::related::related;
use crate::kit::trace::{hash_bytes, html, text};
use crate::plan::Seed;
use std::fmt;
use std::fmt::Debug;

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

/// Number of key events, such as commits and role changes, that a failure report shows.
const LAST_EVENTS: usize = 25;
const WIDTH_MAX: usize = 240;

pub fn replay_command(tier: &Tier, seed: &Seed) -> String {
    format!("QUORATE_SEED={seed} {}", tier.command)
}

/// Lists the events that touched what `message` is about, and then the run's last key events.
fn events(outcome: &Outcome, message: &str) -> String {
    if outcome.lines.is_empty() {
        return String::new();
    }
    let key_lines = &outcome.renderings.key_lines;
    let lines = if key_lines.is_empty() { &outcome.lines } else { key_lines };
    let mut sections = related(&outcome.lines, message);
    let last = text::tail(lines, message, LAST_EVENTS).into_iter().map(str::to_owned);
    sections.push(("last events".to_owned(), last.collect()));
    let mut out = text::HEAD.to_owned();
    for (heading, lines) in sections {
        out += &format!("\n{heading}:");
        for line in lines {
            out += &format!("\n{line:.WIDTH_MAX$}");
        }
    }
    out
}

pub fn describe(tier: &Tier, job: &Job, outcome: &Outcome, violation: &Violation) -> Box<Failure> {
    let violation = &Violation { rule: violation.rule, detail: abbreviate(&violation.detail) };
    let tape = job.tape.as_deref().or(outcome.tape.as_ref());
    let decisions = tape.map_or(0, Tape::events);
    Box::new(Failure {
        seed: job.seed.number,
        name: job.seed.to_string(),
        invariant: violation.rule,
        message: violation.detail.clone(),
        tape: tape.map(Tape::to_string).unwrap_or_default(),
        original_decisions: decisions,
        decisions,
        last_events: events(outcome, &violation.detail),
        timeline: timeline(tier, job, outcome, Some(violation)).unwrap_or_default(),
    })
}

/// Prints a failure report. The line that begins with `FAILED` is enough to replay the failure.
pub fn print(tier: &Tier, job: &Job, outcome: &Outcome, violation: &Violation) {
    let (seed, plan) = (&job.seed, (tier.plan)(job).unwrap_or_default());
    println!("{}\n  plan: {plan}", describe(tier, job, outcome, violation));
    match tier.has_tapes {
        true => println!("  timeline: run the replay command below with QUORATE_TRACE=seed.html"),
        false => println!("  event log: run the replay command below with QUORATE_TRACE=seed.txt"),
    }

    let replay = match (&job.tape, std::env::var("QUORATE_TAPE")) {
        (Some(_), Ok(path)) => format!("QUORATE_TAPE={path} {}", tier.command),
        _ => replay_command(tier, seed),
    };
    let (Tier { commit, name, .. }, plan, class) =
        (tier, hash_bytes(plan.as_bytes()), Class::of(violation));
    println!(
        "FAILED commit {commit} tier {name} seed {seed} plan {plan:016x} rule [{class}] replay: {replay}"
    );
}

/// Returns the HTML timeline of a run, if it was traced.
fn timeline(
    tier: &Tier,
    job: &Job,
    outcome: &Outcome,
    violation: Option<&Violation>,
) -> Option<String> {
    let data = Some(&outcome.renderings.timeline).filter(|it| !it.is_empty())?;
    let (seed, plan, replay) =
        (&job.seed.to_string(), &(tier.plan)(job).ok()?, &replay_command(tier, &job.seed));
    Some(html::page(&html::Caption { seed, violation, plan, replay }, data))
}

/// Writes the event log to `path`, as a timeline if the name ends in `.html` and as text otherwise.
pub fn write_trace(
    path: &str,
    tier: &Tier,
    job: &Job,
    outcome: &Outcome,
    violation: Option<&Violation>,
) -> std::io::Result<()> {
    let page = timeline(tier, job, outcome, violation).filter(|_| path.ends_with(".html"));
    std::fs::write(
        path,
        page.unwrap_or_else(|| format!("{}\n{}\n", text::HEAD, outcome.lines.join("\n"))),
    )?;
    println!("wrote the event log of seed {} to {path}", job.seed);
    Ok(())
}
