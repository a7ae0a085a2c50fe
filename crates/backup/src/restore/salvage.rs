//! Salvages damaged data directories: copies what is intact of each store to a scratch store, and
//! replays the intact part of the WALs onto that. The directories themselves are not changed.
//!
//! Several directories of one cluster fill each other's gaps, both in the store and in the WAL.
//! Each keyspace is then taken from the newest result, and among those from the most complete.

use super::salvaged_wal::{OpenWal, replay_logs};
use super::store::lock_member;
use super::{RestoreError, StoreSource};
use quorate_engine::apply::{check_stored_trees, flushed_trees};
use quorate_engine::cluster::catalogue::{Catalogue, unnamed};
use quorate_engine::cluster::state::{ClusterState, ROOT_TREE};
use quorate_engine::io::{Disk, DiskLock, OpenMode, OverlayDisk};
use quorate_kv::mvcc::{Keyspace, Loss};
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, StoreOptions, TreeKind};
use quorate_storage::wal::Wal;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What WAL replay does when it reaches a damaged log entry that had not been applied to the store
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtDamagedEntry {
    /// Stop replaying before the damaged entry. The result is an older state that the keyspace
    /// really had.
    Stop,
    /// Skip the damaged entry and apply the later ones. They get lower revisions than they
    /// originally had, so a transaction that compares revisions may have a different outcome.
    Skip,
}

/// Data that `salvage` could not recover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missing {
    /// A part of one keyspace's data in the store file. The string is the keyspace's name.
    Data(String, Loss),
    /// A range of one keyspace's log entries: the keyspace's name, the first index and the last
    /// index.
    Entries(String, LogIndex, LogIndex),
    /// All log entries after the store's checkpoint. The string says why the WAL could not be used.
    Wal(String),
    /// The names and settings of the keyspaces.
    KeyspaceNames,
}

impl Missing {
    /// Returns whether this is the loss of the default keyspace's users.
    pub fn is_of_default_users(&self) -> bool {
        matches!(self, Missing::Data(name, Loss::Auth) if name == DEFAULT_KEYSPACE)
    }

    /// Returns a rough measure of the loss, for choosing between two salvaged replicas.
    fn weight(&self) -> u64 {
        match self {
            Missing::Data(_, Loss::History(_)) => 1,
            Missing::Data(_, Loss::Key(..) | Loss::Leases(_) | Loss::LeaseTtl(..)) => 2,
            _ => 1 << 16,
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Missing::Data(name, loss) => {
                write!(f, "keyspace {name}: ")?;
                write!(f, "{loss}")
            }
            Missing::Entries(name, first, last) if first == last => {
                write!(f, "keyspace {name}: the write in log entry {first}")
            }
            Missing::Entries(name, first, last) => {
                write!(f, "keyspace {name}: the writes in log entries {first} to {last}")
            }
            Missing::Wal(why) => write!(
                f,
                "all writes after the store's last checkpoint (those that were only in the WAL), \
                 because the WAL is unusable: {why}"
            ),
            Missing::KeyspaceNames => write!(
                f,
                "the names and settings of all non-default keyspaces; each such keyspace is now \
                 named group-N, where N is its internal ID"
            ),
        }
    }
}

/// The paths for salvaging one data directory.
#[derive(Clone, Debug)]
pub struct SalvagePaths {
    pub store: PathBuf,
    pub wal_dir: PathBuf,
    /// Where the salvaged store is created. The caller must remove it afterwards.
    pub scratch: PathBuf,
}

/// The result of `salvage_all`.
#[derive(Debug, Default)]
pub struct Salvaged {
    /// The salvaged state of each directory, for `Image::newest_of`.
    pub sources: Vec<StoreSource>,
    /// What each source lacks, and of which group.
    losses: Vec<Vec<(GroupId, Missing)>>,
    unusable_wals: Vec<Missing>,
}

impl Salvaged {
    /// Gives root a password in each source whose default keyspace has lost its users. That root can
    /// then set the passwords in the named keyspaces.
    pub fn set_root_password(&mut self, hash: &bytes::Bytes) -> Result<(), StorageError> {
        for (source, losses) in self.sources.iter_mut().zip(&self.losses) {
            if losses.iter().any(|(_, missing)| missing.is_of_default_users()) {
                source.close(GroupId::ROOT, Some(hash.clone()))?;
            }
        }
        Ok(())
    }

    /// Returns what is missing if each group is taken from the source with the index in `origins`.
    pub fn missing(&self, origins: &BTreeMap<GroupId, usize>) -> Vec<Missing> {
        let mut missing = self.unusable_wals.clone();
        for (at, losses) in self.losses.iter().enumerate() {
            let origin = |group| origins.get(group).or(origins.get(&GroupId::ROOT));
            let used = losses.iter().filter(|(group, _)| origin(group) == Some(&at));
            missing.extend(used.map(|(_, loss)| loss.clone()));
        }
        missing
    }
}

