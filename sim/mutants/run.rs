//! Copies and builds the mutated tree, and runs seeds with one mutant active at a time.

use crate::list::{self, Mutant};
use crate::{mutants, read};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// Default number of seeds per mutant; `--limit` overrides it.
const LIMIT: u64 = 200;
/// Virtual memory limit for the simulator's process, because a mutant may allocate without bound.
const MEMORY_KIB_MAX: u64 = 8 << 20;
/// The environment variable that names the active mutant. It has no `QUORATE_` prefix, because the
/// simulator removes such variables from its child processes.
const SWITCH: &str = "MUTANT";
/// Name of the generated source file that tells the mutated code which mutant is active.
const SWITCHES: &str = "mutant.rs";
/// The directory in the copied source tree where the generated file `SWITCHES` is written. It is in
/// the Raft crate, because every other crate with mutants depends on that crate.
const SWITCH_DIRECTORY: &str = "crates/raft/src";
/// Code appended to the `lib.rs` in `SWITCH_DIRECTORY`. It declares the generated module, and makes
/// the path `quorate_raft::mutant` work inside that crate too.
const SWITCH_DECLARATION: &str =
    "extern crate self as quorate_raft;\n#[allow(missing_docs)]\npub mod mutant;\n";

/// The result of testing one mutant.
#[derive(Clone, Debug, PartialEq)]
enum MutantResult {
    /// The invariant `rule` detected the mutant at `seed`, after `seconds`.
    Detected { seed: u64, seconds: f64, rule: String },
    /// Seeds 1 to `seeds` did not detect the mutant.
    Undetected { seeds: u64 },
}

struct Args {
    limit: u64,
    /// Reuse the last build, even if the source has changed.
    built: bool,
    /// Restart all mutants at the first seed, ignoring saved results.
    again: bool,
    /// Test the undetected mutants from seed 1 again, instead of continuing after the seeds already
    /// tried. Use this after the simulator has changed.
    unseen: bool,
    /// Run only the mutants that were detected before, and fail if one of them now survives.
    detected: bool,
    /// The mutants to run; all of them if empty.
    names: Vec<String>,
}

fn args(given: &[String]) -> Result<Args, String> {
    let mut args = Args {
        limit: LIMIT,
        built: false,
        again: false,
        unseen: false,
        detected: false,
        names: Vec::new(),
    };
    let mut given = given.iter();
    while let Some(word) = given.next() {
        match word.as_str() {
            "--limit" => {
                let number = given.next().and_then(|n| n.parse().ok());
                args.limit = number.ok_or("--limit takes a number")?;
            }
            "--built" => args.built = true,
            "--again" => args.again = true,
            "--unseen" => args.unseen = true,
            "--detected" => args.detected = true,
            name if !name.starts_with('-') => args.names.push(name.to_string()),
            other => return Err(format!("unknown option {other}")),
        }
    }
    Ok(args)
}

pub fn run(root: &Path, given: &[String]) -> Result<(), String> {
    let args = args(given)?;
    let mutants = mutants(root)?;
    if let Some(name) = args.names.iter().find(|name| mutants.iter().all(|m| m.name != **name)) {
        return Err(format!("there is no mutant named {name}"));
    }
    let built = root.join("target/mutants/program");
    if !args.built {
        let program = build(root, &mutants)?;
        write(&built, program.display().to_string().as_bytes())
            .map_err(|error| error.to_string())?;
    }
    let simulator = PathBuf::from(read(&built)?);
    let mut found = load(root)?;
    let control = run_seeds(&simulator, None, 1, args.limit + 1)?;
    if let MutantResult::Detected { seed, rule, .. } = control {
        return Err(format!("seed {seed} violates [{rule}] with no mutant active"));
    }
    println!("{} seeds pass with no mutant active", args.limit);
    let mut regressions = Vec::new();
    for mutant in &mutants {
        let name = &mutant.name;
        if !args.names.is_empty() && !args.names.contains(name) {
            continue;
        }
        let from = match found.get(name) {
            Some(&MutantResult::Detected { seed, .. }) if args.detected => {
                // First try the seed that detected this mutant last time. A search from seed 1
                // might not reach that seed within `--limit`.
                let again = run_seeds(&simulator, Some(name), seed, seed + 1)?;
                if matches!(again, MutantResult::Detected { .. }) {
                    continue;
                }
                1
            }
            _ if args.detected => continue,
            Some(MutantResult::Detected { .. }) if !args.again => continue,
            Some(MutantResult::Undetected { seeds }) if !args.again && !args.unseen => seeds + 1,
            _ => 1,
        };
        if from > args.limit {
            continue;
        }
        let outcome = run_seeds(&simulator, Some(name), from, args.limit + 1)?;
        println!("{:10} {name}: {} (expected: {})", mutant.area, describe(&outcome), mutant.by);
        if args.detected && matches!(outcome, MutantResult::Undetected { .. }) {
            regressions.push(name.as_str());
            continue;
        }
        found.insert(name.clone(), outcome);
        save(root, &mutants, &found)?;
    }
    if !regressions.is_empty() {
        return Err(format!("no longer detected: {}", regressions.join(" ")));
    }
    println!("{}", summary(&mutants, &found));
    let is_chosen = |name: &&String| args.names.is_empty() || args.names.contains(name);
    let survives =
        |name: &&String| !matches!(found.get(*name), Some(MutantResult::Detected { .. }));
    let names = mutants.iter().map(|mutant| &mutant.name);
    let survivors: Vec<String> = names.filter(is_chosen).filter(survives).cloned().collect();
    if args.detected || survivors.is_empty() {
        return Ok(());
    }
    Err(format!("these mutants survive: {}", survivors.join(" ")))
}

