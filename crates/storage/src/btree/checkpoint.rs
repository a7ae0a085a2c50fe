//! Checkpoints, which make a set of views durable in small steps while the writers continue.
//!
//! ```text
//! compare            find the trees that differ from the last checkpoint
//! per changed tree   write its dirty nodes, children first, in long runs;
//!                    free the pages that only the stored tree had
//! trees not listed   free all their pages
//! catalogue          put the new roots and metas, then write and free in the same way
//! reclaim            only after damage: free the pages that no tree references
//! free-space map     write the chunks that changed, and their index
//! copies             write second copies of the new essential pages, and sync them
//! sync               everything that the new meta references is durable
//! meta, sync         the new meta is durable: this is the commit point
//! publish, trim      release pages that are no longer needed; truncate a free tail
//! ```
//!
//! Freed pages are found by comparing the old and the new tree, so writers keep no free lists. The
//! comparison skips any subtree that both trees reference by the same page, so it reads only the
//! old inner nodes that were replaced. It is correct for any pair of trees, however they were
//! built.
//!
//! A job that fails, or is dropped unfinished, poisons the store for further checkpoints, because
//! the nodes that it has written would reference pages that no durable state owns.

use super::catalogue::{self, Catalogue, TreeKind};
use super::checkpoint_tree::{Diff, Walk};
use super::delete;
use super::inline;
use super::insert;
use super::lookup::ValueMode;
use super::loose::LoosePages;
use super::meta::Meta;
use super::node::{Child, Root, stored_root};
use super::page::{PAGE_BYTES, PageRef};
use super::pager::unless_damaged;
use super::reclaim;
use super::relocate;
use super::store::{Store, StoreInner};
use super::trail::Trail;
use super::view::View;
use super::writer::RunWriter;
use crate::types::map::Set;
use crate::types::{GroupId, StorageError};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum number of B-tree nodes that one checkpoint step processes without doing I/O. Processing
/// that many takes a fraction of a millisecond.
const NODES_PER_STEP: usize = 256;
/// Bytes written between syncs. Syncing as we go keeps the final sync short, and keeps the WAL on
/// the same device from waiting behind a long flush.
const BYTES_PER_SYNC: u64 = 8 << 20;
/// Bytes written between syncs after `set_gentle(true)`. Syncing this much costs about as much as
/// syncing one WAL batch.
const GENTLE_BYTES_PER_SYNC: u64 = 224 << 10;

/// A checkpoint in progress. Call `step` until it returns `Step::Done`; each step does a limited
/// amount of I/O. The job can run on any thread. Dropping it unfinished makes all later checkpoints
/// fail.
#[derive(Debug)]
pub struct CheckpointJob {
    store: Store,
    checkpoint: u64,
    format: u32,
    phase: Phase,
    /// The changed trees that remain to be written.
    waiting: VecDeque<Changed>,
    /// Trees to delete, because the caller did not list them or they are empty.
    dropped: VecDeque<((GroupId, TreeKind), Root)>,
    /// The catalogue entries (tree roots and metadata) that the groups in this checkpoint had
    /// before it began. The next field, `catalogue`, holds their new entries.
    before: Catalogue,
    catalogue: Catalogue,
    metas: BTreeMap<GroupId, Bytes>,
    /// Bulk-loaded and spilled pages that this checkpoint takes ownership of.
    loose: Vec<Arc<LoosePages>>,
    writer: RunWriter,
    unsynced: u64,
    bytes_per_sync: u64,
    /// The store's count of pages in use when this checkpoint began.
    in_use_before: i64,
    /// Snapshots of the trees to checkpoint, as passed by the caller. Holding the snapshots keeps
    /// the trees' nodes in memory until the job has written them.
    trees: Vec<(GroupId, TreeKind, View)>,
    finished: bool,
}

#[derive(Debug)]
struct Changed {
    key: (GroupId, TreeKind),
    root: Root,
    old: Vec<(PageRef, u8)>,
}

