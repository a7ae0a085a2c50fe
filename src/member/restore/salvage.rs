//! Salvages a damaged data directory: copies what is intact of its store to a scratch store, and
//! replays the intact part of its WAL onto that. The directory itself is not changed.

use super::store::{REPLAY_BYTES, continues, lock_member};
use super::{RestoreError, StoreSource};
use crate::kv::mvcc::{Keyspace, Loss};
use crate::kv::types::keyspace::DEFAULT_KEYSPACE;
use crate::kv::types::{GroupId, LogIndex, StorageError};
use bytes::Bytes;
use quorate_engine::apply::flushed_trees;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::cluster::catalogue::{Catalogue, unnamed};
use quorate_engine::cluster::state::{ClusterState, ROOT_TREE};
use quorate_engine::io::{Disk, OpenMode, OverlayDisk};
use quorate_engine::types::{Entry, EntryKind};
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions, TreeKind};
use quorate_storage::wal::{DamagedEntry, GroupLog, Wal, WalIdentity, WalOptions};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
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
#[non_exhaustive]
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

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |key: &Bytes| format!("\"{}\"", key.escape_ascii());
        match self {
            Missing::Data(name, loss) => {
                write!(f, "keyspace {name}: ")?;
                match loss {
                    Loss::Key(key, revision) => {
                        write!(f, "key {} (last written at revision {revision})", quoted(key))
                    }
                    Loss::UncertainKeys(from, to) => write!(
                        f,
                        "possibly the latest changes to the keys from {} up to {}; these keys may \
                         be absent or outdated, or may reappear after being deleted",
                        quoted(from),
                        to.as_ref().map_or("the end".into(), quoted)
                    ),
                    Loss::History(revision) => write!(f, "the history before revision {revision}"),
                    Loss::Leases(count) => {
                        write!(
                            f,
                            "the records of leases (count: {count}). Leases with attached keys were \
                             recreated; the other leases are lost"
                        )
                    }
                    Loss::LeaseTtl(id, seconds) => {
                        write!(f, "the TTL of lease {:x}, which is now {seconds} s", id.0)
                    }
                    Loss::Auth => write!(f, "any users and roles; authentication is DISABLED"),
                }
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

/// A WAL that is opened on an overlay disk, which keeps all writes in memory. Recovery therefore
/// does not change the WAL's files.
struct OpenWal {
    wal: Wal,
    logs: BTreeMap<GroupId, GroupLog>,
    damaged: Vec<DamagedEntry>,
    /// Whether the WAL ends with bytes that are too damaged to tell which entries they held.
    has_invalid_tail: bool,
}

/// Salvages the store file `path` and the WAL in `wal_dir`. The result reads from a new store at
/// `scratch`, which the caller must remove afterwards.
pub fn salvage(
    disk: &Arc<dyn Disk>,
    (path, wal_dir): (&Path, &Path),
    scratch: &Path,
    at_damaged_entry: AtDamagedEntry,
) -> Result<(StoreSource, Vec<Missing>), RestoreError> {
    let _lock = lock_member(disk, path)?;
    let options = StoreOptions::default();
    let mut store = Store::open_or_older(disk.clone(), path, options, OpenMode::Read)?;
    if !Wal::exists(&**disk, wal_dir).unwrap_or(true) && disk.list(wal_dir).is_err() {
        return Err(RestoreError::NoSource(format!(
            "there is no directory {}; pass the member's --wal-dir, or an empty directory if the WAL is lost",
            wal_dir.display()
        )));
    }
    let wal = open_wal(disk, wal_dir, store.identity());
    // If the newest checkpoint is damaged, the previous checkpoint may still be intact, because it
    // refers to partly different pages. Start from the previous checkpoint if it is intact and the
    // WAL has every entry since.
    if wal.as_ref().is_ok_and(|it| it.damaged.is_empty())
        && !store.verify()?.is_clean()
        && let Ok(Some(older)) = Store::open_older_to_read(disk.clone(), path, options)
        && older.verify()?.is_clean()
        && wal.as_ref().is_ok_and(|it| it.bridges(&older, &store))
    {
        store = older;
    }
    let mut missing = Vec::new();
    let losses = copy_intact(disk, &store, scratch, &mut missing)?;
    let mut source = StoreSource::open(disk, scratch)?;
    source.check_initialized()?;
    source.set_timestamp_from(disk, path, wal_dir);
    match wal {
        Ok(wal) => wal.replay(&mut source, at_damaged_entry, &mut missing)?,
        Err(why) => missing.push(Missing::Wal(why)),
    }
    for (group, loss) in losses {
        // Do not report damaged data as missing if the replayed entries have deleted the keyspace,
        // or have written a new version of the lost key.
        let Some(view) = source.view(group) else { continue };
        if !matches!(&loss, Loss::Key(key, _) if view.has_version_of(key)?) {
            missing.push(Missing::Data(name_of(&source, group), loss));
        }
    }
    Ok((source, missing))
}

fn name_of(source: &StoreSource, group: GroupId) -> String {
    let root = source.applier().root();
    root.catalogue.groups.get(&group).map_or(DEFAULT_KEYSPACE, |it| &it.keyspace.name).into()
}

/// Creates a store at `scratch`, and copies the undamaged data of the store `from` into it.
fn copy_intact(
    disk: &Arc<dyn Disk>,
    from: &Store,
    scratch: &Path,
    missing: &mut Vec<Missing>,
) -> Result<Vec<(GroupId, Loss)>, StorageError> {
    let into = Store::create(disk.clone(), scratch, from.identity(), StoreOptions::default())?;
    let (metas, kind) = (from.group_metas(), TreeKind(ROOT_TREE));
    let cluster = match ClusterState::load(&from.tree(GroupId::ROOT, kind)) {
        Err(error) if error.is_damaged_page() => {
            missing.push(Missing::KeyspaceNames);
            let groups = metas.keys().map(|group| (*group, unnamed(*group)));
            let mut cluster = ClusterState::founded([]);
            cluster.catalogue = Catalogue::founded(groups, &[from.identity().node]);
            let mut tree = into.tree(GroupId::ROOT, kind);
            cluster.store_all(&mut tree)?;
            tree
        }
        loaded => loaded.and_then(|_| into.copy(&from.tree(GroupId::ROOT, kind)))?,
    };
    let (mut trees, mut losses) = (vec![(GroupId::ROOT, kind, cluster.view())], Vec::new());
    for &group in metas.keys() {
        let (mut keyspace, lost) = Keyspace::salvage(group, from, &into)?;
        trees.extend(
            flushed_trees(&mut keyspace)?.into_iter().map(|(kind, view)| (group, kind, view)),
        );
        losses.extend(lost.into_iter().map(|loss| (group, loss)));
    }
    into.begin_checkpoint(trees, metas).run()?;
    Ok(losses)
}

fn open_wal(disk: &Arc<dyn Disk>, dir: &Path, store: StoreIdentity) -> Result<OpenWal, String> {
    if !Wal::exists(&**disk, dir).unwrap_or(true) {
        return Err(format!("there is no WAL in {}", dir.display()));
    }
    // Cut off the error's advice to replace the member, which does not apply to salvaging.
    let without_advice = |error: StorageError| {
        error.to_string().split("; the WAL cannot be trusted").next().unwrap_or_default().to_owned()
    };
    let overlay = Arc::new(OverlayDisk::new(disk.clone()));
    let scanned = Wal::scan_with_damage(overlay, dir, WalOptions::default());
    let (scan, logs) = scanned.map_err(without_advice)?;
    let StoreIdentity { cluster, node, incarnation } = store;
    if *scan.identity() != (WalIdentity { cluster, node, incarnation }) {
        return Err(format!("the WAL in {} belongs to another data directory", dir.display()));
    }
    let (damaged, has_invalid_tail) = (scan.damaged_entries(), scan.torn_tail().is_some());
    Ok(OpenWal {
        wal: scan.open().map_err(|error| error.to_string())?,
        logs,
        damaged,
        has_invalid_tail,
    })
}

impl OpenWal {
    /// Returns whether the logs have every entry between the checkpoints `older` and `newer`.
    fn bridges(&self, older: &Store, newer: &Store) -> bool {
        let older = older.group_metas();
        newer.group_metas().iter().all(|(group, meta)| {
            let is_in_log = |meta: &Bytes| {
                let meta = GroupMeta::decode(meta, newer.path()).ok();
                meta.zip(self.logs.get(group)).is_some_and(|(meta, log)| continues(log, &meta))
            };
            older.get(group).is_some_and(|old| old == meta || is_in_log(old) && is_in_log(meta))
        })
    }

    fn replay(
        self,
        source: &mut StoreSource,
        at_damaged_entry: AtDamagedEntry,
        missing: &mut Vec<Missing>,
    ) -> Result<(), StorageError> {
        if self.has_invalid_tail {
            source.warn(
                "the WAL ends with an incomplete write, which is harmless after a power failure",
            );
        }
        // The root group comes first, because its log creates and destroys the other groups.
        let mut next = Some(GroupId::ROOT);
        while let Some(group) = next {
            if let Some(log) = self.logs.get(&group) {
                let (name, meta) = (name_of(source, group), source.meta(group));
                let mut lost = Vec::new();
                if continues(log, meta) {
                    lost = self.replay_log(source, group, at_damaged_entry)?;
                } else if meta.applied < log.start.0 && !meta.is_empty() {
                    lost.push((meta.applied.next(), log.last));
                }
                missing.extend(
                    lost.into_iter()
                        .map(|(first, last)| Missing::Entries(name.clone(), first, last)),
                );
            }
            next = source.applier().groups().find(|other| *other > group);
        }
        // Report the logs of keyspaces that are newer than any in the salvaged list of keyspaces.
        // The log entry that created such a keyspace may have been lost.
        let root = source.applier().root();
        for (&group, log) in self.logs.iter().filter(|(group, _)| **group > root.catalogue.newest) {
            missing.push(Missing::Entries(unnamed(group).name, log.start.0.next(), log.last));
        }
        Ok(())
    }

    /// Applies the group's log, and returns the ranges of entries that it could not apply.
    fn replay_log(
        &self,
        source: &mut StoreSource,
        group: GroupId,
        at_damaged_entry: AtDamagedEntry,
    ) -> Result<Vec<(LogIndex, LogIndex)>, StorageError> {
        let (last, applied) = (self.logs[&group].last, source.meta(group).applied);
        let mut damaged = self.damaged.iter().filter(|it| it.group == group && it.index > applied);
        let mut lost: Vec<(LogIndex, LogIndex)> = Vec::new();
        loop {
            let damage = damaged.next();
            let end = damage.map_or(last, |it| it.index.prev());
            while source.meta(group).applied < end {
                let from = source.meta(group).applied.next();
                source.apply(group, &self.wal.read(group, from, end, REPLAY_BYTES)?)?;
            }
            let Some(&DamagedEntry { index, term, .. }) = damage else { return Ok(lost) };
            if at_damaged_entry == AtDamagedEntry::Stop {
                return Ok(vec![(index, last)]);
            }
            source.apply(
                group,
                &[Entry { term, index, kind: EntryKind::Empty, data: Bytes::new() }],
            )?;
            match lost.last_mut().filter(|range| range.1.next() == index) {
                Some(range) => range.1 = index,
                None => lost.push((index, index)),
            }
        }
    }
}
