//! Tests of cold reads and read-ahead, on a file that models the operating system's page cache.

use super::super::page::PAGE_BYTES;
use super::super::{cold_reads, without_disk_waits};
use super::*;
use crate::io::{CachedRead, DiskLock, File, OpenMode};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;

#[derive(Debug)]
struct ColdDisk(MemDisk);

#[derive(Debug)]
struct ColdFile {
    file: Arc<dyn File>,
    cached: Mutex<BTreeSet<u64>>,
}

fn pages(offset: u64, len: u64) -> Range<u64> {
    offset / PAGE_BYTES as u64..(offset + len).div_ceil(PAGE_BYTES as u64)
}

impl Disk for ColdDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError> {
        Ok(Arc::new(ColdFile { file: self.0.open(path, mode)?, cached: Mutex::default() }))
    }
    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        self.0.exists(path)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        self.0.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> Result<(), StorageError> {
        self.0.create_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        self.0.rename(from, to)
    }
    fn unlink(&self, path: &Path) -> Result<(), StorageError> {
        self.0.unlink(path)
    }
    fn sync_dir(&self, dir: &Path) -> Result<(), StorageError> {
        self.0.sync_dir(dir)
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, StorageError> {
        self.0.lock(path)
    }
    fn free_bytes(&self, dir: &Path) -> Result<u64, StorageError> {
        self.0.free_bytes(dir)
    }
}

impl File for ColdFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.prefetch(offset, buf.len() as u64);
        self.file.read_at(buf, offset)
    }
    fn read_cached(&self, buf: &mut [u8], offset: u64) -> CachedRead {
        let cached = self.cached.lock().unwrap();
        if !pages(offset, buf.len() as u64).all(|page| cached.contains(&page)) {
            return CachedRead::Miss;
        }
        self.file.read_exact_at(buf, offset).unwrap();
        CachedRead::Hit
    }
    fn prefetch(&self, offset: u64, len: u64) {
        self.cached.lock().unwrap().extend(pages(offset, len));
    }
    fn path(&self) -> &Path {
        self.file.path()
    }
    fn len(&self) -> Result<u64, StorageError> {
        self.file.len()
    }
    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError> {
        self.file.write_at(bufs, offset)
    }
    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        self.file.set_len(len)
    }
    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        self.file.allocate(len)
    }
    fn sync_data(&self) -> Result<(), StorageError> {
        self.file.sync_data()
    }
}

const LEAVES: u64 = 500;

/// Returns a tree with one entry in each leaf, none of which is cached.
fn cold_tree() -> Tree {
    let disk = MemDisk::new(1);
    let store = create(&disk, Shape::DEFAULT);
    let mut tree = store.tree(GROUP, KIND);
    for key in 0..LEAVES {
        tree.put(&key.to_be_bytes(), vec![1; 6000].into(), true).unwrap();
    }
    checkpoint(&store, &mut [&mut tree]);
    Store::open(Arc::new(ColdDisk(disk)), Path::new(PATH), OPTIONS).unwrap().tree(GROUP, KIND)
}

#[test]
fn a_cold_read_can_be_refused_and_repeated() {
    let (view, key) = (cold_tree().view(), 7_u64.to_be_bytes());
    assert!(without_disk_waits(|| view.get(&key)).is_none());
    assert!(view.get(&key).unwrap().is_some());
    assert!(without_disk_waits(|| view.get(&key)).unwrap().unwrap().is_some());
}

#[test]
fn a_prefetched_leaf_is_not_cold() {
    let (view, key) = (cold_tree().view(), 300_u64.to_be_bytes());
    view.prefetch(&key);
    assert!(without_disk_waits(|| view.get(&key)).unwrap().unwrap().is_some());
}

#[test]
fn scans_read_ahead_in_both_directions() {
    for is_reverse in [false, true] {
        let (mut cursor, before) = (cold_tree().view().cursor(), cold_reads());
        if is_reverse { cursor.seek_last() } else { cursor.seek_first() }.unwrap();
        let step = || if is_reverse { cursor.prev() } else { cursor.next() }.unwrap();
        assert_eq!(std::iter::from_fn(step).count() as u64, LEAVES);
        let cold = cold_reads() - before;
        assert!((1..LEAVES / 10).contains(&cold), "{cold} cold reads");
    }
}

#[test]
fn a_removal_needs_no_page_beyond_those_that_were_loaded_for_it() {
    let mut tree = cold_tree();
    for key in (0..LEAVES).map(u64::to_be_bytes) {
        assert!(tree.view().load_for_removal(&key).unwrap().is_some());
        assert!(without_disk_waits(|| tree.remove(&key)).is_some(), "{key:?}");
    }
}
