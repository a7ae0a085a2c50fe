//! `snapshot restore` as a library call: check the source, build the data directory, report what it holds.
//!
//! A restore that fails removes the files and directories that it created, and nothing else.

use super::directory::EtcdDirectory;
use super::reader::Checksum;
use super::source::{Source, open_with};
use super::summary::{KeyspaceSummary, summarize};
use crate::restore::{
    MissingKeyspace, RestoreConfig, RestoreError, RestoreSource, Timestamp, WalSource, restore_for,
};
use quorate_engine::io::Disk;
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::{ClusterId, GroupId, KeyspaceInfo, StorageError, Term};
use quorate_raft::probes::probe;
use quorate_storage::btree::Store;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Starts `Checksum::check` on another thread and returns a function that waits for its result.
pub type BackgroundHash = fn(Checksum) -> Box<dyn FnOnce() -> Result<(), RestoreError>>;

/// Options for `restore_file` and `restore_source`.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Accepts a snapshot without a SHA-256 at its end, or with a wrong one.
    pub skip_hash_check: bool,
    /// Accepts a file that lacks keyspaces of its cluster, or is known to lack their last writes.
    pub allow_incomplete: bool,
    /// The WAL to replay, if the file is a store.
    pub wal: WalSource,
    /// If set, the hash is checked concurrently with the restore. Otherwise it is checked first.
    pub background_hash: Option<BackgroundHash>,
    /// Writes a data directory that the previous release can open.
    pub hold_cluster_version: bool,
}

/// What a restore has put into the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreReport {
    pub cluster: ClusterId,
    /// The restored keyspaces, starting with the default keyspace. Their revisions are those
    /// of the source, before any were skipped.
    pub keyspaces: Vec<KeyspaceSummary>,
    /// The keyspaces that the source lacked. Empty unless `allow_incomplete` was set.
    pub missing: Vec<MissingKeyspace>,
    pub timestamp: Option<Timestamp>,
    pub warnings: Vec<String>,
    /// The WAL that was replayed onto a store file, and the number of entries taken from it.
    pub replayed: Option<(PathBuf, u64)>,
}

/// Restores a data directory from a Quorate or etcd snapshot, or from either's store file.
pub fn restore_file(
    disk: &Arc<dyn Disk>,
    path: &Path,
    options: &RestoreOptions,
    config: &RestoreConfig,
) -> Result<RestoreReport, RestoreError> {
    let source = open_with(disk, path, &options.wal)?;
    if !options.allow_incomplete {
        check_has_last_writes(disk, &source)?;
    }

    let replayed = match &source {
        Source::Store(store) => {
            store.check_initialized()?;
            store.replayed().map(|(dir, entries)| (dir.into(), entries))
        }
        Source::Snapshot(_) => None,
    };

    let sum = if options.skip_hash_check { None } else { source.sum() };
    let hash = match (sum, options.background_hash) {
        (Some(sum), Some(start)) => Some(start(sum)),
        (Some(sum), None) => sum.check().map(|()| None)?,
        (None, _) => None,
    };
    let mut source = Hashed { source, hash };
    let report = restore_source(disk, &mut source, options, config);

    // Report a hash mismatch first, because it explains any other error.
    source.wait_for_hash()?;
    Ok(RestoreReport { replayed, ..report? })
}

/// Fails if the WAL beside a store file shows that the restore would lack writes.
fn check_has_last_writes(disk: &Arc<dyn Disk>, source: &Source) -> Result<(), RestoreError> {
    let etcd_wal = match source {
        Source::Store(store) => {
            return store.views().try_for_each(|(group, _)| store.check_has_last_writes(group));
        }
        Source::Snapshot(snapshot) => snapshot.etcd_wal.as_deref(),
    };

    // An unreadable WAL proves nothing, and gets only the snapshot's warning.
    let etcd = etcd_wal.and_then(Path::parent).and_then(|dir| EtcdDirectory::open(disk, dir).ok());
    if etcd.is_some_and(|etcd| !etcd.is_fresh && etcd.applied < etcd.last) {
        return Err(RestoreError::LacksWrites(
            "etcd's WAL has entries that its database lacks, and only etcd can replay them. Start \
             etcd on the data directory, put any key, and stop etcd with SIGTERM",
        ));
    }
    Ok(())
}

/// Restores a data directory from any source. A source that lacks keyspaces is rejected unless
/// `options.allow_incomplete` is set.
pub fn restore_source(
    disk: &Arc<dyn Disk>,
    source: &mut dyn RestoreSource,
    options: &RestoreOptions,
    config: &RestoreConfig,
) -> Result<RestoreReport, RestoreError> {
    let missing = source.missing()?;
    if !missing.is_empty() && !options.allow_incomplete {
        probe("restore/incomplete-source-refused");
        return Err(RestoreError::Incomplete { missing });
    }
    if !missing.is_empty() {
        probe("restore/incomplete-source-allowed");
    }
    let warnings = source.warnings()?;

    // Note what does not exist yet, so that a failure removes only what this restore has created.
    let member = config.data_dir.join("member");
    let (snap, lock) = (member.join("snap"), member.join("lock"));
    let wal = config.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
    let mut new_dirs = Vec::new();
    for dir in wal.ancestors().chain(snap.ancestors()) {
        if !dir.as_os_str().is_empty() && !disk.exists(dir)? {
            new_dirs.push(dir);
        }
    }
    let had_lock = disk.exists(&lock)?;

    let version = ClusterVersion::newest_unless(options.hold_cluster_version);
    let restored = restore_for(version, disk, source, config).inspect_err(|error| {
        let is_contended = matches!(error, RestoreError::Storage(StorageError::Locked { .. }));
        if !had_lock && !is_contended {
            let _ = disk.unlink(&lock);
        }

        // Remove children before their parents. A directory that is not empty is kept.
        new_dirs.sort_unstable_by(|a, b| b.cmp(a));
        for dir in new_dirs {
            let _ = disk.remove_dir(dir);
        }
    })?;

    Ok(RestoreReport {
        cluster: restored.cluster,
        keyspaces: summarize(source, restored.revisions)?,
        missing,
        timestamp: source.timestamp(),
        warnings,
        replayed: None,
    })
}

/// A file whose hash is being checked in the background.
struct Hashed {
    source: Source,
    hash: Option<Box<dyn FnOnce() -> Result<(), RestoreError>>>,
}

impl Hashed {
    fn wait_for_hash(&mut self) -> Result<(), RestoreError> {
        self.hash.take().map_or(Ok(()), |wait| wait())
    }
}

impl RestoreSource for Hashed {
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError> {
        self.source.fill(store)
    }

    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        self.source.listed()
    }

    fn replicas(&self) -> Result<BTreeMap<GroupId, u64>, RestoreError> {
        self.source.replicas()
    }

    fn missing(&self) -> Result<Vec<MissingKeyspace>, RestoreError> {
        self.source.missing()
    }

    fn timestamp(&self) -> Option<Timestamp> {
        self.source.timestamp()
    }

    fn warnings(&self) -> Result<Vec<String>, RestoreError> {
        self.source.warnings()
    }

    fn confirm(&mut self) -> Result<(), RestoreError> {
        self.wait_for_hash()
    }

    fn term(&self) -> Result<Term, RestoreError> {
        self.source.term()
    }
}
