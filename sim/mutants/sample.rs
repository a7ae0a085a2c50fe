//! Tests a random sample of the generated mutants against the unit tests and the runs of a search.

use crate::checks::{self, Verdict};
use crate::list::{self, Mutant};
use crate::{generate, read, tree};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

struct Args {
    count: u64,
    /// Selects the sample.
    draw: u64,
    seeds: u64,
    /// Time after which a mutant is tried with no further check.
    seconds: u64,
    /// The mutants of the sample to run; all of them if empty.
    names: Vec<String>,
}

fn args(given: &[String]) -> Result<Args, String> {
    let mut args = Args { count: 300, draw: 1, seeds: 300, seconds: 600, names: Vec::new() };
    let mut given = given.iter();
    while let Some(word) = given.next() {
        let field = match word.as_str() {
            "--count" => &mut args.count,
            "--draw" => &mut args.draw,
            "--seeds" => &mut args.seeds,
            "--seconds" => &mut args.seconds,
            name if !name.starts_with('-') => {
                args.names.push(name.to_string());
                continue;
            }
            other => return Err(format!("unknown option {other}")),
        };
        let number = given.next().and_then(|number| number.parse().ok());
        *field = number.ok_or_else(|| format!("{word} takes a number"))?;
    }
    Ok(args)
}

/// Returns the names in `equivalent.txt`, after checking that each is one of `mutants`.
pub fn equivalent(root: &Path, mutants: &[Mutant]) -> Result<Vec<String>, String> {
    let text = read(&root.join("sim/mutants/equivalent.txt"))?;
    let name = |line: &str| match line.split_once(' ') {
        Some((name, _)) if mutants.iter().any(|mutant| mutant.name == name) => Ok(name.into()),
        Some((name, _)) => Err(format!("equivalent.txt: the source no longer has {name}")),
        None => Err(format!("equivalent.txt: {line} has no reason")),
    };
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(name).collect()
}

/// Draws up to `count` mutants that do not overlap. A mutant's rank depends only on its name, so an
/// edit of the source changes little of the sample.
fn draw(mut all: Vec<Mutant>, draw: u64, count: usize) -> Vec<Mutant> {
    let rank = |name: &str| draw << 32 | u64::from(crc32c::crc32c(name.as_bytes()));
    all.sort_by_cached_key(|it| {
        quorate_raft::types::prng::Prng::new(rank(&it.name)).below(1 << 62)
    });
    let mut drawn: Vec<Mutant> = Vec::new();
    for mutant in all {
        if drawn.len() < count && !drawn.iter().any(|other| other.overlaps(&mutant)) {
            drawn.push(mutant);
        }
    }
    drawn
}

pub fn run(root: &Path, given: &[String]) -> Result<(), String> {
    let args = args(given)?;
    let all = generate::all(root)?;
    let equivalent = equivalent(root, &all)?;
    let count = args.count as usize;
    println!("drawing {count} of {} possible mutants", all.len());
    // Some mutants do not compile, so draw more than are needed.
    let mut sample = draw(all, args.draw, count + count / 8 + 4);
    let work = root.join("target/mutants/sample");
    let programs = tree::build_viable(root, &work, &mut sample)?;
    if sample.len() < count {
        return Err(format!("only {} of the drawn mutants compile", sample.len()));
    }
    sample.truncate(count);
    list::check_names(&sample, &args.names)?;
    sample.retain(|mutant| args.names.is_empty() || args.names.contains(&mutant.name));
    let drawn = sample.len();
    sample.retain(|mutant| !equivalent.contains(&mutant.name));

    let checks = checks::measure(&programs, args.seeds, &work)?;
    let results = checks::in_parallel(sample.iter(), |mutant| {
        let Mutant { name, why, .. } = mutant;
        let verdict = checks::try_mutant(&checks, mutant, Duration::from_secs(args.seconds));
        match &verdict {
            Verdict::Detected { by } => println!("detected {name} by {by}"),
            Verdict::Survived { tried, reached_by } => {
                println!(
                    "SURVIVED {name} after {tried} of {reached_by} checks that reach it: {why}"
                );
            }
        }
        (mutant, matches!(verdict, Verdict::Detected { .. }))
    });

    let mut areas: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (mutant, is_detected) in &results {
        let (detected, all) = areas.entry(&mutant.area).or_default();
        (*detected, *all) = (*detected + usize::from(*is_detected), *all + 1);
    }
    for (area, (detected, all)) in areas {
        println!("{area}: {detected} of {all} detected");
    }
    let survivors = results.iter().filter(|(_, is_detected)| !is_detected);
    let survivors: Vec<&str> = survivors.map(|(mutant, _)| mutant.name.as_str()).collect();
    let (detected, equivalent) = (sample.len() - survivors.len(), drawn - sample.len());
    println!("{drawn} mutants: {detected} detected, {equivalent} equivalent");
    if survivors.is_empty() {
        return Ok(());
    }
    Err(format!("these mutants survive: {}", survivors.join(" ")))
}
