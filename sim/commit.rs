//! Identifies the code that a failing seed ran on.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it inspects the working tree"
)]

use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::time::SystemTime;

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
