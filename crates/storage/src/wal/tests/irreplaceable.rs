//! Tests of entries that are stored twice, because no peer could replace them.

use super::*;
use crate::io::SECTOR_BYTES;
use crate::io::mem_disk::{CrashMode, CrashPlan};
use crate::wal::{FORMAT, GroupLog, Scan};
use std::collections::BTreeMap;

const BLOCK_BYTES: u64 = 4096;
const OPTIONS: WalOptions = WalOptions { segment_bytes: 8 * BLOCK_BYTES, spare_segments: 1 };

fn in_format(disk: &MemDisk, format: u32) -> Wal {
    let mut wal = create(disk, OPTIONS);
    wal.raise_format(format).unwrap();
    wal
}

fn numbered(index: u64, bytes: usize) -> Entry {
    entry(1, index, Vec::from_iter((0..bytes).map(|at| (at as u64 * index % 251 + 1) as u8)))
}

/// Writes the entries to group 1 without a sync.
fn write(wal: &mut Wal, entries: &[Entry]) {
    let batch = Batch { records: vec![append(1, entries.to_vec())] };
    assert!(wal.try_write(&batch, &[group(1)]).unwrap());
}

fn scan(disk: &MemDisk) -> (Scan, BTreeMap<GroupId, GroupLog>) {
    Wal::scan_with_damage(Arc::new(disk.clone()), dir(), OPTIONS).unwrap()
}

#[test]
fn no_entry_is_lost_with_any_one_sector_or_block() {
    let disk = MemDisk::new(1);
    let mut wal = in_format(&disk, FORMAT);
    let sizes = [5_000, 0, 4_000, 30, 6_000, 700, 10, 1_500];
    let entries = Vec::from_iter((1..).zip(sizes).map(|(index, bytes)| numbered(index, bytes)));
    for batch in entries.chunks(2) {
        write(&mut wal, batch);
        wal.sync().unwrap();
    }
    let paths = Vec::from_iter(wal.segments.iter().map(|segment| segment.path.clone()));
    assert!(paths.len() > 1, "the entries must also be read from an older segment");

    for path in paths {
        for at in (0..OPTIONS.segment_bytes).step_by(SECTOR_BYTES) {
            let disk = disk.fork();
            match at % BLOCK_BYTES {
                0 => disk.make_unreadable(&path, at, BLOCK_BYTES),
                _ => disk.overwrite(&path, at, &[0; SECTOR_BYTES]),
            }

            // The second pass reads what the first has recovered.
            for _ in 0..2 {
                let (wal, _) = Wal::open(Arc::new(disk.clone()), dir(), OPTIONS).unwrap();
                let read = wal.read(group(1), LogIndex(1), LogIndex(8), usize::MAX).unwrap();
                assert!(read == entries, "{} is damaged at {at}", path.display());
            }
        }
    }
}

#[test]
fn an_interrupted_write_is_complete_absent_or_unconfirmed() {
    let (mut complete, mut unconfirmed) = (0, 0);
    for seed in 0..200 {
        let disk = MemDisk::new(seed);
        let mut wal = in_format(&disk, FORMAT);
        let entries = [numbered(1, 100), numbered(2, 100 + 7 * seed as usize)];
        write(&mut wal, &entries[..1]);
        write(&mut wal, &entries[1..]);
        disk.crash_with(CrashPlan { mode: CrashMode::Random, torn: seed % 2 == 0 });

        let (scan, logs) = scan(&disk);
        let log = &logs[&group(1)];
        match &scan.damaged_entries()[..] {
            [] => assert!(log.tail == entries || log.tail == entries[..1], "seed {seed}"),
            [damaged] => {
                assert_eq!(
                    (damaged.index, damaged.was_synced),
                    (LogIndex(2), false),
                    "seed {seed}"
                );
                unconfirmed += 1;
            }
            damaged => panic!("seed {seed}: {damaged:?}"),
        }
        complete += usize::from(log.tail == entries);
    }
    assert!(complete > 0 && unconfirmed > 0, "{complete} complete, {unconfirmed} unconfirmed");
}

#[test]
fn only_the_named_groups_are_stored_twice() {
    let disk = MemDisk::new(1);
    let mut wal = in_format(&disk, FORMAT);
    let records = [1, 2].map(|n| append(n, vec![numbered(1, 1_000)])).to_vec();
    let back = wal.current().back;
    assert!(wal.try_write(&Batch { records }, &[group(2)]).unwrap());

    assert!((1_000..1_300).contains(&(back - wal.current().back)));
}

#[test]
fn an_older_format_marks_the_sync_instead() {
    let disk = MemDisk::new(1);
    let mut wal = in_format(&disk, 3);
    let back = wal.current().back;
    write(&mut wal, &[numbered(1, 1_500)]);
    wal.sync().unwrap();
    assert!(back - wal.current().back < 200, "release 0.5 could not read a second copy");

    let (path, data) = wal.location_of(group(1), LogIndex(1)).unwrap();
    disk.crash_with(CrashPlan { mode: CrashMode::All, torn: false });
    disk.overwrite(&path, data.start.next_multiple_of(SECTOR_BYTES as u64), &[0; SECTOR_BYTES]);
    assert!(scan(&disk).0.damaged_entries()[0].was_synced);
}
