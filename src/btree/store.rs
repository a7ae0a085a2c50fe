//! The store: one file, its newest checkpoint, and the handles to its trees.

use super::allocator::Space;
use super::bulk::BulkLoader;
use super::cache::Cache;
use super::catalogue::{self, Catalogue, OlderMetas};
use super::checkpoint::CheckpointJob;
use super::epoch::{Epochs, PageHold, Pin};
use super::meta::{BASE_FORMAT, FORMAT, META_PAGES, Meta, StoreIdentity};
use super::node::{Child, Counters, Root, Shape};
use super::page::PAGE_BYTES;
use super::pager::Pager;
use super::reserve::Reserved;
use super::tree::{Tree, TreeKind, View};
use super::verify::{self, VerifyReport};
use crate::io::{Disk, File, OpenMode};
use crate::types::StorageError;
use crate::types::{GroupId, limits};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Memory for nodes, dirty ones included.
    pub cache_bytes: usize,
}

impl Default for StoreOptions {
    fn default() -> StoreOptions {
        StoreOptions { cache_bytes: limits::CACHE_BYTES_DEFAULT }
    }
}

/// What a store takes, in bytes. Reading it costs a few atomic loads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Length of the file.
    pub file_bytes: u64,
    /// What a checkpoint of this moment would use of it: pages that hold something, written or
    /// not. Pages that only old views or the older checkpoint need are not among them.
    pub in_use_bytes: u64,
    /// Nodes in memory that no checkpoint has written, those that only views hold included.
    pub dirty_bytes: u64,
    /// All nodes in memory: the dirty ones and the cache of clean ones.
    pub cache_bytes: u64,
}

/// A forest of trees in one file. A handle: clones share the store.
#[derive(Clone, Debug)]
pub struct Store(pub(super) Arc<StoreInner>);

#[derive(Debug)]
pub(super) struct StoreInner {
    pub disk: Arc<dyn Disk>,
    pub pager: Pager,
    pub reserved: Mutex<Reserved>,
    pub space: Mutex<Space>,
    pub epochs: Epochs,
    pub state: Mutex<State>,
    /// Pages that the newest checkpoint uses, and those that its trees have grown by since. Each
    /// checkpoint puts it right again: trees that came or went in between are only then counted.
    pub in_use: AtomicI64,
    /// A checkpoint job lives.
    pub busy: AtomicBool,
    /// A checkpoint failed or was given up: nodes may claim places that hold nothing.
    pub poisoned: AtomicBool,
}

/// What is durable.
#[derive(Debug)]
pub(super) struct State {
    pub meta: Meta,
    /// The format of the other meta page; `BASE_FORMAT` if that is not valid.
    pub older_format: u32,
    /// The format of the checkpoints to come. It is not durable yet.
    pub format: u32,
    pub catalogue: Catalogue,
    /// Where the other valid checkpoint differs.
    pub older_metas: OlderMetas,
    /// The groups that the checkpoint which began last is about, unless it is about all.
    pub part: Option<BTreeSet<GroupId>>,
}

impl StoreInner {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
    pub fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock().expect("no holder panics")
    }
    /// The newest meta page could not be synced. Whoever opens the store without a power failure
    /// in between finds that page in the system's cache, marked clean, and nothing would ever
    /// write it: this note makes `open` do it. It need not be durable, since after a power
    /// failure the file is what it seems.
    pub fn note_doubt(&self) {
        note_doubt(&self.disk, self.pager.file.path());
    }
    /// The file is to be `pages` long: references up to there are plausible.
    pub fn note_length(&self, pages: u64) {
        self.pager.file_pages.store(pages, Ordering::Release);
    }
}

impl Store {
    /// Makes an empty store at `path`, which must not exist. Either the whole store exists
    /// afterwards, whatever happens, or none of it.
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