fn describe(found: &MutantResult) -> String {
    match found {
        MutantResult::Detected { seed, seconds, rule } => {
            format!("seed {seed}, {seconds:.1} s, [{rule}]")
        }
        MutantResult::Undetected { seeds } => format!("not detected in {seeds} seeds"),
    }
}

fn summary(mutants: &[Mutant], found: &BTreeMap<String, MutantResult>) -> String {
    let seen = |within: u64| {
        mutants
            .iter()
            .filter(
                |m| matches!(found.get(&m.name), Some(MutantResult::Detected { seed, .. }) if *seed <= within),
            )
            .count()
    };
    let (all, quickly, most) = (mutants.len(), seen(20), seen(200));
    format!(
        "{all} mutants: {quickly} detected within 20 seeds, {most} within 200, {} in all",
        seen(u64::MAX)
    )
}

/// Runs seeds `from..to` with the mutant `name` active, until an invariant is violated.
fn run_seeds(
    simulator: &Path,
    name: Option<&str>,
    from: u64,
    to: u64,
) -> Result<MutantResult, String> {
    let began = Instant::now();
    let mut child = Command::new("bash")
        .args(["-c", &format!("ulimit -v {MEMORY_KIB_MAX}; exec \"$0\"")])
        .arg(simulator)
        .env(SWITCH, name.unwrap_or_default())
        .env("QUORATE_SEEDS", format!("{from}..{to}"))
        .env_remove("QUORATE_SEED")
        .env_remove("QUORATE_MINUTES")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| format!("{}: {error}", simulator.display()))?;
    let outcome = watch(&mut child, began, from, to);
    // Killing fails harmlessly if the process has already exited.
    let _ = child.kill();
    let status = child.wait().map_err(|error| error.to_string())?;
    match outcome {
        MutantResult::Undetected { seeds } if !status.success() && status.code() != Some(1) => {
            // The process died during a seed: it ran out of memory or stack, or aborted.
            let seconds = began.elapsed().as_secs_f64();
            Ok(MutantResult::Detected { seed: seeds + 1, seconds, rule: "died".into() })
        }
        outcome => Ok(outcome),
    }
}

/// Reads the output of `child`, a simulator process that runs seeds `from..to`. Returns as soon as
/// it reports a violation, or when it ends.
fn watch(child: &mut Child, began: Instant, from: u64, to: u64) -> MutantResult {
    let out = child.stdout.take().expect("stdout is piped");
    let mut passed = 0;
    for line in BufReader::new(out).lines().map_while(Result::ok) {
        if let Some((seed, rule)) = violation(&line) {
            return MutantResult::Detected { seed, seconds: began.elapsed().as_secs_f64(), rule };
        }
        passed += u64::from(line.starts_with("seed ") && line.contains(" trace "));
    }
    MutantResult::Undetected { seeds: (from - 1 + passed).min(to - 1) }
}

/// Parses a line of the form `seed 7 violates [rule]: ...`.
fn violation(line: &str) -> Option<(u64, String)> {
    let rest = line.strip_prefix("seed ")?;
    let (seed, rest) = rest.split_once(" violates [")?;
    let (rule, _) = rest.split_once(']')?;
    Some((seed.parse().ok()?, rule.to_string()))
}

