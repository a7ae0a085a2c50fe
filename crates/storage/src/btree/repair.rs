//! Repairs damaged pages in place.
//!
//! A parent stores the checksum of each child's page, and a node's entries determine its encoding.
//! Any store with the same entries can therefore reproduce a lost leaf byte for byte, even if its
//! own file is laid out differently. The checksum proves that the reproduced leaf is correct.
//! Writing those bytes back repairs every checkpoint and view that references the page. A crash
//! during that write leaves the page no worse than before. An inner node describes this file's own
//! layout, so it is reproduced from its children instead (`orphans`).
//!
//! The pager records each page that fails its checksum, on whichever thread it was read.
//! `Store::examine_damage` finds out what those pages held. The methods that write must run on the
//! thread that runs checkpoints, so that the newest checkpoint cannot change under them.

use super::catalogue::TreeKind;
use super::orphans::{Orphans, Subtree};
use super::page::{HEADER_BYTES, PAGE_BYTES, PageRef, Slotted};
use super::pager::unless_damaged;
use super::store::Store;
use super::view::View;
use crate::io::reread::Source;
use crate::types::{GroupId, StorageError};
use bytes::Bytes;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// Maximum size of a leaf that can be rebuilt, in pages. A peer must be able to send the rebuilt
/// leaf in one message.
const LEAF_PAGES_MAX: u32 = 1024;

/// Everything that is needed to rebuild a leaf from another copy of its tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostLeaf {
    /// The group that the tree belongs to.
    pub group: GroupId,
    /// Which of the group's trees has the leaf.
    pub kind: TreeKind,
    /// A key that is at most the leaf's first key, and greater than every key in earlier leaves.
    pub from: Bytes,
    /// Number of entries in the leaf.
    pub entries: u64,
    /// Number of the leaf's first page.
    pub page: u64,
    /// Length of the leaf in pages.
    pub pages: u32,
    /// Number of the checkpoint that wrote the leaf.
    pub checkpoint: u64,
    /// Checksum of the leaf's pages.
    pub crc: u32,
}

impl LostLeaf {
    fn reference(&self) -> PageRef {
        PageRef { page: self.page, checkpoint: self.checkpoint, crc: self.crc, pages: self.pages }
    }
}

/// A damaged node of a tree in the newest checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedPage {
    /// The group that the tree belongs to.
    pub group: GroupId,
    /// The node's byte offset in the store file.
    pub offset: u64,
    /// What another store needs to know to rebuild this node, if it is a leaf. `None` for an inner
    /// node, because only leaves can be rebuilt from another store.
    pub leaf: Option<LostLeaf>,
}

/// The result of `Store::examine_damage`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Examination {
    /// All nodes that are known to be damaged.
    pub damaged: Vec<DamagedPage>,
    /// The nodes that were just rewritten from the cache, their second copies or their children.
    pub repaired: Vec<DamagedPage>,
}

impl Store {
    /// Returns whether a read has found a damaged page since `examine_damage` last ran.
    pub fn has_new_damage(&self) -> bool {
        self.pager().damage.is_new()
    }

