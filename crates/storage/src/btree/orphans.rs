//! Rebuilds a damaged inner node from its children, without a peer.
//!
//! The children of an unreadable node are *orphans*: the free-space map marks their pages as used,
//! but no readable node references them. Their headers and entries yield everything that their
//! parent held, except for the separator keys. A separator is the shortest possible one unless keys
//! beside it were removed, in which case it is taken from the remains of the damaged page.
//!
//! The result is written only if it has the checksum that the node's own parent has recorded. That
//! checksum covers the children's checksums, so it also proves that the children are intact.

use super::allocator::{Bits, StoredMap};
use super::catalogue;
use super::insert::separator;
use super::meta::META_PAGES;
use super::page::{self, ChildRecord, HEADER_BYTES, PAGE_BYTES, PageRef, Slotted};
use super::pager::{Pager, unless_damaged};
use super::store::Store;
use crate::io::reread::{Source, is_medium_error};
use crate::types::StorageError;
use bytes::Bytes;
use quorate_raft::probes::probe;

/// A node, as its parent describes it.
#[derive(Clone)]
pub(super) struct Subtree {
    pub at: PageRef,
    pub level: u8,
    /// A lower bound of the subtree's keys.
    pub from: Bytes,
    pub entries: u64,
}

struct Orphan {
    record: ChildRecord,
    level: u8,
    /// The first and last keys of the orphan's subtree.
    first: Vec<u8>,
    last: Vec<u8>,
}

/// The orphans of the newest checkpoint, ordered by their first keys.
pub(super) struct Orphans(Vec<Orphan>);

impl Orphans {
    pub fn find(store: &Store) -> Result<Orphans, StorageError> {
        let pager = store.pager();
        let meta = store.0.state().meta.clone();
        let Some(map) = unless_damaged(StoredMap::read(pager, &meta))? else {
            probe("repair/orphans-need-free-space-map");
            return Ok(Orphans(Vec::new()));
        };

        let mut unclaimed = map.used;
        let trees = store.0.state().catalogue.trees.clone();
        for root in trees.into_values().chain([catalogue::root_of(&meta)]) {
            if let Some(at) = root.page() {
                claim(pager, at, root.level, &mut unclaimed)?;
            }
        }

        // A parent usually lies after its children, so a backward search skips most of the leaves.
        let mut found = Vec::new();
        for page in (META_PAGES..unclaimed.top()).rev() {
            if unclaimed.get(page)
                && let Some((at, level)) = node_at(pager, page, &unclaimed)?
            {
                claim(pager, at, level, &mut unclaimed)?;
                // The node is an orphan unless its parent is found later.
                unclaimed.set(page, true);
                found.push((at, level));
            }
        }

        let mut orphans = Vec::new();
        for (at, level) in found.into_iter().filter(|(at, _)| unclaimed.get(at.page)) {
            orphans.extend(unless_corrupt(Orphan::read(pager, at, level))?);
        }
        orphans.sort_by(|a, b| a.first.cmp(&b.first));
        Ok(Orphans(orphans))
    }

    /// Returns the original pages of the inner node `lost`, if they can be reproduced.
    pub fn rebuild(&self, pager: &Pager, lost: &Subtree) -> Result<Option<Vec<u8>>, StorageError> {
        let may_be_child =
            |orphan: &&Orphan| orphan.level + 1 == lost.level && orphan.first[..] >= lost.from[..];
        let candidates: Vec<&Orphan> = self.0.iter().filter(may_be_child).collect();
        let bytes = lost.at.pages as usize * PAGE_BYTES;
        let remains = read_unchecked(pager, lost.at.page, bytes)?;

        // Other damaged nodes have orphans too. Try each sequence with the right number of entries.
        Ok((0..candidates.len()).find_map(|start| {
            let rest = &candidates[start..];
            let mut entries = 0_u64;
            let last = rest.iter().take(bytes / ChildRecord::BYTES).position(|child| {
                entries = entries.saturating_add(child.record.entries);
                entries == lost.entries
            })?;
            parent_of(&rest[..=last], lost, &remains)
        }))
    }
}

