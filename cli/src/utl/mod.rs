//! `quorateutl`, the tool for snapshots, continuous backups and the data directories of stopped
//! members. The commands, flags and output of `snapshot` and `hashkv` match etcdutl.

pub(super) mod backup;
mod backup_file;
pub(super) mod backup_location;
mod damage;
mod decompress;
mod restore;
mod snapshot;
mod verify;

pub(super) use backup_file::{WalFlags, warnings as warning_lines};
pub(super) use backup_location::temporary;

use super::Exit;
use super::common::format::human_bytes;
use super::common::help_examples;
use super::common::parse_args::parse_command_line;
use super::common::progress::Progress;
use crate::client::output::Format;
use crate::common::terminal::error_line;
use crate::man_pages;
use crate::output_file::Destination;
use clap::{CommandFactory as _, Parser, Subcommand};
use quorate_engine::boot;
use quorate_engine::boot::rewrite::rewrite;
use quorate_engine::io::{Disk, OsDisk};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Parser)]
#[command(name = "quorateutl", about = "Offline tools and backups for Quorate and etcd data")]
#[command(infer_subcommands = true)]
struct Cli {
    /// Output format: simple, fields, json or table
    #[arg(short, long, global = true, default_value = "simple", value_name = "FORMAT")]
    write_out: String,
    /// Accepted for etcdutl 3.7 compatibility; has no effect. Commands never wait for a locked data
    /// directory: they fail immediately
    #[arg(long, global = true, hide = true, value_parser = crate::client::connection::time)]
    timeout: Option<std::time::Duration>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Print the version
    Version,
    /// Print a shell completion script
    Completion(man_pages::Completion),
    /// Write man pages and shell completion scripts for the server and its tools into a directory
    #[command(hide = true)]
    Manual { dir: PathBuf },
    /// Check the store and the WAL of a stopped member for corruption; changes nothing
    Verify {
        /// Data directory of the stopped member
        data_dir: PathBuf,
        /// WAL directory, if the member runs with --wal-dir
        #[arg(long)]
        wal_dir: Option<PathBuf>,
    },
    /// Save a snapshot of everything intact in a damaged data directory, and list what is missing.
    /// The exit code is 1 if any data is missing
    Salvage(damage::Salvage),
    /// Truncate a stopped member's Raft logs (one per keyspace) at their first damaged entry. Use
    /// this only if no other member has an intact copy of the damaged entries. Acknowledged writes
    /// can be lost
    DiscardDamagedEntries(damage::Discard),
    /// Defragment the store of a stopped member (for a running member, use `quorate ctl defrag`)
    // Without this alias, the abbreviation `d` would also match `discard-damaged-entries`.
    // `snapshot` has an alias for the same kind of conflict.
    #[command(alias = "d")]
    Defrag {
        /// Data directory of the stopped member
        #[arg(long)]
        data_dir: PathBuf,
    },
    /// Accepted for etcdutl compatibility; changes nothing, because Quorate's files do not depend
    /// on the etcd version
    Migrate {
        /// Data directory of the stopped member
        #[arg(long)]
        data_dir: PathBuf,
        /// Target etcd version: 3.5, 3.6 or 3.7
        #[arg(long)]
        target_version: String,
        /// Accepted for etcdutl compatibility; has no effect
        #[arg(long)]
        force: bool,
    },
    /// Inspect or restore a snapshot, or save a snapshot from the data directories of stopped members
    #[command(subcommand, alias = "s")]
    Snapshot(Snapshot),
    /// Run, list and verify continuous backups of a Quorate or etcd cluster, for point-in-time
    /// restore
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Print the hash of a snapshot's key history, as the HashKV RPC computes it
    Hashkv {
        /// Snapshot file, or a copy of a member's store file (member/snap/db)
        file: PathBuf,
        /// Hash the history up to this revision; 0 means the latest
        #[arg(long, default_value_t = 0)]
        rev: i64,
        #[command(flatten)]
        wal: WalFlags,
    },
}