#[derive(Debug)]
enum Phase {
    Compare,
    NextTree,
    Tree(Changed, Walk),
    Freeing { then_catalogue: bool, diff: Diff },
    Catalogue(Walk, Root),
    Reclaim,
    FreeMap,
    Flush(VecDeque<(u64, Vec<u8>)>, Meta),
    Copy(Meta),
    Sync(Meta),
    WriteMeta(Meta),
    SyncMeta(Meta),
    Trim,
    Finished,
}

/// The result of `CheckpointJob::step`.
#[derive(Debug)]
pub enum Step {
    /// The checkpoint needs more steps.
    More,
    /// The checkpoint is durable.
    Done(CheckpointDone),
}

/// The result of a durable checkpoint. Pass it to `Tree::adopt`.
#[derive(Clone, Debug)]
pub struct CheckpointDone {
    /// Bytes that the checkpoint wrote, including its meta page.
    pub written_bytes: u64,
    freed_pages: u64,
    checkpoint: u64,
}

impl CheckpointDone {
    /// Returns the checkpoint's number, which is one more than the previous checkpoint's.
    pub fn checkpoint(&self) -> u64 {
        self.checkpoint
    }

    /// Returns the number of pages that the checkpoint wrote, or that it freed if those are more.
    pub fn changed_pages(&self) -> u64 {
        self.freed_pages.max(self.written_bytes / PAGE_BYTES as u64)
    }
}

impl Store {
    /// Begins a checkpoint of `trees` and of each group's metadata in `metas`. Only one checkpoint
    /// may run at a time.
    ///
    /// `trees` must hold a view of every tree that is to exist. Any tree that is not listed is
    /// deleted, and its handle must not be used afterwards.
    ///
    /// Create the views immediately before this call; they must not be older than the start of the
    /// previous checkpoint. The pages that this checkpoint frees are not reused until every view
    /// that can reach them has been dropped.
    pub fn begin_checkpoint(
        &self,
        trees: Vec<(GroupId, TreeKind, View)>,
        metas: BTreeMap<GroupId, Bytes>,
    ) -> CheckpointJob {
        self.0.state().part = None;
        CheckpointJob::new(self.clone(), trees, metas)
    }

    /// Like `begin_checkpoint`, but only for the groups in `part`. All other groups stay unchanged
    /// and add no cost.
    pub fn begin_checkpoint_of(
        &self,
        part: BTreeSet<GroupId>,
        trees: Vec<(GroupId, TreeKind, View)>,
        metas: BTreeMap<GroupId, Bytes>,
    ) -> CheckpointJob {
        let mut listed = trees.iter().map(|tree| &tree.0).chain(metas.keys());
        assert!(listed.all(|group| part.contains(group)), "a group is listed and passed over");

        self.0.state().part = Some(part);
        CheckpointJob::new(self.clone(), trees, metas)
    }

    /// Begins a checkpoint with the same contents as the newest one. It writes only a meta page, so
    /// it needs no disk space. The new meta page overwrites that of the second newest checkpoint,
    /// which frees the pages that only that checkpoint used.
    pub fn begin_empty_checkpoint(&self) -> CheckpointJob {
        self.begin_checkpoint_of(BTreeSet::new(), Vec::new(), BTreeMap::new()).into_empty()
    }
}

