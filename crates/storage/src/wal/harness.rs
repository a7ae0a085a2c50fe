//! The harness for fuzzing and for replaying the fuzz corpus. It turns an input into the files of a
//! WAL directory, opens the WAL, and reads everything back.
//!
//! An input is one byte of flags followed by any number of files:
//!
//! ```text
//! input  | flags 1 | file | file | ...
//! file   | kind 1: segment, spare, preparing | number 1 | length 2 | zeros after it 2 | bytes |
//! ```
//!
//! With the `RECOMPUTE_CHECKSUMS` flag, all checksums in the segments are first recomputed, as far
//! as the structure can be parsed. Otherwise every mutated input would fail a checksum, and the
//! code that runs after that check would never be tested.

use super::batch::{HEAD_BYTES, HEAD_MAGIC, batch_seed, head_checksum};
use super::record::{
    Kind, RECORD_HEAD_BYTES, RUN_FIXED_BYTES, RUN_ROW_BYTES, checksum, run_covered_bytes, u32_at,
    u64_at,
};
use super::segment::{HEADER_FIXED_BYTES, Header, header_checksum, segment_name};
use super::{Batch, GroupLog, Record, Wal, WalOptions};
use crate::io::mem_disk::{CrashMode, CrashPlan};
use crate::io::{Disk, MemDisk, OpenMode};
use crate::types::{Entry, GroupId, HardState, LogIndex, NodeId, StorageError, Term};
use crc32fast::Hasher;
use quorate_raft::types::variants::Numbered;
use std::path::Path;
use std::sync::Arc;

const RECOMPUTE_CHECKSUMS: u8 = 1;
const OPTIONS: WalOptions = WalOptions { segment_bytes: 1024, spare_segments: 1 };

/// Decodes a fuzz input into the files of a WAL directory, each with its name and contents.
fn unpack(data: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let Some((flags, mut rest)) = data.split_first() else { return files };
    while let Some((head, more)) = rest.split_first_chunk::<6>() {
        let number = u64::from(head[1]);
        let name = match head[0] % 3 {
            0 => segment_name(number),
            1 => format!("spare-{number:016x}.tmp"),
            _ => String::from("preparing.tmp"),
        };

        let length = usize::from(u16::from_le_bytes([head[2], head[3]])).min(more.len());
        let zeros = usize::from(u16::from_le_bytes([head[4], head[5]]));
        let (bytes, after) = more.split_at(length);
        let mut bytes = bytes.to_vec();
        bytes.resize(length + zeros, 0);

        if flags & RECOMPUTE_CHECKSUMS != 0 && head[0].is_multiple_of(3) {
            recompute_checksums(&mut bytes);
        }
        files.push((name, bytes));
        rest = after;
    }
    files
}

/// Recomputes a segment's checksums, as far as its structure can be parsed.
pub(super) fn recompute_checksums(bytes: &mut [u8]) {
    if bytes.len() < HEADER_FIXED_BYTES {
        return;
    }
    let groups = usize::try_from(u64_at(bytes, 80)).unwrap_or(usize::MAX);
    if groups > bytes.len() / 8 || Header::bytes_for(groups) > bytes.len() as u64 {
        return;
    }

    let start = Header::bytes_for(groups) as usize;
    let crc = header_checksum(&bytes[..start]);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());

    let segment_seed = Header::decode(&bytes[..start]).seed();
    let mut at = start;
    while bytes.len() - at >= HEAD_BYTES && u32_at(bytes, at) == HEAD_MAGIC {
        let seed = batch_seed(segment_seed, at);
        let crc = head_checksum(seed, &bytes[at..at + HEAD_BYTES]);
        bytes[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());

        let length = usize::try_from(u64_at(bytes, at + 16)).unwrap_or(usize::MAX);
        if length < HEAD_BYTES || length > bytes.len() - at {
            return;
        }
        recompute_record_checksums(&mut bytes[..at + length], at + HEAD_BYTES, seed);
        at += length;
    }
}

/// Recomputes the checksums of the records from `at` to the end of `bytes`.
fn recompute_record_checksums(bytes: &mut [u8], mut at: usize, seed: u32) {
    let mut sum = Hasher::new_with_initial(seed);
    while bytes.len() - at >= RECORD_HEAD_BYTES {
        let payload_at = at + RECORD_HEAD_BYTES;
        let end = payload_at.saturating_add(u32_at(bytes, at) as usize);
        let Some(kind) = Kind::of_number(bytes[at + 8]) else { return };
        if end > bytes.len() {
            return;
        }

        let covered = match kind {
            _ if kind.has_entries() => {
                let Ok(covered) = run_covered_bytes(&bytes[payload_at..end]) else { return };
                recompute_data_checksums(&mut bytes[payload_at..end], covered);
                covered
            }
            Kind::Commit if end - payload_at == 4 => {
                let sum = sum.clone().finalize();
                bytes[payload_at..end].copy_from_slice(&sum.to_le_bytes());
                4
            }
            _ => end - payload_at,
        };

        let parts =
            [&bytes[at..at + 4], &bytes[at + 8..payload_at], &bytes[payload_at..][..covered]];
        let crc = checksum(seed, &parts);
        bytes[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());
        sum.update(&crc.to_le_bytes());
        at = end;
    }
}