    /// Opens the store as of its newest valid checkpoint. Reads the metas and the catalogue, and
    /// nothing that grows with the data.
    pub fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
    ) -> Result<Store, StorageError> {
        Store::open_shaped(disk, path, options, Shape::DEFAULT)
    }

    /// Opens somebody else's store, or a copy of one, to read it: nothing of it is changed, and
    /// whoever tries gets an error of the disk.
    pub fn open_to_read(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
    ) -> Result<Store, StorageError> {
        let file = disk.open(path, OpenMode::Read)?;
        Store::open_file(disk, file, options, Shape::DEFAULT)
    }

    pub(super) fn open_shaped(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: StoreOptions,
        shape: Shape,
    ) -> Result<Store, StorageError> {
        let file = disk.open(path, OpenMode::ReadWrite)?;
        // A process that was killed may have left a checkpoint that only the system's cache has.
        // Whoever opens it builds on it at once (a log that starts after it, for one).
        let doubtful = disk.exists(&doubt_path(path))?;
        file.sync_data().inspect_err(|_| note_doubt(&disk, path))?;
        let store = Store::open_file(disk, file, options, shape)?;
        if doubtful {
            store.settle_doubt()?;
        }
        Ok(store)
    }

    /// Writes the newest meta page once more. All it refers to was synced before it was first
    /// written, and nobody was told of it, so the state before it would do as well.
    fn settle_doubt(&self) -> Result<(), StorageError> {
        let (meta, pager, disk) = (self.0.state().meta.clone(), self.pager(), &self.0.disk);
        pager.file.write_at(&[&meta.encode()], meta.page() * PAGE_BYTES as u64)?;
        pager.file.sync_data()?;
        let note = doubt_path(self.path());
        disk.unlink(&note)?;
        disk.sync_dir(note.parent().unwrap_or(Path::new(".")))
    }

    fn open_file(
        disk: Arc<dyn Disk>,
        file: Arc<dyn File>,
        options: StoreOptions,
        shape: Shape,
    ) -> Result<Store, StorageError> {
        let pages = file.len()? / PAGE_BYTES as u64;
        let (newest, older) = read_metas(&*file, pages)?;
        let pager = Pager {
            file,
            cache: Cache::new(),
            counters: Arc::new(Counters::default()),
            shape,
            cache_bytes: options.cache_bytes,
            file_pages: AtomicU64::new(pages),
        };
        let catalogue = catalogue::read(&pager, &newest)?;
        let older_format = older.as_ref().map_or(BASE_FORMAT, |older| older.format);
        let format = newest.format.max(BASE_FORMAT);
        // A damaged older checkpoint is no reason to refuse the newest: it counts as absent.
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
        };
        Ok(Store(Arc::new(StoreInner {
            disk,
            pager,
            epochs: Epochs::new(newest.checkpoint),
            in_use: AtomicI64::new(newest.used as i64),
            reserved: Mutex::default(),
            space: Mutex::new(Space::unread(newest, older, pages)),
            state: Mutex::new(state),
            busy: AtomicBool::new(false),
            poisoned: AtomicBool::new(false),
        })))
    }

    /// An empty store that outlives nothing, for tests of the layers above.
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

    pub fn path(&self) -> &Path {
        self.0.pager.file.path()
    }
    pub fn identity(&self) -> StoreIdentity {
        self.0.state().meta.identity
    }
    /// Number of the newest durable checkpoint.
    pub fn checkpoint(&self) -> u64 {
        self.0.state().meta.checkpoint
    }
    /// Makes the checkpoints that begin from now on write `format`, unless the store has a newer one.
    ///
    /// A binary that does not know the format of one meta page uses the other, so it takes two checkpoints to lock
    /// it out. If both are empty, a binary that comes in between loses nothing.
    pub fn raise_format(&self, format: u32) {
        assert!(format <= FORMAT, "store format {format} does not exist");
        let mut state = self.0.state();
        state.format = state.format.max(format);
    }
    /// The format that a binary must know to open the store: the lower one of the two meta pages.
    pub fn durable_format(&self) -> u32 {
        let state = self.0.state();
        state.meta.format.min(state.older_format)
    }
    /// Whether a meta page still lacks the format that `raise_format` has asked for.
    pub fn is_raising_format(&self) -> bool {
        let state = self.0.state();
        state.format > state.meta.format.min(state.older_format).max(BASE_FORMAT)
    }
    /// Keeps the pages of the newest durable checkpoint from being reused.
    pub fn hold_pages(&self) -> PageHold {
        PageHold { _pin: self.0.epochs.durable() }
    }
    /// What each group noted with the newest checkpoint.
    pub fn group_metas(&self) -> BTreeMap<GroupId, Bytes> {
        self.0
            .state()
            .catalogue
            .metas
            .iter()
            .map(|(group, it)| (*group, it.clone().into()))
            .collect()
    }
    /// What a group noted with the newest checkpoint, and with the older of the two valid ones: if the newest meta
    /// page is lost, that is where replay begins. With one valid checkpoint, that one's twice.
    pub fn metas_of(&self, group: GroupId) -> (Option<Bytes>, Option<Bytes>) {
        let state = self.0.state();
        let newest = state.catalogue.metas.get(&group).cloned();
        let older = state.older_metas.get(&group).unwrap_or(&newest).clone();
        (newest.map(Bytes::from), older.map(Bytes::from))
    }
    /// The second of `metas_of`, for all groups.
    pub fn older_group_metas(&self) -> BTreeMap<GroupId, Bytes> {
        let differing = self.0.state().older_metas.clone();
        let groups = self.group_metas().into_keys().chain(differing.into_keys());
        groups.filter_map(|group| Some((group, self.metas_of(group).1?))).collect()
    }
    /// The trees of the newest checkpoint. Empty trees are in none.
    pub fn trees(&self) -> Vec<(GroupId, TreeKind)> {
        self.0.state().catalogue.trees.keys().copied().collect()
    }

    /// The tree as of the newest checkpoint, empty when that has none. The handle is the tree's
    /// one writer: ask once, not for a tree that lives already, and not for a stored tree while
    /// a checkpoint of its group is running (which may be about to free its pages).
    pub fn tree(&self, group: GroupId, kind: TreeKind) -> Tree {
        let state = self.0.state();
        let root = state.catalogue.trees.get(&(group, kind)).cloned();
        let is_passed_over = state.part.as_ref().is_some_and(|part| !part.contains(&group));
        drop(state);
        assert!(
            root.is_none() || is_passed_over || !self.0.busy.load(Ordering::Acquire),
            "a stored tree is opened while a checkpoint runs"
        );
        Tree::new(self.clone(), group, kind, root.unwrap_or_default(), None)
    }

    /// A loader that replaces the tree: its result goes where `tree` would have gone.
    pub fn bulk_loader(&self, group: GroupId, kind: TreeKind) -> BulkLoader {
        BulkLoader::new(self.clone(), group, kind)
    }

    /// Begins to make `trees` durable: all that are to exist, each as a view of its writer's
    /// handle, and what each group wants to note. What is not listed is gone afterwards, so its
    /// handles must not be used any more. One job at a time.
    ///
    /// Take the views and begin in one go: views made in between are treated as older ones.
    pub fn begin_checkpoint(
        &self,
        trees: Vec<(GroupId, TreeKind, View)>,
        metas: BTreeMap<GroupId, Bytes>,
    ) -> CheckpointJob {
        self.0.state().part = None;
        CheckpointJob::new(self.clone(), trees, metas)
    }

    /// The same for the groups of `part` alone. All others stay as they are, and cost nothing.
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

    /// Begins a checkpoint that repeats the newest one. It writes only a meta page, so it needs no space. Afterwards
    /// the pages that only the older checkpoint used are free.
    pub fn begin_empty_checkpoint(&self) -> CheckpointJob {
        self.begin_checkpoint_of(BTreeSet::new(), Vec::new(), BTreeMap::new()).repeating()
    }

    /// Packs the file: until this is called with `None`, checkpoints use every hole, bring what the
    /// store itself keeps beyond `offset` in front of it, and cut off whatever is free at the end.
    /// The trees' writers have to do their part (`Tree::relocate`).
    pub fn pack(&self, offset: Option<u64>) {
        self.0.space().pack(offset.map(|offset| offset / PAGE_BYTES as u64));
    }

    /// Bytes that the disk still has for the store.
    pub fn free_bytes(&self) -> Result<u64, StorageError> {
        self.0.disk.free_bytes(self.path().parent().unwrap_or(Path::new(".")))
    }

    /// Keeps what is in memory within its bound after changes: dirty nodes grow where they are, and
    /// clean ones have to make room.
    pub fn settle(&self) {
        self.0.pager.settle();
    }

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

    /// Reads every page of the newest checkpoint and checks it against all others. The report
    /// lists what is wrong; an error is one of the disk, not of its contents.
    pub fn verify(&self) -> Result<VerifyReport, StorageError> {
        verify::verify(&self.0)
    }
}

