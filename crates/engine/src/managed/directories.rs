//! The directories of the stores that applications keep themselves.
//!
//! ```text
//! member/state/GROUP-INDEX              the store that began with the snapshot at INDEX
//! member/state/GROUP-INDEX.N.partial    a snapshot that is being received
//! member/state/GROUP-INDEX.N.old        a store that is being deleted
//! ```
//!
//! A snapshot never overwrites a store. Each checkpoint names its directory through
//! `GroupMeta::installed`, so a snapshot takes effect atomically with the checkpoint that follows
//! it. A directory is deleted once neither checkpoint names it.

use super::containment::StillBusy;
use super::machine_type::AnyMachine;
use super::patience::{Patience, STORE_WAIT};
use crate::boot::state_dir::{STATE_DIR, remove_all};
use crate::extension::opener::{InUse, Replica, Source};
use crate::io::Disk;
use crate::machine::context::StoreDir;
use crate::runtime::lock;
use crate::types::failure::catch_panic;
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

type Name = (GroupId, LogIndex);

/// A store that is yet to be closed.
#[derive(Debug)]
struct Retired {
    group: GroupId,
    /// The thread that closes it holds the lock meanwhile.
    machine: Mutex<Option<Box<dyn AnyMachine>>>,
    /// Whether a caller has waited for that in vain.
    is_hung: AtomicBool,
    is_closed: AtomicBool,
}

impl Retired {
    fn close(&self) {
        // A store that has failed may panic again.
        let mut machine = lock(&self.machine);
        let _ = catch_panic(|| *machine = None);
        self.is_closed.store(true, SeqCst);
    }
}

#[derive(Debug)]
pub(super) struct Directories {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    listing: Mutex<Listing>,
    patience: Patience,
}

#[derive(Debug, Default)]
struct Listing {
    complete: BTreeSet<Name>,
    /// The snapshots that are being received or are waiting to be installed, oldest first.
    staged: Vec<(Name, PathBuf)>,
    /// The last `N` that a name was given.
    serial: u64,
    /// The directories to delete.
    leftovers: Vec<PathBuf>,
    retired: Vec<Arc<Retired>>,
    /// The groups whose stores have failed since they were last opened.
    failed: BTreeSet<GroupId>,
}

impl Listing {
    /// Returns the directory of a replica whose last snapshot is at `installed`. Forcing a new cluster
    /// raises that index without a snapshot, so the name may have a lower one.
    fn resolve(&self, group: GroupId, installed: LogIndex) -> Name {
        let lowest = installed.min(LogIndex(1));
        let found = self.complete.range((group, lowest)..=(group, installed)).next_back();
        found.copied().unwrap_or((group, installed))
    }

    fn take_staged(&mut self, name: Name) -> Option<PathBuf> {
        let at = self.staged.iter().position(|(other, _)| *other == name)?;
        Some(self.staged.remove(at).1)
    }
}

impl Directories {
    /// Reads the names of the existing directories, and changes nothing.
    pub fn list(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        patience: Patience,
    ) -> Result<Directories, StorageError> {
        let root = data_dir.join(STATE_DIR);
        let mut listing = Listing::default();
        let names = if disk.exists(&root)? { disk.list(&root)? } else { Vec::new() };
        for name in names {
            let numbers = name.split_once('-').and_then(|(group, index)| {
                Some((GroupId(group.parse().ok()?), LogIndex(index.parse().ok()?)))
            });
            listing.complete.extend(numbers);
            if name.ends_with(".partial") || name.ends_with(".old") {
                listing.leftovers.push(root.join(name));
            }
        }
        Ok(Directories { disk, root, listing: Mutex::new(listing), patience })
    }

    fn path(&self, (group, index): Name, suffix: &str) -> PathBuf {
        self.root.join(format!("{}-{}{suffix}", group.0, index.0))
    }

    /// Returns the replica's directory, which is created if necessary, and whether a snapshot has just
    /// supplied it.
    pub fn open(&self, replica: Replica<'_>) -> Result<(StoreDir, bool), StorageError> {
        if !self.close(|group| group == replica.group) {
            return Err(StorageError::application(StillBusy("closing")));
        }

        let mut name = (replica.group, replica.installed);
        let mut listing = lock(&self.listing);
        let staged =
            (replica.source == Source::Snapshot).then(|| listing.take_staged(name)).flatten();
        let has_failed = listing.failed.remove(&replica.group);
        if has_failed && staged.is_some() && listing.complete.contains(&name) {
            self.set_aside(&mut listing, name)?;
        }

        let is_new = staged.is_some() && !listing.complete.contains(&name);
        match staged {
            Some(staged) if is_new => self.disk.rename(&staged, &self.path(name, ""))?,
            // The replica has installed this snapshot before, and its store may be open.
            Some(staged) => remove_all(&*self.disk, &staged)?,
            None => {
                name = listing.resolve(name.0, name.1);
                self.disk.create_dir_all(&self.path(name, ""))?;
            }
        }

        listing.complete.insert(name);
        drop(listing);

        // The process that renamed the directory may have been killed before this sync.
        self.disk.sync_dir(&self.root)?;
        Ok((StoreDir::new(self.disk.clone(), self.path(name, "")), is_new))
    }

