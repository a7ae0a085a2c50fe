//! The `verify` command. It runs the server's startup checks on a data directory, and then reads
//! and checks every page of the store and every record of the WAL. It modifies nothing.

use crate::Exit;
use quorate::backup;
use quorate::kv::BootConfig;
use quorate::kv::mvcc::Keyspace;
use quorate::startup::{self, Action, Location};
use quorate_engine::boot;
use quorate_engine::boot::Bootstrap;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Disk, OpenMode};
use quorate_storage::btree::{Store, StoreOptions, VerifyReport};
use quorate_storage::wal::{DamagedEntry, Wal};
use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

const REMEDY: &str = "Start the member: it repairs the damage with data from its peers, or from \
                      the duplicate metadata in its own files. If the repair fails, replace the \
                      member, restore a backup or run `quorate utl salvage`. See \
                      docs/recovery/damage.md\n";

pub fn verify(
    disk: Arc<dyn Disk>,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Exit, Box<dyn Error>> {
    let location = Location {
        data_dir: data_dir.to_path_buf(),
        wal_dir: wal_dir.map(Path::to_path_buf),
        fallback_data_dir: None,
    };
    let path = location.data_dir.join("member/snap/db");

    match startup::plan(&disk, &location)?.action {
        Action::Serve => verify_member(&disk, location),
        Action::TakeOver => verify_etcd(&disk, &path),
        Action::ResumeTakeover => {
            verify_etcd(&disk, &location.data_dir.join(startup::CONVERTING).join("snap/db"))
        }
        _ => Err(format!("there is no store at {}", path.display()).into()),
    }
}

fn verify_etcd(disk: &Arc<dyn Disk>, path: &Path) -> Result<Exit, Box<dyn Error>> {
    let status = backup::open(disk, path)?.status()?;
    Ok(Exit::print(format!(
        "{}: this file is an etcd database at revision {}; Quorate converts it to its own format \
         at startup\nno damage found\n",
        path.display(),
        status.revision
    )))
}

fn verify_member(disk: &Arc<dyn Disk>, location: Location) -> Result<Exit, Box<dyn Error>> {
    // Lock the directory, because concurrent writes by another process would look like corruption.
    let _lock = boot::lock_existing(&**disk, &location.data_dir)?;

    let path = location.data_dir.join("member/snap/db");
    evict(&**disk, &location.data_dir.join("member/snap"));
    let store = Store::open_to_read(disk.clone(), &path, StoreOptions::default())?;
    let mut exit = report_to_exit(&path, &store.verify()?);

    let member = store.identity();
    let core = CoreConfig::new(member.cluster, member.node, member.incarnation, 1);
    let mut config = BootConfig::new(location.data_dir, core, Bootstrap::Never);
    config.wal_dir = location.wal_dir;
    evict(&**disk, &config.wal_path());

    if exit.code != 0 {
        // The store is damaged, so the server's startup checks cannot run. Scan the WAL directly
        // instead.
        let wal = match Wal::scan_with_damage(disk.clone(), &config.wal_path(), config.wal) {
            Ok((scan, _)) => list_damaged_entries(&scan.damaged_entries()),
            Err(error) => format!("{error}\n"),
        };
        exit.err.insert_str(0, &wal);
        return Ok(exit);
    }

    for group in store.group_metas().into_keys() {
        Keyspace::open(group, &store)?.verify()?;
    }

    let wal = boot::check(disk, &config).map_err(|error| startup::explain(&error))?;
    let mut text = format!("{}: {} segments\n", config.wal_path().display(), wal.segments);
    if store.had_one_checkpoint() {
        text += "Warning: the store file has only one valid checkpoint; it normally has two. After \
                 a power failure, this is expected and needs no action. Otherwise check the disk\n";
        exit.out = exit.out.replace("no damage found", "no other damage found");
    }
    if let Some(tail) = wal.torn_tail {
        writeln!(
            text,
            "Warning: found an invalid tail of the WAL, {tail}: the member will discard these \
             bytes when it next starts. After a power failure, this is expected and needs no \
             action. Otherwise check the disk, because acknowledged writes may have been damaged"
        )?;
        exit.out = exit.out.replace("no damage found", "no other damage found");
    }

    // Damage to the last WAL write cannot be told apart from a write that a power failure
    // interrupted (a torn write). Such damage therefore causes only a warning.
    let (damaged, torn): (Vec<_>, Vec<_>) =
        wal.damaged_entries.iter().partition(|entry| entry.was_synced);
    if let Some(first) = torn.first() {
        writeln!(
            text,
            "Warning: the last write to the WAL is incomplete, at offset {} of {}. After a power \
             failure, this is expected and needs no action. Otherwise check the disk",
            first.offset,
            first.path.display()
        )?;
        exit.out = exit.out.replace("no damage found", "no other damage found");
    }

    text += &list_damaged_entries(&wal.damaged_entries);
    for path in &wal.damaged_segments {
        writeln!(text, "{}: one of two copies of a WAL record is damaged", path.display())?;
    }
    let problems = damaged.len() + wal.damaged_segments.len();
    if problems > 0 {
        return Ok(Exit::fail(1, format!("{text}Error: {problems} problems\n{REMEDY}")));
    }
    exit.out.insert_str(0, &text);
    Ok(exit)
}

/// Drops the files in `dir` from the page cache, which would hide damage on the device. Errors are
/// left to the checks that read the files.
fn evict(disk: &dyn Disk, dir: &Path) {
    for name in disk.list(dir).unwrap_or_default() {
        if let Ok(file) = disk.open(&dir.join(name), OpenMode::Read) {
            file.drop_cache(0, file.len().unwrap_or(0));
        }
    }
}

/// Returns one line for each damaged WAL entry that is known to have been synced. A write that a
/// power failure interrupted cannot explain such damage.
fn list_damaged_entries(entries: &[DamagedEntry]) -> String {
    let line = |DamagedEntry { path, offset, index, group, .. }: &DamagedEntry| {
        format!(
            "{} is damaged at offset {offset}: log entry {index} of the keyspace with internal ID \
             {group}\n",
            path.display()
        )
    };
    entries.iter().filter(|entry| entry.was_synced).map(line).collect()
}

fn report_to_exit(path: &Path, report: &VerifyReport) -> Exit {
    let mut text = format!(
        "{}: checkpoint {}, {} trees, {} entries ({} live), {} pages\n",
        path.display(),
        report.checkpoint,
        report.trees,
        report.entries,
        report.live,
        report.pages
    );
    for problem in &report.problems {
        writeln!(text, "offset {}: {}", problem.offset, problem.what)
            .expect("writing to a String cannot fail");
    }

    if report.is_clean() {
        text.push_str("no damage found\n");
        return Exit::print(text);
    }
    writeln!(text, "Error: {} problems", report.problem_count)
        .expect("writing to a String cannot fail");
    Exit::fail(1, text + REMEDY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_of_the_store_are_listed() {
        let mut report = VerifyReport { problem_count: 1, ..VerifyReport::default() };
        report.problems =
            vec![quorate_storage::btree::Problem { offset: 7, what: "torn".to_string() }];
        let exit = report_to_exit(Path::new("db"), &report);
        assert_eq!(exit.code, 1);
        assert!(exit.err.contains("offset 7: torn\nError: 1 problems\n"), "{}", exit.err);
    }
}