impl CheckpointJob {
    fn new(
        store: Store,
        trees: Vec<(GroupId, TreeKind, View)>,
        metas: BTreeMap<GroupId, Bytes>,
    ) -> CheckpointJob {
        let was_busy = store.0.busy.swap(true, Ordering::AcqRel);
        assert!(!was_busy, "two checkpoints at a time");
        let checkpoint = store.checkpoint() + 1;

        // If the store is poisoned, an earlier checkpoint with this same number has failed and may
        // already have begun this epoch. An epoch must not begin twice. This job's first step will
        // report the error.
        if !store.0.poisoned.load(Ordering::Acquire) {
            store.0.epochs.begin(checkpoint);
        }

        let format = store.0.state().format;
        CheckpointJob {
            checkpoint,
            format,
            phase: Phase::Compare,
            waiting: VecDeque::new(),
            dropped: VecDeque::new(),
            before: Catalogue::default(),
            catalogue: Catalogue::default(),
            metas,
            loose: Vec::new(),
            writer: RunWriter::new(checkpoint, false),
            unsynced: 0,
            bytes_per_sync: buggify::limit("checkpoint-sync", BYTES_PER_SYNC, 16 << 10),
            in_use_before: store.0.in_use.load(Ordering::Relaxed),
            trees,
            finished: false,
            store,
        }
    }

    /// Makes a job that has taken no step write none of its trees. It must still be run.
    pub fn without_trees(mut self) -> CheckpointJob {
        assert!(matches!(self.phase, Phase::Compare), "the checkpoint has taken a step");
        self.store.0.state().part = Some(BTreeSet::new());
        self.trees.clear();
        self.metas.clear();
        self.into_empty()
    }

    /// Turns this job into an empty checkpoint, which only writes a copy of the newest meta page
    /// under the next checkpoint number.
    fn into_empty(mut self) -> CheckpointJob {
        let state = self.store.0.state();
        let meta = Meta { format: self.format, checkpoint: self.checkpoint, ..state.meta.clone() };
        self.catalogue.root = state.catalogue.root.clone();
        drop(state);

        self.in_use_before = meta.used as i64;
        self.phase = Phase::WriteMeta(meta);
        self
    }

    /// Finds the trees that have changed or were deleted since the last checkpoint. With thousands
    /// of trees this takes milliseconds, so it runs as a step of the job instead of blocking the
    /// caller of `begin_checkpoint`.
    fn compare(&mut self, store: &StoreInner) -> Phase {
        let state = store.state();
        self.before = state.catalogue.part(state.part.as_ref());
        drop(state);
        self.catalogue = self.before.clone();

        let mut unlisted = self.catalogue.trees.clone();
        for (group, kind, view) in &self.trees {
            let key = (*group, *kind);
            let stored = unlisted.remove(&key);
            let root = view.root().clone();
            let loose = || view.loose().iter().filter(|pages| !pages.is_owned());
            let loose_subtrees = loose().flat_map(|pages| pages.subtrees()).copied();

            if root.child.is_none() {
                // Empty trees are not stored, so delete any stored version of this one.
                unlisted.extend(stored.map(|stored| (key, stored)));
                let as_tree = |(at, level)| (key, stored_root(at, level, (0, 0), 0));
                self.dropped.extend(loose_subtrees.map(as_tree));
            } else if root.page().is_none() || stored.as_ref().and_then(Root::page) != root.page() {
                let fresh = view.epoch() + 1 >= self.checkpoint;
                assert!(fresh, "a view from before the last checkpoint is to be the next one");
                let mut old: Vec<(PageRef, u8)> = Vec::new();
                old.extend(stored.and_then(|stored| stored.page_and_level()));
                old.extend(loose_subtrees);
                self.waiting.push_back(Changed { key, root, old });
            }

            self.loose.extend(loose().cloned());
        }

        self.dropped.extend(unlisted);
        Phase::NextTree
    }

    /// Turns gentle mode on or off. In gentle mode the job syncs more often, so each sync is
    /// shorter and delays other users of the disk less. Returns true if the next step will sync the
    /// file.
    pub fn set_gentle(&mut self, is_gentle: bool) -> bool {
        let usual = if is_gentle { GENTLE_BYTES_PER_SYNC } else { BYTES_PER_SYNC };
        self.bytes_per_sync = buggify::limit("checkpoint-sync", usual, 16 << 10);
        self.unsynced >= self.bytes_per_sync
    }

