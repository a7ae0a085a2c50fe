//! Removing one entry from a tree, and the resulting node merges.
//!
//! An empty node is removed from its parent. A node that is less than a quarter full is merged with
//! a neighbour, but only if the merged node has some free space. Otherwise the next put would split
//! it again. Entries are never redistributed between neighbours, because that costs more than
//! leaving nodes half empty.

use super::lookup::{ValueMode, get};
use super::node::{Child, Item, Node, Root, make_mut};
use super::page::{ChildRecord, HEADER_BYTES, Slotted};
use super::pager::Pager;
use crate::types::StorageError;
use std::sync::Arc;

pub(super) fn remove(
    pager: &Pager,
    root: &mut Root,
    key: &[u8],
) -> Result<Option<Item>, StorageError> {
    let Some(mut node) = pager.root(root)? else { return Ok(None) };

    // Look the key up first. Removal marks every node from the root to the leaf as dirty, which
    // would be wasted if the key is missing.
    let Some(old) = get(pager, &node, key, ValueMode::Copy)? else { return Ok(None) };

    // Drop the `Arc` in `root`. Otherwise the node would look shared and be copied needlessly.
    root.child = None;
    let removed = remove_at(pager, &mut node, key, old.live, &mut root.pages);
    if let Err(error) = removed {
        root.child = Some(Child::Mem(node));
        return Err(error);
    }
    root.entries -= 1;
    root.live -= u64::from(old.live);

    // Collapse inner roots that have only one child.
    while !node.is_leaf() && node.body.len() == 1 {
        root.pages -= i64::from(node.body.pages());
        node = pager.child(&node, 0)?;
    }

    root.level = node.level;
    if node.body.len() > 0 {
        root.child = Some(Child::Mem(node));
    } else {
        assert_eq!((root.entries, root.live), (0, 0), "an empty tree counts entries");
        root.pages -= i64::from(node.body.pages());
        root.level = 0;
    }
    Ok(Some(old))
}

/// Removes `key`, which must exist, from a subtree. Adds the change in the tree's page count to
/// `grown`.
fn remove_at(
    pager: &Pager,
    slot: &mut Arc<Node>,
    key: &[u8],
    live: bool,
    grown: &mut i64,
) -> Result<(), StorageError> {
    let before = i64::from(slot.body.pages());
    if slot.is_leaf() {
        let i = slot.body.search(key).expect("the key was found on the way down");
        make_mut(slot).body.remove(i);
        *grown += i64::from(slot.body.pages()) - before;
        return Ok(());
    }

    let i = slot.body.child_for(key);
    let node = pager.parent_mut(slot, i)?;
    let child = node.children[i].as_mut().expect("the child is in memory");
    remove_at(pager, child, key, live, grown)?;

    let is_sparse = child.body.used_bytes() < pager.shape.max_bytes(child.level) / 4;
    if child.body.len() == 0 {
        *grown -= i64::from(child.body.pages());
        remove_child(node, i);
    } else {
        let mut record = node.body.record(i);
        record.entries -= 1;
        record.live -= u64::from(live);
        node.body.set_record(i, &record);
        if is_sparse && node.body.len() > 1 {
            merge(pager, node, i, grown)?;
        }
    }

    *grown += i64::from(node.body.pages()) - before;
    node.update_dirty_bytes();
    Ok(())
}

/// Removes child `i` from an inner node. If that was the first child, the next one's key is
/// cleared, because an inner node's first key is always empty.
fn remove_child(node: &mut Node, i: usize) {
    node.body.remove(i);
    node.children.remove(i);
    if i == 0 && node.body.len() > 0 {
        let record = node.body.record(0);
        node.body.remove(0);
        let inserted = node.body.try_insert(0, b"", &record.encode(), false, usize::MAX);
        assert!(inserted, "a shorter key does not fit");
    }
}

/// Merges child `i` with a neighbour if the result is at most three quarters full.
fn merge(pager: &Pager, node: &mut Node, i: usize, grown: &mut i64) -> Result<(), StorageError> {
    let left = if i + 1 < node.body.len() { i } else { i - 1 };
    let right = left + 1;
    let level = node.level - 1;
    let max = pager.shape.max_bytes(level);

    let separator = node.body.key(right).to_vec();
    let (a, b) = (pager.child(node, left)?, pager.child(node, right)?);
    let joined = a.body.used_bytes() + b.body.used_bytes() - HEADER_BYTES
        + if level > 0 { separator.len() } else { 0 };
    if joined > max - max / 4 {
        return Ok(());
    }

    let mut body = Slotted::with_capacity((joined + max / 8).min(max));
    for k in 0..a.body.len() {
        body.push(a.body.key(k), a.body.value(k), a.body.is_live(k));
    }
    for k in 0..b.body.len() {
        // An inner node's first key is stored as empty. In the merged node, `b`'s first child is no
        // longer first and needs a real key, so use the parent's separator key.
        let key = if level > 0 && k == 0 { &separator[..] } else { b.body.key(k) };
        body.push(key, b.body.value(k), b.body.is_live(k));
    }

    let mut children = Vec::new();
    if level > 0 {
        for from in [&a, &b] {
            children.extend((0..from.body.len()).map(|k| from.child_in_memory(k).cloned()));
        }
    }

    *grown += i64::from(body.pages()) - i64::from(a.body.pages()) - i64::from(b.body.pages());
    let joined = Arc::new(Node::dirty(level, body, children, &pager.counters));
    drop((a, b));

    let record: ChildRecord = joined.record();
    node.children[left] = Some(joined);
    node.body.set_record(left, &record);
    node.body.remove(right);
    node.children.remove(right);
    Ok(())
}
