//! Allocates pages for nodes, and coalesces consecutive extents into large writes.

use super::node::Node;
use super::page::{ChildRecord, PAGE_BYTES, PageRef, Slotted};
use super::store::StoreInner;
use crate::types::StorageError;
use quorate_raft::buggify;

/// Maximum size of a coalesced write. It is large enough for sequential disk throughput, and small
/// enough to keep a checkpoint step short.
const RUN_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct RunWriter {
    checkpoint: u64,
    /// Whether this writer belongs to a bulk loader. If so, the pages that it allocates are marked
    /// as *loose*: the on-disk free-space map shows them as free until a checkpoint includes the
    /// loaded tree.
    loose: bool,
    /// The page at which the contents of `buf` start.
    start: u64,
    buf: Vec<u8>,
    /// Number of writes issued. `bytes` is their total size.
    pub writes: u64,
    pub bytes: u64,
}

impl RunWriter {
    pub fn new(checkpoint: u64, loose: bool) -> RunWriter {
        RunWriter { checkpoint, loose, start: 0, buf: Vec::new(), writes: 0, bytes: 0 }
    }

    fn end(&self) -> u64 {
        self.start + (self.buf.len() / PAGE_BYTES) as u64
    }

    /// Allocates pages for a node and buffers its encoded bytes. The node can be read through the
    /// returned reference only after `flush`.
    pub fn node(
        &mut self,
        store: &StoreInner,
        level: u8,
        body: &Slotted,
        record: impl Fn(usize) -> Option<ChildRecord>,
    ) -> Result<PageRef, StorageError> {
        let pages = body.pages();
        let page = {
            let mut space = store.space.lock().expect("no holder panics");
            space.ensure_read(&store.pager)?;
            let page = space.allocate(pages);
            if self.loose {
                space.set_loose(page, pages);
            }
            store.set_file_pages(space.pages());
            page
        };

        self.flush_unless_contiguous(store, page, pages as usize * PAGE_BYTES)?;
        let image = body.encode(level, page, self.checkpoint, &mut self.buf, record);
        let crc = crc32fast::hash(&self.buf[image]);
        Ok(PageRef { page, checkpoint: self.checkpoint, crc, pages })
    }

    /// Queues `image`, the encoded bytes of one or more pages, to be written to the file at page
    /// number `page`.
    pub fn image(
        &mut self,
        store: &StoreInner,
        page: u64,
        image: &[u8],
    ) -> Result<(), StorageError> {
        self.flush_unless_contiguous(store, page, image.len())?;
        self.buf.extend_from_slice(image);
        Ok(())
    }

    /// Prepares the write buffer for `bytes` more bytes that belong at page number `page`. Flushes
    /// the buffer first, unless the new bytes directly follow its contents in the file and fit in
    /// it.
    fn flush_unless_contiguous(
        &mut self,
        store: &StoreInner,
        page: u64,
        bytes: usize,
    ) -> Result<(), StorageError> {
        if page != self.end()
            || self.buf.len() + bytes > buggify::limit("checkpoint-run", RUN_BYTES_MAX, 8 << 10)
        {
            self.flush(store)?;
        }
        if self.buf.is_empty() {
            self.start = page;
        }
        Ok(())
    }

    pub fn flush(&mut self, store: &StoreInner) -> Result<(), StorageError> {
        if self.buf.is_empty() {
            return Ok(());
        }

        let offset = self.start * PAGE_BYTES as u64;
        store.pager.file.write_at(&[&self.buf], offset)?;
        if self.loose {
            // Start writeback now, so that the next sync does not have to flush the whole loaded
            // tree.
            store.pager.file.write_out(offset, self.buf.len() as u64);
        }

        self.writes += 1;
        self.bytes += self.buf.len() as u64;
        self.buf.clear();
        if self.buf.capacity() > RUN_BYTES_MAX {
            // A single huge extent has enlarged the buffer, so free it.
            self.buf = Vec::new();
        }
        Ok(())
    }
}

/// Returns the entry for child `i` of the inner node `node`, updated with the page to which that
/// child was just written. Returns `None` if the child is not in memory, in which case its entry is
/// already correct. Panics if the child is in memory but not yet written.
pub(super) fn written_record(node: &Node, i: usize) -> Option<ChildRecord> {
    let child = node.child_in_memory(i)?;
    let page = child.written().expect("children are written before their parent");
    Some(ChildRecord { page, ..node.body.record(i) })
}
