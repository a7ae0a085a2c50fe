//! `Store`: creating and opening the file, and the state that its trees and checkpoints share.
//!
//! The methods that return a tree, a bulk loader, a checkpoint job or a verification report are in
//! `tree`, `bulk`, `checkpoint` and `verify`.

use super::allocator::Allocator;
use super::cache::Cache;
use super::catalogue::{self, Catalogue, OlderMetas, TreeKind};
use super::copies_file::Images;
use super::epoch::{Epochs, PageHold, Pin};
use super::meta::{BASE_FORMAT, FORMAT, META_PAGES, Meta, StoreIdentity};
use super::node::{Counters, Shape};
use super::page::{PAGE_BYTES, PageRef};
use super::pager::Pager;
use crate::io::reread::{Source, is_medium_error};
use crate::io::undelete::RestorableFile;
use crate::io::{Disk, File, OpenMode};
use crate::types::{Expected, GroupId, StorageError, limits};
use bytes::Bytes;
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// Options for creating or opening a store.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Memory budget for B-tree nodes, including those not yet checkpointed, in bytes.
    pub cache_bytes: usize,
}

impl Default for StoreOptions {
    fn default() -> StoreOptions {
        StoreOptions { cache_bytes: limits::CACHE_BYTES_DEFAULT }
    }
}

/// A store's disk and memory usage in bytes. Collecting it costs only a few atomic loads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Length of the file.
    pub file_bytes: u64,
    /// Bytes of the file that the store's data would take if it were checkpointed now. This
    /// includes changes that are not yet written. It excludes pages that only the previous
    /// checkpoint or old read snapshots (`View`) need.
    pub in_use_bytes: u64,
    /// Memory of the B-tree nodes that no checkpoint has written, including those held only by read
    /// snapshots (`View`).
    pub dirty_bytes: u64,
    /// Memory of all B-tree nodes: the unwritten ones and the cache of written ones.
    pub cache_bytes: u64,
}

/// A handle to a set of B+trees in one file. Clones share the same store.
#[derive(Clone, Debug)]
pub struct Store(pub(super) Arc<StoreInner>);

#[derive(Debug)]
pub(super) struct StoreInner {
    pub disk: Arc<dyn Disk>,
    pub pager: Pager,
    /// The pager's file.
    pub file: Arc<RestorableFile>,
    pub reserved: Mutex<Reserved>,
    pub space: Mutex<Allocator>,
    pub epochs: Epochs,
    pub state: Mutex<State>,
    copies: Mutex<Option<Copies>>,
    /// Number of pages that the newest checkpoint uses, plus the trees' growth since then.
    /// Bulk-loading or deleting a tree changes this count only at the next checkpoint.
    pub in_use: AtomicI64,
    /// Set while a checkpoint job is in progress.
    pub busy: AtomicBool,
    /// Set once a checkpoint has failed or was abandoned. B-tree nodes in memory may then reference
    /// pages that were never written, so later checkpoints must fail.
    pub poisoned: AtomicBool,
}

/// The state of the newest durable checkpoint.
#[derive(Debug)]
pub(super) struct State {
    pub meta: Meta,
    /// The file format version in the older meta page, or `BASE_FORMAT` if that page is invalid.
    pub older_format: u32,
    /// The file format version that future checkpoints write. It may not be on disk yet.
    pub format: u32,
    pub catalogue: Catalogue,
    /// The metadata of the previous checkpoint, for the groups where it differs from the newest
    /// checkpoint's.
    pub older_metas: OlderMetas,
    /// The groups that the most recently begun checkpoint is limited to (see
    /// `begin_checkpoint_of`), or `None` if it covers all groups.
    pub part: Option<BTreeSet<GroupId>>,
    /// Whether the next checkpoint must write the whole catalogue to new pages.
    pub is_catalogue_damaged: bool,
    /// Whether only one checkpoint was valid when the store was opened.
    pub had_one_checkpoint: bool,
}

