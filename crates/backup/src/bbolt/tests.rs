//! Round-trip tests, and tests that corrupt files cause errors instead of panics or hangs.

use super::page::{BRANCH, PAGE_BYTES, PAGE_HEADER_BYTES, PageHeader};
use super::{Layout, Reader, Writer, fuzz_read};
use proptest::prelude::*;
use quorate_engine::io::{Disk, File, MemDisk, OpenMode};
use quorate_kv::types::StorageError;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

fn fill(writer: &mut Writer, buckets: &BTreeMap<Vec<u8>, Bucket>) -> Layout {
    for (name, entries) in buckets.iter().rev() {
        for (key, value) in entries {
            writer
                .put(key, value.len(), |out| {
                    out.extend(value);
                    Ok(())
                })
                .unwrap();
        }
        writer.end_bucket(name);
    }
    writer.finish()
}

fn written(buckets: &BTreeMap<Vec<u8>, Bucket>) -> Vec<u8> {
    let layout = fill(&mut Writer::measure(), buckets);
    let mut writer = Writer::write(layout);
    fill(&mut writer, buckets);
    let bytes = writer.take().to_vec();
    assert_eq!(bytes.len() as u64, layout.file_bytes());
    bytes
}

fn file(bytes: &[u8]) -> Arc<dyn File> {
    let disk = MemDisk::new(1);
    let file = disk.open(Path::new("/db"), OpenMode::CreateNew).expect("a new name");
    file.write_at(&[bytes], 0).expect("the disk has space");
    file
}

fn read(bytes: &[u8]) -> Result<BTreeMap<Vec<u8>, Bucket>, StorageError> {
    let reader = Reader::open(file(bytes), bytes.len() as u64)?;
    let mut buckets = BTreeMap::new();
    for name in reader.buckets()? {
        let mut entries = Bucket::new();
        let mut cursor = reader.bucket(&name)?;
        while let Some((key, value)) = cursor.next_entry()? {
            entries.insert(key.to_vec(), value.to_vec());
        }
        buckets.insert(name.to_vec(), entries);
    }
    Ok(buckets)
}

fn numbered(count: u64, value: usize) -> Bucket {
    (0..count).map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; value])).collect()
}

#[test]
fn trees_of_every_height_come_back() {
    for (count, value) in [(0, 0), (1, 0), (3, 5000), (200, 10), (40_000, 100), (300, 3000)] {
        let buckets = BTreeMap::from([
            (b"key".to_vec(), numbered(count, value)),
            (b"meta".to_vec(), numbered(2, 8)),
        ]);
        let bytes = written(&buckets);
        assert!(read(&bytes).expect("a sound file") == buckets, "{count} entries of {value}");
        // Check that every branch page has at least two children. Otherwise bbolt would panic when
        // it deletes a key below that page.
        let mut pages = bytes.chunks(PAGE_BYTES);
        while let Some(page) = pages.next() {
            let header = PageHeader::decode(page.first_chunk().expect("a page"));
            pages.by_ref().take(header.overflow as usize).for_each(drop);
            assert!(header.flags != BRANCH || header.count >= 2, "{header:?}");
        }
    }
}

#[test]
fn little_of_a_file_is_padding() {
    for value in [2_100, 5_000] {
        let bytes = written(&BTreeMap::from([(b"key".to_vec(), numbered(500, value))]));
        assert!(bytes.len() < 500 * value * 9 / 8, "{} bytes for values of {value}", bytes.len());
    }
}

#[test]
fn long_names_make_tall_trees() {
    let key = |n: u32| [vec![b'k'; 1500], n.to_be_bytes().to_vec()].concat();
    let users: Bucket = (0..500).map(|n| (key(n), vec![1])).collect();
    let buckets = BTreeMap::from([(b"authUsers".to_vec(), users)]);
    assert!(read(&written(&buckets)).expect("a sound file") == buckets);
}

proptest! {
    #[test]
    fn whatever_is_written_comes_back(
        buckets in proptest::collection::btree_map(
            proptest::collection::vec(any::<u8>(), 1..20),
            proptest::collection::btree_map(
                proptest::collection::vec(any::<u8>(), 1..40),
                proptest::collection::vec(any::<u8>(), 0..700),
                0..60,
            ),
            1..5,
        )
    ) {
        prop_assert!(read(&written(&buckets)).expect("a sound file") == buckets);
    }

    #[test]
    fn corruption_never_panics(at in 0..60_000_usize, byte: u8, cut in 0..60_000_usize) {
        let mut bytes = written(&BTreeMap::from([(b"key".to_vec(), numbered(500, 90))]));
        let len = bytes.len();
        bytes[at % len] = byte;
        fuzz_read(&bytes);
        fuzz_read(&bytes[..cut % len]);
    }
}

#[test]
fn files_that_are_something_else_are_said_to_be() {
    let text = |bytes: &[u8]| read(bytes).expect_err("no bbolt file").to_string();
    assert!(text(b"").contains("expected a bbolt file"));
    assert!(text(&[7; 9000]).contains("expected a bbolt file"));
    let sound = written(&BTreeMap::from([(b"key".to_vec(), numbered(500, 90))]));
    assert!(text(&sound[..sound.len() - 1]).contains("found the end of the file"));
    // If the first meta page is torn, the second is used.
    let mut torn = sound.clone();
    torn[PAGE_HEADER_BYTES + 20] ^= 1;
    assert_eq!(read(&torn).expect("one meta is enough")[&b"key"[..]].len(), 500);
}

/// The reader rejects cycles between pages instead of looping.
#[test]
fn page_cycles_are_rejected() {
    let sound = written(&BTreeMap::from([(b"key".to_vec(), numbered(5_000, 90))]));
    for page in 3..sound.len() / PAGE_BYTES {
        for target in [3_u64, page as u64, page as u64 + 1] {
            let mut bytes = sound.clone();
            let at = page * PAGE_BYTES;
            let header = PageHeader::decode(bytes[at..].first_chunk().expect("a page"));
            if header.flags == BRANCH {
                for nth in 0..usize::from(header.count) {
                    let child = at + PAGE_HEADER_BYTES + nth * 16 + 8;
                    bytes[child..child + 8].copy_from_slice(&target.to_le_bytes());
                }
                assert!(!fuzz_read(&bytes), "page {page} leads to {target}");
            }
        }
    }
}
