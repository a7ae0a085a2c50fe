//! Tests of the padding that keeps small batches from sharing a disk block.

use super::*;

const OPTIONS: WalOptions = WalOptions { segment_bytes: 256 << 10, spare_segments: 1 };
const BATCHES: u64 = 30;

/// Writes batches with one entry of `bytes` each, and returns the offsets at which they end.
fn write(disk: &MemDisk, format: u32, bytes: usize) -> Vec<u64> {
    let mut wal = create(disk, OPTIONS);
    wal.raise_format(format).unwrap();
    let end = |index| {
        put(&mut wal, vec![append(1, vec![entry(1, index, vec![index as u8; bytes])])]);
        wal.current().end
    };
    (1..=BATCHES).map(end).collect()
}

/// Returns the number of blocks that the batches after the first have written.
fn blocks(ends: &[u64]) -> u64 {
    ends.windows(2).map(|it| it[1].div_ceil(4096) - it[0] / 4096).sum()
}

#[test]
fn a_batch_that_fits_in_a_block_writes_only_one() {
    for bytes in [100, 1_000, 2_000, 3_500] {
        assert_eq!(blocks(&write(&MemDisk::new(1), 3, bytes)), BATCHES - 1, "{bytes} bytes");
    }
}

#[test]
fn padding_at_most_doubles_a_batch_and_format_2_has_none() {
    for bytes in [100, 2_000, 5_000] {
        let plain = write(&MemDisk::new(1), 2, bytes);
        let size = plain[1] - plain[0];
        assert!(plain.windows(2).all(|it| it[1] - it[0] == size), "{plain:?}");
        let padded = write(&MemDisk::new(1), 3, bytes);
        assert!(padded.windows(2).all(|it| it[1] - it[0] < 2 * size), "{padded:?}");
    }
}

#[test]
fn damaged_padding_loses_nothing() {
    let disk = MemDisk::new(1);
    let ends = write(&disk, 3, 2_000);
    let is_segment = |path: &std::path::PathBuf| path.extension().is_some_and(|it| it == "wal");
    let path = disk.files().into_iter().filter(is_segment).max().unwrap();
    ends.iter().for_each(|end| disk.overwrite(&path, end - 1_024, &[0xff; 1_024]));
    let (scan, logs) = Wal::scan_with_damage(Arc::new(disk), dir(), OPTIONS).unwrap();
    assert_eq!((scan.damaged_entries(), logs[&group(1)].last), (vec![], LogIndex(BATCHES)));
}
