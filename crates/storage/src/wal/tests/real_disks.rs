//! Tests with a page cache, large read errors, deleted files, shared blocks and quotas.

use super::*;
use crate::io::{Disk, OverlayDisk};
use crate::wal::{DamagedEntry, FORMAT, WalScrub};
use std::ops::Range;
use std::path::PathBuf;

const OPTIONS: WalOptions = WalOptions { segment_bytes: 256 << 10, spare_segments: 2 };

fn batch(index: u64, bytes: usize) -> Batch {
    Batch { records: vec![append(1, vec![entry(1, index, vec![index as u8; bytes])])] }
}

/// Returns a WAL with a spare segment and `count` entries of `bytes` each.
fn filled(count: u64, bytes: usize) -> (MemDisk, Wal) {
    let disk = MemDisk::new(1);
    disk.set_folio_bytes(256 << 10);
    let mut wal = create(&disk, OPTIONS);
    wal.raise_format(FORMAT).unwrap();
    (1..=count).for_each(|index| put(&mut wal, batch(index, bytes).records));
    while wal.prepare_spare().unwrap() {}
    (disk, wal)
}

fn location(wal: &Wal, index: u64) -> (PathBuf, Range<u64>) {
    wal.location_of(group(1), LogIndex(index)).unwrap()
}

/// Opens the WAL, and returns its last index and its damaged entries.
fn recovered(disk: impl Disk + 'static) -> (u64, Vec<DamagedEntry>) {
    let (scan, logs) = Wal::scan_with_damage(Arc::new(disk), dir(), OPTIONS).unwrap();
    (logs[&group(1)].last.0, scan.open().unwrap().damaged_entries())
}

/// Returns whether a pass of the scrubber comes to an end.
fn scrub(wal: &mut Wal) -> bool {
    let mut scrub = WalScrub::default();
    (0..200).any(|_| wal.scrub_step(&mut scrub, 32 << 10).unwrap().is_done)
}

#[test]
fn a_scrub_finds_damage_behind_the_page_cache_and_repairs_it_from_there() {
    let (disk, mut wal) = filled(20, 2000);
    let (path, data) = location(&wal, 5);
    disk.on_device(|| disk.flip_bit(&path, data.start * 8));
    assert_eq!(recovered(disk.fork()).1.len(), 1);
    assert!(scrub(&mut wal));
    while wal.prepare_spare().unwrap() {}
    assert_eq!(recovered(disk.fork()), (20, Vec::new()));
}

#[test]
fn bad_sectors_cost_only_the_entries_in_them() {
    // The large error is rounded up to a whole block, and each entry has its own.
    for (skip, length, lost) in [(1000, 1, 1..=1), (0, 64 << 10, 17..=17), (210_000, 8192, 0..=0)] {
        let (disk, wal) = filled(50, 2000);
        let (path, data) = location(&wal, 5);
        disk.make_unreadable(&path, data.start + skip, length);
        let (last, damaged) = recovered(disk.fork());
        assert!(last == 50 && lost.contains(&damaged.len()), "{last}, {}", damaged.len());
        assert_eq!(recovered(OverlayDisk::new(Arc::new(disk.fork()))), (last, damaged));
    }
}

#[test]
fn a_bad_sector_in_the_unused_part_of_a_format_1_segment_is_harmless() {
    let disk = MemDisk::new(1);
    let mut wal = create(&disk, OPTIONS);
    put(&mut wal, batch(1, 2000).records);
    let (path, data) = location(&wal, 1);
    disk.make_unreadable(&path, 100_000, 1);
    assert_eq!(recovered(disk.fork()), (1, Vec::new()));
    disk.make_unreadable(&path, data.start + 1000, 1);
    assert!(Wal::scan_with_damage(Arc::new(disk.fork()), dir(), OPTIONS).is_err());
}

#[test]
fn an_error_that_covers_both_copies_of_the_last_metadata_is_not_a_torn_write() {
    let (disk, wal) = filled(2, 120_000);
    let (path, data) = location(&wal, 2);
    disk.make_unreadable(&path, data.end, wal.current().back + 1 - data.end);
    assert!(Wal::scan_with_damage(Arc::new(disk.fork()), dir(), OPTIONS).is_err());
}

