//! How the state of a `MemoryMachine` is stored in a tree.
//!
//! ```text
//! number          →  a chunk of the image: the output of `save`
//! 0xff | number   →  a chunk of the journal: the calls since the image was saved
//! ```
//!
//! A small state has no journal. A large one is saved again only when its journal has reached a
//! quarter of its size, so the work of a checkpoint is proportional to the commands.

use crate::types::StorageError;
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_storage::btree::Tree;
use serde::Serialize;

/// The size of a chunk. A checkpoint rewrites only the chunks that have changed.
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// The smallest image that gets a journal.
const LARGE_BYTES: usize = 256 << 10;
const JOURNAL: u8 = 0xff;
/// The first bytes of the journal's records: a command, or a time for `advance`.
pub(super) const APPLY: u8 = 0;
pub(super) const ADVANCE: u8 = 1;

#[derive(Debug)]
pub(super) struct Image {
    pub tree: Tree,
    pub may_journal: bool,
    image_bytes: usize,
    journal_bytes: usize,
    journal_chunks: u64,
    /// The calls since the last flush.
    unflushed: Vec<u8>,
    /// Whether the state has changed in a way that the journal lacks.
    pub needs_save: bool,
}

fn journal_key(number: u64) -> Vec<u8> {
    [&[JOURNAL][..], &number.to_be_bytes()].concat()
}

/// The output of `save`, unless the state has never been saved.
type Saved = Option<Vec<u8>>;

impl Image {
    /// Returns the stored image, if there is one, and the journal.
    pub fn read(tree: Tree) -> Result<(Image, Saved, Vec<u8>), StorageError> {
        let (mut saved, mut journal, mut journal_chunks) = (Vec::new(), Vec::new(), 0);
        let mut cursor = tree.view().cursor_once();
        cursor.seek_first()?;
        while let Some((key, chunk, _)) = cursor.next()? {
            let is_journal = key.first() == Some(&JOURNAL);
            journal_chunks += u64::from(is_journal);
            if is_journal { &mut journal } else { &mut saved }.extend_from_slice(&chunk);
        }
        let (image_bytes, saved) = (saved.len(), (!tree.is_empty()).then_some(saved));
        let image = Image {
            tree,
            may_journal: false,
            image_bytes,
            journal_bytes: journal.len(),
            journal_chunks,
            unflushed: Vec::new(),
            needs_save: false,
        };
        Ok((image, saved, journal))
    }

    /// Records a call that is about to change the state.
    #[inline]
    pub fn record(&mut self, kind: u8, argument: &impl Serialize) {
        if !self.needs_save {
            self.add_to_journal(kind, argument);
        }
    }

    #[inline(never)]
    fn add_to_journal(&mut self, kind: u8, argument: &impl Serialize) {
        let is_large = self.image_bytes >= buggify::limit("large-image", LARGE_BYTES, 1);
        let bytes_max = buggify::limit("large-image", self.image_bytes / 4, 256);
        let mut calls = std::mem::take(&mut self.unflushed);
        let calls = (self.may_journal && is_large).then(|| {
            calls.push(kind);
            postcard::to_extend(argument, calls)
        });
        match calls {
            Some(Ok(calls)) if self.journal_bytes + calls.len() <= bytes_max => {
                self.unflushed = calls
            }
            _ => self.needs_save = true,
        }
    }

    pub fn has_journal(&self) -> bool {
        self.journal_chunks > 0 || !self.unflushed.is_empty()
    }

    /// Brings the tree up to date, and calls `save` if that needs a new image.
    pub fn flush(&mut self, save: impl FnOnce() -> Vec<u8>) -> Result<(), StorageError> {
        let unflushed = std::mem::take(&mut self.unflushed);
        if self.needs_save {
            return self.replace(&save());
        }
        for chunk in unflushed.chunks(CHUNK_BYTES) {
            self.tree.put(
                &journal_key(self.journal_chunks),
                Bytes::copy_from_slice(chunk),
                true,
            )?;
            self.journal_chunks += 1;
            self.journal_bytes += chunk.len();
        }
        Ok(())
    }

    fn replace(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        let tree = &mut self.tree;
        for number in 0..self.journal_chunks {
            tree.remove(&journal_key(number))?;
        }
        // A state that serializes to no bytes gets one empty chunk, because an empty tree would be
        // read as a new group.
        let chunks: Vec<&[u8]> =
            if bytes.is_empty() { vec![bytes] } else { bytes.chunks(CHUNK_BYTES).collect() };
        for number in chunks.len() as u64..tree.len() {
            tree.remove(&number.to_be_bytes())?;
        }
        for (number, chunk) in (0_u64..).zip(chunks) {
            let key = number.to_be_bytes();
            if tree.get(&key)?.is_none_or(|stored| stored.value != chunk) {
                tree.put(&key, Bytes::copy_from_slice(chunk), true)?;
            }
        }
        self.image_bytes = bytes.len();
        self.journal_bytes = 0;
        self.journal_chunks = 0;
        self.needs_save = false;
        Ok(())
    }
}
