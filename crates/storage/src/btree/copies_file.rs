//! Reads the file `<store>.copies`. `copies` describes its format, and keeps it up to date.

use super::page::{PAGE_BYTES, PageRef, u64_at};
use crate::io::reread::Source;
use crate::io::{Disk, File, OpenMode};
use crate::types::StorageError;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum size in bytes of the file that holds second copies of pages. For 10,000 groups, the
/// copies take about 10 MB.
pub(super) const FILE_BYTES_MAX: u64 = 256 << 20;
pub(super) const PAGE: u64 = PAGE_BYTES as u64;

/// An in-memory image of the file `<store>.copies`, which holds second copies of the pages that a
/// member needs at startup.
#[derive(Debug, Default)]
pub(super) struct Images {
    bytes: Bytes,
    /// Maps the (page number, checkpoint number) in a copied page's header to the offsets in
    /// `bytes` of all copies with that header.
    offsets: BTreeMap<(u64, u64), Vec<usize>>,
}

pub(super) fn path_for(store: &Path) -> PathBuf {
    let mut path = store.as_os_str().to_owned();
    path.push(".copies");
    PathBuf::from(path)
}

impl Images {
    /// Reads the second copies of pages that belong to the store file at path `store`. Returns an
    /// empty set if the file that holds them cannot be read.
    pub fn of_store(disk: &dyn Disk, store: &Path) -> Images {
        let file = disk.open(&path_for(store), OpenMode::Read);
        file.and_then(|file| Images::read(&*file)).unwrap_or_default()
    }

    pub fn read(file: &dyn File) -> Result<Images, StorageError> {
        let length = file.len()?.min(FILE_BYTES_MAX) / PAGE * PAGE;
        let mut bytes = vec![0; length as usize];
        Source::Device.read_around_errors(file, &mut bytes, 0)?;

        let mut offsets: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (n, page) in bytes.chunks(PAGE_BYTES).enumerate() {
            let (page_number, checkpoint) = (u64_at(page, 8), u64_at(page, 16));
            offsets.entry((page_number, checkpoint)).or_default().push(n * PAGE_BYTES);
        }
        Ok(Images { bytes: bytes.into(), offsets })
    }

    /// Returns the offset and the bytes of an intact copy of the extent at `at`.
    pub fn find(&self, at: &PageRef) -> Option<(u64, Bytes)> {
        self.offsets.get(&(at.page, at.checkpoint))?.iter().find_map(|&offset| {
            let image = self.bytes.get(offset..offset + at.pages as usize * PAGE_BYTES)?;
            (crc32fast::hash(image) == at.crc).then(|| (offset as u64, self.bytes.slice_ref(image)))
        })
    }
}
