//! Tests of takeovers that are repeated, are interrupted, or fail.

use super::*;
use crate::startup::{Action, plan};
use quorate_storage::io::mem_disk::{Fault, FaultKind, FaultOp};

fn etcd_disk(fixtures: &Fixtures, wal_dir: Option<&str>, seed: u64) -> MemDisk {
    let disk = MemDisk::new(seed);
    write(&disk, DB, &fixtures.etcd.db);
    write_all(&disk, wal_dir.unwrap_or(DEFAULT_WAL), &fixtures.etcd.wal);
    disk
}

#[tokio::test]
async fn a_takeover_survives_a_power_failure_at_every_operation() {
    let fixtures = Fixtures::new();
    for wal_dir in [None, Some(FLAG_WAL), Some(DEFAULT_WAL)] {
        let mut next_actions = Vec::new();
        for nth in 1.. {
            let (disk, options) = (etcd_disk(&fixtures, wal_dir, nth), options(wal_dir));
            disk.set_crash_after(nth);
            let is_done = crate::startup::takeover::run(&io(&disk), &options, false).await.is_ok();
            disk.clear_crash_after();
            disk.crash();
            next_actions.push(plan(&dyn_disk(&disk), &options.location()).unwrap().action);
            assert_eq!(outcome(&disk, options).await, Outcome::Data, "after operation {nth}");
            assert!(disk.contents("/data/member-etcd/snap/db") == Some(fixtures.etcd.db.clone()));
            if is_done {
                break;
            }
        }
        next_actions.dedup();
        assert_eq!(next_actions[..3], [Action::TakeOver, Action::ResumeTakeover, Action::Serve]);
    }
}

#[tokio::test]
async fn a_takeover_can_be_repeated_and_keeps_all_earlier_files() {
    let (fixtures, disk) = (Fixtures::new(), MemDisk::new(1));
    fixtures.etcd.put(&disk, "/interrupted");
    disk.create_dir_all(Path::new("/data")).unwrap();
    let converting = Path::new("/data").join(crate::startup::CONVERTING);
    disk.rename(Path::new("/interrupted/member"), &converting).unwrap();
    for round in 0..2 {
        fixtures.etcd.put(&disk, "/data");
        assert_eq!(outcome(&disk, options(None)).await, Outcome::Data);
        disk.rename(Path::new("/data/member"), Path::new(&format!("/old-{round}"))).unwrap();
    }
    let kept = ["member-etcd", "member-etcd.2", "member-etcd.3"];
    assert_eq!(disk.list(Path::new("/data")).unwrap(), kept);
    assert_eq!(outcome(&disk, options(None)).await, Outcome::Empty, "kept files are not used");
}

#[tokio::test]
async fn a_takeover_that_fails_puts_etcds_files_back() {
    let fixtures = Fixtures::new();
    for wal_dir in [None, Some(FLAG_WAL)] {
        let disk = etcd_disk(&fixtures, wal_dir, 1);
        disk.inject(Fault::next(FaultOp::Write, FaultKind::Io).on("wal/"));
        assert_eq!(outcome(&disk, options(wal_dir)).await, Outcome::Failed);
        assert_eq!(outcome(&disk, options(wal_dir)).await, Outcome::Data);
    }
}

#[tokio::test]
async fn files_that_etcd_has_locked_are_left_alone() {
    let fixtures = Fixtures::new();
    for file in [DB.to_string(), format!("{FLAG_WAL}/{}", fixtures.etcd.wal[0].0)] {
        let disk = etcd_disk(&fixtures, Some(FLAG_WAL), 1);
        let _lock = disk.lock(Path::new(&file)).unwrap();
        let refused = Outcome::Refused(RefusalKind::InUse);
        assert_eq!(outcome(&disk, options(Some(FLAG_WAL))).await, refused);
    }
}
