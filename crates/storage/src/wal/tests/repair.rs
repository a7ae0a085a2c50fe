//! Tests of the mirrored formats: what survives damage, which entries are reported, and how they are repaired.

use super::model::Model;
use super::work::{Mix, random_batch};
use super::*;
use crate::io::{Disk as _, OpenMode, SECTOR_BYTES};
use crate::types::StorageError;
use crate::wal::batch::{HEAD_BYTES, HEAD_MAGIC, MIRROR_MAGIC, batch_seed, marker};
use crate::wal::segment::{HEADER_FIXED_BYTES, Header, Segment};
use crate::wal::{DamagedEntry, FORMAT, GroupLog, Scan, WalScrub};
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::path::PathBuf;

const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, spare_segments: 2 };

fn mirrored(disk: &MemDisk) -> Wal {
    let mut wal = create(disk, OPTIONS);
    wal.raise_format(FORMAT).unwrap();
    while wal.prepare_spare().unwrap() {}
    assert!(wal.segments.iter().all(|segment| segment.is_mirrored()));
    wal
}

fn scan(disk: &MemDisk) -> (Scan, BTreeMap<GroupId, GroupLog>) {
    Wal::scan_with_damage(Arc::new(disk.clone()), dir(), OPTIONS).unwrap()
}

/// Returns a WAL of several segments, and a model of its contents.
fn filled(disk: &MemDisk) -> (Wal, Model) {
    let (mut wal, mut model) = (mirrored(disk), Model::default());
    for index in 1..=20 {
        let data = vec![index as u8; 30 + index as usize * 11];
        let records = vec![append(1, vec![entry(1, index, data)]), vote(2, index)];
        model.apply(&Batch { records: records.clone() });
        put(&mut wal, records);
    }
    assert!(wal.segments.len() >= 3, "{:?}", wal.segments());
    (wal, model)
}

fn paths(wal: &Wal) -> Vec<PathBuf> {
    wal.segments.iter().map(|segment| segment.path.clone()).collect()
}

fn without_data(logs: BTreeMap<GroupId, GroupLog>) -> Vec<(GroupId, GroupLog)> {
    logs.into_iter().map(|(id, log)| (id, GroupLog { tail: Vec::new(), ..log })).collect()
}

fn repair_from(model: &Model, wal: &mut Wal, damaged: &[DamagedEntry]) {
    for it in damaged {
        let log = &model.groups[&it.group];
        let copy = log.entries.iter().find(|entry| entry.index == it.index).unwrap();
        assert_eq!(wal.repair(it.group, vec![copy.clone()]).unwrap(), [(it.index, it.term)]);
    }
}

/// Damages the sector at offset `at`. `how` selects one of four kinds of damage.
fn damage(disk: &MemDisk, path: &Path, at: u64, how: u64) {
    match how {
        0 => disk.flip_bit(path, (at + at / 7 % SECTOR_BYTES as u64) * 8),
        1 => disk.overwrite(path, at, &[0; SECTOR_BYTES]),
        2 => disk.make_unreadable(path, at, 1),
        _ => {
            let other = (at as usize + 3 * SECTOR_BYTES) % OPTIONS.segment_bytes as usize;
            disk.overwrite(path, at, &disk.contents(path).unwrap()[other..other + SECTOR_BYTES]);
        }
    }
}

fn every_damage(wal: &Wal) -> Vec<(PathBuf, u64, u64)> {
    let sectors = || (0..OPTIONS.segment_bytes).step_by(SECTOR_BYTES);
    let of_file = |path: PathBuf| {
        sectors()
            .flat_map(|at| (0..4).map(move |how| (at, how)))
            .map(move |(at, how)| (path.clone(), at, how))
    };
    paths(wal).into_iter().flat_map(of_file).collect()
}

#[test]
fn votes_and_the_identity_of_entries_survive_any_damaged_sector() {
    let disk = MemDisk::new(1);
    let (wal, model) = filled(&disk);
    let mut repaired = 0;
    for (path, at, how) in every_damage(&wal) {
        let copy = disk.fork();
        damage(&copy, &path, at, how);
        let (scanned, logs) = scan(&copy);
        assert_eq!(without_data(logs), without_data(model.logs()), "{path:?} at {at}, kind {how}");
        let damaged = scanned.damaged_entries();
        assert!(damaged.iter().all(|it| it.was_synced || it.index == LogIndex(20)), "{damaged:?}");
        let mut wal = scanned.open().unwrap();
        repair_from(&model, &mut wal, &damaged);
        repaired += damaged.len();
        while wal.prepare_spare().unwrap() {}
        model.check_reads(&wal);
        let (again, logs) = scan(&copy);
        assert_eq!(logs, model.logs());
        assert_eq!(again.segments_with_damaged_metadata(), [] as [PathBuf; 0]);
    }
    assert!(repaired > 50, "{repaired}");
}

