//! Checks on ext4 and XFS what `MemDisk` only models: the page cache, bad sectors, deleted files,
//! shared blocks and read-only mounts.

mod device;
mod host;

use host::{Host, KEYS, STORE, WAL};
use rustix::process::Signal;
use std::path::Path;

/// A test, which begins with a running member that has `KEYS` keys.
type Test = fn(&mut Host);

const TESTS: [(&str, Test); 6] = [
    ("scrub", a_scrub_repairs_damage_that_the_page_cache_hides),
    ("bad-sectors", bad_sectors_in_the_wal_stop_neither_salvage_nor_a_start),
    ("deleted-files", deleted_files_are_restored),
    ("moved-directory", a_member_whose_directory_is_moved_stops),
    ("copy", a_full_disk_after_a_copy_does_not_stop_the_member),
    ("read-only", tools_work_on_a_read_only_mount_and_read_the_device),
];

/// Runs the tests whose names contain `filter`, and returns whether all of them pass.
pub fn run(dir: &Path, filter: &str) -> bool {
    crate::cluster::shell("ip link set lo up");
    let mut is_ok = true;
    for file_system in ["ext4", "xfs"] {
        for (name, test) in TESTS {
            let name = format!("disks-{file_system}-{name}");
            if !name.contains(filter) {
                continue;
            }
            let result = std::panic::catch_unwind(|| {
                let mut host = Host::new(dir.join(&name).display().to_string(), file_system);
                host.start();
                host.load();
                test(&mut host);
            });
            println!("{}: {name}", if result.is_ok() { "ok" } else { "FAILED" });
            is_ok &= result.is_ok();
        }
    }
    is_ok
}

fn a_scrub_repairs_damage_that_the_page_cache_hides(host: &mut Host) {
    // Reading the files again caches them in large folios.
    host.evict();
    (20..30).for_each(|key| host.corrupt(STORE, key));
    host.make_unreadable(STORE, 32, 50_000);
    host.corrupt(WAL, 35);
    let segment = host.run(&format!("grep -l value-35- {WAL}"));
    host.run("$Q ctl scrub");
    host.wait_for(&format!("test ! -e {segment}"));
    host.stop(Signal::TERM);
    host.evict();
    host.run("$Q utl verify disk/data");
}

fn bad_sectors_in_the_wal_stop_neither_salvage_nor_a_start(host: &mut Host) {
    host.stop(Signal::TERM);
    // One is in an entry that the store already has, and one in the unused part.
    host.make_unreadable(WAL, 30, 50_000);
    host.make_unreadable(WAL, KEYS - 1, 110_000);
    host.evict();
    host.run("$Q utl salvage salvaged.db --data-dir disk/data");
    host.start();
    host.assert_has_every_key();
}

fn deleted_files_are_restored(host: &mut Host) {
    // The stop comes before the next periodic check.
    host.run(&format!("rm {STORE} disk/data/member/wal/*"));
    host.stop(Signal::TERM);
    host.start();
    host.fill_disk();
    host.run(&format!("rm {STORE} {WAL}"));
    host.wait_for("grep -q 'no space to restore' log");
    host.assert_has_every_key();
    host.run("rm disk/filler; $Q ctl scrub");
    host.wait_for("$Q ctl put later data");
    host.stop(Signal::KILL);
    host.start();
    host.assert_has_every_key();
    assert_eq!(host.run("$Q ctl get later"), "later\ndata\n");
}

fn a_member_whose_directory_is_moved_stops(host: &mut Host) {
    // Let the member finish its next WAL segment, which would fail by itself.
    host.wait_for("ls disk/data/member/wal/spare-*");
    host.run("mv disk/data disk/old; mkdir -p disk/data/member/snap disk/data/member/wal");
    host.wait_for("grep -q 'moved or deleted' log && flock -n disk/old/member/lock true");
    assert_eq!(host.run("find disk/data -name db -o -name '*.wal'"), "");
    host.run("$Q utl verify disk/old");
}

fn a_full_disk_after_a_copy_does_not_stop_the_member(host: &mut Host) {
    // Leave free pages in the store file, and some keys to delete.
    host.run("for n in $(seq 20); do $Q ctl put extra < value; $Q ctl put x$n y; done; sleep 2");
    host.run(&format!("$Q ctl compact --physical {}; sleep 3", KEYS + 41));
    host.run("cp -r disk/data disk/copy; sleep 2");
    host.fill_disk();
    for key in 1..=3 {
        host.run(&format!("$Q ctl del x{key}; sleep 1.5"));
    }
    host.assert_has_every_key();
    host.run("rm -r disk/filler disk/copy");
    host.wait_for("$Q ctl put later data");
    host.stop(Signal::TERM);
    host.run("$Q utl verify disk/data");
}

fn tools_work_on_a_read_only_mount_and_read_the_device(host: &mut Host) {
    host.run("$Q ctl snapshot save disk/saved.db");
    host.stop(Signal::TERM);
    let tools = format!(
        "$Q utl verify disk/data; $Q utl discard-damaged-entries --data-dir disk/data
         for f in disk/saved.db {STORE}; do $Q utl hashkv $f; $Q utl snapshot status $f; done
         $Q utl salvage salvaged.db --data-dir disk/data; rm salvaged.db"
    );
    let expected = host.run(&tools);
    host.run("mount -o remount,ro disk");
    assert_eq!(host.run(&tools), expected);
    host.corrupt(STORE, 30);
    host.run("$Q utl verify disk/data 2>&1 | grep 'Error: .* problems'");
}