    /// Performs a limited amount of work. An error is permanent: all later checkpoints of this
    /// store fail too.
    pub fn step(&mut self) -> Result<Step, StorageError> {
        if self.store.0.poisoned.load(Ordering::Acquire) {
            let path = self.store.path().to_path_buf();
            return Err(StorageError::Poisoned { path });
        }

        match self.advance() {
            Ok(step) => Ok(step),
            Err(error) => {
                self.store.0.poisoned.store(true, Ordering::Release);
                Err(error)
            }
        }
    }

    /// Runs all remaining steps, blocking until the checkpoint is durable.
    pub fn run(&mut self) -> Result<CheckpointDone, StorageError> {
        loop {
            if let Step::Done(done) = self.step()? {
                return Ok(done);
            }
        }
    }

    fn advance(&mut self) -> Result<Step, StorageError> {
        let store = Arc::clone(&self.store.0);
        if self.unsynced >= self.bytes_per_sync {
            self.unsynced = 0;
            store.pager.file.sync_data()?;
            return Ok(Step::More);
        }

        let (writes, bytes) = (self.writer.writes, self.writer.bytes);
        for _ in 0..buggify::limit("checkpoint-step", NODES_PER_STEP, 4) {
            let phase = std::mem::replace(&mut self.phase, Phase::Finished);
            let (next, pause) = self.run_phase(&store, phase)?;
            self.phase = next;
            self.unsynced += self.writer.bytes - bytes;

            if let Phase::Finished = self.phase {
                self.finished = true;
                store.busy.store(false, Ordering::Release);
                let written_bytes = self.writer.bytes + PAGE_BYTES as u64;
                return Ok(Step::Done(CheckpointDone {
                    written_bytes,
                    freed_pages: store.space().pages_freed_by(self.checkpoint),
                    checkpoint: self.checkpoint,
                }));
            }
            if pause || self.writer.writes != writes {
                break;
            }
        }
        Ok(Step::More)
    }

