//! The store's directory of trees and group metadata. It is a tree itself, so a checkpoint writes
//! only the parts that changed.
//!
//! The key `T` + group + kind maps to a tree's root reference, entry counts and size, or to a
//! page number of 0 and the tree's entries (`inline`). The key `G` + group maps to the group's
//! metadata. Numbers in keys are big-endian. The whole catalogue is also kept in memory, since it grows
//! with the number of groups and not with their data.

use super::inline;
use super::meta::Meta;
use super::node::{Node, Root, stored_root};
use super::page::{LEVEL_MAX, PageRef, u64_at};
use super::pager::Pager;
use crate::types::{GroupId, StorageError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

/// Distinguishes the trees of one group. Higher layers define what the numbers mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TreeKind(pub u8);

#[derive(Clone, Debug, Default)]
pub(super) struct Catalogue {
    /// The root of the B-tree in which this catalogue is stored.
    pub root: Root,
    pub trees: BTreeMap<(GroupId, TreeKind), Root>,
    /// Each group's metadata. It is a `Box` because a shared `Bytes` would need an extra allocation
    /// per group.
    pub metas: BTreeMap<GroupId, Box<[u8]>>,
}

/// For each group whose metadata differs between two checkpoints, its metadata in the older one, or
/// `None` if it had none.
pub(super) type OlderMetas = BTreeMap<GroupId, Option<Box<[u8]>>>;

impl Catalogue {
    /// Returns the part of the catalogue for `groups`, or all of it for `None`.
    pub fn part(&self, groups: Option<&BTreeSet<GroupId>>) -> Catalogue {
        let Some(groups) = groups else { return self.clone() };

        let mut part = Catalogue { root: self.root.clone(), ..Catalogue::default() };
        for &group in groups {
            let trees = self.trees.range((group, TreeKind(0))..=(group, TreeKind(u8::MAX)));
            part.trees.extend(trees.map(|(key, root)| (*key, root.clone())));
            part.metas.extend(self.metas.get(&group).map(|meta| (group, meta.clone())));
        }
        part
    }

    /// Replaces the entries of some groups. `old` holds those groups' current entries (see `part`),
    /// and `new` their new ones.
    pub fn replace(&mut self, old: &Catalogue, new: Catalogue) {
        for key in old.trees.keys().filter(|key| !new.trees.contains_key(key)) {
            self.trees.remove(key);
        }
        for group in old.metas.keys().filter(|group| !new.metas.contains_key(group)) {
            self.metas.remove(group);
        }

        self.trees.extend(new.trees);
        // Insert only the group metadata that has changed. Unchanged metadata keeps its existing
        // heap allocation.
        self.metas.extend(
            new.metas.into_iter().filter(|(group, meta)| old.metas.get(group) != Some(meta)),
        );
        self.root = new.root;
    }

    pub fn metas_before(&self, newer: &Catalogue) -> OlderMetas {
        let groups = self.metas.keys().chain(newer.metas.keys());
        let differing = groups.filter(|group| self.metas.get(group) != newer.metas.get(group));
        differing.map(|group| (*group, self.metas.get(group).cloned())).collect()
    }
}

const NO_PAGE: [u8; 8] = [0; 8];
const ROOT_BYTES: usize = PageRef::BYTES + 24;
/// Upper limit on a tree's stored page count (4 PiB), so that sums of tree sizes in bytes cannot
/// overflow. The count is only an estimate, so a larger one is lowered instead of refused.
const TREE_PAGES_MAX: u64 = 1 << 40;

pub(super) fn tree_key(group: GroupId, kind: TreeKind) -> Vec<u8> {
    [&b"T"[..], &group.0.to_be_bytes(), &[kind.0]].concat()
}

pub(super) fn meta_key(group: GroupId) -> Vec<u8> {
    [&b"G"[..], &group.0.to_be_bytes()].concat()
}

/// Encodes the root of a tree that is inline or written.
pub(super) fn encode_tree(root: &Root) -> Vec<u8> {
    match root.inline() {
        Some(entries) => [&NO_PAGE[..], entries].concat(),
        None => encode_root(root.page().expect("a listed tree is written"), root),
    }
}

fn encode_root(page: PageRef, root: &Root) -> Vec<u8> {
    let mut out = vec![0; ROOT_BYTES];
    page.encode(&mut out);
    out[24..32].copy_from_slice(&root.entries.to_le_bytes());
    out[32..40].copy_from_slice(&root.live.to_le_bytes());

    // Pack two fields into one `u64`: the root's level in the low byte, and the tree's page count
    // in the other seven bytes.
    let pages = u64::try_from(root.pages).unwrap_or(0).min(TREE_PAGES_MAX);
    out[40..48].copy_from_slice(&(pages << 8 | u64::from(root.level)).to_le_bytes());
    out
}

fn decode_root(bytes: &[u8]) -> Option<Root> {
    if let Some(entries) = bytes.strip_prefix(&NO_PAGE) {
        return inline::root(entries);
    }

    if bytes.len() != ROOT_BYTES || bytes[40] > LEVEL_MAX {
        return None;
    }

    let level = bytes[40];
    let totals = (u64_at(bytes, 24), u64_at(bytes, 32));
    let pages = (u64_at(bytes, 40) >> 8).min(TREE_PAGES_MAX) as i64;
    Some(stored_root(PageRef::decode(bytes), level, totals, pages))
}

/// Returns the root reference and level from a catalogue entry, if the entry describes a tree.
#[cfg(any(test, feature = "inside"))]
pub(super) fn reference(key: &[u8], value: &[u8]) -> Option<(PageRef, u8)> {
    if key.first() != Some(&b'T') {
        return None;
    }
    decode_root(value)?.page_and_level()
}

fn group_of(bytes: &[u8]) -> GroupId {
    GroupId(u64::from_be_bytes(bytes[..8].try_into().expect("eight bytes")))
}

/// Returns the root of the catalogue tree that `meta` references.
pub(super) fn root_of(meta: &Meta) -> Root {
    match meta.catalogue {
        Some(page) => stored_root(page, meta.catalogue_level, (meta.catalogue_entries, 0), 0),
        None => Root::default(),
    }
}

pub(super) fn read(pager: &Pager, meta: &Meta) -> Result<Catalogue, StorageError> {
    let mut catalogue = Catalogue { root: root_of(meta), ..Catalogue::default() };

    // Limit the number of pages read, so that a corrupt catalogue cannot cause endless reading. A
    // valid tree references each page once, so it never has more pages than the file.
    let mut pages_left = pager.file_pages.load(Ordering::Acquire);
    if let Some(page) = meta.catalogue {
        read_below(pager, &page, meta.catalogue_level, &mut pages_left, &mut catalogue)?;
    }

    // Rebuild the `BTreeMap`s to save memory, because inserting keys in order leaves their nodes
    // half empty.
    catalogue.trees = catalogue.trees.into_iter().collect();
    catalogue.metas = catalogue.metas.into_iter().collect();
    Ok(catalogue)
}

fn read_below(
    pager: &Pager,
    at: &PageRef,
    level: u8,
    pages_left: &mut u64,
    into: &mut Catalogue,
) -> Result<(), StorageError> {
    let Some(left) = pages_left.checked_sub(u64::from(at.pages.max(1))) else {
        let found = "pages that are referenced twice".into();
        return Err(pager.corrupt(at.offset(), "a valid catalogue tree".into(), found));
    };
    *pages_left = left;

    let node: Node = pager.read(at, level)?;
    for i in 0..node.body.len() {
        if level > 0 {
            read_below(pager, &node.body.record(i).page, level - 1, pages_left, into)?;
            continue;
        }

        let (key, value) = (node.body.key(i), node.body.value(i));
        let is_known = match (key.first(), key.len()) {
            (Some(b'T'), 10) => match decode_root(value) {
                Some(root) => {
                    into.trees.insert((group_of(&key[1..]), TreeKind(key[9])), root);
                    true
                }
                None => false,
            },
            (Some(b'G'), 9) => {
                into.metas.insert(group_of(&key[1..]), value.into());
                true
            }
            _ => false,
        };
        if !is_known {
            let found = format!(
                "an unrecognized key in the store file's list of B-trees (key {key:02x?}, \
                 entry {i} of the page)"
            );
            return Err(pager.corrupt(
                at.offset(),
                "a tree root or Raft group metadata".into(),
                found,
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_from_before_pages_were_counted_is_read() {
        let page = PageRef { page: 7, checkpoint: 3, crc: 9, pages: 1 };
        let root = stored_root(page, 2, (40, 30), 70_000);
        let mut bytes = encode_root(page, &root);
        let decoded = |bytes: &[u8]| {
            decode_root(bytes)
                .map(|root| (root.page(), root.level, root.entries, root.live, root.pages))
        };
        assert_eq!(decoded(&bytes), Some((Some(page), 2, 40, 30, 70_000)));
        bytes[41..].fill(0xff);
        assert_eq!(decoded(&bytes), Some((Some(page), 2, 40, 30, 1 << 40)));
        bytes[41..].fill(0);
        assert_eq!(decoded(&bytes), Some((Some(page), 2, 40, 30, 0)));
        bytes[40] = LEVEL_MAX + 1;
        assert_eq!(decoded(&bytes), None);
    }
}