/// Salvages the store file `path` and the WAL in `wal_dir`. The result reads from a new store at
/// `scratch`, which the caller must remove afterwards.
pub fn salvage(
    disk: &Arc<dyn Disk>,
    (path, wal_dir): (&Path, &Path),
    scratch: &Path,
    at_damaged_entry: AtDamagedEntry,
) -> Result<(StoreSource, Vec<Missing>), RestoreError> {
    let paths =
        SalvagePaths { store: path.into(), wal_dir: wal_dir.into(), scratch: scratch.into() };
    let mut salvaged = salvage_all(disk, &[paths], at_damaged_entry)?;
    let missing = salvaged.missing(&[(GroupId::ROOT, 0)].into());
    Ok((salvaged.sources.remove(0), missing))
}

/// Salvages the data directories of several members of one cluster.
pub fn salvage_all(
    disk: &Arc<dyn Disk>,
    paths: &[SalvagePaths],
    at_damaged_entry: AtDamagedEntry,
) -> Result<Salvaged, RestoreError> {
    let open = |paths: &SalvagePaths| Directory::open(disk, &paths.store, &paths.wal_dir);
    let dirs = paths.iter().map(open).collect::<Result<Vec<_>, _>>()?;

    let cluster = |dir: &Directory| dir.store.identity().cluster;
    if let Some(other) = dirs.iter().find(|dir| cluster(dir) != cluster(&dirs[0])) {
        probe("restore/salvage-refuses-two-clusters");
        let [first, other] = [&dirs[0], other].map(|dir| dir.store.path().display());
        let why = format!("{first} and {other} belong to different clusters");
        return Err(RestoreError::NoSource(why));
    }

    let wals: Vec<&OpenWal> = dirs.iter().flat_map(|dir| &dir.wal).collect();
    let mut salvaged = Salvaged::default();
    for (at, SalvagePaths { store, wal_dir, scratch }) in paths.iter().enumerate() {
        let mut others: Vec<&Store> = dirs.iter().map(|dir| &dir.store).collect();
        let own = others.remove(at);
        let mut missing = Vec::new();
        probe("restore/salvage-begun");
        let losses = copy_intact(disk, own, &others, scratch, &mut missing)?;

        let mut source = StoreSource::open(disk, scratch)?;
        source.check_initialized()?;
        source.set_timestamp_from(disk, store, wal_dir);
        replay(&wals, &mut source, at_damaged_entry, &mut missing)?;

        for (group, loss) in losses {
            // This follows the replay, in which auth would refuse the writes of the lost users.
            if loss == Loss::Auth {
                source.close(group, None)?;
            }

            // Do not report damaged data as missing if the replayed entries have deleted the
            // keyspace, or have written a new version of the lost key.
            let Some(view) = source.view(group) else { continue };
            if !matches!(&loss, Loss::Key(key, _) if view.has_version_of(key)?) {
                missing.push((group, Missing::Data(name_of(&source, group), loss)));
            }
        }
        missing.iter().for_each(|(group, loss)| source.add_loss(*group, loss.weight()));

        if !has_quorum_of_wals(&dirs, &source) {
            match &dirs[at].wal {
                Ok(wal) if wal.has_invalid_tail => source.warn(
                    "the WAL ends with an incomplete write, which is harmless after a power failure",
                ),
                Ok(_) => {}
                Err(why) => salvaged.unusable_wals.push(Missing::Wal(why.clone())),
            }
        }

        salvaged.sources.push(source);
        salvaged.losses.push(missing);
    }
    Ok(salvaged)
}

/// A locked data directory.
struct Directory {
    store: Store,
    /// The WAL, or why it is unusable.
    wal: Result<OpenWal, String>,
    _lock: Option<Box<dyn DiskLock>>,
}

impl Directory {
    fn open(disk: &Arc<dyn Disk>, path: &Path, wal_dir: &Path) -> Result<Directory, RestoreError> {
        let _lock = lock_member(disk, path)?;

        // The store rebuilds damaged inner nodes by itself. The overlay keeps them in memory.
        let overlay = Arc::new(OverlayDisk::new(disk.clone()));
        let options = StoreOptions::default();
        let mut store = Store::open_or_older(overlay, path, options, OpenMode::Read)?;
        check_stored_trees(<Keyspace as quorate_engine::StateMachine>::TREES, &store)?;
        let mut is_intact = store.verify()?.is_clean();
        while !is_intact && !store.examine_damage()?.repaired.is_empty() {
            is_intact = store.verify()?.is_clean();
        }

        if !Wal::exists(&**disk, wal_dir).unwrap_or(true) && disk.list(wal_dir).is_err() {
            probe("restore/salvage-refuses-missing-wal");
            return Err(RestoreError::NoSource(format!(
                "there is no directory {}; pass the member's --wal-dir, or an empty directory if the WAL is lost",
                wal_dir.display()
            )));
        }
        let wal = OpenWal::open(disk, wal_dir);
        if wal.as_ref().is_ok_and(|wal| !wal.belongs_to(&store)) {
            probe("restore/salvage-refuses-foreign-wal");
            return Err(RestoreError::NoSource(format!(
                "the WAL in {} does not belong to {}; pass that member's --wal-dir, or an empty directory if its WAL is lost",
                wal_dir.display(),
                path.display()
            )));
        }

        // If the newest checkpoint is damaged, the previous checkpoint may still be intact, because it
        // refers to partly different pages. Start from the previous checkpoint if it is intact and the
        // WAL has every entry since.
        if wal.as_ref().is_ok_and(|wal| wal.damaged.is_empty())
            && !is_intact
            && let Ok(Some(older)) = Store::open_older_to_read(disk.clone(), path, options)
            && older.verify()?.is_clean()
            && wal.as_ref().is_ok_and(|wal| wal.bridges(&older, &store))
        {
            probe("restore/salvage-uses-older-checkpoint");
            store = older;
        }

        Ok(Directory { store, wal, _lock })
    }
}