    pub fn on_failure(&self, group: GroupId) {
        lock(&self.listing).failed.insert(group);
    }

    /// Deletes the store of a snapshot that has turned out to be unusable.
    pub fn reject(&self, replica: Replica<'_>) -> Result<(), StorageError> {
        let old = self.set_aside(&mut lock(&self.listing), (replica.group, replica.installed))?;
        lock(&self.listing).leftovers.retain(|other| *other != old);
        remove_all(&*self.disk, &old)
    }

    /// Renames a directory for `clean_up`, so that a crash cannot leave part of a store under a valid name.
    fn set_aside(&self, listing: &mut Listing, name: Name) -> Result<PathBuf, StorageError> {
        listing.serial += 1;
        let old = self.path(name, &format!(".{}.old", listing.serial));

        // The replica may have failed because its directory was deleted.
        if self.disk.exists(&self.path(name, ""))? {
            self.disk.rename(&self.path(name, ""), &old)?;
            self.disk.sync_dir(&self.root)?;
        }

        listing.complete.remove(&name);
        listing.leftovers.push(old.clone());
        Ok(old)
    }

    /// Creates an empty directory for the snapshot at `index`.
    pub fn stage(&self, group: GroupId, index: LogIndex) -> Result<StoreDir, StorageError> {
        let mut listing = lock(&self.listing);
        listing.serial += 1;
        let path = self.path((group, index), &format!(".{}.partial", listing.serial));
        self.disk.create_dir_all(&path)?;
        listing.staged.push(((group, index), path.clone()));
        Ok(StoreDir::new(self.disk.clone(), path))
    }

    pub fn discard(&self, group: GroupId, index: LogIndex) -> Result<(), StorageError> {
        let staged = lock(&self.listing).take_staged((group, index));
        staged.map_or(Ok(()), |path| remove_all(&*self.disk, &path))
    }

    /// Renames the directories that are not in use, for `clean_up` to delete.
    pub fn retain(&self, in_use: InUse<'_>) -> Result<(), StorageError> {
        let listing = lock(&self.listing);
        let is_unused = |name: &Name| {
            let names =
                |all: Vec<_>| all.into_iter().any(|index| listing.resolve(name.0, index) == *name);
            !in_use(name.0).is_none_or(names)
        };
        let unused: Vec<Name> = listing.complete.iter().copied().filter(is_unused).collect();
        drop(listing);

        for name in unused {
            if self.close(|group| group == name.0) {
                probe("managed/store-deleted");
                self.set_aside(&mut lock(&self.listing), name)?;
            }
        }
        Ok(())
    }

    pub fn retire(&self, group: GroupId, machine: Box<dyn AnyMachine>) {
        let machine = Mutex::new(Some(machine));
        let retired = Retired { group, machine, is_hung: false.into(), is_closed: false.into() };
        lock(&self.listing).retired.push(Arc::new(retired));
    }

    /// Closes the retired stores of the chosen groups, or waits until another thread has. Returns false if
    /// one of them hangs.
    fn close(&self, is_chosen: impl Fn(GroupId) -> bool) -> bool {
        let mut chosen = lock(&self.listing).retired.clone();
        chosen.retain(|store| is_chosen(store.group));

        for store in chosen.iter().filter(|store| !store.is_hung.load(SeqCst)) {
            let closing = store.clone();
            self.patience.run(STORE_WAIT, move || closing.close());
            store.is_hung.store(!store.is_closed.load(SeqCst), SeqCst);
        }

        lock(&self.listing).retired.retain(|store| !store.is_closed.load(SeqCst));
        chosen.iter().all(|store| store.is_closed.load(SeqCst))
    }

    pub fn needs_clean_up(&self) -> bool {
        let listing = lock(&self.listing);
        !listing.retired.is_empty() || !listing.leftovers.is_empty()
    }

    pub fn clean_up(&self) -> Result<(), StorageError> {
        self.close(|_| true);
        let leftovers = std::mem::take(&mut lock(&self.listing).leftovers);
        leftovers.iter().try_for_each(|path| remove_all(&*self.disk, path))
    }
}
