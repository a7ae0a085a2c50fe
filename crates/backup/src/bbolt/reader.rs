//! Reads the buckets of a bbolt file sequentially.
//!
//! The file may be malicious, for example with pages that are linked more than once. These checks
//! bound the time and memory that reading takes:
//!
//! - A bucket's keys must be strictly ascending, and only its root page may be empty. A second
//!   visit to a page therefore soon repeats a key, which is an error.
//! - The pages on a path from the root to a leaf must be distinct. A cursor holds one such path, so
//!   it never holds more bytes than the file's length.

use super::page::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, IS_BUCKET, LEAF, META_BYTES, Meta, PAGE_HEADER_BYTES,
    PageHeader, u32_at, u64_at,
};
use bytes::Bytes;
use quorate_engine::io::File;
use quorate_kv::types::StorageError;
use std::sync::{Arc, OnceLock};

/// The range of page sizes that bbolt supports.
const PAGE_BYTES_MIN: usize = 1 << 10;
const PAGE_BYTES_MAX: usize = 64 << 10;
/// The first page after the two meta pages.
const FIRST_PAGE: u64 = 2;

/// An open bbolt file.
#[derive(Clone, Debug)]
pub struct Reader {
    file: Arc<dyn File>,
    page_bytes: usize,
    meta: Meta,
    /// The root bucket's entries in order, loaded on first use. Each entry names a top-level
    /// bucket, and a snapshot has ten buckets per keyspace.
    root: Arc<OnceLock<Vec<Entry>>>,
}

impl Reader {
    /// Opens the first `len` bytes of `file`. Fails with `StorageError::Corrupt` unless they are a
    /// complete bbolt file.
    pub fn open(file: Arc<dyn File>, len: u64) -> Result<Reader, StorageError> {
        // The second meta page's offset is the page size, which is unknown if the first meta page
        // is corrupt. So try every supported size.
        let sizes = std::iter::successors(Some(PAGE_BYTES_MIN), |size| Some(size * 2));
        let mut newest: Option<Meta> = None;
        for at in [0].into_iter().chain(sizes.take_while(|size| *size <= PAGE_BYTES_MAX)) {
            let mut bytes = [0; META_BYTES];
            let read = file.read_at(&mut bytes, (at + PAGE_HEADER_BYTES) as u64)?;
            if read < META_BYTES {
                continue;
            }

            let Some(meta) = Meta::decode(&bytes) else { continue };
            let is_in_place = at == 0 || at == meta.page_bytes as usize;
            if is_in_place && newest.is_none_or(|newest| meta.txid > newest.txid) {
                newest = Some(meta);
            }
        }

        let corrupt = |offset, expected: &str, found: String| {
            StorageError::corrupt(file.path(), offset, expected, found)
        };
        let Some(meta) = newest else {
            return Err(corrupt(0, "a bbolt file", "no valid meta page".into()));
        };
        let page_bytes = meta.page_bytes as usize;
        if !page_bytes.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes)
        {
            return Err(corrupt(0, "a valid page size", page_bytes.to_string()));
        }