/// A tear can change the checksum exactly as a flipped bit does, so the flip stands for both.
#[test]
fn a_large_entry_counts_as_written_in_full_only_if_its_sync_was_confirmed() {
    for (is_synced, restarts) in [(false, 0), (true, 0), (false, 1), (true, 2)] {
        let (disk, mut wal) = filled(1, 10);
        wal.write(&batch(2, 100_000)).unwrap();
        if is_synced {
            wal.sync().unwrap();
        }
        let (path, data) = location(&wal, 2);
        disk.kill_process();
        (0..restarts).for_each(|_| assert_eq!(recovered(disk.clone()), (2, Vec::new())));
        disk.flip_bit(&path, (data.start.next_multiple_of(512) + 100) * 8);
        assert_eq!(recovered(disk).1[0].was_synced, is_synced || restarts > 0);
    }
}

#[test]
fn deleted_segments_are_restored_and_nothing_is_written_until_they_fit() {
    let (disk, mut wal) = filled(4, 100_000);
    disk.files().iter().for_each(|path| disk.unlink(path).unwrap());
    disk.sync_dir(dir()).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    let restored =
        |wal: &mut Wal| Vec::from_iter(wal.check_files().unwrap().iter().map(|it| it.is_restored));
    assert_eq!(restored(&mut wal), [false; 2]);
    assert!(!scrub(&mut wal) && !try_write(&mut wal, &batch(5, 10)));
    disk.set_capacity(None);
    assert_eq!(restored(&mut wal), [true; 2]);
    assert!(scrub(&mut wal) && try_write(&mut wal, &batch(5, 10)));
    wal.sync().unwrap();
    assert_eq!(recovered(disk.fork()), (5, Vec::new()));
    disk.rename(dir(), Path::new("/moved")).unwrap();
    assert!(wal.check_files().is_err() && !wal.is_usable());
}

#[test]
fn shared_blocks_on_a_full_disk_make_a_batch_wait() {
    for is_full_first in [false, true] {
        let (disk, mut wal) = filled(1, 10);
        let apply = |fills| match fills {
            true => disk.set_capacity(Some(disk.used_bytes())),
            false => disk.share_blocks(DIR),
        };
        apply(is_full_first);
        wal.check_files().unwrap();
        apply(!is_full_first);
        let refused = (2..9).find(|index| !try_write(&mut wal, &batch(*index, 100_000))).unwrap();
        assert_eq!(refused, if is_full_first { 2 } else { 4 });
        disk.set_capacity(None);
        assert!(try_write(&mut wal, &batch(refused, 100_000)));
    }
}

#[test]
fn a_batch_waits_if_a_checkpoint_fills_the_disk_between_two_checks() {
    let (disk, mut wal) = filled(1, 10);
    disk.set_capacity(Some(disk.used_bytes() + (1 << 30)));
    wal.check_files().unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    disk.share_blocks(DIR);
    assert!(!try_write(&mut wal, &batch(2, 10)));
    disk.set_capacity(None);
    assert!(try_write(&mut wal, &batch(2, 10)));
}

#[test]
fn a_quota_shows_as_a_full_disk_before_a_batch_needs_the_space() {
    let (disk, mut wal) = filled(2, 100_000);
    disk.set_quota(disk.used_bytes());
    put(&mut wal, batch(3, 100_000).records);
    assert!(wal.prepare_spare().unwrap_err().is_no_space());
    wal.check_files().unwrap();
    assert_eq!(wal.space().free_bytes, 0);
    assert_eq!([4, 5].map(|index| try_write(&mut wal, &batch(index, 100_000))), [true, false]);
    disk.set_capacity(None);
    wal.check_files().unwrap();
    assert!(wal.space().free_bytes > 0 && try_write(&mut wal, &batch(5, 100_000)));
}

#[test]
fn a_bad_sector_between_two_empty_entries_does_not_fail_their_read() {
    let disk = MemDisk::new(1);
    let mut wal = create(&disk, OPTIONS);
    put(&mut wal, batch(1, 0).records);
    let between = wal.current().end;
    put(&mut wal, batch(2, 0).records);
    disk.make_unreadable(&wal.current().path, between, 1);
    assert!(wal.current().file.read_exact_at(&mut [0], between).is_err());
    let entries = wal.read(group(1), LogIndex(1), LogIndex(2), 1 << 20).unwrap();
    assert_eq!(entries, [1, 2].map(|index| entry(1, index, Vec::new())));
}

#[test]
fn a_segment_with_too_many_bad_sectors_to_skip_is_retired() {
    let (disk, mut wal) = filled(1, 2 << 20);
    let (path, data) = location(&wal, 1);
    disk.make_unreadable(&path, data.start, 2 << 20);
    let mut scrub = WalScrub::default();
    let retired = (0..20).find_map(|_| wal.scrub_step(&mut scrub, 4 << 20).unwrap().retired);
    assert_eq!(retired, Some(path));
}