/// The writes for which disk space is reserved: those of the next checkpoint, and those of bulk
/// loaders. Each list has one item per planned write, which is its length in pages.
#[derive(Debug, Default)]
pub(super) struct Reserved {
    pub checkpoint: Vec<u32>,
    pub load: Vec<u32>,
    /// Whether the file was deleted, and the disk has no space to restore it. Nothing can be reserved
    /// until it has.
    pub is_file_deleted: bool,
}

/// The file `<store>.copies`, open for writing. It holds second copies of the pages that a member
/// needs at startup.
#[derive(Debug)]
pub(super) struct Copies {
    pub tree: (GroupId, TreeKind),
    /// The open file. `None` as long as the disk is too full to create it.
    pub file: Option<Arc<dyn File>>,
    /// For each page whose copy is still needed, the offset of that copy in the file. These copies
    /// must not be overwritten.
    pub offsets: BTreeMap<PageRef, u64>,
}

impl StoreInner {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
    /// Locks the record of reserved disk space. A caller that also needs the `space` lock must take
    /// this one first.
    pub fn reserved(&self) -> MutexGuard<'_, Reserved> {
        self.reserved.lock().expect("no holder panics")
    }
    pub fn space(&self) -> MutexGuard<'_, Allocator> {
        self.space.lock().expect("no holder panics")
    }
    /// Locks the file that holds second copies of the pages needed at startup (see the `copies`
    /// module). A caller that also needs the `state` lock must take this one first.
    pub fn copies(&self) -> MutexGuard<'_, Option<Copies>> {
        self.copies.lock().expect("no holder panics")
    }
    /// Creates an empty marker file which records that syncing the newest meta page has failed.
    ///
    /// After a failed sync the kernel keeps the page in its cache but marks it clean. A restarted
    /// process would read the page, although it never reaches the disk. When `open` finds the
    /// marker file, it writes the page again. The marker need not be durable, because after a power
    /// failure reads reflect what is really on disk.
    pub fn mark_unsynced(&self) {
        mark_unsynced(&self.disk, self.pager.file.path());
    }
    /// Records the file's new length in pages. Reads reject a page reference that points beyond
    /// this length.
    pub fn set_file_pages(&self, pages: u64) {
        self.pager.file_pages.store(pages, Ordering::Release);
    }
}

impl Store {
    /// Creates an empty store at `path`, which must not exist. Creation is atomic: a crash leaves
    /// either a complete store or none.
    pub fn create(
        disk: Arc<dyn Disk>,
        path: &Path,
        identity: StoreIdentity,
        options: StoreOptions,
    ) -> Result<Store, StorageError> {
        Store::create_shaped(disk, path, identity, options, Shape::DEFAULT)
    }

    pub(super) fn create_shaped(
        disk: Arc<dyn Disk>,
        path: &Path,
        identity: StoreIdentity,
        options: StoreOptions,
        shape: Shape,
    ) -> Result<Store, StorageError> {
        if disk.exists(path)? {
            let source = std::io::Error::from(std::io::ErrorKind::AlreadyExists);
            return Err(StorageError::io("create", path, source));
        }

        let mut temporary = PathBuf::from(path).into_os_string();
        temporary.push(".tmp");
        let temporary = PathBuf::from(temporary);
        if disk.exists(&temporary)? {
            disk.unlink(&temporary)?;
        }

        let file = disk.open(&temporary, OpenMode::CreateNew)?;
        let first = Meta::empty(identity, 0).encode();
        let second = Meta::empty(identity, 1).encode();
        file.write_at(&[&first, &second], 0)?;
        file.sync_data()?;
        drop(file);

        disk.rename(&temporary, path)?;
        disk.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
        Store::open_shaped(disk, path, options, shape)
    }