    /// Performs the smallest unit of work in `phase`, and returns the next phase. The returned flag
    /// is true if the work was slow (such as a read or a sync), so that the step should end. The
    /// flag does not cover writes, which the caller detects by looking at `self.writer`.
    fn run_phase(
        &mut self,
        store: &StoreInner,
        phase: Phase,
    ) -> Result<(Phase, bool), StorageError> {
        match phase {
            Phase::Compare => Ok((self.compare(store), true)),
            Phase::NextTree => Ok((self.next_tree(store)?, false)),
            Phase::Tree(changed, mut walk) => {
                if !walk.advance(store, &mut self.writer)? {
                    return Ok((Phase::Tree(changed, walk), false));
                }

                let page = changed.root.page().expect("the walk has written the root");
                let Changed { key, root, old } = changed;
                let value = catalogue::encode_tree(&root);
                self.put(store, &catalogue::tree_key(key.0, key.1), &value)?;
                let root = stored_root(page, root.level, (root.entries, root.live), root.pages);
                self.catalogue.trees.insert(key, root);

                // Writing the tree did not visit the nodes below a spilled inner node.
                super::loose::keep_children(&self.loose, page.page, &mut walk.kept);
                let diff = Diff { old, kept: walk.kept, new: Some(page) };
                Ok((Phase::Freeing { then_catalogue: false, diff }, false))
            }
            Phase::Freeing { then_catalogue, mut diff } => {
                match diff.advance(store, self.checkpoint)? {
                    Some(read) => Ok((Phase::Freeing { then_catalogue, diff }, read)),
                    None if then_catalogue => Ok((Phase::Reclaim, false)),
                    None => Ok((Phase::NextTree, false)),
                }
            }
            Phase::Catalogue(mut walk, old) => {
                if !walk.advance(store, &mut self.writer)? {
                    return Ok((Phase::Catalogue(walk, old), false));
                }

                let root = &mut self.catalogue.root;
                if let Some(page) = root.page() {
                    *root = stored_root(page, root.level, (root.entries, root.live), root.pages);
                }

                let old = old.page_and_level().into_iter().collect();
                let diff = Diff { old, kept: walk.kept, new: self.catalogue.root.page() };
                Ok((Phase::Freeing { then_catalogue: true, diff }, false))
            }
            Phase::Reclaim => Ok((Phase::FreeMap, self.reclaim(store)?)),
            Phase::FreeMap => Ok((self.finish_free_map(store)?, false)),
            Phase::Flush(mut images, meta) => {
                if let Some((page, image)) = images.pop_front() {
                    self.writer.image(store, page, &image)?;
                    return Ok((Phase::Flush(images, meta), false));
                }
                self.writer.flush(store)?;
                Ok((Phase::Copy(meta), true))
            }
            Phase::Copy(meta) => {
                self.copy_essential_pages(store)?;
                Ok((Phase::Sync(meta), false))
            }
            Phase::Sync(meta) => {
                store.pager.file.sync_data()?;
                Ok((Phase::WriteMeta(meta), true))
            }
            Phase::WriteMeta(meta) => {
                let newest = store.state().meta.clone();
                assert_ne!(meta.page(), newest.page(), "the newest meta page is overwritten");
                assert!(meta.format >= newest.format, "the store's format is lowered");

                let offset = meta.page() * PAGE_BYTES as u64;
                probe("recovery/store-meta-written");
                store.pager.file.write_at(&[&meta.encode()], offset)?;
                Ok((Phase::SyncMeta(meta), true))
            }
            Phase::SyncMeta(meta) => {
                store.pager.file.sync_data().inspect_err(|_| store.mark_unsynced())?;
                self.publish(store, meta);
                Ok((Phase::Trim, true))
            }
            Phase::Trim => {
                let high = store.state().meta.high;
                let mut reserved = store.reserved();
                reserved.checkpoint = Vec::new();

                let mut space = store.space();
                // Do not truncate during a bulk load, because the disk space reserved for the load
                // may be at the end of the file.
                if reserved.load.is_empty()
                    && let Some(pages) = space.trim()
                {
                    debug_assert!(pages >= high, "pages of the newest checkpoint are cut off");
                    probe("recovery/store-truncated");
                    // Truncate under the allocator's lock, so that a bulk loader cannot allocate
                    // pages that are being cut off.
                    store.set_file_pages(pages);
                    store.pager.file.set_len(pages * PAGE_BYTES as u64)?;
                }
                Ok((Phase::Finished, true))
            }
            Phase::Finished => panic!("a finished checkpoint is stepped"),
        }
    }

    fn next_tree(&mut self, store: &StoreInner) -> Result<Phase, StorageError> {
        if let Some(changed) = self.waiting.pop_front() {
            if let Some(entries) = inline::entries_of(changed.key.0, &changed.root, self.format) {
                return self.put_inline(store, changed, entries);
            }
            let walk = Walk::new(&changed.root);
            return Ok(Phase::Tree(changed, walk));
        }

        if let Some((key, root)) = self.dropped.pop_front() {
            self.remove(store, &catalogue::tree_key(key.0, key.1))?;
            self.catalogue.trees.remove(&key);
            let old = root.page_and_level().into_iter().collect();
            let diff = Diff { old, kept: Set::default(), new: None };
            return Ok(Phase::Freeing { then_catalogue: false, diff });
        }

        // All trees are done, so bring the groups' metadata up to date.
        let before = store.state().catalogue.root.clone();
        let gone: Vec<GroupId> = self
            .catalogue
            .metas
            .keys()
            .filter(|group| !self.metas.contains_key(group))
            .copied()
            .collect();
        for group in gone {
            self.remove(store, &catalogue::meta_key(group))?;
        }

        let metas = std::mem::take(&mut self.metas).into_iter();
        let metas = metas.map(|(group, meta)| (group, Box::from(&meta[..]))).collect();
        for (group, meta) in &metas {
            if self.catalogue.metas.get(group) != Some(meta) {
                self.put(store, &catalogue::meta_key(*group), meta)?;
            }
        }
        self.catalogue.metas = metas;

        // The catalogue has no `Tree` handle through which the caller could move it away from the
        // end of the file.
        let tail = store.space().tail_start();
        if let Some(tail) = tail {
            let root = &mut self.catalogue.root;
            let moved = relocate::relocate(&store.pager, root, tail, b"", NODES_PER_STEP);
            store.state().is_catalogue_damaged |= unless_damaged(moved)?.is_none();
        }

        let is_damaged = std::mem::take(&mut store.state().is_catalogue_damaged);
        if is_damaged {
            probe("repair/catalogue-rebuilt");
            self.rebuild_catalogue(store)?;
        }

        let walk = Walk { caches_leaves: false, ..Walk::new(&self.catalogue.root) };
        Ok(Phase::Catalogue(walk, before))
    }

