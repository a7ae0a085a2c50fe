//! A file that a tool writes under a temporary name, and renames once it is complete, or
//! standard output in its place.
//!
//! Commands that write the same file at the same time use different temporary names: `FILE.part`,
//! `FILE.2.part` and so on. Each name has a lock file, so the leftovers of a killed command are
//! recognized and replaced.

use crate::with_suffix;
use std::ffi::OsString;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Maximum number of commands that can write one file at the same time.
const WRITERS_MAX: usize = 64;
/// Linux follows at most this many symbolic links.
const LINKS_MAX: usize = 40;

/// Where a snapshot is written: the argument `-`, or any other.
#[derive(Clone)]
pub enum Destination {
    StandardOutput,
    File(PathBuf),
}

impl From<OsString> for Destination {
    fn from(name: OsString) -> Destination {
        if name == "-" { Destination::StandardOutput } else { Destination::File(name.into()) }
    }
}

/// Standard output for a snapshot. Unlike for text, a reader that leaves early is an error.
pub struct StandardOutput(File);

impl StandardOutput {
    pub fn open() -> Result<StandardOutput, String> {
        if io::stdout().is_terminal() {
            let why = "standard output is a terminal, which would corrupt the snapshot: redirect \
                       it, and run `kubectl exec` or `docker exec` without -t";
            return Err(why.into());
        }

        make_output_private();

        // `Stdout` would split its writes at line feeds.
        let descriptor = io::stdout().as_fd().try_clone_to_owned().map_err(Self::describe)?;
        Ok(StandardOutput(descriptor.into()))
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.0.write_all(bytes).map_err(Self::describe)
    }

    /// Makes the snapshot durable, if standard output is a file.
    pub fn finish(self) -> Result<(), String> {
        if self.0.metadata().is_ok_and(|metadata| metadata.is_file()) {
            self.0.sync_data().map_err(Self::describe)?;
        }
        Ok(())
    }

    fn describe(error: io::Error) -> String {
        format!("cannot write the snapshot to standard output: {error}")
    }
}

/// Call this before printing data or credentials. If standard output is a file, the shell has
/// usually created it readable for everybody.
pub fn make_output_private() {
    if let Ok(descriptor) = io::stdout().as_fd().try_clone_to_owned() {
        make_private(&descriptor.into(), "the file on standard output");
    }
}

/// Takes all permissions for a file or directory away from everybody but its owner. A failure is
/// only reported, because a file system without modes must not prevent a backup.
pub fn make_private(file: &File, name: impl std::fmt::Display) {
    let restrict = || {
        let metadata = file.metadata()?;
        let is_stored = metadata.is_file() || metadata.is_dir();
        if !is_stored || metadata.mode() & 0o077 == 0 {
            return Ok(());
        }
        file.set_permissions(Permissions::from_mode(metadata.mode() & 0o7700))
    };

    if let Err(error) = restrict() {
        eprintln!(
            "Warning: other users may be able to read {name}: cannot change its mode: {error}"
        );
    }
}

/// A reserved temporary name. Dropping it removes the file of that name, if there is one.
pub struct PartialFile {
    /// The name, under which no file exists at first.
    pub path: PathBuf,
    _lock: File,
}

impl PartialFile {
    pub fn beside(target: &Path) -> Result<PartialFile, String> {
        let name = target.display();
        if !is_replaceable(target) {
            return Err(format!(
                "{name} is not a regular file. A snapshot is renamed into place once it is \
                 complete, so it cannot be written to a pipe, device or directory: name a file. \
                 `snapshot save -` writes to standard output"
            ));
        }

        for number in 1..=WRITERS_MAX {
            let suffix = if number == 1 { "part".into() } else { format!("{number}.part") };
            let path = with_suffix(target, &suffix);
            let lock = try_lock(&with_suffix(&path, "lock"));
            if let Some(lock) = lock.map_err(|error| format!("cannot write {name}: {error}"))? {
                let _ = fs::remove_file(&path);
                return Ok(PartialFile { path, _lock: lock });
            }
        }

        Err(format!("{WRITERS_MAX} other commands are writing {name}"))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
        let _ = fs::remove_file(with_suffix(&self.path, "lock"));
    }
}

/// Returns false for a pipe, device or directory, and for a name of an open descriptor, such as
/// `/dev/stdout`. A rename would replace the name itself.
fn is_replaceable(target: &Path) -> bool {
    let follow = |path: &PathBuf| Some(path.parent()?.join(fs::read_link(path).ok()?));
    let mut links = std::iter::successors(Some(target.to_path_buf()), follow).take(LINKS_MAX);

    let is_special = fs::metadata(target).is_ok_and(|metadata| !metadata.is_file());
    !is_special
        && !links.any(|path| path.starts_with("/proc/self/fd") || path.starts_with("/dev/fd"))
}

/// Creates and locks a file. Returns `None` if another command or user has it.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let flags = rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK;
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600);
    let file = match options.custom_flags(flags.bits().cast_signed()).open(path) {
        Err(_) if fs::symlink_metadata(path).is_ok() => return Ok(None),
        opened => opened?,
    };

    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Ok(None),
        // Some network file systems have no locks. That must not prevent a backup.
        Err(TryLockError::Error(_)) => Ok(Some(file)),
        Ok(()) => {
            // The previous holder may have removed the file after it was opened here.
            let locked = file.metadata()?.ino();
            let is_current = fs::metadata(path).is_ok_and(|metadata| metadata.ino() == locked);
            Ok(is_current.then_some(file))
        }
    }
}