/// The `snapshot` subcommands that work on a file and need no cluster. `ctl` offers them as well as
/// `utl`, because etcdctl 3.4 and 3.5 have them.
#[derive(Subcommand)]
pub(crate) enum SnapshotFile {
    /// Print a snapshot's hash, revision, number of keys and size
    Status {
        /// Snapshot file, or a copy of a member's store file (member/snap/db)
        file: PathBuf,
        /// Instead of the summary, list each keyspace in the snapshot with its name, state,
        /// revision, replica count and quota
        #[arg(long)]
        keyspaces: bool,
        #[command(flatten)]
        wal: WalFlags,
    },
    /// Restore a snapshot or a continuous backup into the data directory of one member of a new
    /// cluster
    Restore(Box<restore::Restore>),
}

impl SnapshotFile {
    pub(crate) fn run(&self, format: Format) -> Result<Exit, String> {
        match self {
            SnapshotFile::Status { file, keyspaces: false, wal } => {
                snapshot::status(file, wal, format)
            }
            SnapshotFile::Status { file, wal, .. } => snapshot::keyspaces(file, wal, format),
            SnapshotFile::Restore(restore) => restore.run(),
        }
    }
}

#[derive(Subcommand)]
enum Snapshot {
    #[command(flatten)]
    File(SnapshotFile),
    /// Save a snapshot from the stores and WALs of stopped members (for a running cluster, use
    /// `quorate ctl snapshot save`)
    Save {
        /// The file to write; it must not exist. With -, the snapshot goes to standard output
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: Destination,
        /// Data directory of a stopped member. Repeat the flag to read the directories of several
        /// members. Each keyspace is then taken from the member that has its newest data
        #[arg(long, required = true)]
        data_dir: Vec<PathBuf>,
        /// WAL directory, if the member runs with --wal-dir. Give this flag once for each --data-dir, in the same order
        #[arg(long)]
        wal_dir: Vec<PathBuf>,
    },
}

/// Runs `quorateutl` with `args`, whose first element is the program name. Returns the exit code
/// and any output that remains to be printed.
pub fn run(args: Vec<OsString>) -> Exit {
    let version = super::tool_version(&args, "quorateutl");
    let cli: Cli = match parse_command_line(command(), args) {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    cli.run(version).unwrap_or_else(|error| Exit::fail(1, error_line(&error)))
}

/// Returns the clap definition of `quorateutl`, including its examples.
pub fn command() -> clap::Command {
    help_examples::add_examples(Cli::command(), help_examples::UTL)
}

/// The etcd versions that `migrate` accepts. Quorate uses the same data directory for all of them.
const VERSIONS: [&str; 3] = ["3.5", "3.6", "3.7"];

fn migrate(disk: &Arc<dyn Disk>, data_dir: &Path, target: &str) -> Result<Exit, String> {
    let found = boot::whose(disk, data_dir, None).map_err(|error| error.to_string())?;
    if found.is_none() {
        return Err(format!("there is no member data in {}", data_dir.display()));
    }
    if !VERSIONS.contains(&target) {
        return Err(format!(
            "wrong target version {target}: expected one of {}",
            VERSIONS.join(", ")
        ));
    }
    Ok(Exit::print("storage version up-to-date\n"))
}

/// Fails if `user` is root and the data directory belongs to another user. A server that runs as
/// that other user could not read the files that root writes.
fn check_owner(data_dir: &Path, user: u32) -> Result<(), String> {
    let owner = std::fs::metadata(data_dir.join("member")).map_or(user, |found| found.uid());
    if user == 0 && owner != 0 {
        return Err(format!(
            "directory {} belongs to user ID {owner}, who could not read the files that this \
             command would create as root. Run the command as the directory's owner instead: \
             runuser -u USER_NAME -- COMMAND",
            data_dir.display()
        ));
    }
    Ok(())
}

/// Defragments a stopped member's store. `ctl defrag --data-dir` also calls this, to match etcdctl
/// 3.4 and 3.5.
pub(super) fn defrag(data_dir: &Path) -> Result<Exit, String> {
    check_owner(data_dir, rustix::process::geteuid().as_raw())?;

    let _progress = Progress::of_reading("defrag", &data_dir.join("member/snap/db"), 1);
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let done = rewrite(&disk, data_dir).map_err(|error| error.to_string())?;

    let [before, after] = [done.0, done.1].map(human_bytes);
    let directory = data_dir.display();
    Ok(Exit::print(format!(
        "finished defragmenting directory {directory}: the store was {before}, and is now \
         {after}\n"
    )))
}

/// Makes `path` absolute, so that it has a parent directory to sync after the file is created.
fn absolute(path: &Path) -> Result<PathBuf, String> {
    std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))
}