#[test]
fn the_scrubber_finds_every_damaged_sector_that_matters() {
    let disk = MemDisk::new(1);
    let (mut wal, model) = filled(&disk);
    // A pass skips unused space, so it cannot find a bad sector that later maintenance writes to.
    while wal.prepare_spare().unwrap() {}
    for (path, at, how) in every_damage(&wal) {
        let copy = disk.fork();
        let mut wal = scan(&copy).0.open().unwrap();
        damage(&copy, &path, at, how);
        let mut scrub = WalScrub::default();
        while !wal.scrub_step(&mut scrub, 700).unwrap().is_done {}
        let damaged = wal.take_new_damage();
        repair_from(&model, &mut wal, &damaged);
        while wal.prepare_spare().unwrap() {}
        let (again, logs) = scan(&copy);
        assert_eq!(logs, model.logs(), "{path:?} at {at}, kind {how}");
        let left = again.segments_with_damaged_metadata();
        assert!(left.is_empty(), "{path:?} at {at}, kind {how}: {left:?}");
    }
}

#[test]
fn a_flipped_bit_in_the_last_batch_is_not_taken_for_a_torn_write() {
    for bytes in [20, 1500] {
        let disk = MemDisk::new(1);
        let mut wal = mirrored(&disk);
        put(&mut wal, vec![append(1, vec![entry(1, 1, vec![7; bytes])])]);
        let at = wal.groups[&group(1)].slot(LogIndex(1)).unwrap().offset() + bytes as u64 / 2;
        disk.flip_bit(&wal.current().path, at * 8);
        let damaged = scan(&disk).0.damaged_entries();
        assert!(matches!(&damaged[..], [it] if it.was_synced), "{damaged:?}");
    }
}

#[test]
fn doubt_about_the_last_batch_outlives_later_batches() {
    let disk = MemDisk::new(1);
    let mut wal = mirrored(&disk);
    put(&mut wal, vec![append(1, vec![entry(1, 1, vec![7; 1500])])]);
    disk.overwrite(&wal.current().path, 1024, &[0; SECTOR_BYTES]);
    for term in 1..=3 {
        let (scanned, _) = scan(&disk);
        let damaged = scanned.damaged_entries();
        assert!(matches!(&damaged[..], [it] if !it.was_synced), "{damaged:?}");
        wal = scanned.open().unwrap();
        put(&mut wal, vec![vote(1, term)]);
    }
    assert_eq!(wal.repair(group(1), vec![entry(1, 1, vec![8; 1500])]).unwrap(), [], "other data");
    assert_eq!(wal.repair(group(1), vec![entry(2, 1, vec![7; 1500])]).unwrap(), [], "other term");
    assert!(wal.truncate(group(1), LogIndex(1)).unwrap());
    let (scanned, logs) = scan(&disk);
    assert_eq!((scanned.damaged_entries(), logs[&group(1)].last), (Vec::new(), LogIndex(0)));
}

#[test]
fn proof_that_the_last_batch_was_synced_outlives_a_restart() {
    let disk = MemDisk::new(1);
    let mut wal = mirrored(&disk);
    put(&mut wal, vec![append(1, vec![entry(1, 1, vec![7; 1500])])]);
    let (path, end, back) = (wal.current().path.clone(), wal.current().end, wal.current().back);
    put(&mut wal, vec![vote(1, 2)]);
    // Only the head of the second batch survives.
    disk.overwrite(&path, end + 24, &vec![0; (back - end - 24) as usize]);
    disk.overwrite(&path, 1024, &[0; SECTOR_BYTES]);
    for _ in 0..2 {
        let (scanned, _) = scan(&disk);
        assert!(matches!(&scanned.damaged_entries()[..], [it] if it.was_synced));
        scanned.open().unwrap();
    }
}

