//! Builds a copy of the source tree that contains mutants.

use crate::list::{self, Mutant};
use crate::read;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The name that `switch.rs` has in the copy.
const SWITCH_FILE: &str = "mutant.rs";
/// The directory of `SWITCH_FILE`. Every other crate with mutants depends on the Raft crate.
const SWITCH_DIRECTORY: &str = "crates/raft/src";
/// Code appended to the `lib.rs` in `SWITCH_DIRECTORY`. It declares the switch's module, and makes
/// the path `quorate_raft::mutant` work inside that crate too.
const SWITCH_DECLARATION: &str =
    "extern crate self as quorate_raft;\n#[allow(missing_docs)]\npub mod mutant;\n";

const ALL_TESTS: &[&str] = &["--tests"];
const FAST_SIMULATOR: &[&str] = &["--test", "sim", "--profile", "search"];
/// The test targets that are tried, besides the libraries' unit tests.
const TARGETS: [&str; 5] = ["sim", "node", "members", "etcd_members", "dst"];

/// The simulator, or an executable with tests.
pub struct Program {
    pub path: PathBuf,
    /// The directory of its package, in which Cargo would run it.
    pub directory: PathBuf,
    pub is_simulator: bool,
}

/// A compiler error, with the mutant that is closest to it.
struct CompileError {
    text: String,
    mutant: Option<String>,
}

type Compiled = Result<Vec<Program>, Vec<CompileError>>;
/// The position of each mutant in the mutated files.
type Places<'a> = BTreeMap<&'a str, Vec<(Range<usize>, &'a Mutant)>>;

/// Builds the simulator and the unit tests with `mutants`, in the directory `work`.
pub fn build(root: &Path, work: &Path, mutants: &[Mutant]) -> Result<Vec<Program>, String> {
    compile(root, work, mutants, ALL_TESTS)?.map_err(|errors| describe(&errors))
}

/// Like `build`, but builds only the simulator, with the profile `search`.
pub fn build_simulator(root: &Path, work: &Path, mutants: &[Mutant]) -> Result<Program, String> {
    simulator(compile(root, work, mutants, FAST_SIMULATOR)?)
}

/// Like `build_simulator`, but without updating the copy in `work`.
pub fn last_simulator(work: &Path) -> Result<Program, String> {
    simulator(cargo(work, &Places::new(), FAST_SIMULATOR)?)
}

fn simulator(compiled: Compiled) -> Result<Program, String> {
    let programs = compiled.map_err(|errors| describe(&errors))?;
    programs.into_iter().next().ok_or_else(|| "cargo built no simulator".to_owned())
}

/// Returns the simulator at `path`, which may be relative to `root`.
pub fn existing_simulator(root: &Path, path: &str) -> Result<Program, String> {
    let path = root.join(path);
    fs::metadata(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(Program { path, directory: root.to_owned(), is_simulator: true })
}

/// Like `build`, but removes the mutants that do not compile.
pub fn build_viable(
    root: &Path,
    work: &Path,
    mutants: &mut Vec<Mutant>,
) -> Result<Vec<Program>, String> {
    loop {
        let errors = match compile(root, work, mutants, ALL_TESTS)? {
            Ok(programs) => return Ok(programs),
            Err(errors) => errors,
        };
        if errors.iter().any(|error| error.mutant.is_none()) {
            return Err(describe(&errors));
        }
        mutants.retain(|it| errors.iter().all(|error| error.mutant.as_ref() != Some(&it.name)));
    }
}

/// Returns the programs of the copy in `work`, without updating the copy.
pub fn last_build(work: &Path) -> Result<Vec<Program>, String> {
    cargo(work, &Places::new(), ALL_TESTS)?.map_err(|errors| describe(&errors))
}

fn describe(errors: &[CompileError]) -> String {
    let texts: Vec<&str> = errors.iter().map(|error| error.text.as_str()).collect();
    format!("{}the mutated source does not build", texts.concat())
}

fn compile(
    root: &Path,
    work: &Path,
    mutants: &[Mutant],
    targets: &[&str],
) -> Result<Compiled, String> {
    let tree = work.join("tree");
    let (mut mutated, mut places) = (BTreeMap::new(), BTreeMap::new());
    for (file, of_file) in list::by_file(mutants) {
        let (text, inserted) = list::insert_mutants(&read(&root.join(file))?, &of_file)?;
        mutated.insert(root.join(file), text);
        places.insert(file, inserted);
    }
    let library = root.join(SWITCH_DIRECTORY).join("lib.rs");
    let text = mutated.remove(&library).map_or_else(|| read(&library), Ok)?;
    mutated.insert(library, text + SWITCH_DECLARATION);
    copy(root, &tree, &mutated)
        .and_then(|()| {
            write(&tree.join(SWITCH_DIRECTORY).join(SWITCH_FILE), include_bytes!("switch.rs"))
        })
        .map_err(|error| format!("copying the tree: {error}"))?;

    println!("building {} with {} mutants", tree.display(), mutants.len());
    cargo(work, &places, targets)
}

fn cargo(work: &Path, places: &Places, targets: &[&str]) -> Result<Compiled, String> {
    let out = Command::new(env!("CARGO"))
        .args(["test", "--features", "sim", "--no-run", "--message-format", "json", "--target-dir"])
        .arg(work.join("target"))
        .args(targets)
        .env_remove("RUSTFLAGS")
        .current_dir(work.join("tree"))
        .output()
        .map_err(|error| format!("cargo: {error}"))?;
    let text = String::from_utf8_lossy(&out.stdout);
    let messages = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    if out.status.success() {
        return Ok(Ok(messages.filter_map(|message| program(&message)).collect()));
    }
    let errors: Vec<_> = messages.filter_map(|it| compile_error(&it["message"], places)).collect();
    if errors.is_empty() {
        return Err(format!("cargo failed:\n{}", String::from_utf8_lossy(&out.stderr)));
    }
    Ok(Err(errors))
}

fn program(message: &Value) -> Option<Program> {
    message["profile"]["test"].as_bool().filter(|is_test| *is_test)?;
    let target = &message["target"];
    if target["kind"][0] != "lib" && !TARGETS.contains(&target["name"].as_str()?) {
        return None;
    }
    Some(Program {
        path: message["executable"].as_str()?.into(),
        directory: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
        is_simulator: message["target"]["name"] == "sim",
    })
}

fn compile_error(diagnostic: &Value, places: &Places) -> Option<CompileError> {
    let spans = diagnostic["spans"].as_array().filter(|_| diagnostic["level"] == "error")?;
    let span = spans.iter().find(|span| span["is_primary"] == true)?;
    let at = span["byte_start"].as_u64()? as usize;
    let distance = |place: &Range<usize>| at.abs_diff(at.clamp(place.start, place.end));
    let of_file = places.get(span["file_name"].as_str()?).into_iter().flatten();
    let closest = of_file.min_by_key(|(place, _)| distance(place));
    Some(CompileError {
        text: diagnostic["rendered"].as_str()?.into(),
        mutant: closest.map(|(_, mutant)| mutant.name.clone()),
    })
}

/// Mirrors the directory `from` to `to`, using the contents in `overrides` for some files.
/// Unchanged files are not rewritten, so that the next build is fast. Files that no longer exist in
/// `from` are removed.
fn copy(from: &Path, to: &Path, overrides: &BTreeMap<PathBuf, String>) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for old in fs::read_dir(to)? {
        let old = old?;
        if !from.join(old.file_name()).exists() && old.file_name() != SWITCH_FILE {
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

pub fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == bytes) { Ok(()) } else { fs::write(path, bytes) }
}
