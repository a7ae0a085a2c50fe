//! The saved results of the listed mutants, in `found.txt`.

use crate::list::{self, Mutant};
use crate::read;
use crate::tree::write;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

/// The result of testing one mutant.
#[derive(Clone, Debug, PartialEq)]
pub enum MutantResult {
    /// The invariant `rule` detected the mutant at `seed`, after `seconds`.
    Detected { seed: u64, seconds: f64, rule: String },
    /// Seeds 1 to `seeds` did not detect the mutant, but the unit test `test` did.
    FailsTest { seeds: u64, test: String },
    /// Neither seeds 1 to `seeds` nor the unit tests detected the mutant.
    Undetected { seeds: u64 },
}

pub fn summary(mutants: &[Mutant], found: &BTreeMap<String, MutantResult>) -> String {
    let seen = |within: u64| {
        mutants
            .iter()
            .filter(
                |m| matches!(found.get(&m.name), Some(MutantResult::Detected { seed, .. }) if *seed <= within),
            )
            .count()
    };
    let (all, quickly, most) = (mutants.len(), seen(20), seen(200));
    let tested = found.values().filter(|it| matches!(it, MutantResult::FailsTest { .. })).count();
    let equivalent = mutants.iter().filter(|mutant| !mutant.equivalent.is_empty()).count();
    format!(
        "{all} mutants: seeds detect {} ({quickly} within 20 seeds, {most} within 200), only unit \
         tests detect {tested}, and {equivalent} are equivalent",
        seen(u64::MAX)
    )
}

pub fn load(root: &Path) -> Result<BTreeMap<String, MutantResult>, String> {
    let path = root.join("sim/mutants/found.txt");
    if !path.exists() {
        return Ok(BTreeMap::new());
    }
    let text = read(&path)?;
    let line = |line: &str| {
        let mut words = line.split_whitespace();
        let (name, word) = (words.next()?, words.next()?);
        let number = words.next()?;
        let found = match word {
            "unseen" => MutantResult::Undetected { seeds: number.parse().ok()? },
            "tested" => {
                MutantResult::FailsTest { seeds: number.parse().ok()?, test: words.next()?.into() }
            }
            "seen" => MutantResult::Detected {
                seed: number.parse().ok()?,
                seconds: words.next()?.parse().ok()?,
                rule: words.next()?.to_string(),
            },
            _ => return None,
        };
        Some((name.to_string(), found))
    };
    text.lines()
        .filter(|text| !text.starts_with('#'))
        .map(|text| line(text).ok_or_else(|| format!("found.txt: {text:?} is malformed")))
        .collect()
}

/// Writes the results to `found.txt` in list order, dropping mutants that are no longer listed.
pub fn save(
    root: &Path,
    mutants: &[Mutant],
    found: &BTreeMap<String, MutantResult>,
) -> Result<(), String> {
    let mut text = String::from(
        "# name, then: seen SEED SECONDS RULE, or: tested SEEDS TEST, or: unseen SEEDS\n",
    );
    for mutant in mutants {
        let name = &mutant.name;
        let written = match found.get(name) {
            Some(MutantResult::Detected { seed, seconds, rule }) => {
                writeln!(text, "{name} seen {seed} {seconds:.1} {rule}")
            }
            Some(MutantResult::Undetected { seeds }) => writeln!(text, "{name} unseen {seeds}"),
            Some(MutantResult::FailsTest { seeds, test }) => {
                writeln!(text, "{name} tested {seeds} {test}")
            }
            None => Ok(()),
        };
        written.expect("writing to a string cannot fail");
    }
    write(&root.join("sim/mutants/found.txt"), text.as_bytes())
        .map_err(|error| format!("found.txt: {error}"))
}

/// Returns a Markdown table of the detected and undetected mutants.
pub fn table(root: &Path) -> Result<String, String> {
    let (mutants, found) = (list::read(root, list::LISTED)?, load(root)?);
    let mut text = String::from(
        "| area | mutant | effect | seeds | seconds | detected by | expected |\n\
         |---|---|---|--:|--:|---|---|\n",
    );
    for Mutant { name, area, why, by, lacks, equivalent, .. } in &mutants {
        let (seeds, seconds, rule) = match found.get(name) {
            _ if !equivalent.is_empty() => {
                (String::new(), String::new(), format!("equivalent: {equivalent}"))
            }
            Some(MutantResult::FailsTest { seeds, test }) => {
                (format!("over {seeds}"), String::new(), format!("the unit test `{test}`"))
            }
            Some(MutantResult::Detected { seed, seconds, rule }) => {
                (seed.to_string(), format!("{seconds:.1}"), format!("`{rule}`"))
            }
            Some(MutantResult::Undetected { seeds }) if lacks.is_empty() => {
                (format!("over {seeds}"), String::new(), "undetected".into())
            }
            Some(MutantResult::Undetected { seeds }) => {
                (format!("over {seeds}"), String::new(), format!("undetected; needs {lacks}"))
            }
            None => ("not run".into(), String::new(), String::new()),
        };
        let by: Vec<String> = by.split_whitespace().map(|rule| format!("`{rule}`")).collect();
        writeln!(
            text,
            "| {area} | {name} | {why} | {seeds} | {seconds} | {rule} | {} |",
            by.join(" ")
        )
        .expect("writing to a string cannot fail");
    }
    writeln!(text, "\n{}.", summary(&mutants, &found)).expect("writing to a string cannot fail");
    Ok(text)
}