        match meta.pages.checked_mul(page_bytes as u64) {
            Some(all) if all <= len => Ok(Reader { file, page_bytes, meta, root: Arc::default() }),
            _ => {
                let expected = format!("{} pages of {page_bytes} bytes", meta.pages);
                Err(corrupt(len, &expected, "the end of the file".into()))
            }
        }
    }

    /// Returns the length of the file up to the end of its last used page.
    pub fn used_bytes(&self) -> u64 {
        self.meta.pages * self.page_bytes as u64
    }

    fn corrupt(&self, page: u64, expected: &str, found: impl Into<String>) -> StorageError {
        let offset = page.saturating_mul(self.page_bytes as u64);
        StorageError::corrupt(self.file.path(), offset, expected, found)
    }

    fn root(&self) -> Result<&[Entry], StorageError> {
        if let Some(entries) = self.root.get() {
            return Ok(entries);
        }

        let mut cursor = Cursor::new(self.clone(), self.meta.root)?;
        let mut entries = Vec::new();
        while let Some(entry) = cursor.next_flagged()? {
            entries.push(entry);
        }
        Ok(self.root.get_or_init(|| entries))
    }

    /// Returns the names of the buckets in ascending order.
    pub fn buckets(&self) -> Result<Vec<Bytes>, StorageError> {
        Ok(self.root()?.iter().map(|(name, ..)| name.clone()).collect())
    }

    /// Returns a cursor over a bucket's entries. A bucket that does not exist is treated as empty.
    pub fn bucket(&self, name: &[u8]) -> Result<Cursor, StorageError> {
        let buckets = self.root()?;
        let Ok(at) = buckets.binary_search_by(|(found, ..)| found[..].cmp(name)) else {
            return Ok(Cursor { reader: self.clone(), path: Vec::new(), last: None });
        };
        let (_, value, flags) = &buckets[at];
        if flags & IS_BUCKET == 0 || value.len() < BUCKET_BYTES {
            return Err(self.corrupt(self.meta.root, "a bucket", "a value that is not a bucket"));
        }

        let root = u64_at(value, 0);
        if root != 0 {
            return Cursor::new(self.clone(), root);
        }

        // A small bucket has no page of its own: its leaf follows inline.
        let page = self.parse(0, value.slice(BUCKET_BYTES..))?;
        if !page.is_leaf {
            return Err(self.corrupt(self.meta.root, "an inline leaf page", "a branch page"));
        }
        Ok(Cursor { reader: self.clone(), path: vec![page], last: None })
    }

    /// Returns the last entry of a bucket, reading only the rightmost path of its tree.
    pub fn last(&self, name: &[u8]) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let mut cursor = self.bucket(name)?;
        while let Some(page) = cursor.path.last_mut().filter(|page| page.count > 0) {
            page.next = page.count - 1;
            if page.is_leaf {
                break;
            }

            let child = page.child(page.next);
            page.next = page.count;
            cursor.descend(child)?;
        }
        cursor.next_entry()
    }

    fn page(&self, id: u64) -> Result<Page, StorageError> {
        if !(FIRST_PAGE..self.meta.pages).contains(&id) {
            let expected = format!("a page ID below {}", self.meta.pages);
            return Err(self.corrupt(self.meta.root, &expected, format!("page {id}")));
        }

        let offset = id * self.page_bytes as u64;
        let mut bytes = vec![0; self.page_bytes];
        self.file.read_exact_at(&mut bytes, offset)?;
        let header = bytes.first_chunk().expect("a page is longer than its header");
        let header = PageHeader::decode(header);
        if header.id != id {
            return Err(self.corrupt(id, &format!("page {id}"), format!("page {}", header.id)));
        }

        let end = id + 1 + u64::from(header.overflow);
        if end > self.meta.pages {
            return Err(self.corrupt(
                id,
                "a page that ends within the file",
                "a page that extends past the end of the file",
            ));
        }
        if header.overflow > 0 {
            bytes.resize((end - id) as usize * self.page_bytes, 0);
            let (first, rest) = bytes.split_at_mut(self.page_bytes);
            self.file.read_exact_at(rest, offset + first.len() as u64)?;
        }

        self.parse(id, bytes.into())
    }

    fn parse(&self, id: u64, bytes: Bytes) -> Result<Page, StorageError> {
        let Some(header) = bytes.first_chunk().map(PageHeader::decode) else {
            return Err(self.corrupt(id, "a page header", "truncated data"));
        };

        let is_leaf = header.flags == LEAF;
        let count = usize::from(header.count);
        if !is_leaf && header.flags != BRANCH {
            let found = format!("a page with flags {:#x}", header.flags);
            return Err(self.corrupt(id, "a leaf or branch page", found));
        }
        if PAGE_HEADER_BYTES + count * ELEMENT_BYTES > bytes.len() {
            return Err(self.corrupt(id, "space for the page's elements", "the end of the page"));
        }

        Ok(Page { id, end: id + 1 + u64::from(header.overflow), bytes, is_leaf, count, next: 0 })
    }
}

#[derive(Clone, Debug)]
struct Page {
    id: u64,
    /// ID of the first page after this page and its overflow pages.
    end: u64,
    bytes: Bytes,
    is_leaf: bool,
    count: usize,
    next: usize,
}

/// An entry of a leaf: key, value, flags.
type Entry = (Bytes, Bytes, u32);

impl Page {
    /// Returns entry `nth` of a leaf, or `None` if its data lies outside the page.
    fn entry(&self, nth: usize) -> Option<Entry> {
        let at = PAGE_HEADER_BYTES + nth * ELEMENT_BYTES;
        let number = |offset| u32_at(&self.bytes, at + offset) as usize;
        let start = at.checked_add(number(4))?;
        let middle = start.checked_add(number(8))?;
        let end = middle.checked_add(number(12))?;

        let slice = |range| self.bytes.slice(range);
        let flags = u32_at(&self.bytes, at);
        (end <= self.bytes.len()).then(|| (slice(start..middle), slice(middle..end), flags))
    }

