//! Checks the marker of a clean stop against what a power failure would leave on the disk. The next
//! start trusts it, and serves reads from the replicas that it lists without asking a quorum.

use crate::checkers::invariants::control::control;
use quorate_dst::coverage::unrecorded;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::live_member::STORE;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use std::path::Path;
use std::sync::Arc;

const MARKER: &str = "/data/member/clean-shutdown";

/// Checks the disk of a member that has just stopped gracefully. If it has written the marker, that
/// and the store which it describes must be durable.
pub fn check_stopped(host: usize, disk: &MemDisk) -> Checked {
    if disk.contents(MARKER).is_none() {
        return Ok(());
    }

    let durable = disk.fork();
    let checkpoint = |disk: MemDisk| {
        let store = Store::open(Arc::new(disk), Path::new(STORE), StoreOptions::default());
        store.map(|store| store.checkpoint()).ok()
    };
    let written = disk.fork_crashed(CrashPlan { mode: CrashMode::All, torn: false });
    ensure!(
        durable.contents(MARKER) == disk.contents(MARKER)
            && unrecorded(|| checkpoint(durable) == checkpoint(written)),
        "clean-stop",
        "machine {host} has stopped cleanly, but a power failure would undo its marker or its last \
         checkpoint"
    );
    Ok(())
}

/// Checks the disk of a member that has started. A marker that came back after a power failure would
/// vouch for a state that has changed since.
pub fn check_started(host: usize, disk: &MemDisk) -> Checked {
    ensure!(
        disk.fork().contents(MARKER).is_none(),
        "clean-stop",
        "machine {host} runs, but would have the marker of a clean stop after a power failure"
    );
    Ok(())
}

pub fn self_check() {
    let marker = Path::new(MARKER);
    let directory = marker.parent().expect("the path is absolute");
    let marked = |is_synced: bool| {
        let disk = MemDisk::new(1);
        disk.create_dir_all(directory).expect("this disk has no faults");
        disk.open(marker, OpenMode::CreateNew).expect("this disk has no faults");
        if is_synced {
            disk.sync_dir(directory).expect("this disk has no faults");
        }
        disk
    };

    control("clean-stop", |corrupt| check_stopped(0, &marked(!corrupt)));
    control("clean-stop", |corrupt| check_started(0, &marked(corrupt)));
}
