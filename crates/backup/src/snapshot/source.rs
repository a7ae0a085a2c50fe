//! Identifies and opens the files that a cluster can be restored from: snapshots and store files.

use super::contents::Contents;
use super::etcd_wal;
use super::reader::{Checksum, Snapshot, damaged, open_snapshot};
use super::status::Status;
use crate::restore::{
    MissingKeyspace, RestoreError, RestoreSource, StoreSource, Timestamp, WalSource,
};
use quorate_engine::io::{Disk, OpenMode};
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::{GroupId, KeyspaceInfo, Term};
use quorate_storage::btree;
use quorate_storage::btree::Store;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An opened backup file of either supported kind.
#[derive(Debug)]
pub enum Source {
    Snapshot(Snapshot),
    /// A Quorate member's `member/snap/db`, or a copy of it.
    Store(StoreSource),
}

/// Opens a snapshot or a store file. A store file is read as of its last checkpoint, without the
/// later writes in its WAL. Use `open_with` to include those.
pub fn open(disk: &Arc<dyn Disk>, path: &Path) -> Result<Source, RestoreError> {
    open_with(disk, path, &WalSource::Ignore)
}

/// Opens a snapshot or a store file, and replays `wal` on top of a store file. No file is changed.
pub fn open_with(
    disk: &Arc<dyn Disk>,
    path: &Path,
    wal: &WalSource,
) -> Result<Source, RestoreError> {
    if disk.list(path).is_ok() {
        return Err(RestoreError::NoSource(format!(
            "{} is a directory: specify a snapshot file, or the file member/snap/db in a data \
             directory",
            path.display()
        )));
    }

    let file = disk.open(path, OpenMode::Read)?;
    let mut head = [0; 64];
    file.read_at(&mut head, 0)?;
    if btree::format_of(&head).is_some() {
        return StoreSource::open_with(disk, path, wal).map(Source::Store);
    }

    if let WalSource::At(wal) = wal {
        return Err(RestoreError::NoSource(format!(
            "{} is not a Quorate store file, so it cannot be restored together with the WAL in {}",
            path.display(),
            wal.display()
        )));
    }

    // A file without a checksum may be the database in one of etcd's data directories.
    let mut snapshot = open_snapshot(file)?;
    if *wal == WalSource::Beside && !snapshot.sum.is_present {
        let dir = path.parent().and_then(Path::parent).map(|member| member.join("wal"));
        let has_wal = |dir: &Path| etcd_wal::segments(&**disk, dir).is_ok_and(|it| !it.is_empty());
        snapshot.etcd_wal = dir.filter(|dir: &PathBuf| has_wal(dir.as_path()));
    }
    Ok(Source::Snapshot(snapshot))
}

impl Source {
    fn inner(&self) -> &dyn RestoreSource {
        match self {
            Source::Snapshot(snapshot) => snapshot,
            Source::Store(store) => store,
        }
    }

    /// Returns a snapshot's checksum, or `None` for a store file, whose page checksums `open` has
    /// already verified.
    pub fn sum(&self) -> Option<Checksum> {
        match self {
            Source::Snapshot(snapshot) => Some(snapshot.sum.clone()),
            Source::Store(_) => None,
        }
    }

    /// Verifies a snapshot's checksum. Always succeeds for a store file.
    pub fn verify_checksum(&self) -> Result<(), RestoreError> {
        self.sum().map_or(Ok(()), |sum| sum.check())
    }

    pub fn status(&self) -> Result<Status, RestoreError> {
        match self {
            Source::Snapshot(snapshot) => Status::of_snapshot(snapshot).map_err(damaged),
            Source::Store(store) => Ok(Status::of_contents(Contents::of_store(store)?)?),
        }
    }
}

impl RestoreSource for Source {
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError> {
        match self {
            Source::Snapshot(snapshot) => snapshot.fill(store),
            Source::Store(source) => source.fill(store),
        }
    }

    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        self.inner().listed()
    }

    fn replicas(&self) -> Result<BTreeMap<GroupId, u64>, RestoreError> {
        self.inner().replicas()
    }

    fn missing(&self) -> Result<Vec<MissingKeyspace>, RestoreError> {
        self.inner().missing()
    }

    fn timestamp(&self) -> Option<Timestamp> {
        self.inner().timestamp()
    }

    fn warnings(&self) -> Result<Vec<String>, RestoreError> {
        let mut warnings = self.inner().warnings()?;
        if let Source::Store(store) = self
            && store.views().any(|(group, _)| !store.meets_every_quorum(group, [store]))
        {
            warnings.push(
                "these are the files of one member out of several, so they may lack acknowledged \
                 writes, even those of this member's own clients. `quorate utl snapshot save` \
                 recovers all from the data directories of a majority"
                    .into(),
            );
        }
        Ok(warnings)
    }

    fn term(&self) -> Result<Term, RestoreError> {
        self.inner().term()
    }
}
