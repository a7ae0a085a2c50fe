//! Tests of which data is reported as a torn tail.

use super::*;
use crate::wal::TornTail;

fn torn_tail(disk: &MemDisk) -> Option<TornTail> {
    Wal::scan(Arc::new(disk.clone()), dir(), tiny()).unwrap().0.torn_tail()
}

/// A damaged last batch must be reported as a torn tail, but stale records from a recycled
/// segment's previous use must not. The test keeps trimming the Raft log, so that most batches go
/// into recycled segments.
#[test]
fn a_damaged_last_batch_is_measured_and_stale_records_are_not() {
    let disk = MemDisk::new(1);
    let mut wal = create(&disk, tiny());
    let mut over_stale_records = 0;
    for index in 1..150 {
        let before = wal.current().end;
        let sequence = wal.current().sequence;
        let data = vec![0xab; 20 + (index as usize * 37) % 90];
        put(&mut wal, vec![append(1, vec![entry(1, index, data)])]);
        assert_eq!(torn_tail(&disk), None, "after batch {index}");

        let (path, end) = (wal.current().path.clone(), wal.current().end);
        if wal.current().sequence == sequence {
            let contents = disk.contents(&path).unwrap();
            over_stale_records += u32::from(contents[end as usize..].iter().any(|byte| *byte != 0));
            // Damage the batch's head, and then its entry.
            for byte in [before + 9, before + 80] {
                let damaged = disk.fork();
                damaged.flip_bit(&path, byte * 8);
                let tail = torn_tail(&damaged).expect("the batch is invalid");
                assert_eq!((&tail.path, tail.offset), (&path, before));
                assert!(tail.bytes >= end - before, "{tail} of a batch of {}", end - before);
                if byte > before + 24 {
                    assert_eq!(tail.bytes, end - before);
                }
                drop(Wal::open(Arc::new(damaged.clone()), dir(), tiny()).unwrap());
                assert_eq!(torn_tail(&damaged), None, "opening has discarded it");
            }
        }
        put(&mut wal, vec![trim(1, index, 1)]);
        while wal.prepare_spare().unwrap() {}
    }
    assert!(over_stale_records > 50, "{over_stale_records}");
}

#[test]
fn zeros_over_several_batches_leave_a_tail() {
    let disk = MemDisk::new(1);
    let mut wal = create(&disk, tiny());
    let mut ends = Vec::new();
    for index in 1..=4 {
        put(&mut wal, vec![append(1, vec![entry(1, index, vec![0xab; 100])])]);
        ends.push(wal.current().end);
    }
    let path = wal.current().path.clone();
    disk.overwrite(&path, ends[0], &vec![0; (ends[2] + 24 - ends[0]) as usize]);
    assert_eq!(
        torn_tail(&disk),
        Some(TornTail { path, offset: ends[0], bytes: ends[3] - ends[0] })
    );
}
