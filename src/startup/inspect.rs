//! Describes the contents of a data directory and a WAL directory, as input for the decision table.
//! Inspection only reads; it does not even create a lock file.

use crate::member::RestoreError;
use quorate_backup::bbolt;
use quorate_backup::snapshot::EtcdDirectory;
use quorate_engine::boot;
use quorate_engine::boot::bootstrap;
use quorate_engine::io::{Disk, OpenMode};
use quorate_kv::types::{ClusterId, NodeId, StorageError};
use quorate_storage::btree;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use quorate_storage::wal::{Wal, WalOptions};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of etcd's `member` directory during a takeover.
pub const CONVERTING: &str = "member-etcd.converting";

/// The location of a member's files according to the flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub data_dir: PathBuf,
    /// The WAL directory. `None` means `member/wal` in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// etcd's default directory, `NAME.etcd`, if `--data-dir` is not set. It is used if it holds a
    /// member and `data_dir` does not.
    pub fallback_data_dir: Option<PathBuf>,
}

/// The input of the decision table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub data_dir: PathBuf,
    /// A file that another process has locked. If this is set, nothing else has been read.
    pub locked: Option<PathBuf>,
    pub store: StoreFile,
    /// The WAL directory that the flags name.
    pub wal: WalDir,
    /// Other directories that hold a WAL. The candidates are the default directory and the
    /// `--wal-dir` of the last start.
    pub other_wals: Vec<WalDir>,
    pub last_wal_dir: Option<PathBuf>,
    /// The etcd member in `member/`, or in the directory left by an interrupted conversion of
    /// etcd's files. An error explains why its files cannot be read.
    pub etcd: Option<Result<EtcdMember, String>>,
}