/// Where `StoreInner::note_doubt` leaves its note: an empty file.
pub(super) fn doubt_path(path: &Path) -> PathBuf {
    let mut note = path.as_os_str().to_owned();
    note.push(".unsynced");
    PathBuf::from(note)
}

fn note_doubt(disk: &Arc<dyn Disk>, path: &Path) {
    // The member stops in any case. A disk that refuses this as well is one on which nothing can
    // be opened for writing either.
    let _ = disk.open(&doubt_path(path), OpenMode::CreateNew);
}

/// The valid metas, the newest first.
pub(super) fn read_metas(
    file: &dyn File,
    pages: u64,
) -> Result<(Meta, Option<Meta>), StorageError> {
    let mut valid: Vec<Meta> = Vec::new();
    let mut wrong = Vec::new();
    for page in 0..META_PAGES {
        let mut bytes = vec![0; PAGE_BYTES];
        let read = file.read_at(&mut bytes, page * PAGE_BYTES as u64)?;
        match Meta::decode(&bytes[..read], page) {
            Ok(meta) => valid.push(meta),
            Err(what) => wrong.push(format!("page {page}: {what}")),
        }
    }
    valid.sort_by_key(|meta| std::cmp::Reverse(meta.checkpoint));
    let mut valid = valid.into_iter();
    let Some(newest) = valid.next() else {
        let found = wrong.join("; ");
        return Err(StorageError::corrupt(file.path(), 0, "a valid meta page", found));
    };
    if newest.high > pages {
        let expected = format!(
            "a file of at least {} pages, as recorded by checkpoint {}",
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

/// A root as the catalogue stores it.
pub(super) fn rooted(
    page: super::page::PageRef,
    level: u8,
    (entries, live): (u64, u64),
    pages: i64,
) -> Root {
    Root { child: Some(Child::Page(page)), level, entries, live, pages }
}