impl Orphan {
    fn read(pager: &Pager, at: PageRef, level: u8) -> Result<Orphan, StorageError> {
        let top = pager.load_once(&at, level)?;
        let edge = |position: fn(&Slotted) -> usize| {
            let mut node = top.clone();
            while !node.is_leaf() {
                let child = node.body.record(position(&node.body)).page;
                node = pager.load_once(&child, node.level - 1)?;
            }
            Ok::<_, StorageError>(node.body.key(position(&node.body)).to_vec())
        };

        let (first, last) = (edge(|_| 0)?, edge(|body| body.len() - 1)?);
        Ok(Orphan { record: top.record(), level, first, last })
    }
}

/// Returns the encoded parent of `children` that has the checksum of `lost`, if there is one.
fn parent_of(children: &[&Orphan], lost: &Subtree, remains: &[u8]) -> Option<Vec<u8>> {
    if children.windows(2).any(|pair| pair[0].last >= pair[1].first) {
        return None;
    }

    let encode = |trusts_remains: &dyn Fn(usize) -> bool| {
        let mut body = Slotted::with_capacity(remains.len());
        body.push(b"", &children[0].record.encode(), false);
        for (i, pair) in (1..).zip(children.windows(2)) {
            let (left, right) = (&pair[0].last[..], &pair[1].first[..]);
            let key = page::unchecked_key(remains, i)
                .filter(|key| trusts_remains(i) && left < *key && *key <= right)
                .map_or_else(|| separator(left, right), <[u8]>::to_vec);
            body.push(&key, &pair[1].record.encode(), false);
        }

        let mut image = Vec::new();
        body.encode(lost.level, lost.at.page, lost.at.checkpoint, &mut image, |_| None);
        (crc32fast::hash(&image) == lost.at.crc).then_some(image)
    };

    // A damaged separator may still lie between its children, so distrust each one in turn.
    encode(&|_| false).or_else(|| (0..children.len()).find_map(|bad| encode(&|i| i != bad)))
}

/// Removes the pages of a subtree from `unclaimed`, as far as its inner nodes are readable.
fn claim(pager: &Pager, at: PageRef, level: u8, unclaimed: &mut Bits) -> Result<(), StorageError> {
    let mut stack = vec![(at, level)];
    while let Some((at, level)) = stack.pop() {
        let mut was_unclaimed = false;
        for page in (at.page..=u64::MAX).take(at.pages as usize) {
            if !unclaimed.set(page, false) {
                break;
            }
            was_unclaimed = true;
        }

        if was_unclaimed
            && level > 0
            && let Some(node) = unless_corrupt(pager.load_once(&at, level))?
        {
            stack.extend((0..node.body.len()).map(|i| (node.body.record(i).page, level - 1)));
        }
    }
    Ok(())
}

/// Returns a reference to the node that appears to start at `page`, and its level.
fn node_at(
    pager: &Pager,
    page: u64,
    unclaimed: &Bits,
) -> Result<Option<(PageRef, u8)>, StorageError> {
    let header = page::unchecked_header(&read_unchecked(pager, page, HEADER_BYTES)?);
    let fits = |(at, _): &(PageRef, u8)| {
        at.page == page && (page..page + u64::from(at.pages)).all(|covered| unclaimed.get(covered))
    };
    let Some((at, level)) = header.filter(fits) else { return Ok(None) };

    let crc = crc32fast::hash(&read_unchecked(pager, page, at.pages as usize * PAGE_BYTES)?);
    Ok(Some((PageRef { crc, ..at }, level)))
}

/// Reads without verifying a checksum. Returns zeros if a sector is unreadable.
fn read_unchecked(pager: &Pager, page: u64, bytes: usize) -> Result<Vec<u8>, StorageError> {
    let mut buf = vec![0; bytes];
    match Source::Cache.read_twice(&*pager.file, &mut buf, page * PAGE_BYTES as u64) {
        Err(error) if is_medium_error(&error) => Ok(vec![0; bytes]),
        read => read.map(|()| buf),
    }
}

/// Returns `None` for a malformed node as well as for a wrong checksum, because no parent vouches
/// for an orphan.
fn unless_corrupt<T>(read: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match read {
        Err(StorageError::Corrupt { .. }) => Ok(None),
        read => read.map(Some),
    }
}
