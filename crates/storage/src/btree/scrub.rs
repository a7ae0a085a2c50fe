//! Reads every page of the newest checkpoint back from the device in small steps, to find damage
//! while other copies of the data still exist.
//!
//! Between steps, the scrubber remembers only the tree and the key at which to continue, so it does
//! not keep any pages from being reused. Each step continues in whichever checkpoint is the newest
//! by then.

use super::allocator::StoredMap;
use super::catalogue::{self, TreeKind};
use super::meta::Meta;
use super::node::{Node, Root};
use super::page::{PAGE_BYTES, PageRef};
use super::pager::{Pager, unless_damaged};
use super::store::Store;
use crate::io::reread::{Source, is_medium_error};
use crate::io::{DeletedFile, Link};
use crate::types::{GroupId, StorageError};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// How `StoreScrubStep::rebuilt` and the log output describe the pages that are stored twice
/// (`Store::keep_copies`).
pub const ESSENTIAL_PAGE: &str =
    "startup data (the list of B-trees and the cluster membership) or its backup copy";

/// Maximum size of one read of adjacent leaves. A WAL sync may have to wait for it.
const RUN_BYTES_MAX: u64 = 256 << 10;

/// The progress of one pass over the store.
#[derive(Debug, Default)]
pub struct StoreScrub {
    /// The tree and the key at which to continue.
    position: Option<((GroupId, TreeKind), Vec<u8>)>,
    /// The damaged inner nodes at which a step of this pass has ended.
    paused_at: BTreeSet<PageRef>,
}

/// The result of `Store::scrub_step`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreScrubStep {
    /// Bytes read from the disk.
    pub bytes: u64,
    /// Names of the store-wide structures, such as the free-space map, that this step found
    /// damaged. They are rebuilt from memory, and the caller must run a checkpoint to finish the
    /// repair.
    pub rebuilt: Vec<&'static str>,
    /// Whether the pass is complete. It is not while the file is deleted and waits to be restored.
    pub is_done: bool,
}

struct Walk<'a> {
    pager: &'a Pager,
    bytes: u64,
    budget: u64,
    has_damage: bool,
    paused_at: &'a mut BTreeSet<PageRef>,
}

impl Walk<'_> {
    /// Reads the nodes of a subtree from key `from` on, or all of them for `None`. If the budget
    /// runs out, returns the key at which to continue.
    fn node(
        &mut self,
        at: &PageRef,
        level: u8,
        from: Option<&[u8]>,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.bytes += bytes_of(at);
        let read = unless_damaged(self.pager.read_from(Source::Device, at, level))?;
        let Some(node) = read else {
            probe("scrub/page-damaged");
            self.has_damage = true;

            // End the step once at a damaged inner node. If `examine_damage` repairs it before the
            // next step, the pass reads the nodes below it too.
            if level > 0 && self.paused_at.insert(*at) {
                self.budget = 0;
                return Ok(Some(from.unwrap_or_default().to_vec()));
            }
            return Ok(None);
        };
        if level == 0 {
            return Ok(None);
        }

        let first = from.map_or(0, |from| node.body.child_for(from));
        let mut intact_until = first;
        for i in first..node.body.len() {
            if i < intact_until {
                continue;
            }

            // Read the first child even if the byte budget is used up, so that every step makes
            // progress.
            if i > first && self.bytes >= self.budget {
                return Ok(Some(node.body.key(i).to_vec()));
            }

            if level == 1 && !self.has_damage {
                intact_until = i + self.intact_leaves(&node, i);
                if i < intact_until {
                    continue;
                }
            }

            let child_from = if i == first { from } else { None };
            if let Some(key) = self.node(&node.body.record(i).page, level - 1, child_from)? {
                // An empty key stands for the start of the child.
                return Ok(Some(if key.is_empty() { node.body.key(i).to_vec() } else { key }));
            }
        }
        Ok(None)
    }

    /// Checks the adjacent leaves of `parent` from child `first` on with a single read, because the
    /// device does not read ahead. Returns how many of them precede the first doubtful one.
    fn intact_leaves(&mut self, parent: &Node, first: usize) -> usize {
        let leaves = || (first..parent.body.len()).map(|i| parent.body.record(i).page);
        let start = parent.body.record(first).page.offset();
        let limit = self.budget.saturating_sub(self.bytes).min(RUN_BYTES_MAX);
        let limit = buggify::limit("scrub-run", limit, limit.min(8 << 10));

        let mut length = 0;
        let mut count = 0;
        for at in leaves() {
            let is_adjacent = at.offset().checked_sub(start) == Some(length);
            if !is_adjacent || length + bytes_of(&at) > limit {
                break;
            }
            length += bytes_of(&at);
            count += 1;
        }
        if count < 2 {
            return 0;
        }

        let mut run = vec![0; length as usize];
        if Source::Device.read(&*self.pager.file, &mut run, start).is_err() {
            probe("scrub/leaves-unreadable");
            return 0;
        }

        let image = |at: &PageRef| &run[(at.offset() - start) as usize..][..bytes_of(at) as usize];
        let intact: Vec<PageRef> =
            leaves().take(count).take_while(|at| crc32fast::hash(image(at)) == at.crc).collect();
        self.bytes += intact.iter().map(bytes_of).sum::<u64>();
        intact.len()
    }
}