    /// Opens the store at its newest valid checkpoint. Reads only the meta pages and the catalogue,
    /// whatever the amount of data.
    pub fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
    ) -> Result<Store, StorageError> {
        Store::open_shaped(disk, path, options, Shape::DEFAULT)
    }

    /// Opens a store read-only, such as another process's store or a copy. The file is not
    /// modified, and any attempt to write it fails with an I/O error.
    pub fn open_to_read(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
    ) -> Result<Store, StorageError> {
        let file = disk.open(path, OpenMode::Read)?;
        Store::open_file(disk, file, options, Shape::DEFAULT, None)
    }

    /// Like `open` or `open_to_read`, depending on `mode`, but tolerates more damage. If a page is
    /// damaged, reads use its second copy, if it has one (`keep_copies`). If the newest
    /// checkpoint's list of trees (the catalogue) is still unreadable, opens the previous
    /// checkpoint instead. The caller must therefore be able to replay its WAL from that previous
    /// checkpoint.
    pub fn open_or_older(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
        mode: OpenMode,
    ) -> Result<Store, StorageError> {
        let shape = Shape::DEFAULT;
        let copies = || Some(Images::of_store(&*disk, path));
        let opened = if mode == OpenMode::Read {
            Store::open_file(disk.clone(), disk.open(path, mode)?, options, shape, copies())
        } else {
            Store::open_to_write(disk.clone(), path, options, shape, copies())
        };
        let error = match opened {
            Err(error) if error.is_damaged_page() => error,
            opened => return opened,
        };

        probe("recovery/store-catalogue-unreadable");
        let file = disk.open(path, mode)?;
        let pages = file.len()? / PAGE_BYTES as u64;
        let (newest, Some(older)) = read_metas(&*file, pages)? else { return Err(error) };
        let copies = copies();
        let store = Store::open_at(disk, file.clone(), (older, None), options, shape, copies)?;

        if mode != OpenMode::Read {
            probe("recovery/store-newest-checkpoint-abandoned");
            // The abandoned newest checkpoint's pages are about to be reused. Erase its meta page,
            // so that it can never be opened again.
            file.write_at(&[&[0; PAGE_BYTES]], newest.page() * PAGE_BYTES as u64)?;
            file.sync_data()?;
        }
        Ok(store)
    }

    /// Like `open_to_read`, but opens the checkpoint before the newest, if its meta page is valid.
    pub fn open_older_to_read(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
    ) -> Result<Option<Store>, StorageError> {
        let file = disk.open(path, OpenMode::Read)?;
        let (_, older) = read_metas(&*file, file.len()? / PAGE_BYTES as u64)?;
        let Some(older) = older else { return Ok(None) };
        Store::open_at(disk, file, (older, None), options, Shape::DEFAULT, None).map(Some)
    }

    pub(super) fn open_shaped(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
        shape: Shape,
    ) -> Result<Store, StorageError> {
        Store::open_to_write(disk, path, options, shape, None)
    }

    fn open_to_write(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
        shape: Shape,
        copies: Option<Images>,
    ) -> Result<Store, StorageError> {
        let file = disk.open(path, OpenMode::ReadWrite)?;

        // A killed process may have left its last checkpoint only in the OS page cache, so sync the
        // file. The caller relies on that checkpoint being durable, for example when it creates a
        // WAL that continues from it.
        let has_marker = disk.exists(&unsynced_marker_path(path))?;
        file.sync_data().inspect_err(|_| mark_unsynced(&disk, path))?;

        let store = Store::open_file(disk, file, options, shape, copies)?;
        if has_marker {
            probe("recovery/store-unsynced-meta-rewritten");
            store.rewrite_unsynced_meta()?;
        }
        Ok(store)
    }

    /// Rewrites and syncs the newest meta page, after an earlier attempt to sync it failed. Then
    /// removes the marker file that recorded the failure.
    ///
    /// A crash during the rewrite is safe. If the meta page survives, its checkpoint is complete,
    /// because all the checkpoint's other pages were synced before the first attempt. If the meta
    /// page is lost, the store falls back to the previous checkpoint, which is correct because the
    /// newest one was never reported as durable.
    fn rewrite_unsynced_meta(&self) -> Result<(), StorageError> {
        let meta = self.0.state().meta.clone();
        let pager = self.pager();
        pager.file.write_at(&[&meta.encode()], meta.page() * PAGE_BYTES as u64)?;
        pager.file.sync_data()?;

        let marker = unsynced_marker_path(self.path());
        self.0.disk.unlink(&marker)?;
        self.0.disk.sync_dir(marker.parent().unwrap_or(Path::new(".")))
    }

    fn open_file(
        disk: Arc<dyn Disk>,
        file: Arc<dyn File>,
        options: StoreOptions,
        shape: Shape,
        copies: Option<Images>,
    ) -> Result<Store, StorageError> {
        let metas = read_metas(&*file, file.len()? / PAGE_BYTES as u64)?;
        Store::open_at(disk, file, metas, options, shape, copies)
    }

    fn open_at(
        disk: Arc<dyn Disk>,
        file: Arc<dyn File>,
        (newest, older): (Meta, Option<Meta>),
        options: StoreOptions,
        shape: Shape,
        copies: Option<Images>,
    ) -> Result<Store, StorageError> {
        let pages = file.len()? / PAGE_BYTES as u64;
        let file = Arc::new(RestorableFile::new(file));
        let pager = Pager {
            file: file.clone(),
            operations: Arc::default(),
            cache: Cache::new(),
            counters: Arc::new(Counters::default()),
            shape,
            cache_bytes: options.cache_bytes.into(),
            file_pages: AtomicU64::new(pages),
            damage: Default::default(),
            fallback: Mutex::new(copies),
        };

        let catalogue = catalogue::read(&pager, &newest)?;
        let older_format = older.as_ref().map_or(BASE_FORMAT, |older| older.format);
        let format = newest.format.max(BASE_FORMAT);

        // A damaged older checkpoint is treated as absent, and does not prevent opening the newest.
        let older = older.and_then(|older| {
            let read = catalogue::read(&pager, &older).ok()?;
            Some((older, read.metas_before(&catalogue)))
        });
        let (older, older_metas) = older.unzip();
        let older_metas = older_metas.unwrap_or_default();

        let state = State {
            meta: newest.clone(),
            older_format,
            format,
            catalogue,
            older_metas,
            part: None,
            is_catalogue_damaged: false,
            had_one_checkpoint: older.is_none(),
        };
        Ok(Store(Arc::new(StoreInner {
            disk,
            pager,
            file,
            epochs: Epochs::new(newest.checkpoint),
            in_use: AtomicI64::new(newest.used as i64),
            reserved: Mutex::default(),
            space: Mutex::new(Allocator::unread(newest, older, pages)),
            state: Mutex::new(state),
            copies: Mutex::default(),
            busy: AtomicBool::new(false),
            poisoned: AtomicBool::new(false),
        })))
    }

    /// Returns an empty store on an in-memory disk, for tests of higher layers.
    #[cfg(any(test, feature = "inside"))]
    pub fn in_memory() -> Store {
        let disk = Arc::new(crate::io::MemDisk::new(0));
        let identity = StoreIdentity::default();
        Store::create(disk, Path::new("/store"), identity, StoreOptions::default())
            .expect("a disk in memory without faults")
    }

    pub(super) fn pager(&self) -> &Pager {
        &self.0.pager
    }
    pub(super) fn pin(&self) -> Arc<Pin> {
        self.0.epochs.current()
    }

    /// Returns the reads that wait for the store's disk. Whoever runs a checkpoint can add its steps.
    pub fn operations(&self) -> Arc<crate::io::operations::Operations> {
        self.0.pager.operations.clone()
    }

    /// Returns the path of the store file.
    pub fn path(&self) -> &Path {
        self.0.pager.file.path()
    }
    /// Returns the identity of the member that owns the store.
    pub fn identity(&self) -> StoreIdentity {
        self.0.state().meta.identity
    }
    /// Returns the number of the newest durable checkpoint.
    pub fn checkpoint(&self) -> u64 {
        self.0.state().meta.checkpoint
    }
    /// Returns whether only one of the two checkpoints that the file keeps was valid when the store
    /// was opened. The other one was then interrupted by a crash, or damaged on the disk.
    pub fn had_one_checkpoint(&self) -> bool {
        self.0.state().had_one_checkpoint
    }
    /// Makes future checkpoints write the file format version `format`, unless the store already
    /// has a newer one.
    ///
    /// The store has two meta pages, and a binary that does not know the format of one opens the
    /// other. It therefore takes two checkpoints to lock out older binaries. Both should be empty
    /// checkpoints (`begin_empty_checkpoint`), so that an older binary that opens the store between
    /// them finds the same data in the other meta page.
    pub fn raise_format(&self, format: u32) {
        assert!(format <= FORMAT, "store format {format} does not exist");
        let mut state = self.0.state();
        state.format = state.format.max(format);
    }
    /// Returns the file format version that the next checkpoint writes.
    pub fn format(&self) -> u32 {
        self.0.state().format
    }
    /// Returns the oldest file format version that a binary must know to open the store. A binary
    /// needs only one readable meta page, so this is the lower of the two pages' versions.
    pub fn durable_format(&self) -> u32 {
        let state = self.0.state();
        state.meta.format.min(state.older_format)
    }
    /// Returns true if the format requested by `raise_format` has not yet been written to both meta
    /// pages.
    pub fn is_raising_format(&self) -> bool {
        let state = self.0.state();
        state.format > state.meta.format.min(state.older_format).max(BASE_FORMAT)
    }
    /// Prevents the pages of the newest durable checkpoint from being reused until the guard is
    /// dropped.
    pub fn hold_pages(&self) -> PageHold {
        PageHold { _pin: self.0.epochs.durable() }
    }
    /// Returns the metadata that each group stored with the newest checkpoint.
    pub fn group_metas(&self) -> BTreeMap<GroupId, Bytes> {
        let state = self.0.state();
        state.catalogue.metas.iter().map(|(group, meta)| (*group, meta.clone().into())).collect()
    }
    /// Returns a group's metadata in the newest checkpoint and in the older one. If the newest meta
    /// page is lost, WAL replay starts from the older checkpoint. If only one checkpoint is valid,
    /// both results come from it.
    pub fn metas_of(&self, group: GroupId) -> (Option<Bytes>, Option<Bytes>) {
        let state = self.0.state();
        let newest = state.catalogue.metas.get(&group).cloned();
        let older = state.older_metas.get(&group).unwrap_or(&newest).clone();
        (newest.map(Bytes::from), older.map(Bytes::from))
    }
    /// Returns every group's metadata in the previous checkpoint, or in the newest if no other is
    /// valid.
    pub fn older_group_metas(&self) -> BTreeMap<GroupId, Bytes> {
        let differing = self.0.state().older_metas.clone();
        let groups = self.group_metas().into_keys().chain(differing.into_keys());
        groups.filter_map(|group| Some((group, self.metas_of(group).1?))).collect()
    }
    /// Lists the trees in the newest checkpoint. Empty trees are not stored, and so not listed.
    pub fn trees(&self) -> Vec<(GroupId, TreeKind)> {
        self.0.state().catalogue.trees.keys().copied().collect()
    }

    /// Starts shrinking the file towards a length of `offset` bytes by packing its data into lower
    /// pages. `None` stops shrinking.
    ///
    /// While the file shrinks, checkpoints reuse even short runs of free pages, move the catalogue
    /// and the free-space map below `offset`, and truncate any free pages at the end of the file.
    /// They do not move the nodes of trees; the caller must do that with `Tree::relocate`.
    pub fn pack(&self, offset: Option<u64>) {
        self.0.space().set_shrink_target(offset.map(|offset| offset / PAGE_BYTES as u64));
    }

    /// Returns the free bytes of the file system that holds the store.
    pub fn free_bytes(&self) -> Result<u64, StorageError> {
        self.0.disk.free_bytes(self.path().parent().unwrap_or(Path::new(".")))
    }

    /// Evicts cached B-tree nodes until memory use is within the budget. Call this after changing
    /// trees, because changes use more memory but evict nothing themselves.
    pub fn enforce_cache_limit(&self) {
        self.0.pager.enforce_cache_limit();
    }

    /// Returns the store's current disk and memory usage.
    #[inline]
    pub fn sizes(&self) -> Sizes {
        let pager = &self.0.pager;
        let dirty_bytes = pager.counters.dirty_bytes.load(Ordering::Relaxed);
        let in_use = u64::try_from(self.0.in_use.load(Ordering::Relaxed)).unwrap_or(0);
        Sizes {
            file_bytes: pager.file_pages.load(Ordering::Relaxed) * PAGE_BYTES as u64,
            in_use_bytes: in_use.saturating_mul(PAGE_BYTES as u64),
            dirty_bytes,
            cache_bytes: dirty_bytes + pager.cache.bytes(),
        }
    }

    /// Changes `StoreOptions::cache_bytes`, and evicts the nodes that no longer fit.
    pub fn resize_cache(&self, bytes: usize) {
        self.0.pager.cache_bytes.store(bytes, Ordering::Relaxed);
        self.0.pager.enforce_cache_limit();
    }
}