/// Cuts the power in every disk operation in turn. A torn write must never count as damage, and
/// only entries of the batch that was being written may be in doubt.
#[test]
fn a_power_failure_leaves_at_most_unconfirmed_entries() {
    let mix = Mix { groups: 3, data_bytes_max: 400, trims: 15 };
    let mut unconfirmed = 0;
    for (seed, crash_after) in (0..4).flat_map(|seed| (1..120).map(move |after| (seed, after))) {
        let disk = MemDisk::new(seed << 32 | crash_after);
        let (mut wal, mut prng) = (mirrored(&disk), Prng::new(seed));
        let (mut synced, mut written) = (Model::default(), Model::default());
        disk.set_crash_after(crash_after);
        while wal.prepare_spare().is_ok() {
            let batch = random_batch(&mut prng, mix, &synced);
            written.apply(&batch);
            if wal.write(&batch).and_then(|()| wal.sync()).is_err() {
                break;
            }
            synced = written.clone();
        }
        disk.crash();
        let (scanned, logs) = scan(&disk);
        let (damaged, logs) = (scanned.damaged_entries(), without_data(logs));
        assert!(damaged.iter().all(|it| !it.was_synced), "seed {seed}, {crash_after}: {damaged:?}");
        let is_written = !damaged.is_empty() || logs != without_data(synced.logs());
        let model = if is_written { written } else { synced };
        assert_eq!(logs, without_data(model.logs()), "seed {seed}, operation {crash_after}");
        let mut wal = scanned.open().unwrap();
        repair_from(&model, &mut wal, &damaged);
        assert_eq!(wal.damaged_entries(), []);
        unconfirmed += damaged.len();
    }
    assert!(unconfirmed > 5, "{unconfirmed}");
}

#[test]
fn an_unreadable_sector_that_held_only_zeros_does_not_stop_recovery() {
    let disk = MemDisk::new(1);
    let mut wal = mirrored(&disk);
    put(&mut wal, vec![append(1, vec![entry(1, 1, vec![0; 3 * SECTOR_BYTES])])]);
    put(&mut wal, vec![vote(2, 1)]);
    let (path, data) = wal.location_of(GroupId(1), LogIndex(1)).unwrap();
    disk.make_unreadable(path, data.start + SECTOR_BYTES as u64, 1);
    let (_, logs) = scan(&disk.fork());
    assert_eq!(logs[&GroupId(1)].last, LogIndex(1));
}

/// The trailers in this test have valid checksums, so only their fields can disqualify them.
#[test]
fn a_batch_is_restored_only_from_a_mirror_with_a_consistent_trailer() {
    let disk = MemDisk::new(1);
    let mut wal = mirrored(&disk);
    put(&mut wal, vec![vote(1, 1)]);
    let (number, end, back) = (wal.next_batch, wal.current().end, wal.current().back);
    put(&mut wal, vec![vote(1, 2)]);
    let (segment, trailer_at) = (wal.current(), back - HEAD_BYTES as u64);
    disk.overwrite(&segment.path, end, &[0; HEAD_BYTES]);
    let recovered_term = |magic, number, length| {
        let (copy, seed) = (disk.fork(), batch_seed(segment.seed, trailer_at as usize));
        copy.overwrite(&segment.path, trailer_at, &marker(magic, seed, number, length));
        scan(&copy).1[&group(1)].hard.term
    };
    let length = back - segment.back;
    assert_eq!(recovered_term(MIRROR_MAGIC, number, length), Term(2));
    assert_eq!(recovered_term(MIRROR_MAGIC, number - 1, length), Term(1), "another batch's");
    assert_eq!(recovered_term(HEAD_MAGIC, number, length), Term(1), "not a trailer");
    for length in [0, HEAD_BYTES as u64, back - end + 8, back + 8] {
        assert_eq!(recovered_term(MIRROR_MAGIC, number, length), Term(1), "{length} bytes");
    }
}