/// Returns whether a majority of each group's voters have a WAL that is readable to its end. The
/// other WALs then hold no acknowledged write that these lack.
fn has_quorum_of_wals(dirs: &[Directory], source: &StoreSource) -> bool {
    let whole = dirs.iter().filter(|dir| dir.wal.as_ref().is_ok_and(|wal| !wal.has_invalid_tail));
    let whole: Vec<_> = whole.map(|dir| dir.store.identity().node).collect();
    source.applier().groups().all(|group| {
        let voters = &source.meta(group).conf.voters;
        2 * voters.iter().filter(|voter| whole.contains(voter)).count() > voters.len()
    })
}

fn replay(
    wals: &[&OpenWal],
    source: &mut StoreSource,
    at_damaged_entry: AtDamagedEntry,
    missing: &mut Vec<(GroupId, Missing)>,
) -> Result<(), StorageError> {
    // The root group comes first, because its log creates and destroys the other groups.
    let mut next = Some(GroupId::ROOT);
    while let Some(group) = next {
        let skips_damage = at_damaged_entry == AtDamagedEntry::Skip;
        for (first, last) in replay_logs(wals, source, group, skips_damage)? {
            missing.push((group, Missing::Entries(name_of(source, group), first, last)));
        }
        next = source.applier().groups().find(|other| *other > group);
    }

    // Report the logs of keyspaces that are newer than any in the salvaged list of keyspaces. The
    // log entry that created such a keyspace may have been lost.
    let root = source.applier().root();
    let logs: BTreeMap<_, _> = wals.iter().flat_map(|wal| &wal.logs).collect();
    for (&group, log) in logs.into_iter().filter(|(group, _)| **group > root.catalogue.newest) {
        missing.push((group, Missing::Entries(unnamed(group).name, log.start.0.next(), log.last)));
    }
    Ok(())
}

fn name_of(source: &StoreSource, group: GroupId) -> String {
    let root = source.applier().root();
    root.catalogue.groups.get(&group).map_or(DEFAULT_KEYSPACE, |entry| &entry.keyspace.name).into()
}

/// Creates a store at `scratch`, and copies the undamaged data of the store `from` into it. Gaps
/// are filled from `others`.
fn copy_intact(
    disk: &Arc<dyn Disk>,
    from: &Store,
    others: &[&Store],
    scratch: &Path,
    missing: &mut Vec<(GroupId, Missing)>,
) -> Result<Vec<(GroupId, Loss)>, StorageError> {
    let into = Store::create(disk.clone(), scratch, from.identity(), StoreOptions::default())?;
    let metas = from.group_metas();

    let kind = TreeKind(ROOT_TREE);
    let cluster = match ClusterState::load(&from.tree(GroupId::ROOT, kind)) {
        Err(error) if error.is_damaged_page() => {
            probe("restore/salvage-drops-names");
            missing.push((GroupId::ROOT, Missing::KeyspaceNames));
            let groups = metas.keys().map(|group| (*group, unnamed(*group)));
            let mut cluster = ClusterState::founded([]);
            cluster.catalogue = Catalogue::founded(groups, &[from.identity().node]);
            let mut tree = into.tree(GroupId::ROOT, kind);
            cluster.store_all(&mut tree)?;
            tree
        }
        loaded => loaded.and_then(|_| into.copy(&from.tree(GroupId::ROOT, kind)))?,
    };

    let mut trees = vec![(GroupId::ROOT, kind, cluster.view())];
    let mut losses = Vec::new();
    for &group in metas.keys() {
        let (mut keyspace, lost) = Keyspace::salvage(group, from, others, &into)?;
        trees.extend(
            flushed_trees(&mut keyspace)?.into_iter().map(|(kind, view)| (group, kind, view)),
        );
        losses.extend(lost.into_iter().map(|loss| (group, loss)));
    }

    into.begin_checkpoint(trees, metas).run()?;
    Ok(losses)
}
