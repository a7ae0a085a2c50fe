//! A large tree whose values are replaced all over the place, without a page written for each.
//!
//! A replaced value waits in a small second tree, the *buffer*, which readers look at first. Once that is full a
//! hand goes round it in the order of keys and brings the values home: those of one leaf arrive together, and the
//! leaf is written once for all of them.
//!
//! ```text
//!   buffer        c'      f' g'           m'            ▲ the hand: f' and g' go next
//!   tree     [a b c d] [e f g h] [i j k l m] [n o]
//! ```
//!
//! Only a live value that replaces a live one waits. So which keys there are, which of them live and how many is the
//! large tree's business alone. Both trees are in every checkpoint; what waits is never visible as such, and may
//! differ from member to member.

use super::node::Item;
use super::tree::{Tree, View};
use crate::types::StorageError;
use bytes::Bytes;

/// Values that one put brings home: more than it adds, and too few for it to be felt.
const SWEPT_AT_ONCE: u64 = 2;

/// See the module's documentation.
#[derive(Debug)]
pub struct Buffered {
    tree: Tree,
    buffer: Tree,
    /// The most that the buffer may take. It also stays below a quarter of the tree, because a checkpoint may have
    /// to write all of it. A tree of less than half this size is written whole.
    pub buffer_bytes: u64,
    /// The key at or after which the next values go home.
    hand: Vec<u8>,
}

impl Buffered {
    /// Nothing more waits until `buffer_bytes` is set.
    pub fn new(tree: Tree, buffer: Tree) -> Buffered {
        Buffered { tree, buffer, buffer_bytes: u64::MAX, hand: Vec::new() }
    }

    /// The large tree and the buffer, for what is done to any tree: checkpoints, counts.
    pub fn parts(&self) -> [&Tree; 2] {
        [&self.tree, &self.buffer]
    }
    pub fn parts_mut(&mut self) -> [&mut Tree; 2] {
        [&mut self.tree, &mut self.buffer]
    }

    /// Both as one tree.
    pub fn view(&self) -> View {
        self.tree.view_behind((!self.buffer.is_empty()).then(|| self.buffer.view()))
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        match self.buffer.get(key)? {
            None => self.tree.get(key),
            waiting => Ok(waiting),
        }
    }

    /// Inserts or replaces. `was_live` is what `get` says of the key now: every writer has looked already.
    pub fn put(
        &mut self,
        key: &[u8],
        value: Bytes,
        live: bool,
        was_live: bool,
    ) -> Result<(), StorageError> {
        if was_live && live && self.tree.bytes() > self.buffer_bytes / 2 {
            self.buffer.put(key, value, true)?;
            return self.sweep();
        }
        if self.tree.put(key, value, live)?.is_some_and(|old| old.live) {
            self.buffer.remove(key)?;
        }
        Ok(())
    }

    pub fn remove(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.buffer.remove(key)?;
        self.tree.remove(key).map(drop)
    }

    fn sweep(&mut self) -> Result<(), StorageError> {
        let capacity = self.buffer_bytes.min(self.tree.bytes() / 4);
        // However small a buffer is meant to be, it takes a page: that may as well hold a few.
        if self.buffer.bytes() <= capacity || self.buffer.len() <= 2 * SWEPT_AT_ONCE {
            return Ok(());
        }
        for _ in 0..SWEPT_AT_ONCE {
            self.hand = match self.first_from(&self.hand)? {
                Some(key) => key,
                None => self.first_from(b"")?.unwrap_or_default(),
            };
            let waiting = self.buffer.remove(&self.hand)?.ok_or_else(|| self.damaged())?;
            let old = self.tree.put(&self.hand, waiting.value, true)?;
            self.expect_live(old)?;
        }
        Ok(())
    }

    /// A copy of the key: with a slice the buffer's leaf would be copied for the next change.
    fn first_from(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let mut cursor = self.buffer.view().cursor();
        cursor.seek(key)?;
        Ok(cursor.next()?.map(|(key, _, _)| key.to_vec()))
    }

    /// Whether every value that waits is live, and has a live one to replace. Reads all of the buffer.
    pub fn verify(&self) -> Result<(), StorageError> {
        let (mut cursor, mut homes) = (self.buffer.view().cursor_once(), self.tree.view().finder());
        cursor.seek_first()?;
        while let Some((key, _, live)) = cursor.next()? {
            self.expect_live(homes.get(&key)?.filter(|_| live))?;
        }
        Ok(())
    }

    fn expect_live(&self, replaced: Option<Item>) -> Result<(), StorageError> {
        replaced.filter(|item| item.live).map(drop).ok_or_else(|| self.damaged())
    }

    fn damaged(&self) -> StorageError {
        let expected = format!(
            "an existing key in Raft group {} to apply a buffered update to",
            self.tree.group()
        );
        self.tree.view().pager().corrupt(0, expected, "none".into())
    }
}