/// Returns the path of the empty marker file that records a failed sync of the store at `path` (see
/// `StoreInner::mark_unsynced`).
pub(super) fn unsynced_marker_path(path: &Path) -> PathBuf {
    let mut marker = path.as_os_str().to_owned();
    marker.push(".unsynced");
    PathBuf::from(marker)
}

fn mark_unsynced(disk: &Arc<dyn Disk>, path: &Path) {
    // Ignore a failure to create the marker file. The member is stopping anyway, and if the disk
    // cannot create an empty file, the next start cannot open the store for writing either.
    let _ = disk.open(&unsynced_marker_path(path), OpenMode::CreateNew);
}

/// Reads both meta pages. Returns that of the newest valid checkpoint, and that of the previous
/// checkpoint if it is valid too.
pub(super) fn read_metas(
    file: &dyn File,
    pages: u64,
) -> Result<(Meta, Option<Meta>), StorageError> {
    let mut valid: Vec<Meta> = Vec::new();
    let mut wrong = Vec::new();
    for page in 0..META_PAGES {
        let mut bytes = vec![0; PAGE_BYTES];
        let offset = page * PAGE_BYTES as u64;

        // One bad sector can make its neighbours unreadable through the page cache, so retry on the
        // device.
        let read = file
            .read_at(&mut bytes, offset)
            .or_else(|_| Source::Device.read(file, &mut bytes, offset).map(|()| PAGE_BYTES));
        let read = match read {
            Err(error) if is_medium_error(&error) => 0,
            read => read?,
        };

        match Meta::decode(&bytes[..read], page) {
            Ok(meta) => valid.push(meta),
            Err(what) => wrong.push(format!("page {page}: {what}")),
        }
    }

    valid.sort_by_key(|meta| std::cmp::Reverse(meta.checkpoint));
    let mut valid = valid.into_iter();
    let Some(newest) = valid.next() else {
        probe("recovery/store-without-meta-refused");
        let found = wrong.join("; ");
        return Err(StorageError::corrupt(file.path(), 0, Expected::MetaPage, found));
    };

    if newest.high > pages {
        probe("recovery/store-truncated-refused");
        let expected = format!(
            "a store file of at least {} pages (as recorded by checkpoint {})",
            newest.high, newest.checkpoint
        );
        let end = pages * PAGE_BYTES as u64;
        return Err(StorageError::corrupt(file.path(), end, expected, "the end of the file"));
    }

    let older = valid.next().filter(|older| {
        older.identity == newest.identity
            && older.checkpoint + 1 == newest.checkpoint
            && older.high <= pages
    });
    Ok((newest, older))
}
