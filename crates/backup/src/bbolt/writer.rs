//! Writes a bbolt file sequentially from sorted entries.
//!
//! The meta pages at the start of a file contain its root page and length, and the receiver of a
//! stream also needs the length in advance. So the caller supplies all entries twice: first to a
//! writer that only computes the layout, then to a writer that produces the bytes. The alternative,
//! a temporary file, would need a second copy of the data on a disk that may be full, which is just
//! when backups are needed.
//!
//! Pages are emitted as they fill, children before their parent, so the writer holds only one open
//! page per level of one tree. Pages are filled completely, because no inserts into a backup are
//! expected.

use super::page::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, FREE_LIST, IS_BUCKET, LEAF, META, Meta, PAGE_BYTES,
    PAGE_HEADER_BYTES, PageHeader,
};
use bytes::{BufMut, Bytes};
use quorate_kv::types::StorageError;

const FREE_LIST_PAGE: u64 = 2;
const FIRST_PAGE: u64 = 3;
/// At most this fraction of a leaf is padding, except in a bucket's last one.
const PADDING_DIVISOR: usize = 16;

/// The root page and page count of a file, which its meta pages must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Returns the length of the file in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// A streaming bbolt writer. Buckets are written one at a time in any order, each with its entries
/// in ascending key order.
#[derive(Debug)]
pub struct Writer {
    /// The layout of the file to write, or `None` in the first pass, which only measures the file.
    layout: Option<Layout>,
    out: Vec<u8>,
    /// The id of the next page.
    next: u64,
    /// The open page at each level of the current tree, starting with the leaf.
    levels: Vec<Open>,
    /// Name and root page of each finished bucket.
    buckets: Vec<(Bytes, u64)>,
}

/// A page that is being filled.
#[derive(Debug, Default)]
struct Open {
    elements: Vec<Element>,
    /// The page's keys and values. In the first pass, which only computes the file's layout, a leaf
    /// stores only its first key.
    data: Vec<u8>,
    /// Total size in bytes of the page's keys and values. In the measuring pass this can exceed
    /// `data.len()`, because they are not all stored.
    data_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Element {
    flags: u32,
    /// Offset of the element's key in the page's data.
    at: usize,
    key_bytes: usize,
    /// Length of the value. Used only in leaves.
    value_bytes: usize,
    /// ID of the child page. Used only in branches.
    child: u64,
}

impl Open {
    fn bytes_with(&self, more: usize) -> usize {
        PAGE_HEADER_BYTES + (self.elements.len() + 1) * ELEMENT_BYTES + self.data_bytes + more
    }

    /// Returns whether a leaf should end rather than take another page for `more` bytes. It goes on until
    /// little of it is unused, because with one value of 5 kB in each, a third of the file would be padding.
    fn ends_before(&self, more: usize) -> bool {
        let used = self.bytes_with(0) - ELEMENT_BYTES;
        let size = used.next_multiple_of(PAGE_BYTES);
        self.bytes_with(more) > size && size - used <= size / PADDING_DIVISOR
    }

    /// Empties the page but keeps its allocations.
    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        self.data_bytes = 0;
    }

    fn first_key(&self) -> Vec<u8> {
        let first = self.elements.first();
        first.map_or(Vec::new(), |first| self.data[..first.key_bytes].to_vec())
    }
}

impl Writer {
    /// Creates a writer that only computes the layout and produces no bytes.
    pub fn measure() -> Writer {
        Writer {
            layout: None,
            out: Vec::new(),
            next: FIRST_PAGE,
            levels: vec![Open::default()],
            buckets: Vec::new(),
        }
    }

    /// Creates a writer that produces the file whose `layout` a measuring writer has computed.
    pub fn write(layout: Layout) -> Writer {
        let mut writer = Writer { layout: Some(layout), ..Writer::measure() };
        for id in 0..2 {
            let meta = Meta {
                page_bytes: PAGE_BYTES as u32,
                root: layout.root,
                free_list: FREE_LIST_PAGE,
                pages: layout.pages,
                txid: id,
            };
            writer.page(PageHeader { id, flags: META, count: 0, overflow: 0 }, &meta.encode());
        }

        let free = PageHeader { id: FREE_LIST_PAGE, flags: FREE_LIST, count: 0, overflow: 0 };
        writer.page(free, &[]);
        writer
    }

    fn page(&mut self, header: PageHeader, body: &[u8]) {
        self.out.put_slice(&header.encode());
        self.out.put_slice(body);
        self.out.put_bytes(0, PAGE_BYTES - PAGE_HEADER_BYTES - body.len());
    }

