//! Measures files without opening them. `Disk` would open them, and closing a file ends all locks that
//! SQLite holds on it.
#![allow(clippy::disallowed_methods, reason = "this module reads the real file system")]

use std::fs::DirEntry;
use std::path::Path;

/// Returns the name and total size of each entry of `dir`. Files come and go meanwhile, so an error counts
/// as nothing.
pub(crate) fn below(dir: &Path) -> Vec<(String, u64)> {
    let size = |entry: &DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => below(&entry.path()).iter().map(|(_, bytes)| bytes).sum(),
        found => found.map_or(0, |found| found.len()),
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name().to_string_lossy().into(), size(&entry))).collect()
}