    fn put_inline(
        &mut self,
        store: &StoreInner,
        Changed { key, root, old }: Changed,
        entries: Arc<[u8]>,
    ) -> Result<Phase, StorageError> {
        if self.catalogue.trees.get(&key).and_then(Root::inline) != Some(&entries) {
            probe("recovery/tree-stored-inline");
            let root = Root { child: Some(Child::Inline(entries)), pages: 1, ..root };
            self.put(store, &catalogue::tree_key(key.0, key.1), &catalogue::encode_tree(&root))?;
            self.catalogue.trees.insert(key, root);
        }

        // An inline tree has no pages, so all the pages of its previous version are freed.
        let diff = Diff { old, kept: Set::default(), new: None };
        Ok(Phase::Freeing { then_catalogue: false, diff })
    }

    fn put(&mut self, store: &StoreInner, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let root = &mut self.catalogue.root;
        let trail = Trail::default();
        let put = insert::put(&store.pager, root, key, value, false, &trail, ValueMode::Omit);
        self.note_damage(store, put)
    }
    fn remove(&mut self, store: &StoreInner, key: &[u8]) -> Result<(), StorageError> {
        let removed = delete::remove(&store.pager, &mut self.catalogue.root, key);
        self.note_damage(store, removed)
    }

    /// Checks the result of a change to the B-tree that stores the catalogue. If the change failed
    /// on a damaged page, discards that B-tree, so that it is rebuilt from the catalogue in memory.
    fn note_damage<T>(
        &mut self,
        store: &StoreInner,
        change: Result<T, StorageError>,
    ) -> Result<(), StorageError> {
        if unless_damaged(change)?.is_none() {
            probe("repair/checkpoint-meets-damaged-catalogue");
            self.catalogue.root = Root::default();
            store.state().is_catalogue_damaged = true;
        }
        Ok(())
    }

    /// Returns the new catalogue of all groups, including those that this checkpoint skips.
    fn whole_catalogue(&self, store: &StoreInner) -> Catalogue {
        let mut whole = store.state().catalogue.clone();
        whole.replace(&self.before, self.catalogue.clone());
        whole
    }

    fn rebuild_catalogue(&mut self, store: &StoreInner) -> Result<(), StorageError> {
        let whole = self.whole_catalogue(store);
        self.catalogue.root = Root::default();

        for (group, meta) in &whole.metas {
            self.put(store, &catalogue::meta_key(*group), meta)?;
        }
        for (&(group, kind), root) in &whole.trees {
            let value = catalogue::encode_tree(root);
            self.put(store, &catalogue::tree_key(group, kind), &value)?;
        }
        Ok(())
    }