    /// Locates the pages that reads have found damaged, and repairs those that are cached, have a
    /// second copy (`copies`) or follow from their children (`orphans`). Pages that the newest
    /// checkpoint does not use are forgotten. This reads the inner nodes of every tree, which are
    /// about 1% of the file.
    pub fn examine_damage(&self) -> Result<Examination, StorageError> {
        let pager = self.pager();
        let mut found = Examination::default();
        let suspects = pager.damage.take();
        let Some(oldest) = suspects.values().map(|at| at.checkpoint).min() else {
            return Ok(found);
        };

        // A page does not say which tree it belongs to, so search all trees for the suspects.
        let trees = self.0.state().catalogue.trees.clone();
        let mut inner = Vec::new();
        for ((group, kind), root) in trees {
            let Some(at) = root.page() else { continue };
            let mut stack =
                vec![Subtree { at, level: root.level, from: Bytes::new(), entries: root.entries }];
            while let Some(subtree) = stack.pop() {
                let Subtree { at, level, from, entries } = subtree.clone();
                let describe = || {
                    let PageRef { page, checkpoint, crc, pages } = at;
                    let from = Bytes::copy_from_slice(&from);
                    let leaf =
                        LostLeaf { group, kind, from, entries, page, pages, checkpoint, crc };
                    let can_be_rebuilt = level == 0 && pages <= LEAF_PAGES_MAX;
                    DamagedPage { group, offset: at.offset(), leaf: can_be_rebuilt.then_some(leaf) }
                };

                if is_among(&suspects, &at) && self.is_still_damaged(&at)? {
                    if !self.rewrite_from_cache(&at)? && !self.rewrite_from_copy(&at)? {
                        probe("repair/page-has-no-local-copy");
                        found.damaged.push(describe());
                        if level > 0 {
                            inner.push(subtree);
                        }
                        continue;
                    }
                    found.repaired.push(describe());
                }

                // A node is never older than its children, so skip a subtree whose root is older
                // than every damaged page.
                if level == 0 || at.checkpoint < oldest {
                    continue;
                }
                let Some(node) = unless_damaged(pager.load_once(&at, level))? else {
                    probe("repair/inner-node-blocks-examination");
                    found.damaged.push(describe());
                    inner.push(subtree);
                    continue;
                };

                for i in 0..node.body.len() {
                    let child = node.body.record(i);
                    if level > 1 || is_among(&suspects, &child.page) {
                        let from = if i == 0 { from.clone() } else { node.body.key_shared(i) };
                        stack.push(Subtree {
                            at: child.page,
                            level: level - 1,
                            from,
                            entries: child.entries,
                        });
                    }
                }
            }
        }

        self.rebuild_inner_nodes(&inner, &mut found)?;
        pager.damage.mark_examined(found.damaged.iter().map(|it| it.offset / PAGE_BYTES as u64));
        Ok(found)
    }

    /// Returns whether the extent is damaged on the device or in the page cache.
    fn is_still_damaged(&self, at: &PageRef) -> Result<bool, StorageError> {
        let pager = self.pager();
        Ok(pager.is_damaged(at)? || unless_damaged(pager.read_extent(at))?.is_none())
    }

    fn rebuild_inner_nodes(
        &self,
        lost: &[Subtree],
        found: &mut Examination,
    ) -> Result<(), StorageError> {
        let pager = self.pager();
        let has_changed = pager.damage.note_inner_nodes(lost.iter().map(|node| node.at).collect());
        if !has_changed || lost.is_empty() {
            return Ok(());
        }

        probe("repair/orphans-sought");
        let orphans = Orphans::find(self)?;
        for node in lost {
            let Some(image) = orphans.rebuild(pager, node)? else { continue };
            if self.rewrite(&node.at, &image)? {
                probe("repair/inner-node-rebuilt");
                let is_node = |damaged: &mut DamagedPage| damaged.offset == node.at.offset();
                found.repaired.extend(found.damaged.extract_if(.., is_node));
            } else {
                probe("repair/inner-node-lacks-space");
                // The disk is full, so the next examination has to try again.
                pager.damage.note_inner_nodes(Vec::new());
            }
        }
        Ok(())
    }

    fn rewrite_from_cache(&self, at: &PageRef) -> Result<bool, StorageError> {
        // The damage may be only on the device, or only in the page cache.
        for source in [Source::Cache, Source::Device] {
            if let Some(image) = unless_damaged(self.pager().read_extent_from(source, at))? {
                probe("repair/page-taken-from-other-read");
                return self.rewrite(at, &image);
            }
        }

        let Some(node) = self.pager().cache.get(at) else { return Ok(false) };
        probe("repair/page-taken-from-node-cache");
        // The rewritten page must have its original checksum. Try the cached node's buffer first:
        // if the node was read from the file, that buffer is the original page. Encoding the node
        // again is only the fallback, because earlier releases did not store entries in key order,
        // so it may give another checksum.
        Ok(self.rewrite(at, node.body.buffer())?
            || self.rewrite(at, &encode(&node.body, node.level, at))?)
    }