fn bytes_of(at: &PageRef) -> u64 {
    u64::from(at.pages) * PAGE_BYTES as u64
}

impl Store {
    /// Restores the store file if it was deleted. Call this about once a second and before closing
    /// the store, on the thread that runs checkpoints.
    ///
    /// Fails if the file was replaced, or if its directory is gone.
    pub fn check_file(&self) -> Result<Option<DeletedFile>, StorageError> {
        let deleted = self.0.file.restore_if_deleted(&*self.0.disk)?;
        self.0.reserved().is_file_deleted = deleted.as_ref().is_some_and(|file| !file.is_restored);
        Ok(deleted)
    }

    /// Checks about `budget` more bytes of the store for damage, continuing from the position in
    /// `scrub`. Damaged pages of trees are recorded for `examine_damage`. This must run on the
    /// thread that runs checkpoints.
    pub fn scrub_step(
        &self,
        scrub: &mut StoreScrub,
        budget: u64,
    ) -> Result<StoreScrubStep, StorageError> {
        if self.pager().file.link() != Link::Intact {
            probe("scrub/waits-for-deleted-store");
            return Ok(StoreScrubStep::default());
        }

        let mut walk = Walk {
            pager: self.pager(),
            bytes: 0,
            budget: budget.max(1),
            has_damage: false,
            paused_at: &mut scrub.paused_at,
        };
        let (mut tree, mut from) =
            scrub.position.take().unwrap_or(((GroupId(0), TreeKind(0)), Vec::new()));
        while walk.bytes < walk.budget {
            let Some((key, root)) = self.first_tree_from(tree) else {
                return self.scrub_shared_pages(walk);
            };

            // If the remembered tree is gone, the key means nothing in the next one.
            let start = if key == tree { Some(&from[..]) } else { None };
            let rest = match root.page() {
                Some(at) => walk.node(&at, root.level, start)?,
                None => None,
            };

            let (group, kind) = key;
            (tree, from) = match (rest, kind.0.checked_add(1)) {
                (Some(rest), _) => (key, rest),
                (None, Some(next_kind)) => ((group, TreeKind(next_kind)), Vec::new()),
                (None, None) => ((GroupId(group.0 + 1), TreeKind(0)), Vec::new()),
            };
        }

        scrub.position = Some((tree, from));
        Ok(StoreScrubStep { bytes: walk.bytes, ..StoreScrubStep::default() })
    }

    /// Returns the first tree of the newest checkpoint that is not before `tree`, and its root.
    fn first_tree_from(&self, tree: (GroupId, TreeKind)) -> Option<((GroupId, TreeKind), Root)> {
        let state = self.0.state();
        let (key, root) = state.catalogue.trees.range(tree..).next()?;
        Some((*key, root.clone()))
    }

