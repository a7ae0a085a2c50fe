//! Lists a continuous backup in a directory, which may be the root of a volume and hold anything
//! else besides.
//!
//! An unreadable history is an error, because a restore could otherwise choose an older state.
//! Other entries are skipped if they cannot be read.

use quorate::continuous::{Object, is_history_name};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;

/// Directories in which file systems keep recovered files, or earlier copies of the whole volume.
const SYSTEM_DIRECTORIES: [&str; 4] = ["lost+found", ".snapshot", ".snapshots", ".zfs"];

/// Lists the files of all histories below `root` on another thread, so that the caller can give up
/// on a file system that hangs.
pub fn list(root: PathBuf) -> mpsc::Receiver<Result<Object, String>> {
    let (found, receiver) = mpsc::channel(1024);
    tokio::task::spawn_blocking(move || {
        let mut walk = Walk { found, ancestors: Vec::new() };
        if let Err(error) = walk.visit(&root, "", true) {
            let _ = walk.found.blocking_send(Err(error));
        }
    });
    receiver
}

struct Walk {
    found: mpsc::Sender<Result<Object, String>>,
    /// The device and inode of each directory being read, to detect a loop of symbolic links.
    ancestors: Vec<(u64, u64)>,
}

impl Walk {
    /// Visits `path`, which is called `name` in the backup. `is_needed` is true for the root, a
    /// history and a history's entries.
    fn visit(&mut self, path: &Path, name: &str, is_needed: bool) -> Result<(), String> {
        let failed = |error: io::Error| {
            let is_pruned = error.kind() == ErrorKind::NotFound && !name.is_empty();
            let is_foreign = error.kind() == ErrorKind::PermissionDenied || path.is_symlink();
            if is_pruned || (is_foreign && !is_needed) {
                return Ok(());
            }
            Err(format!("{}: {error}", path.display()))
        };

        let metadata = match path.metadata() {
            Ok(metadata) => metadata,
            Err(error) => return failed(error),
        };
        if metadata.is_file() && is_needed {
            let object = Object { name: name.to_string(), bytes: metadata.len() };
            return self.found.blocking_send(Ok(object)).map_err(|error| error.to_string());
        }

        let identity = (metadata.dev(), metadata.ino());
        if !metadata.is_dir() || self.ancestors.contains(&identity) {
            return Ok(());
        }
        let entries = match path.read_dir() {
            Ok(entries) => entries,
            Err(error) => return failed(error),
        };

        self.ancestors.push(identity);
        for entry in entries {
            let file = match entry {
                Ok(entry) => entry.file_name(),
                Err(error) => {
                    failed(error)?;
                    break;
                }
            };

            let is_listed = |file: &&str| !SYSTEM_DIRECTORIES.contains(file) && !is_partial(file);
            let Some(file) = file.to_str().filter(is_listed) else { continue };
            let child = if name.is_empty() { file.to_string() } else { format!("{name}/{file}") };
            self.visit(&path.join(file), &child, is_history_name(name) || is_history_name(file))?;
        }
        self.ancestors.pop();
        Ok(())
    }
}

/// Returns whether `file` is the name that `object_store` gives a file until it is complete.
fn is_partial(file: &str) -> bool {
    file.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}