#[test]
fn a_read_that_meets_damage_stays_within_its_byte_limit() {
    let disk = MemDisk::new(1);
    let mut wal = mirrored(&disk);
    let entries: Vec<Entry> = (1..=6).map(|index| entry(1, index, vec![7; 100])).collect();
    put(&mut wal, vec![append(1, entries.clone())]);
    for index in [2, 4, 5] {
        let (path, data) = wal.location_of(group(1), LogIndex(index)).unwrap();
        disk.flip_bit(path, data.start * 8);
    }
    let cost = entries[0].cost();
    // Returns the entries read, and the indexes of all damaged entries found so far.
    let mut read = |from, bytes_max| {
        let read = wal.read_intact(group(1), LogIndex(from), LogIndex(6), bytes_max).unwrap();
        (read, wal.take_new_damage().iter().map(|it| it.index.0).collect::<Vec<_>>())
    };
    assert_eq!(read(2, 0), (Vec::new(), vec![2]), "the first entry is always examined");
    assert_eq!(read(1, 4 * cost - 1), (entries[..1].to_vec(), vec![2]));
    assert_eq!(read(1, 4 * cost), (entries[..1].to_vec(), vec![2, 4]));
    assert_eq!(read(3, usize::MAX), (entries[2..3].to_vec(), vec![2, 4, 5]));
}

#[test]
fn a_segment_in_which_a_read_finds_damage_is_deleted_after_the_repair() {
    let disk = MemDisk::new(1);
    let (mut wal, model) = filled(&disk);
    let (path, data) = wal.location_of(group(1), LogIndex(2)).unwrap();
    disk.flip_bit(&path, data.start * 8);
    assert_eq!(wal.read_intact(group(1), LogIndex(2), LogIndex(2), 0).unwrap(), []);
    let damaged = wal.take_new_damage();
    repair_from(&model, &mut wal, &damaged);
    while wal.prepare_spare().unwrap() {}
    assert!(!disk.files().contains(&path));
    model.check_reads(&wal);
}

#[test]
fn a_damaged_segment_is_not_reused_after_a_restart_just_before_its_deletion() {
    let disk = MemDisk::new(1);
    let (mut wal, model) = filled(&disk);
    let (path, data) = wal.location_of(group(1), LogIndex(5)).unwrap();
    disk.make_unreadable(&path, data.start, 1);
    assert_eq!(wal.read_intact(group(1), LogIndex(5), LogIndex(5), 0).unwrap(), []);
    while wal.has_damaged_segment() {
        let damaged = wal.damaged_entries();
        repair_from(&model, &mut wal, &damaged);
        wal.prepare_spare().unwrap();
    }
    assert!(disk.files().contains(&path));
    drop(wal);

    let options = WalOptions { spare_segments: 8, ..OPTIONS };
    let (mut wal, _) = Wal::open(Arc::new(disk.clone()), dir(), options).unwrap();
    while wal.prepare_spare().unwrap() {}
    for path in disk.files() {
        let file = disk.open(&path, OpenMode::Read).unwrap();
        assert!(file.read_at(&mut [0], data.start).is_ok(), "{path:?} has the bad sector");
    }
}

#[test]
fn a_segment_that_is_too_short_for_both_copies_of_its_header_is_corrupt() {
    let disk = MemDisk::new(1);
    let path = mirrored(&disk).current().path.clone();
    let header = Header::decode(&disk.contents(&path).unwrap()[..HEADER_FIXED_BYTES]);
    let shortest = 2 * header.bytes() + 16;
    for length in [shortest, shortest - 1, header.bytes()] {
        disk.resize(&path, length);
        disk.overwrite(&path, 0, &Header { length, ..header.clone() }.encode());
        match Segment::open(&disk, dir(), header.sequence) {
            Ok(_) => assert_eq!(length, shortest),
            Err(error) => {
                assert!(length < shortest && matches!(error, StorageError::Corrupt { .. }));
            }
        }
    }
}

#[test]
fn nothing_more_is_written_to_a_segment_that_is_known_to_be_damaged() {
    for is_repair in [true, false] {
        let disk = MemDisk::new(1);
        let (mut wal, first) = (mirrored(&disk), entry(1, 1, vec![7; 20]));
        put(&mut wal, vec![append(1, vec![first.clone()])]);
        let (path, data) = wal.location_of(group(1), LogIndex(1)).unwrap();
        disk.flip_bit(&path, data.start * 8);
        assert_eq!(wal.read_intact(group(1), LogIndex(1), LogIndex(1), 0).unwrap(), []);
        let next = Batch { records: vec![append(1, vec![entry(1, 2, "next")])] };
        match is_repair {
            true => assert_eq!(wal.repair(group(1), vec![first]).unwrap().len(), 1),
            false => assert!(try_write(&mut wal, &next)),
        }
        let written = LogIndex(if is_repair { 1 } else { 2 });
        assert_ne!(wal.location_of(group(1), written).unwrap().0, path);
    }
}
