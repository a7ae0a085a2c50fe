//! The row of the services tree with which a snapshot or a backup carries its state's hash.
//!
//! ```text
//! 'v'  →  log index 8 | hash 8
//! ```
//!
//! The row is in the tree only while that is being pinned or opened. Releases before 0.5.0 keep it and pass
//! it on, so it counts only at its own index.

use crate::apply::known_trees::SERVICES_TREE;
use crate::multiraft::wire::SnapshotItem;
use crate::types::{LogIndex, StorageError};
use bytes::Bytes;
use quorate_storage::btree::Tree;

const KEY: &[u8] = b"v";

fn encode(index: LogIndex, hash: u64) -> Bytes {
    [index.0.to_le_bytes(), hash.to_le_bytes()].concat().into()
}

fn decode(value: &[u8], index: LogIndex) -> Option<u64> {
    let hash = value.strip_prefix(&index.0.to_le_bytes())?;
    hash.try_into().ok().map(u64::from_le_bytes)
}

pub(super) fn add(tree: &mut Tree, index: LogIndex, hash: u64) -> Result<(), StorageError> {
    tree.put(KEY, encode(index, hash), true).map(drop)
}

/// Removes the row, and returns its hash if that is of the state at `index`.
pub(super) fn take(tree: &mut Tree, index: LogIndex) -> Result<Option<u64>, StorageError> {
    Ok(tree.remove(KEY)?.and_then(|item| decode(&item.value, index)))
}

/// Adapts an item of a state that was saved at `saved`, and is restored at `restored`.
pub(super) fn rebase(mut item: SnapshotItem, saved: LogIndex, restored: LogIndex) -> SnapshotItem {
    let is_row = item.kind == SERVICES_TREE.0 && item.key == KEY;
    if let Some(hash) = decode(&item.value, saved).filter(|_| is_row) {
        item.value = encode(restored, hash);
    }
    item
}

/// Fails if a copy's hash differs from its original's.
pub(super) fn check(original: Option<u64>, copy: u64) -> Result<(), StorageError> {
    match original {
        Some(original) if copy != original => Err(StorageError::application(format!(
            "the copy's state hash is {copy:x}, but that of the original was {original:x}. Saving or \
             restoring the state loses a part of it"
        ))),
        _ => Ok(()),
    }
}