/// Recomputes the checksum of each entry in `run`, which is the payload of a WAL record that holds
/// log entries. The entries' data begins at offset `data_at` of `run`.
fn recompute_data_checksums(run: &mut [u8], mut data_at: usize) {
    for row in (RUN_FIXED_BYTES..data_at).step_by(RUN_ROW_BYTES) {
        let end = data_at.saturating_add(u32_at(run, row + 1) as usize);
        let Some(data) = run.get(data_at..end) else { return };
        let crc = crc32fast::hash(data);
        run[row + 5..row + 9].copy_from_slice(&crc.to_le_bytes());
        data_at = end;
    }
}

/// Encodes the files of a WAL directory as an input for `fuzz_recover`. The encoding has 16-bit
/// lengths, so a file is skipped if its data or its trailing zeros take 64 KiB or more.
pub fn fuzz_input(recompute_checksums: bool, files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut out = vec![if recompute_checksums { RECOMPUTE_CHECKSUMS } else { 0 }];
    for (name, bytes) in files {
        let used = bytes.iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
        let kind = match name.as_str() {
            "preparing.tmp" => 2,
            name if name.starts_with("spare-") => 1,
            _ => 0,
        };
        let digits = name.trim_start_matches("spare-").split('.').next().unwrap_or_default();
        let number = u8::from_str_radix(digits, 16).unwrap_or(0);
        let (Ok(length), Ok(zeros)) = (u16::try_from(used), u16::try_from(bytes.len() - used))
        else {
            continue;
        };

        out.extend([kind, number]);
        out.extend(length.to_le_bytes());
        out.extend(zeros.to_le_bytes());
        out.extend(&bytes[..used]);
    }
    out
}

/// Opens the WAL directory that `data` describes, and returns true if it holds a valid WAL.
///
/// # Panics
///
/// Panics if a WAL that opens does not read back consistently, does not accept a batch, or does not
/// reopen with the same contents plus that batch.
pub fn fuzz_recover(data: &[u8]) -> bool {
    let dir = Path::new("/wal");
    let disk = Arc::new(MemDisk::new(1));
    disk.create_dir_all(dir).expect("the in-memory disk has space");
    for (name, bytes) in unpack(data) {
        // If a name occurs twice, the first file wins.
        if let Ok(file) = disk.open(&dir.join(name), OpenMode::CreateNew) {
            file.write_at(&[&bytes], 0).expect("the in-memory disk has space");
            file.sync_data().expect("the in-memory disk has space");
        }
    }

    let (mut wal, mut logs) = match Wal::open(disk.clone(), dir, OPTIONS) {
        Ok(opened) => opened,
        Err(StorageError::Corrupt { .. } | StorageError::Mismatch { .. }) => {
            check_with_damage(disk, dir);
            return false;
        }
        Err(other) => panic!("neither damage nor somebody else's: {other}"),
    };
    for (group, log) in &logs {
        check_group(&wal, *group, log);
    }

    let group = logs.keys().next().copied().unwrap_or(GroupId::ROOT);
    let hard = HardState { term: Term(77), vote: NodeId(7), commit: LogIndex(7) };
    let batch = Batch { records: vec![Record::HardState { group, hard }] };
    logs.entry(group).or_default().hard = hard;
    wal.write(&batch).and_then(|()| wal.sync()).expect("a log that opens takes a batch");
    for _ in 0..8 {
        wal.prepare_spare().expect("a log that opens can be tidied");
    }

    drop(wal);
    disk.crash_with(CrashPlan { mode: CrashMode::None, torn: false });
    let (_, again) = Wal::open(disk, dir, OPTIONS).expect("a log that opened opens again");
    assert!(again == logs, "a log changed by itself: {again:?} is not {logs:?}");
    true
}

/// Opens a WAL whose only fault is damaged entries, and checks that an entry can be read if and
/// only if it is not listed as damaged.
fn check_with_damage(disk: Arc<MemDisk>, dir: &Path) {
    let Ok((scan, logs)) = Wal::scan_with_damage(disk, dir, OPTIONS) else { return };
    let damaged = scan.damaged_entries();
    let mut wal = scan.open().expect("a WAL that scans opens");

    for (&group, log) in &logs {
        for index in (log.start.0.0..log.last.0).map(|before| LogIndex(before + 1)) {
            let read = wal.read_intact(group, index, index, 0).expect("a healthy disk");
            let is_damaged = damaged.iter().any(|it| (it.group, it.index) == (group, index));
            assert!(read.is_empty() == is_damaged, "entry {index} of group {group}");
        }
    }
}

fn check_group(wal: &Wal, group: GroupId, log: &GroupLog) {
    let mut next = log.start.0.next();
    let mut read: Vec<Entry> = Vec::new();
    while next <= log.last {
        let some = wal.read(group, next, log.last, 200).expect("checked when it was opened");
        assert!(some.first().is_some_and(|e| e.index == next), "group {group}: no entry {next}");
        next = LogIndex(next.0 + some.len() as u64);
        read.extend(some);
    }

    // Fuzz inputs are small, so `log.tail`, the cache of recent entries, holds the whole log.
    assert!(read == log.tail, "group {group} reads back differently");
    let runs = read.chunk_by(|a, b| a.term == b.term);
    let terms: Vec<_> = runs.map(|run| (run[0].index, run[0].term)).collect();
    assert!(terms == log.terms, "group {group}: {terms:?} is not {:?}", log.terms);
}