    /// Ends a pass by checking the pages that belong to the whole store.
    fn scrub_shared_pages(&self, walk: Walk<'_>) -> Result<StoreScrubStep, StorageError> {
        let pager = self.pager();
        let meta = self.0.state().meta.clone();
        let mut rebuilt = Vec::new();
        let mut walk = Walk { budget: u64::MAX, has_damage: false, ..walk };

        if self.compare_copies()? {
            probe("scrub/essential-page-damaged");
            rebuilt.push(ESSENTIAL_PAGE);
        }

        let root = catalogue::root_of(&meta);
        let bytes_before = walk.bytes;
        if let Some(at) = root.page() {
            walk.node(&at, root.level, None)?;
        }
        if walk.has_damage {
            probe("scrub/catalogue-damaged");
            self.0.state().is_catalogue_damaged = true;
            rebuilt.push("catalogue");
        }

        let mut space = self.0.space();
        space.ensure_read(pager)?;
        let map_pages: u64 = space.map_pages().map(|at| u64::from(at.pages)).sum();
        drop(space);
        if unless_damaged(StoredMap::read_from(Source::Device, pager, &meta))?.is_none() {
            probe("scrub/free-space-map-damaged");
            self.0.space().rewrite_map();
            rebuilt.push("free-space map");
        }

        // Skip the meta pages while a checkpoint is running. It is about to replace one of them,
        // and the following checkpoint replaces the other.
        if !self.0.busy.load(Ordering::Acquire) {
            if self.read_meta(meta.page())?.as_ref() != Some(&meta)
                && self.reserve_meta_pages() == 0
            {
                probe("scrub/newest-meta-rewritten");
                // The newest meta page is damaged. Repair it now, because the next checkpoint
                // overwrites the other one, and a crash then could leave neither valid.
                pager.file.write_at(&[&meta.encode()], meta.page() * PAGE_BYTES as u64)?;
                pager.file.sync_data().inspect_err(|_| self.0.mark_unsynced())?;
                rebuilt.push("newest meta page");
            }

            let older = self.read_meta(1 - meta.page())?;
            if older.is_none_or(|older| older.checkpoint + 1 != meta.checkpoint) {
                probe("scrub/older-meta-damaged");
                rebuilt.push("older meta page");
            }

            let catalogue_pages = (walk.bytes - bytes_before) / PAGE_BYTES as u64;
            if rebuilt.is_empty() && self.find_leaks(&meta, map_pages, catalogue_pages)? {
                probe("scrub/leaked-pages-found");
                rebuilt.push("free-space map");
            }
        }

        Ok(StoreScrubStep { bytes: walk.bytes, rebuilt, is_done: true })
    }

    /// Returns the tree and the file offset of each readable node of a group in the newest
    /// checkpoint, so that a test can damage them. Group 0 stands for the catalogue.
    #[cfg(any(test, feature = "inside"))]
    pub fn nodes_of(&self, group: GroupId) -> Vec<(TreeKind, u64)> {
        let mut trees = self.0.state().catalogue.part(Some(&[group].into())).trees;
        if group == GroupId(0) {
            trees.insert((group, TreeKind(0)), catalogue::root_of(&self.0.state().meta));
        }
        let roots =
            trees.iter().filter_map(|((_, kind), root)| Some((*kind, root.page()?, root.level)));

        let mut stack: Vec<_> = roots.collect();
        let mut nodes = Vec::new();
        while let Some((kind, at, level)) = stack.pop() {
            nodes.push((kind, at.offset()));
            if level > 0
                && let Ok(node) = self.pager().load_once(&at, level)
            {
                stack.extend(
                    (0..node.body.len()).map(|i| (kind, node.body.record(i).page, level - 1)),
                );
            }
        }
        nodes
    }

    fn read_meta(&self, page: u64) -> Result<Option<Meta>, StorageError> {
        let offset = page * PAGE_BYTES as u64;
        let mut bytes = vec![0; PAGE_BYTES];
        match Source::Device.read_twice(&*self.pager().file, &mut bytes, offset) {
            Err(error) if is_medium_error(&error) => Ok(None),
            read => read.map(|()| Meta::decode(&bytes, page).ok()),
        }
    }
}
