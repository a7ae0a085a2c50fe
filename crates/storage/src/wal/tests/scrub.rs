//! Tests of how the scrubber reads. `repair` tests what it finds.

use super::*;
use crate::io::File;
use crate::types::StorageError;
use crate::wal::WalScrub;
use std::sync::Mutex;

/// A file that records the offset and length of each range that is read, or dropped from the page
/// cache.
#[derive(Debug)]
struct Watched {
    file: Arc<dyn File>,
    calls: Mutex<Vec<(&'static str, u64, u64)>>,
}

impl File for Watched {
    fn path(&self) -> &Path {
        self.file.path()
    }
    fn len(&self) -> Result<u64, StorageError> {
        self.file.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.calls.lock().unwrap().push(("read", offset, buf.len() as u64));
        self.file.read_at(buf, offset)
    }
    fn drop_cache(&self, offset: u64, len: u64) {
        self.calls.lock().unwrap().push(("drop", offset, len));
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

/// A cached copy would hide damage on the device. Dropping more than the step reads would send
/// other readers to the device too.
#[test]
fn a_scrub_step_drops_exactly_the_range_that_it_reads_from_the_page_cache() {
    let mut wal = create(&MemDisk::new(1), WalOptions { segment_bytes: 8192, spare_segments: 1 });
    put(&mut wal, vec![append(1, vec![entry(1, 1, vec![7; 3000])])]);
    let watched = Arc::new(Watched { file: wal.current().file.clone(), calls: Mutex::default() });
    wal.current_mut().file = watched.clone();
    let mut scrub = WalScrub::default();
    for offset in [0, 1024, 2048] {
        assert_eq!(wal.scrub_step(&mut scrub, 1024).unwrap().bytes, 1024);
        let calls = std::mem::take(&mut *watched.calls.lock().unwrap());
        assert_eq!(calls, [("drop", offset, 1024), ("read", offset, 1024)]);
    }
}