    /// Writes `image` to the extent at `at` if it has the right checksum, and the disk has space.
    pub(super) fn rewrite(&self, at: &PageRef, image: &[u8]) -> Result<bool, StorageError> {
        let range = at.offset()..at.offset() + image.len() as u64;
        if !is_image_of(at, image) || !self.pager().file.unshare(range) {
            probe("repair/page-image-not-written");
            return Ok(false);
        }

        let pager = self.pager();
        debug_assert_eq!(crc32fast::hash(image), at.crc, "a page is replaced with other data");
        pager.file.write_at(&[image], at.offset())?;
        pager.file.sync_data().inspect_err(|_| self.0.mark_unsynced())?;
        pager.damage.forget(at);
        Ok(true)
    }

    /// Rebuilds a leaf that is damaged in another store, using the entries in this store's newest
    /// checkpoint. Returns `None` if this store has different entries in the leaf's key range, or
    /// if they are damaged here too.
    pub fn rebuild_leaf(&self, leaf: &LostLeaf) -> Result<Option<Bytes>, StorageError> {
        let state = self.0.state();
        let root = state.catalogue.trees.get(&(leaf.group, leaf.kind)).cloned();
        let pin = self.0.epochs.durable();
        let view = View::new(self.clone(), root.unwrap_or_default(), pin, Vec::new(), None);
        drop(state);

        let capacity = leaf.pages.min(LEAF_PAGES_MAX) as usize * PAGE_BYTES;
        let collect = || {
            let mut cursor = view.cursor_once();
            let mut body = Slotted::with_capacity(capacity);
            cursor.seek(&leaf.from)?;
            while (body.len() as u64) < leaf.entries
                && body.used_bytes() <= capacity.max(HEADER_BYTES)
            {
                let Some((key, value, live)) = cursor.next()? else { break };
                body.push(&key, &value, live);
            }
            Ok(body)
        };

        let at = leaf.reference();
        let image = unless_damaged(collect())?.map(|body| encode(&body, 0, &at));
        Ok(image.filter(|image| is_image_of(&at, image)).map(Bytes::from))
    }

    /// Writes `image`, the result of `rebuild_leaf` in another store, over a damaged leaf. Returns
    /// false and writes nothing if the checksum is wrong, or if the leaf is no longer in use.
    pub fn repair_leaf(&self, leaf: &LostLeaf, image: &[u8]) -> Result<bool, StorageError> {
        let root = self.0.state().catalogue.trees.get(&(leaf.group, leaf.kind)).cloned();
        let Some((mut at, top)) = root.and_then(|root| root.page_and_level()) else {
            probe("repair/leaf-of-deleted-tree-dropped");
            return Ok(false);
        };

        for level in (1..=top).rev() {
            let Some(node) = unless_damaged(self.pager().load_once(&at, level))? else {
                probe("repair/leaf-below-damaged-node-dropped");
                return Ok(false);
            };
            at = node.body.record(node.body.child_for(&leaf.from)).page;
        }

        if at != leaf.reference() {
            probe("repair/replaced-leaf-dropped");
            return Ok(false);
        }
        self.rewrite(&at, image)
    }
}

fn is_among(pages: &BTreeMap<u64, PageRef>, at: &PageRef) -> bool {
    pages.get(&at.page) == Some(at)
}

fn is_image_of(at: &PageRef, image: &[u8]) -> bool {
    image.len() == at.pages as usize * PAGE_BYTES && crc32fast::hash(image) == at.crc
}

fn encode(body: &Slotted, level: u8, at: &PageRef) -> Vec<u8> {
    let mut image = Vec::new();
    body.encode(level, at.page, at.checkpoint, &mut image, |_| None);
    image
}
