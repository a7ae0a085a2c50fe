//! Tests of reserving disk space.

use super::super::reserve::extend;
use super::*;
use crate::io::mem_disk::{Fault, FaultKind, FaultOp};
use crate::io::{File, OpenMode};

/// A file that is extended in two steps. If the second one fails, the file keeps the blocks of the
/// first, as it does after a failed `fallocate` on ext4.
#[derive(Debug)]
struct Stepwise(Arc<dyn File>);

impl File for Stepwise {
    fn path(&self) -> &Path {
        self.0.path()
    }
    fn len(&self) -> Result<u64, StorageError> {
        self.0.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.0.read_at(buf, offset)
    }
    fn write_at(&self, bufs: &[&[u8]], offset: u64) -> Result<(), StorageError> {
        self.0.write_at(bufs, offset)
    }
    fn set_len(&self, len: u64) -> Result<(), StorageError> {
        self.0.set_len(len)
    }
    fn allocate(&self, len: u64) -> Result<(), StorageError> {
        self.0.allocate(len / 2)?;
        self.0.allocate(len)
    }
    fn sync_data(&self) -> Result<(), StorageError> {
        self.0.sync_data()
    }
}

#[test]
fn an_extension_that_runs_out_of_space_gives_back_the_blocks_that_it_got() {
    let disk = MemDisk::new(1);
    let file = Stepwise(disk.open(Path::new(PATH), OpenMode::CreateNew).unwrap());
    assert_eq!(extend(&disk, &file, 1000).unwrap(), 0);
    disk.inject(Fault::nth(FaultOp::Allocate, FaultKind::NoSpace, 2));
    assert_eq!((extend(&disk, &file, 8000).unwrap(), disk.used_bytes()), (7000, 1000));
    disk.set_capacity(Some(5000));
    assert_eq!((extend(&disk, &file, 8000).unwrap(), disk.used_bytes()), (3000, 1000));
    assert_eq!((extend(&disk, &file, 5000).unwrap(), disk.used_bytes()), (0, 5000));
}

/// Reserves space for loading 100 entries, and loads them on a disk that has no other space.
/// Returns the size of the reservation.
fn load_on_full_disk(key_bytes: usize, value_bytes: usize) -> u64 {
    let disk = MemDisk::new(1);
    let store = create(&disk, Shape::DEFAULT);
    assert_eq!(store.reserve_load((0..100).map(|_| (key_bytes, value_bytes))).unwrap(), 0);
    let reserved = disk.used_bytes();
    disk.set_capacity(Some(reserved));
    let mut loader = store.bulk_loader(GROUP, KIND);
    for n in 0..100 {
        let key = [vec![b'k'; key_bytes - 1], vec![n]].concat();
        loader.push(&key, &vec![7; value_bytes], true).unwrap();
    }
    assert_eq!(loader.finish().unwrap().len(), 100);
    reserved
}

#[test]
fn a_load_fits_in_its_reservation_which_is_close_to_the_size_of_large_values() {
    for value_bytes in [0, 1900, 2800, 4100, 8200] {
        load_on_full_disk(10, value_bytes);
    }
    let reserved = load_on_full_disk(10, 50_000);
    assert!(reserved < 100 * 50_000 * 5 / 4, "{reserved}");
}

#[test]
fn a_load_of_keys_with_a_long_common_prefix_fits_in_its_reservation() {
    for key_bytes in [500, 1000, 2000, 4000, 4200, 8200, 10_000, 40_000] {
        load_on_full_disk(key_bytes, 10);
    }
}

#[test]
fn aborted_loads_reuse_their_pages_without_a_checkpoint() {
    let disk = MemDisk::new(1);
    let store = create(&disk, Shape::DEFAULT);
    let sizes = [(); 20].map(|()| {
        assert_eq!(store.reserve_load((0..100).map(|_| (1, 3000))).unwrap(), 0);
        let mut loader = store.bulk_loader(GROUP, KIND);
        (0..100).for_each(|n| loader.push(&[n], &[7; 3000], true).unwrap());
        disk.used_bytes()
    });
    assert_eq!(sizes, [sizes[0]; 20]);
}
