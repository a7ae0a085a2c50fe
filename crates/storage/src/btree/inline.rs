//! *Inline* trees, which are so small that the catalogue holds their entries instead of a reference.
//!
//! A checkpoint of thousands of tiny groups would otherwise write a page for each of their trees.
//!
//! ```text
//! entry   live flag u8 | key length u8 | value length u8 | key | value
//! ```

use super::node::{Child, Counters, Node, Root};
use super::page::{HEADER_BYTES, Slotted};
use crate::types::GroupId;
use std::sync::Arc;

/// The first file format with inline trees.
const FORMAT: u32 = 7;
/// Kept low, because the whole catalogue is in memory and has a second copy on the disk.
const BYTES_MAX: usize = 128;

/// Returns the encoded entries of a tree that a checkpoint in `format` stores inline. The root group's
/// trees never are: there is only one, and its pages have their own rules for repair.
pub(super) fn entries_of(group: GroupId, root: &Root, format: u32) -> Option<Arc<[u8]>> {
    let body = match root.child.as_ref()? {
        Child::Inline(entries) => return Some(entries.clone()),
        // The tree's handle still refers to a written leaf by its page.
        Child::Mem(node) if node.is_leaf() && node.written().is_none() => &node.body,
        _ => return None,
    };
    if format < FORMAT || group == GroupId::ROOT || body.used_bytes() > HEADER_BYTES + BYTES_MAX {
        return None;
    }

    let mut out = Vec::with_capacity(BYTES_MAX);
    for i in 0..body.len() {
        let (key, value) = (body.key(i), body.value(i));
        out.extend([body.is_live(i).into(), key.len() as u8, value.len() as u8]);
        out.extend_from_slice(key);
        out.extend_from_slice(value);
    }
    Some(out.into())
}

/// Returns `None` unless `entries` are well formed and in order.
fn decode(mut entries: &[u8]) -> Option<Slotted> {
    let mut body = Slotted::with_capacity(HEADER_BYTES + BYTES_MAX);
    while let [live @ (0 | 1), key, value, rest @ ..] = entries {
        let (key, rest) = rest.split_at_checked(usize::from(*key))?;
        let (value, rest) = rest.split_at_checked(usize::from(*value))?;
        // Each key must be greater than all earlier ones.
        if body.search(key) != Err(body.len()) {
            return None;
        }
        body.push(key, value, *live == 1);
        entries = rest;
    }
    (entries.is_empty() && body.len() > 0).then_some(body)
}

/// Validates the entries from a catalogue. The tree still counts as one page, as it does in memory.
pub(super) fn root(entries: &[u8]) -> Option<Root> {
    if entries.len() > BYTES_MAX {
        return None;
    }

    let body = decode(entries)?;
    let child = Some(Child::Inline(entries.into()));
    Some(Root { child, level: 0, entries: body.len() as u64, live: body.live() as u64, pages: 1 })
}

pub(super) fn node(entries: &[u8], counters: &Arc<Counters>) -> Node {
    Node::inline(decode(entries).expect("they were validated"), counters)
}