/// Builds a copy of the tree with all mutants inserted, and returns the path of the simulator's
/// executable.
fn build(root: &Path, mutants: &[Mutant]) -> Result<PathBuf, String> {
    let work = root.join("target/mutants");
    let tree = work.join("tree");
    let mut mutated = BTreeMap::new();
    for (file, of_file) in list::by_file(mutants) {
        mutated.insert(root.join(file), list::insert_mutants(&read(&root.join(file))?, &of_file)?);
    }
    let library = root.join(SWITCH_DIRECTORY).join("lib.rs");
    mutated.insert(library.clone(), format!("{}{SWITCH_DECLARATION}", read(&library)?));
    copy(root, &tree, &mutated).map_err(|error| format!("copying the tree: {error}"))?;
    write(&tree.join(SWITCH_DIRECTORY).join(SWITCHES), list::switch_module(mutants).as_bytes())
        .map_err(|error| format!("writing {SWITCHES}: {error}"))?;
    println!("building {} with {} mutants", tree.display(), mutants.len());
    let out = Command::new(env!("CARGO"))
        .args(["test", "--features", "sim", "--test", "sim", "--no-run"])
        .args(["--message-format", "json-render-diagnostics", "--target-dir"])
        .arg(work.join("target"))
        .env_remove("RUSTFLAGS")
        .current_dir(&tree)
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cargo: {error}"))?;
    if !out.status.success() {
        return Err("the mutated source does not build".into());
    }
    program(&String::from_utf8_lossy(&out.stdout)).ok_or("cargo reported no executable".into())
}

/// Returns the last `"executable":"..."` path in cargo's JSON messages.
fn program(messages: &str) -> Option<PathBuf> {
    let (_, rest) = messages.rsplit_once("\"executable\":\"")?;
    rest.split('"').next().map(PathBuf::from)
}

/// Mirrors the directory `from` to `to`, using the contents in `overrides` for some files.
/// Unchanged files are not rewritten, so that the next build is fast. Files that no longer exist in
/// `from` are removed.
fn copy(from: &Path, to: &Path, overrides: &BTreeMap<PathBuf, String>) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for old in fs::read_dir(to)? {
        let old = old?;
        if !from.join(old.file_name()).exists() && old.file_name() != SWITCHES {
            if old.file_type()?.is_dir() {
                fs::remove_dir_all(old.path())?;
            } else {
                fs::remove_file(old.path())?;
            }
        }
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name());
        // Skip build output, symlinks and hidden files. Symlinks are only for packaging, and would
        // dangle in the copy. The hidden `.cargo/config.toml` still applies to the copy, which is
        // inside the repository.
        if name == "target" || path.is_symlink() || name.to_string_lossy().starts_with('.') {
            continue;
        }
        if entry.file_type()?.is_dir() {
            copy(&path, &to.join(&name), overrides)?;
        } else {
            match overrides.get(&path) {
                Some(text) => write(&to.join(&name), text.as_bytes())?,
                None => write(&to.join(&name), &fs::read(&path)?)?,
            }
        }
    }
    Ok(())
}

fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == bytes) { Ok(()) } else { fs::write(path, bytes) }
}

// ------------------------------------------------------------------------------ saved results

fn load(root: &Path) -> Result<BTreeMap<String, MutantResult>, String> {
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
fn save(
    root: &Path,
    mutants: &[Mutant],
    found: &BTreeMap<String, MutantResult>,
) -> Result<(), String> {
    let mut text = String::from("# name, then: seen SEED SECONDS RULE, or: unseen SEEDS\n");
    for mutant in mutants {
        let name = &mutant.name;
        let written = match found.get(name) {
            Some(MutantResult::Detected { seed, seconds, rule }) => {
                writeln!(text, "{name} seen {seed} {seconds:.1} {rule}")
            }
            Some(MutantResult::Undetected { seeds }) => writeln!(text, "{name} unseen {seeds}"),
            None => Ok(()),
        };
        written.expect("writing to a string cannot fail");
    }
    write(&root.join("sim/mutants/found.txt"), text.as_bytes())
        .map_err(|error| format!("found.txt: {error}"))
}

/// Returns a Markdown table of the detected and undetected mutants.
pub fn table(root: &Path) -> Result<String, String> {
    let (mutants, found) = (mutants(root)?, load(root)?);
    let mut text = String::from(
        "| area | mutant | effect | seeds | seconds | detected by | expected |\n\
         |---|---|---|--:|--:|---|---|\n",
    );
    for Mutant { name, area, why, by, lacks, .. } in &mutants {
        let (seeds, seconds, rule) = match found.get(name) {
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