impl Cli {
    fn run(&self, version: String) -> Result<Exit, String> {
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let format = Format::named(&self.write_out)?;

        match &self.command {
            Command::Version => Ok(Exit::print(format!("{version}\n"))),
            Command::Completion(completion) => {
                let tools = super::tool_commands();
                Ok(Exit::print(man_pages::completion_as_called(command(), tools, completion.shell)))
            }
            Command::Manual { dir } => match man_pages::write(dir, super::tool_commands()) {
                Ok(()) => Ok(Exit::print("")),
                Err(error) => Err(format!("{}: {error}", dir.display())),
            },
            Command::Migrate { data_dir, target_version, .. } => {
                migrate(&disk, data_dir, target_version)
            }
            Command::Verify { data_dir, wal_dir } => {
                format.check_text()?;
                let _progress = Progress::of_reading("verify", &data_dir.join("member/snap/db"), 1);
                verify::verify(disk, data_dir, wal_dir.as_deref())
                    .map_err(|error| error.to_string())
            }
            Command::Salvage(salvage) => {
                format.check_text()?;
                salvage.run(&disk).map_err(|error| error.to_string())
            }
            Command::DiscardDamagedEntries(discard) => {
                format.check_text()?;
                discard.run(&disk).map_err(|error| error.to_string())
            }
            Command::Defrag { data_dir } => defrag(data_dir),
            Command::Hashkv { file, rev, wal } => {
                snapshot::hash(&disk, &absolute(file)?, wal, *rev, format)
            }
            Command::Snapshot(Snapshot::File(command)) => command.run(format),
            Command::Snapshot(Snapshot::Save { file, data_dir, wal_dir }) => {
                snapshot::save(&disk, file, data_dir, wal_dir)
            }
            Command::Backup(backup) => backup.run(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_does_not_write_into_a_directory_of_the_service() {
        let dir = std::env::temp_dir().join(format!("quorate-owner-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("member")).expect("it can be made");
        // Give the directory a non-root owner. `chown` fails if the test is not running as root,
        // but then the owner is already not root.
        let _ = std::os::unix::fs::chown(dir.join("member"), Some(4711), None);
        assert!(check_owner(&dir, 0).is_err_and(|why| why.contains("runuser")));
        assert_eq!(check_owner(&dir, 4711), Ok(()));
        std::fs::remove_dir_all(dir).expect("remove the test directory");
    }

    #[test]
    fn commands() {
        let run = |args: &[&str]| run(args.iter().map(OsString::from).collect()).code;
        assert_eq!(run(&["quorateutl", "version"]), 0);
        assert_eq!(run(&["quorateutl", "nonsense"]), 1);
        assert_eq!(run(&["quorateutl", "verify", "/nowhere/at/all"]), 1);
        assert_eq!(run(&["quorateutl", "snapshot", "status", "/nowhere/at/all"]), 1);
        assert_eq!(run(&["quorateutl", "snapshot", "status"]), 1);
    }
}
