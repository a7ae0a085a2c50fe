//! Build script. Compiles mimalloc, and finds the compiler version and the git commit for `quorate
//! --version`.

#![allow(clippy::disallowed_methods, reason = "a build script reads real files")]

mod build_allocator;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// The source files and directories of the binaries, relative to the repository root.
const SOURCES: [&str; 14] = [
    "Cargo.lock",
    "Cargo.toml",
    "cli/Cargo.toml",
    "cli/build.rs",
    "cli/build_allocator.rs",
    "cli/src",
    "crates/engine",
    "crates/raft",
    "crates/storage",
    "crates/tls",
    "crates/etcd-api",
    "crates/kv",
    "crates/backup",
    "src",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    build_allocator::compile()?;

    let rustc = Command::new(env::var("RUSTC")?).arg("--version").output()?;
    println!("cargo:rustc-env=QUORATE_RUSTC={}", String::from_utf8(rustc.stdout)?.trim());

    println!("cargo:rerun-if-env-changed=QUORATE_GIT_SHA");
    let package = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?);
    let commit = match env::var("QUORATE_GIT_SHA") {
        Ok(commit) if !commit.is_empty() => Some(commit),
        // Test builds (feature `inside`) omit the commit. Otherwise every `git commit` would
        // recompile the tests and the simulator.
        _ if env::var_os("CARGO_FEATURE_INSIDE").is_some() => Some("unknown (test build)".into()),
        // `Cargo.toml.orig` exists only in a crate that `cargo package` produced. Do not ask git
        // for the commit in that case: if the unpacked crate is inside a git repository, that
        // repository is not Quorate's.
        _ if package.join("Cargo.toml.orig").exists() => packaged_commit(&package),
        _ => package.parent().and_then(checked_out_commit),
    };
    println!("cargo:rustc-env=QUORATE_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
    Ok(())
}

/// Returns the commit that `cargo package` recorded.
fn packaged_commit(package: &Path) -> Option<String> {
    let info = fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    let hash = info.split('"').skip_while(|word| *word != "sha1").nth(2)?;
    abbreviate(hash, info.contains("\"dirty\": true"))
}

/// Returns the commit that is checked out at `root`.
fn checked_out_commit(root: &Path) -> Option<String> {
    let git_dir = root.join(".git");
    if !git_dir.exists() {
        return None;
    }

    SOURCES.iter().for_each(|source| watch(&root.join(source)));
    let Some(hash) = git(root, &["rev-parse", "HEAD"]) else {
        return commit_without_git(&git_dir);
    };

    let branch = git(root, &["symbolic-ref", "HEAD"]);

    // Also watch the reflog (`logs/HEAD`), which changes with every commit. The branch's ref file
    // is not enough: it does not exist while the branch is stored in `packed-refs`.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        watch(&root.join(git(root, &["rev-parse", "--git-path", name])?));
    }

    let changes = git(root, &[&["status", "--porcelain", "--"][..], &SOURCES].concat())?;
    abbreviate(&hash, !changes.is_empty())
}

/// Reads the commit directly from `.git`, because `cargo install --git` also works on a machine
/// without the `git` program.
fn commit_without_git(git_dir: &Path) -> Option<String> {
    let read = |name: &str| {
        watch(&git_dir.join(name));
        fs::read_to_string(git_dir.join(name)).ok()
    };

    let head = read("HEAD")?;
    let hash = match head.trim().strip_prefix("ref: ") {
        Some(branch) => read(branch)?,
        None => head,
    };
    abbreviate(&hash, false)
}

fn git(root: &Path, args: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.current_dir(root).arg("--no-optional-locks").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
}

/// Makes Cargo rerun this script when `path` changes. A missing path is skipped, because it would
/// cause a rerun on every build.
fn watch(path: &Path) {
    if path.exists() {
        println!("cargo:rerun-if-changed={}", path.display());
    }
}

fn abbreviate(hash: &str, is_dirty: bool) -> Option<String> {
    let short = hash.get(..12).filter(|short| short.bytes().all(|c| c.is_ascii_hexdigit()))?;
    Some(format!("{short}{}", if is_dirty { "-dirty" } else { "" }))
}