/// What `member/snap` holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoreFile {
    /// There is no store file, or only one from a bootstrap that did not complete.
    Absent,
    /// There is no store, but there are etcd's snapshot files.
    EtcdSnapshotsOnly,
    /// There is no store, but the data directory itself looks like a `member` directory, so
    /// `--data-dir` should name its parent.
    DataDirIsMemberDir,
    /// A restore, or a conversion of etcd's files, has not completed.
    Restoring,
    Quorate,
    Etcd,
    /// A store in the given format, written by a later release.
    NewerFormat(u32),
    Damaged(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WalDir {
    pub path: PathBuf,
    pub quorate: QuorateWal,
    /// Whether the directory has segments of an etcd WAL.
    pub has_etcd: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum QuorateWal {
    Absent,
    /// The WAL belongs to this data directory's store. `is_ahead` is true if this is a second copy
    /// of the WAL, and is newer (has more batches) than the copy in the configured WAL directory.
    Own {
        is_ahead: bool,
    },
    /// The WAL is left over from an interrupted bootstrap of this data directory.
    Leftover,
    /// The WAL belongs to a store that is not in this data directory.
    Foreign {
        cluster: ClusterId,
        node: NodeId,
    },
    Damaged(String),
}

/// The state of an etcd member according to its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EtcdMember {
    /// Whether the member was restored from a snapshot and never started.
    pub is_fresh: bool,
    pub is_alone: bool,
    /// Whether the database contains every entry of the WAL.
    pub is_applied: bool,
}

pub(super) fn inspect(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Found, StorageError> {
    let default_wal = data_dir.join("member/wal");
    let wal_path = wal_dir.unwrap_or(&default_wal);
    let mut found = Found {
        data_dir: data_dir.to_path_buf(),
        locked: None,
        store: StoreFile::Absent,
        wal: WalDir { path: wal_path.to_path_buf(), quorate: QuorateWal::Absent, has_etcd: false },
        other_wals: Vec::new(),
        last_wal_dir: None,
        etcd: None,
    };
    // Hold the lock while reading, because the files of a running member would look damaged.
    let _lock = match boot::lock_existing(&**disk, data_dir) {
        Err(StorageError::Locked { path }) => return Ok(Found { locked: Some(path), ..found }),
        taken => taken?,
    };
    found.locked = locked_by_etcd(&**disk, data_dir, wal_path)?;
    if found.locked.is_some() {
        return Ok(found);
    }
    let identity;
    (found.store, identity) = store_file(disk, data_dir)?;
    found.wal = wal_in(disk, data_dir, wal_path, identity)?;
    found.last_wal_dir = boot::last_wal_dir(&**disk, data_dir)?;
    let places = [Some(&default_wal), found.last_wal_dir.as_ref()];
    for path in places.into_iter().flatten().filter(|path| !is_same_path(path, wal_path)) {
        // Ignore errors. This is not the configured WAL directory, so it may be missing or
        // unreadable.
        let Ok(mut other) = wal_in(disk, data_dir, path, identity) else { continue };
        if let (QuorateWal::Own { .. }, QuorateWal::Own { is_ahead }) =
            (&found.wal.quorate, &mut other.quorate)
        {
            *is_ahead = batches(disk, wal_path).is_some_and(|own| batches(disk, path) > Some(own));
        }
        if other.has_etcd || other.quorate != QuorateWal::Absent {
            found.other_wals.push(other);
        }
    }
    let is_interrupted = disk.exists(&data_dir.join(CONVERTING))?;
    found.etcd = match found.store {
        StoreFile::Etcd => Some(etcd_member(disk, &data_dir.join("member"), wal_dir)),
        StoreFile::Absent | StoreFile::Restoring if is_interrupted => {
            Some(etcd_member(disk, &data_dir.join(CONVERTING), wal_dir))
        }
        _ => None,
    };
    Ok(found)
}

fn is_same_path(a: &Path, b: &Path) -> bool {
    a == b || std::path::absolute(a).is_ok_and(|a| std::path::absolute(b).is_ok_and(|b| a == b))
}

/// Returns a file that a running etcd has locked, if any. etcd holds a flock on its database, and
/// record locks on the WAL segments that it still needs.
fn locked_by_etcd(
    disk: &dyn Disk,
    data_dir: &Path,
    wal_path: &Path,
) -> Result<Option<PathBuf>, StorageError> {
    let mut files = EtcdDirectory::wal_files(disk, wal_path)?;
    files.extend(["member", CONVERTING].map(|dir| data_dir.join(dir).join("snap/db")));
    for path in files.into_iter().rev() {
        if disk.exists(&path)? && disk.is_locked(&path)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn read_header(disk: &dyn Disk, path: &Path) -> Result<[u8; 24], StorageError> {
    let mut head = [0; 24];
    disk.open(path, OpenMode::Read)?.read_at(&mut head, 0)?;
    Ok(head)
}

/// Classifies the store file. For a Quorate store, complete or being restored, it also returns the
/// store's identity.
fn store_file(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
) -> Result<(StoreFile, Option<StoreIdentity>), StorageError> {
    let snap_dir = data_dir.join("member/snap");
    let (path, restoring) = (snap_dir.join("db"), snap_dir.join("db.restoring"));
    let identity = |path: &Path| {
        Store::open_or_older(disk.clone(), path, StoreOptions::default(), OpenMode::Read)
            .map(|store| store.identity())
    };
    if disk.exists(&restoring)? {
        return Ok((StoreFile::Restoring, identity(&restoring).ok()));
    }
    if !disk.exists(&path)? {
        let names = if disk.exists(&snap_dir)? { disk.list(&snap_dir)? } else { Vec::new() };
        let file = if names.iter().any(|name| name.ends_with(".snap") || name.ends_with(".snap.db"))
        {
            StoreFile::EtcdSnapshotsOnly
        } else if disk.exists(&data_dir.join("snap/db")).unwrap_or(false) {
            StoreFile::DataDirIsMemberDir
        } else {
            StoreFile::Absent
        };
        return Ok((file, None));
    }
    let head = read_header(&**disk, &path)?;
    if bbolt::is_bbolt(&head) {
        return Ok((StoreFile::Etcd, None));
    }
    match (identity(&path), btree::format_of(&head)) {
        (_, Some(format)) if format > btree::FORMAT => Ok((StoreFile::NewerFormat(format), None)),
        (Ok(identity), _) => Ok((StoreFile::Quorate, Some(identity))),
        (Err(error @ StorageError::Corrupt { .. }), _) => {
            Ok((StoreFile::Damaged(error.to_string()), None))
        }
        (Err(error), _) => Err(error),
    }
}

fn wal_in(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    path: &Path,
    store: Option<StoreIdentity>,
) -> Result<WalDir, StorageError> {
    let classify = || {
        let Some(wal) = Wal::owner(&**disk, path)? else { return Ok(QuorateWal::Absent) };
        let (cluster, node, incarnation) = (wal.cluster, wal.node, wal.incarnation);
        Ok(if store == Some(StoreIdentity { cluster, node, incarnation }) {
            QuorateWal::Own { is_ahead: false }
        } else if store.is_none() && bootstrap::is_leftover_wal(disk, data_dir, path)? {
            QuorateWal::Leftover
        } else {
            QuorateWal::Foreign { cluster, node }
        })
    };
    let quorate = match classify() {
        Err(error @ (StorageError::Corrupt { .. } | StorageError::Mismatch { .. })) => {
            QuorateWal::Damaged(error.to_string())
        }
        classified => classified?,
    };
    let has_etcd = !EtcdDirectory::wal_files(&**disk, path)?.is_empty();
    Ok(WalDir { path: path.to_path_buf(), quorate, has_etcd })
}

fn batches(disk: &Arc<dyn Disk>, wal_dir: &Path) -> Option<u64> {
    let scanned = Wal::scan_with_damage(disk.clone(), wal_dir, WalOptions::default());
    scanned.ok().map(|(scan, _)| scan.batches())
}

fn etcd_member(
    disk: &Arc<dyn Disk>,
    member_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<EtcdMember, String> {
    let etcd = open_etcd(disk, member_dir, wal_dir).map_err(|error| error.to_string())?;
    Ok(EtcdMember {
        is_fresh: etcd.is_fresh,
        is_alone: etcd.members.len() == 1,
        is_applied: etcd.applied >= etcd.last,
    })
}

/// The two candidates for the data directory when `--data-dir` is not set: Quorate's default
/// directory, and etcd's default directory as the fallback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Defaults<'a> {
    pub default: &'a Path,
    pub is_default_occupied: bool,
    pub fallback: &'a Path,
    pub in_fallback: Occupant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occupant {
    Nobody,
    /// A directory that an etcd server has run on, such as one left behind by a migration.
    UsedByEtcd,
    /// The directory holds data that the operator may want to start a member from, such as a
    /// Quorate member's files or a freshly restored snapshot.
    Member,
}

pub(super) fn defaults<'a>(
    disk: &Arc<dyn Disk>,
    location: &'a Location,
    fallback: &'a Path,
) -> Result<Defaults<'a>, StorageError> {
    let is_occupied = |data_dir: &Path| -> Result<bool, StorageError> {
        let wal = data_dir.join("member/wal");
        let mut is_occupied =
            Wal::exists(&**disk, &wal)? || !EtcdDirectory::wal_files(&**disk, &wal)?.is_empty();
        for path in ["member/snap/db", "member/snap/db.restoring", CONVERTING] {
            is_occupied |= disk.exists(&data_dir.join(path))?;
        }
        Ok(is_occupied)
    };
    let is_default_occupied = is_occupied(&location.data_dir)?;
    let member_dir = fallback.join("member");
    let is_used_by_etcd = || {
        let etcd = || etcd_member(disk, &member_dir, location.wal_dir.as_deref());
        read_header(&**disk, &member_dir.join("snap/db")).is_ok_and(|head| bbolt::is_bbolt(&head))
            && !etcd().is_ok_and(|etcd| etcd.is_fresh)
    };
    let in_fallback = match is_occupied(fallback) {
        Ok(false) => Occupant::Nobody,
        Ok(true) if is_used_by_etcd() => Occupant::UsedByEtcd,
        Ok(true) => Occupant::Member,
        // The fallback (etcd's default directory) may be unreadable because another user owns it.
        // Ignore that error if Quorate's own default directory holds a member.
        Err(_) if is_default_occupied => Occupant::UsedByEtcd,
        Err(error) => return Err(error),
    };
    Ok(Defaults { default: &location.data_dir, is_default_occupied, fallback, in_fallback })
}

/// Opens the etcd member in `member_dir`. `wal_dir` is the value of `--wal-dir`.
pub(super) fn open_etcd(
    disk: &Arc<dyn Disk>,
    member_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<EtcdDirectory, RestoreError> {
    match wal_dir {
        // Use `--wal-dir` only if it holds WAL files. If it points inside `member/`, the WAL may no
        // longer be there, because the conversion of etcd's files renames `member/`.
        Some(wal_dir) if !EtcdDirectory::wal_files(&**disk, wal_dir)?.is_empty() => {
            EtcdDirectory::open_with_wal(disk, member_dir, wal_dir)
        }
        _ => EtcdDirectory::open(disk, member_dir),
    }
}
