//! Outputs a run's event log: the last important events to the terminal, or the whole log to a
//! file.

use super::failure::replay_command;
use super::{Job, Outcome, Tier};
use crate::checkers::raft::Violation;
use quorate_dst::kit::trace::{html, text};

/// Writes the event log to `path`, as a timeline if the name ends in `.html` and as text otherwise.
pub fn write(path: &str, tier: &Tier, job: &Job, outcome: &Outcome, violation: Option<&Violation>) {
    let content = if path.ends_with(".html") && !outcome.renderings.timeline.is_empty() {
        let plan = (tier.plan)(&job.seed);
        let replay = replay_command(tier, &job.seed);
        let seed = job.seed.to_string();
        let caption = html::Caption { seed: &seed, violation, plan: &plan, replay: &replay };
        html::page(&caption, &outcome.renderings.timeline)
    } else {
        format!("{}\n{}\n", text::HEAD, outcome.lines.join("\n"))
    };
    match std::fs::write(path, content) {
        Ok(()) => println!("wrote the event log of seed {} to {path}", job.seed),
        Err(error) => println!("{path}: {error}"),
    }
}

/// Prints the last important events. If the violation names a group, events of other groups are
/// omitted.
pub fn print_tail(outcome: &Outcome, violation: &Violation, lines_max: usize) {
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