    /// Appends an entry to the current bucket. `put_value` must append exactly `value_bytes` bytes,
    /// and is not called while measuring. If it fails, the writer is of no further use.
    pub fn put(
        &mut self,
        key: &[u8],
        value_bytes: usize,
        put_value: impl FnOnce(&mut Vec<u8>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if let Some(data) = self.begin_entry(key, value_bytes, 0) {
            let end = data.len() + value_bytes;
            put_value(data)?;
            assert!(data.len() == end, "put_value did not append value_bytes bytes");
        }
        Ok(())
    }

    /// Appends an entry without its value. Returns the buffer for the value, or `None` while measuring.
    fn begin_entry(&mut self, key: &[u8], value_bytes: usize, flags: u32) -> Option<&mut Vec<u8>> {
        let leaf = &self.levels[0];
        if leaf.ends_before(key.len() + value_bytes) {
            let (first, id) = self.close(0);
            self.add_child(1, first, id);
        }

        let is_written = self.layout.is_some();
        let leaf = &mut self.levels[0];
        if is_written || leaf.elements.is_empty() {
            leaf.data.extend_from_slice(key);
        }
        let key_bytes = key.len();
        leaf.elements.push(Element {
            flags,
            at: leaf.data_bytes,
            key_bytes,
            value_bytes,
            child: 0,
        });
        leaf.data_bytes += key_bytes + value_bytes;
        is_written.then_some(&mut leaf.data)
    }

    fn add_child(&mut self, level: usize, key: Vec<u8>, child: u64) {
        if level == self.levels.len() {
            self.levels.push(Open::default());
        }

        // If the branch page is full, start a new one. bbolt requires at least two children per
        // branch, and no further child may come after `child`. So move the full page's last child
        // to the new page too.
        let branch = &mut self.levels[level];
        if branch.bytes_with(key.len()) > PAGE_BYTES && branch.elements.len() > 2 {
            let last = branch.elements.pop().expect("there are three");
            let last_key = branch.data.split_off(last.at);
            branch.data_bytes = branch.data.len();

            let (first, id) = self.close(level);
            self.add_child(level + 1, first, id);
            self.push_child(level, &last_key, last.child);
        }
        self.push_child(level, &key, child);
    }

    fn push_child(&mut self, level: usize, key: &[u8], child: u64) {
        let branch = &mut self.levels[level];
        let (at, key_bytes) = (branch.data_bytes, key.len());
        branch.elements.push(Element { flags: 0, at, key_bytes, value_bytes: 0, child });
        branch.data.extend_from_slice(key);
        branch.data_bytes += key_bytes;
    }

    /// Finishes and writes the page being filled at `level` of the tree (0 is the leaf). Returns
    /// the page's first key and its ID.
    fn close(&mut self, level: usize) -> (Vec<u8>, u64) {
        let full = &mut self.levels[level];
        let used = PAGE_HEADER_BYTES + full.elements.len() * ELEMENT_BYTES + full.data_bytes;
        let pages = used.div_ceil(PAGE_BYTES);
        let id = self.next;
        self.next += pages as u64;

        if self.layout.is_some() {
            let header = PageHeader {
                id,
                flags: if level == 0 { LEAF } else { BRANCH },
                count: u16::try_from(full.elements.len())
                    .expect("a page's element count fits in a u16"),
                overflow: u32::try_from(pages - 1).expect("a page's overflow count fits in a u32"),
            };
            self.out.put_slice(&header.encode());

            for (nth, element) in full.elements.iter().enumerate() {
                let to_data = (full.elements.len() - nth) * ELEMENT_BYTES;
                let position = (to_data + element.at) as u32;
                if level == 0 {
                    self.out.put_u32_le(element.flags);
                    self.out.put_u32_le(position);
                    self.out.put_u32_le(element.key_bytes as u32);
                    self.out.put_u32_le(element.value_bytes as u32);
                } else {
                    self.out.put_u32_le(position);
                    self.out.put_u32_le(element.key_bytes as u32);
                    self.out.put_u64_le(element.child);
                }
            }

            self.out.put_slice(&full.data);
            self.out.put_bytes(0, pages * PAGE_BYTES - used);
        }

        let first = full.first_key();
        full.clear();
        (first, id)
    }

    /// Writes the open pages from the leaf up to the root, and returns the root's ID.
    fn close_tree(&mut self) -> u64 {
        let mut level = 0;
        loop {
            let (first, id) = self.close(level);
            level += 1;
            if level == self.levels.len() {
                self.levels.truncate(1);
                return id;
            }
            self.add_child(level, first, id);
        }
    }

    /// Ends the current bucket and names it `name`. It holds the entries added since the previous
    /// call, and may be empty.
    pub fn end_bucket(&mut self, name: &[u8]) {
        let root = self.close_tree();
        self.buckets.push((Bytes::copy_from_slice(name), root));
    }

    /// Takes the bytes produced since the last call.
    pub fn take(&mut self) -> Bytes {
        // The next chunk will be about as long as this one.
        let next = Vec::with_capacity(self.out.len() + PAGE_BYTES);
        std::mem::replace(&mut self.out, next).into()
    }

    /// Returns the number of bytes that `take` would return.
    pub fn ready_bytes(&self) -> usize {
        self.out.len()
    }

    /// Writes the root bucket and returns the file's layout. `take` then returns the final bytes.
    pub fn finish(&mut self) -> Layout {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        for (name, root) in buckets {
            let mut bucket = [0; BUCKET_BYTES];
            bucket[..8].copy_from_slice(&root.to_le_bytes());
            if let Some(data) = self.begin_entry(&name, BUCKET_BYTES, IS_BUCKET) {
                data.extend(bucket);
            }
        }

        let root = self.close_tree();
        let layout = Layout { root, pages: self.next };
        let promised = self.layout.unwrap_or(layout);
        assert!(promised == layout, "the file is {layout:?}, and was measured as {promised:?}");
        layout
    }
}
