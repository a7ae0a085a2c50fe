//! Point lookups, and counting live entries from subtree counts.

use super::node::{Item, Node};
use super::page::floor;
use super::pager::Pager;
use super::trail::Trail;
use crate::types::StorageError;
use bytes::Bytes;
use quorate_raft::buggify;

/// Whether a value is returned as a slice of its node or as a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueMode {
    /// Return a slice of the node. For readers, whose nodes never change.
    Slice,
    /// Return a copy of the value. The tree's writer uses this mode, because while a slice of a
    /// node exists, changing that node requires copying all of it.
    Copy,
    /// Return an empty value, for a caller that needs only the `live` flag.
    Omit,
}

/// Maximum size in bytes of a value that `ValueMode::Copy` copies. A larger value is returned as a
/// slice of its node. That forces a copy of the node if the node changes while the slice exists,
/// but is still cheaper than always copying a large value.
const COPY_BYTES_MAX: usize = 2048;

pub(super) fn item(node: &Node, i: usize, mode: ValueMode) -> Item {
    let is_worth_copying = || {
        node.written().is_none()
            && node.body.value(i).len() <= buggify::limit("value-copy", COPY_BYTES_MAX, 8)
    };
    let value = match mode {
        ValueMode::Omit => Bytes::new(),
        ValueMode::Copy if is_worth_copying() => Bytes::copy_from_slice(node.body.value(i)),
        ValueMode::Copy | ValueMode::Slice => node.body.value_shared(i),
    };
    Item { value, live: node.body.is_live(i) }
}

pub(super) fn get(
    pager: &Pager,
    node: &Node,
    key: &[u8],
    mode: ValueMode,
) -> Result<Option<Item>, StorageError> {
    get_marking(pager, node, key, mode, &Trail::default())
}

/// Like `get`, and leaves the positions on the way in `trail`.
pub(super) fn get_marking(
    pager: &Pager,
    node: &Node,
    key: &[u8],
    mode: ValueMode,
    trail: &Trail,
) -> Result<Option<Item>, StorageError> {
    let found = trail.mark(&node.body, node.level, key);
    if node.is_leaf() {
        return Ok(found.ok().map(|i| item(node, i, mode)));
    }

    let i = floor(found);
    match node.child_in_memory(i) {
        Some(child) => get_marking(pager, child, key, mode, trail),
        None => {
            let child = pager.load(&node.body.record(i).page, node.level - 1)?;
            get_marking(pager, &child, key, mode, trail)
        }
    }
}

/// Counts the entries with a key below `key`, and those of them that have their `live` flag set. With
/// `or_equal`, `key` itself counts too. Reads only one path from `node` to a leaf.
pub(super) fn count_below(
    pager: &Pager,
    node: &Node,
    key: &[u8],
    or_equal: bool,
) -> Result<(u64, u64), StorageError> {
    if node.is_leaf() {
        let end = match node.body.search(key) {
            Ok(i) => i + usize::from(or_equal),
            Err(i) => i,
        };
        return Ok((end as u64, node.body.live_before(end) as u64));
    }

    let i = node.body.child_for(key);
    let child = pager.child(node, i)?;
    let (mut entries, mut live) = count_below(pager, &child, key, or_equal)?;
    for left in (0..i).map(|left| node.body.record(left)) {
        entries = entries.saturating_add(left.entries);
        live = live.saturating_add(left.live);
    }
    Ok((entries, live))
}
