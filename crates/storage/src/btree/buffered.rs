//! An overwrite buffer for a large tree, so that random overwrites do not each cause a page write.
//!
//! An overwritten value is first stored in a small second tree, the *buffer*, which readers check
//! first. Once the buffer is full, a sweep cycles through it in key order and merges its values
//! into the main tree. Values for the same leaf are merged together, so the leaf is written once
//! for all of them.
//!
//! ```text
//!   buffer        c'      f' g'           m'            ▲ the sweep: f' and g' are next
//!   tree     [a b c d] [e f g h] [i j k l m] [n o]
//! ```
//!
//! A value is buffered only if both it and the value that it replaces have the `live` flag (see
//! `Tree::put`). The main tree alone therefore determines which keys exist, which of them are live,
//! and all counts. Both trees are in every checkpoint. Readers cannot tell which values are
//! buffered, and that may differ between members.

use super::node::Item;
use super::tree::Tree;
use super::view::View;
use crate::types::StorageError;
use bytes::Bytes;

/// Number of values that each put moves from a full overwrite buffer into the main tree. A put adds
/// at most one value to the buffer, so moving two shrinks it. Moving so few does not affect
/// latency.
const SWEPT_AT_ONCE: u64 = 2;

/// A tree with an overwrite buffer: a small second tree that collects overwrites and merges them in
/// key order, so that checkpoints write fewer pages. Readers see the two trees as one.
#[derive(Debug)]
pub struct Buffered {
    tree: Tree,
    buffer: Tree,
    /// Maximum size of the overwrite buffer in bytes. The buffer is also limited to a quarter of
    /// the main tree's size, because a checkpoint may have to write the whole buffer. While the
    /// main tree is no larger than `buffer_bytes / 2`, overwrites bypass the buffer.
    pub buffer_bytes: u64,
    /// The next key to move from the overwrite buffer into the main tree. Values are moved in key
    /// order, wrapping around at the end.
    sweep_key: Vec<u8>,
}

impl Buffered {
    /// Combines a main tree with its overwrite buffer. New overwrites go directly to the main tree
    /// until the caller sets `buffer_bytes`.
    pub fn new(tree: Tree, buffer: Tree) -> Buffered {
        Buffered { tree, buffer, buffer_bytes: u64::MAX, sweep_key: Vec::new() }
    }

    /// Returns the main tree and the buffer, for operations on plain trees such as checkpoints and
    /// counts.
    pub fn parts(&self) -> [&Tree; 2] {
        [&self.tree, &self.buffer]
    }
    /// Returns the main tree and the buffer mutably, for example to call `Tree::adopt`.
    pub fn parts_mut(&mut self) -> [&mut Tree; 2] {
        [&mut self.tree, &mut self.buffer]
    }

    /// Returns a view that presents both trees as one.
    pub fn view(&self) -> View {
        self.tree.view_with_buffer((!self.buffer.is_empty()).then(|| self.buffer.view()))
    }

    /// Looks up `key`, first in the buffer and then in the main tree.
    pub fn get(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        match self.buffer.get(key)? {
            None => self.tree.get(key),
            buffered => Ok(buffered),
        }
    }

    /// Inserts or replaces an entry. `live` is the entry's new live flag (see `Tree::put`), and
    /// `was_live` must say whether the key currently has a live entry. Callers pass it in because
    /// they have already looked the key up.
    pub fn put(
        &mut self,
        key: &[u8],
        value: Bytes,
        live: bool,
        was_live: bool,
    ) -> Result<(), StorageError> {
        if was_live && live && self.tree.bytes() > self.buffer_bytes / 2 {
            self.buffer.set(key, &value, true)?;
            return self.sweep();
        }

        // A live entry may have a buffered value, which would hide the new one.
        if self.tree.set(key, &value, live)? {
            self.buffer.remove(key)?;
        }
        Ok(())
    }

    /// Removes `key` from both trees.
    pub fn remove(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.buffer.remove(key)?;
        self.tree.remove(key).map(drop)
    }

    fn sweep(&mut self) -> Result<(), StorageError> {
        let capacity = self.buffer_bytes.min(self.tree.bytes() / 4);
        // Even a nearly empty buffer takes a whole page, which may exceed `capacity`. A buffer with
        // only a few values therefore never counts as full.
        if self.buffer.bytes() <= capacity || self.buffer.len() <= 2 * SWEPT_AT_ONCE {
            return Ok(());
        }

        for _ in 0..SWEPT_AT_ONCE {
            self.sweep_key = match self.first_from(&self.sweep_key)? {
                Some(key) => key,
                None => self.first_from(b"")?.unwrap_or_default(),
            };
            let buffered = self.buffer.remove(&self.sweep_key)?.ok_or_else(|| self.damaged())?;
            let was_live = self.tree.set(&self.sweep_key, &buffered.value, true)?;
            self.expect_live(was_live)?;
        }
        Ok(())
    }

    /// Returns a copy of the overwrite buffer's first key at or after `key`. A slice would share
    /// the leaf's memory, and the next change to that leaf would then have to copy the whole leaf.
    fn first_from(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let mut cursor = self.buffer.view().cursor();
        cursor.seek(key)?;
        Ok(cursor.next()?.map(|(key, _, _)| key.to_vec()))
    }

    /// Checks that every key in the buffer has its `live` flag set, both there and in the main
    /// tree. Reads the whole buffer.
    pub fn verify(&self) -> Result<(), StorageError> {
        let mut cursor = self.buffer.view().cursor_once();
        let mut main_finder = self.tree.view().finder();

        cursor.seek_first()?;
        while let Some((key, _, live)) = cursor.next()? {
            self.expect_live(main_finder.get(&key)?.is_some_and(|item| item.live) && live)?;
        }
        Ok(())
    }

    fn expect_live(&self, is_live: bool) -> Result<(), StorageError> {
        if is_live { Ok(()) } else { Err(self.damaged()) }
    }

    fn damaged(&self) -> StorageError {
        let expected = format!("a consistent key index in Raft group {}", self.tree.group());
        self.tree.view().pager().corrupt(
            0,
            expected,
            "a buffered update for a key that is deleted or does not exist".into(),
        )
    }
}
