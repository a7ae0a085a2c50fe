//! The ledger, which records the seeds that passed and failed on each commit. Later runs continue
//! from it.
//!
//! Each run has one line: `commit tier clean 1..5000,7000..9000 failed 17:rule`. The ranges exclude
//! failed seeds. The file belongs to one checkout, and git ignores it.

use super::failure::commit;
use super::totals::Totals;
use std::time::{Duration, Instant};

/// Interval at which a run in progress saves its results to `ledger.txt`.
const EVERY: Duration = Duration::from_secs(600);

pub const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/ledger.txt");

/// Returns the seed after the highest one that the ledger has for `tier`, or `from` if that is
/// higher.
pub fn next_seed(tier: &str, from: u64) -> u64 {
    let text = std::fs::read_to_string(PATH).unwrap_or_default();
    let ends = text.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let (_, owner, _, ranges) = (words.next()?, words.next()?, words.next()?, words.next()?);
        let last = ranges.rsplit(',').next()?.split_once("..")?.1;
        (owner == tier).then(|| last.parse::<u64>().ok())?
    });
    ends.max().unwrap_or(0).max(from)
}

/// The current run's line in `ledger.txt`, which lists its passed and failed seeds. It is rewritten
/// periodically, so that an interrupted run keeps its results.
#[derive(Default)]
pub struct LedgerLine {
    line: Option<String>,
    at: Option<Instant>,
}

impl LedgerLine {
    pub fn is_due(&mut self) -> bool {
        self.at.get_or_insert_with(Instant::now).elapsed() > EVERY
    }

    /// Writes the totals to the ledger, replacing this run's previous line. The file may have
    /// gained lines or been replaced in the meantime.
    pub fn update(&mut self, tier: &str, totals: &Totals) -> std::io::Result<()> {
        self.at = Some(Instant::now());
        let line = line(tier, totals);
        let text = std::fs::read_to_string(PATH).unwrap_or_default();
        let text = replaced(&text, self.line.as_deref(), &line);
        // Write and rename, so that the ledger is never left half written.
        let beside = format!("{PATH}.new");
        std::fs::write(&beside, text)?;
        std::fs::rename(&beside, PATH)?;
        self.line = Some(line);
        Ok(())
    }
}

/// Returns the ledger with `before` replaced by `line`, or with `line` appended if `before` is
/// absent.
fn replaced(text: &str, before: Option<&str>, line: &str) -> String {
    let mut lines: Vec<&str> = text.lines().collect();
    match lines.iter().rposition(|there| Some(*there) == before) {
        Some(at) => lines[at] = line,
        None => lines.push(line),
    }
    lines.join("\n") + "\n"
}

pub fn self_check() {
    let old = "a members clean 1..5\n";
    let once = replaced(old, None, "b members clean 5..7");
    assert_eq!(once, "a members clean 1..5\nb members clean 5..7\n");
    let others = format!("{once}c servers clean 1..2\n");
    let twice = replaced(&others, Some("b members clean 5..7"), "b members clean 5..9");
    assert_eq!(twice, "a members clean 1..5\nb members clean 5..9\nc servers clean 1..2\n");
}

fn line(tier: &str, totals: &Totals) -> String {
    let failed: Vec<String> =
        totals.failures.iter().map(|(seed, class)| format!("{seed}:{}", class.rule)).collect();
    format!(
        "{} {tier} clean {} ({} seeds and {} drawn from such, {:.0} virtual s, {} events) failed \
         {}",
        commit(),
        ranges(&totals.clean),
        totals.clean.len(),
        totals.clean_derived,
        totals.virtual_us as f64 / 1e6,
        totals.events,
        if failed.is_empty() { "none".to_owned() } else { failed.join(" ") }
    )
}

/// Formats seeds as comma-separated, half-open ranges.
fn ranges(seeds: &[u64]) -> String {
    let mut sorted = seeds.to_vec();
    sorted.sort_unstable();
    sorted.dedup();
    let mut out: Vec<(u64, u64)> = Vec::new();
    for seed in sorted {
        match out.last_mut() {
            Some((_, end)) if *end == seed => *end += 1,
            _ => out.push((seed, seed + 1)),
        }
    }
    let text: Vec<String> = out.iter().map(|(from, to)| format!("{from}..{to}")).collect();
    if text.is_empty() { "none".to_owned() } else { text.join(",") }
}
