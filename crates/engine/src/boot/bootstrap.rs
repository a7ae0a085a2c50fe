//! Creates the store and the WAL of a new member.
//!
//! ```text
//! 1  member/snap/db.bootstrapping   the store, with the initial members in its first checkpoint
//! 2  member/wal/*                   the WAL, with each group's start in its first batch
//! 3  db.bootstrapping is renamed to db: the member exists, and may vote and accept writes
//! ```
//!
//! The name `db.bootstrapping` is the proof that a bootstrap did not complete, and a starting
//! member removes files only if it finds that name. A store's contents cannot show that it is safe
//! to remove. An empty store may have acknowledged writes in a WAL whose volume is not mounted. A
//! store restored from a backup has never run, but holds all the data.
//!
//! The caller generates a new incarnation (the data directory's random ID) for every attempt. That
//! is safe because an incomplete bootstrap never published its incarnation to the cluster.
//!
//! # Why are the initial members in the store and not in the log?
//!
//! etcd begins each Raft log with entries that add the initial members. Quorate writes them into
//! the first checkpoint instead, at index 1 and term 1 on every member. The log then contains only
//! configuration changes that went through consensus.

use super::state_dir::{STATE_DIR, remove_all};
use super::{BootConfig, BootError, Bootstrap, init_store, init_wal};
use crate::StateMachine;
use crate::apply::meta::GroupMeta;
use crate::apply::{known_trees, stored_trees};
use crate::cluster::catalogue::unnamed;
use crate::extension::CoreHooks;
use crate::extension::opener::{Replica, Source};
use crate::io::Disk;
use crate::multiraft::output::{BOOT_INDEX, BOOT_TERM};
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, LogIndex, StorageError, Term};
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use quorate_storage::wal::{Wal, WalIdentity, WalOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size of the WAL's first segment. Before a new member serves any client, this segment is filled
/// with zeros and then copied by WAL recovery, so a small one keeps the first start fast. The next
/// segment is prepared while the member serves.
const FIRST_SEGMENT_BYTES: u64 = 1 << 20;

/// Returns the store file's temporary path during a bootstrap.
pub fn store_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/snap/db.bootstrapping")
}

/// Whether the WAL in `wal_dir` is left over from an incomplete bootstrap of `data_dir`. Such a WAL
/// holds at most the one batch of records that the bootstrap writes.
pub fn is_leftover_wal(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    wal_dir: &Path,
) -> Result<bool, StorageError> {
    let path = store_path(data_dir);
    if !disk.exists(&path)? {
        return Ok(false);
    }
    let store = Store::open_to_read(disk.clone(), &path, StoreOptions::default())?.identity();
    if Wal::owner(&**disk, wal_dir)?.is_none_or(|wal| wal.incarnation != store.incarnation) {
        return Ok(false);
    }
    probe("startup/leftover-wal-examined");
    Ok(Wal::scan(disk.clone(), wal_dir, WalOptions::default())?.0.batches() <= 1)
}

/// Bootstraps the member. The caller holds the data directory's lock. It has checked that there is
/// no store, and no WAL except one left by an incomplete bootstrap.
pub(super) fn run<M: StateMachine>(
    disk: &Arc<dyn Disk>,
    config: &BootConfig<M>,
) -> Result<(), BootError> {
    let (members, groups, initial) = match &config.bootstrap {
        Bootstrap::New { members, groups } => {
            (members.clone(), groups.clone(), (BOOT_INDEX, BOOT_TERM))
        }
        Bootstrap::Join => (Vec::new(), Vec::new(), (LogIndex::ZERO, Term::ZERO)),
        Bootstrap::Never => return Err(BootError::NoData { path: config.store_path() }),
    };

    probe("startup/bootstrap-begun");
    let path = store_path(&config.data_dir);
    let wal_path = config.wal_path();
    let snap_dir = path.parent().expect("the store is in a directory");
    disk.create_dir_all(snap_dir)?;
    if disk.exists(&path)? {
        probe("startup/unfinished-bootstrap-removed");
        // Clean up after an incomplete bootstrap. Remove its WAL first, and durably: only the file
        // `db.bootstrapping` proves that the WAL may be removed, so that file must outlive it.
        if disk.exists(&wal_path)? {
            Wal::remove(&**disk, &wal_path)?;
        }
        remove_all(&**disk, &config.data_dir.join(STATE_DIR))?;
        disk.unlink(&path)?;
        disk.sync_dir(snap_dir)?;
    }

    let cluster = config.core.cluster;
    let node = config.core.node;
    let incarnation = config.core.incarnation;
    let groups: BTreeSet<GroupId> = groups.into_iter().chain([GroupId::ROOT]).collect();
    let identity = StoreIdentity { cluster, node, incarnation };
    let store = Store::create(disk.clone(), &path, identity, config.store)?;

    let opener = M::Extension::opener(&config.extension, disk, &config.data_dir)?;
    let (applied, term) = initial;
    let meta = &GroupMeta { applied, term, installed: initial, ..GroupMeta::default() };
    let opened = groups.iter().map(|&group| {
        let name = if group == GroupId::ROOT { ROOT_GROUP_NAME } else { &unnamed(group).name };
        let replica = Replica {
            group,
            name,
            member: identity,
            applied: meta.applied,
            installed: meta.installed.0,
            source: Source::Bootstrap,
        };
        let trees = stored_trees(opener.trees(), group, &store);
        Ok((group, known_trees::open(&*opener, &path, replica, trees)?))
    });
    let mut machines = opened.collect::<Result<Vec<_>, StorageError>>()?;
    let (listed, replicas) = (BTreeMap::new(), BTreeMap::new());
    init_store(ClusterVersion::V1, &store, &mut machines, initial, members, &listed, &replicas)?;
    drop((machines, store));

    let segment_bytes = config.wal.segment_bytes.min(FIRST_SEGMENT_BYTES);
    let options = WalOptions { segment_bytes, ..config.wal };
    let identity = WalIdentity { cluster, node, incarnation };
    let mut wal = Wal::create(disk.clone(), &wal_path, identity, options)?;
    init_wal(&mut wal, groups, initial)?;

    // The rename needs no sync here: recovery syncs the directory before the member runs.
    Ok(disk.rename(&path, &config.store_path())?)
}