    /// Frees leaked pages (those that no tree references), if there may be any. They cannot be
    /// identified while an inner node of some tree is damaged. In that case nothing is freed, and
    /// another attempt is made when the damaged tree is replaced.
    fn reclaim(&mut self, store: &StoreInner) -> Result<bool, StorageError> {
        store.space().ensure_read(&store.pager)?;
        if !std::mem::take(&mut store.space().has_leaks) {
            return Ok(false);
        }

        probe("repair/leaked-pages-sought");
        // The search may read nodes that are still in the writer's buffer.
        self.writer.flush(store)?;
        let whole = self.whole_catalogue(store);
        let roots = whole.trees.values().chain([&whole.root]);
        if let Some(referenced) = reclaim::referenced(&store.pager, roots)? {
            probe("repair/leaked-pages-freed");
            store.space().free_unreferenced(self.checkpoint, referenced);
        }
        Ok(true)
    }

    fn finish_free_map(&mut self, store: &StoreInner) -> Result<Phase, StorageError> {
        let mut space = store.space();
        space.ensure_read(&store.pager)?;
        for loose in &self.loose {
            for (page, pages) in loose.extents.lock().expect("no holder panics").iter() {
                // Take over the loose pages. Some may already be freed because the tree changed
                // after they were written, and `Allocator::own` skips those.
                space.own(*page, *pages);
            }
            loose.owned.store(true, Ordering::Release);
        }

        let encoded_map = space.encode_free_map(self.checkpoint);
        store.set_file_pages(space.pages());
        drop(space);

        let root = &self.catalogue.root;
        let meta = Meta {
            format: self.format,
            identity: store.state().meta.identity,
            checkpoint: self.checkpoint,
            catalogue: root.page(),
            catalogue_level: root.level,
            catalogue_entries: root.entries,
            space: encoded_map.index,
            chunks: encoded_map.chunks,
            used: encoded_map.used,
            high: encoded_map.high,
        };
        Ok(Phase::Flush(encoded_map.images.into(), meta))
    }

    fn copy_essential_pages(&self, store: &StoreInner) -> Result<(), StorageError> {
        let mut copies = store.copies();
        let Some(copies) = copies.as_mut() else { return Ok(()) };

        // `copies.tree` is the tree whose pages are stored twice. If this checkpoint skips that
        // tree's group, use the tree's root from the previous checkpoint.
        let stored = || store.state().catalogue.trees.get(&copies.tree).cloned();
        let tree = self.catalogue.trees.get(&copies.tree).cloned().or_else(stored);
        copies.update(store, [Some(self.catalogue.root.clone()), tree])
    }

    /// Makes this checkpoint the store's newest in memory. Its meta page must already be durable.
    fn publish(&mut self, store: &StoreInner, meta: Meta) {
        let mut state = store.state();
        // `in_use` includes pages that the trees have gained since this checkpoint began, and
        // `meta.used` does not. Overwriting `in_use` would lose those, so adjust it by the
        // difference.
        store.in_use.fetch_add(meta.used as i64 - self.in_use_before, Ordering::Relaxed);

        let catalogue = std::mem::take(&mut self.catalogue);
        state.older_metas = self.before.metas_before(&catalogue);
        state.catalogue.replace(&self.before, catalogue);
        state.older_format = state.meta.format;
        state.meta = meta;
        store.epochs.done();
        drop(state);

        let epochs = store.epochs.pinned();
        let mut space = store.space();
        // Allow reuse only of the pages that earlier checkpoints freed. The pages that this
        // checkpoint freed still belong to the previous checkpoint, to which the store falls back
        // if the new meta page is lost. (This job's snapshots of the trees also protect those pages
        // until the job is dropped.)
        space.release(self.checkpoint - 1, &epochs);
        space.rewind();
    }
}

impl Drop for CheckpointJob {
    fn drop(&mut self) {
        if !self.finished {
            self.store.0.poisoned.store(true, Ordering::Release);
            self.store.0.busy.store(false, Ordering::Release);
        }
    }
}