    fn child(&self, nth: usize) -> u64 {
        u64_at(&self.bytes, PAGE_HEADER_BYTES + nth * ELEMENT_BYTES + 8)
    }
}

/// Iterates over the entries of one bucket in key order.
#[derive(Debug)]
pub struct Cursor {
    reader: Reader,
    /// The pages from the root down to the current leaf.
    path: Vec<Page>,
    /// The last key returned, for checking that keys ascend.
    last: Option<Vec<u8>>,
}

impl Cursor {
    fn new(reader: Reader, root: u64) -> Result<Cursor, StorageError> {
        let path = vec![reader.page(root)?];
        Ok(Cursor { reader, path, last: None })
    }

    /// Returns the next key and value, as slices of their page's buffer.
    pub fn next_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        match self.next_flagged()? {
            Some((_, _, flags)) if flags & IS_BUCKET != 0 => {
                let at = self.path.last().map_or(0, |page| page.id);
                Err(self.reader.corrupt(at, "a key-value entry", "a nested bucket"))
            }
            found => Ok(found.map(|(key, value, _)| (key, value))),
        }
    }

    fn next_flagged(&mut self) -> Result<Option<Entry>, StorageError> {
        while let Some(page) = self.path.last_mut() {
            if page.next == page.count {
                self.path.pop();
                continue;
            }

            let nth = page.next;
            page.next += 1;
            if !page.is_leaf {
                let child = page.child(nth);
                self.descend(child)?;
                continue;
            }

            let id = page.id;
            let Some(entry) = page.entry(nth) else {
                return Err(self.reader.corrupt(
                    id,
                    "an entry within its page",
                    "an entry outside the page",
                ));
            };

            let is_first = self.last.is_none();
            let last = self.last.get_or_insert_default();
            if !is_first && last[..] >= entry.0[..] {
                return Err(self.reader.corrupt(
                    id,
                    "keys in ascending order",
                    "a key out of order",
                ));
            }
            last.clear();
            last.extend_from_slice(&entry.0);
            return Ok(Some(entry));
        }
        Ok(None)
    }

    fn descend(&mut self, id: u64) -> Result<(), StorageError> {
        if self.path.iter().any(|above| (above.id..above.end).contains(&id)) {
            return Err(self.reader.corrupt(id, "a child page", "a reference to an ancestor page"));
        }

        let page = self.reader.page(id)?;
        if self.path.iter().any(|above| (page.id..page.end).contains(&above.id)) {
            return Err(self.reader.corrupt(
                id,
                "a child page",
                "a B-tree page that overlaps one of its ancestor pages",
            ));
        }
        if page.count == 0 {
            return Err(self.reader.corrupt(id, "a page with elements", "an empty page"));
        }

        self.path.push(page);
        Ok(())
    }
}

/// Fuzz target: reads all of `data` as a bbolt file, and returns whether it was valid. Panics if
/// the reader breaks one of its guarantees. The first meta page's checksum is repaired first,
/// because otherwise no mutation would get past it.
#[cfg(any(test, feature = "inside"))]
pub fn fuzz_read(data: &[u8]) -> bool {
    use quorate_engine::io::{Disk, MemDisk, OpenMode};

    let mut bytes = data.to_vec();
    if let Some(meta) = bytes.get_mut(PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + META_BYTES) {
        let sound = Meta::unchecked(meta).encode();
        meta.copy_from_slice(&sound);
    }

    let path = std::path::Path::new("/db");
    let disk = MemDisk::new(1);
    let file = disk.open(path, OpenMode::CreateNew).expect("a new name");
    file.write_at(&[&bytes], 0).expect("the disk has space");

    let read = || -> Result<(), StorageError> {
        let reader = Reader::open(file, bytes.len() as u64)?;
        for name in reader.buckets()? {
            let mut cursor = reader.bucket(&name)?;
            while cursor.next_entry()?.is_some() {
                let held: usize = cursor.path.iter().map(|page| page.bytes.len()).sum();
                assert!(held <= bytes.len(), "{held} bytes are held of {}", bytes.len());
            }
        }
        Ok(())
    };
    match read() {
        Ok(()) => true,
        Err(StorageError::Corrupt { .. }) => false,
        Err(error) => panic!("not damage: {error}"),
    }
}
