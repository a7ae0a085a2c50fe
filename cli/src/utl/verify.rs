//! `quorateutl verify`: every page of a store and every record of its log, read and checked.

use crate::Exit;
use quorate::bbolt;
use quorate::btree::{Store, StoreOptions, VerifyReport};
use quorate::io::{Disk, OpenMode};
use quorate::mvcc::Keyspace;
use quorate::types::StorageError;
use quorate::types::limits::CACHE_BYTES_DEFAULT;
use quorate::wal::Wal;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

/// Locked as a server would lock it: what another process writes meanwhile would look damaged.
pub fn verify(
    disk: Arc<dyn Disk>,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Exit, StorageError> {
    let path = data_dir.join("member/snap/db");
    if !disk.exists(&path)? {
        return Ok(Exit::fail(1, format!("Error: there is no store at {}\n", path.display())));
    }
    let mut head = [0; 24];
    disk.open(&path, OpenMode::Read)?.read_at(&mut head, 0)?;
    if bbolt::is_bbolt(&head) {
        let path = path.display();
        return Ok(Exit::fail(
            1,
            format!("Error: {path} is etcd's: quorateutl snapshot status {path} reads all of it\n"),
        ));
    }
    let _lock = disk.lock(&data_dir.join("member/lock"))?;
    let store =
        Store::open(disk.clone(), &path, StoreOptions { cache_bytes: CACHE_BYTES_DEFAULT })?;
    let mut exit = told(&path, &store.verify()?);
    let log = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned);
    if exit.code == 0 {
        for group in store.group_metas().into_keys() {
            Keyspace::open(group, &store)?.verify()?;
        }
        let found = match wal_dir.is_some() || Wal::exists(&*disk, &log)? {
            true => format!("{} segments", Wal::verify(&*disk, &log)?),
            false => "no log is here, and none was read; see --wal-dir".to_string(),
        };
        exit.out.insert_str(0, &format!("{}: {found}\n", log.display()));
    }
    Ok(exit)
}

fn told(path: &Path, report: &VerifyReport) -> Exit {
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
        writeln!(text, "offset {}: {}", problem.offset, problem.what).expect("a String takes all");
    }
    if report.is_clean() {
        text.push_str("no damage found\n");
        return Exit::print(text);
    }
    writeln!(text, "Error: {} problems", report.problem_count).expect("a String takes all");
    Exit::fail(1, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::btree::StoreIdentity;
    use quorate::io::MemDisk;
    use quorate::types::{ClusterId, Incarnation, NodeId};

    #[test]
    fn a_store_is_checked() {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new(1));
        let dir = Path::new("/data");
        disk.create_dir_all(&dir.join("member/snap")).expect("an empty disk takes a directory");
        let exit = verify(disk.clone(), dir, None).expect("the disk works");
        assert!(exit.err.contains("there is no store at /data/member/snap/db"), "{}", exit.err);
        let identity =
            StoreIdentity { cluster: ClusterId(1), node: NodeId(2), incarnation: Incarnation(3) };
        let options = StoreOptions { cache_bytes: CACHE_BYTES_DEFAULT };
        let store = Store::create(disk.clone(), &dir.join("member/snap/db"), identity, options);
        drop(store.expect("an empty disk takes a store"));
        let exit = verify(disk, dir, None).expect("the disk works");
        assert_eq!((exit.code, exit.out.lines().last()), (0, Some("no damage found")));
        let mut report = VerifyReport { problem_count: 1, ..VerifyReport::default() };
        report.problems = vec![quorate::btree::Problem { offset: 7, what: "torn".to_string() }];
        let exit = told(Path::new("db"), &report);
        assert_eq!(exit.code, 1);
        assert!(exit.err.contains("offset 7: torn\nError: 1 problems\n"), "{}", exit.err);
    }
}
