//! Writes a run's event log to a file.

use super::Tier;
use super::failure::replay_command;
use crate::checkers::raft::Violation;
use crate::job::{Job, Outcome};
use quorate_dst::kit::trace::{html, text};

/// Writes the event log to `path`, as a timeline if the name ends in `.html` and as text otherwise.
pub fn write(
    path: &str,
    tier: &Tier,
    job: &Job,
    outcome: &Outcome,
    violation: Option<&Violation>,
) -> std::io::Result<()> {
    let content = if path.ends_with(".html") && !outcome.renderings.timeline.is_empty() {
        let plan = (tier.plan)(&job.seed);
        let replay = replay_command(tier, &job.seed);
        let seed = job.seed.to_string();
        let caption = html::Caption { seed: &seed, violation, plan: &plan, replay: &replay };
        html::page(&caption, &outcome.renderings.timeline)
    } else {
        format!("{}\n{}\n", text::HEAD, outcome.lines.join("\n"))
    };
    std::fs::write(path, content)?;
    println!("wrote the event log of seed {} to {path}", job.seed);
    Ok(())
}
