//! Opens a data directory: bootstraps a new member or recovers the existing one.
//!
//! ```text
//! <data-dir>/member/lock        held while the process runs
//! <data-dir>/member/snap/db     the store
//! <data-dir>/member/wal/*.wal   the WAL
//! <data-dir>/member/state/      the stores that the application keeps itself, if any
//! <data-dir>/member/wal-dir     where the WAL was at the last start, if not in the default place
//! ```
//!
//! Everything is read and checked before anything is written, so a refused start changes nothing. A
//! store file named `db` is never removed. An incomplete bootstrap leaves its store under another
//! name (see `bootstrap`).

pub mod bootstrap;
pub mod damage;
pub mod engine;
mod error;
pub mod force_new_cluster;
pub mod force_record;
mod left_out;
pub mod marker_file;
pub mod probation;
mod recovery;
pub mod restore;
pub mod rewrite;
pub mod side_file;
pub(crate) mod state_dir;

pub use error::BootError;

use crate::StateMachine;
use crate::apply::flushed_trees;
use crate::apply::meta::GroupMeta;
use crate::apply::policy::CheckpointPolicy;
use crate::cluster::catalogue::{Catalogue, unnamed};
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::core::config::CoreConfig;
use crate::extension::ConfigOf;
use crate::io::{Disk, DiskLock, OpenMode};
use crate::multiraft::output::hard_state_at;
use crate::types::version::ClusterVersion;
use crate::types::{
    ConfState, GroupId, GroupInfo, LogIndex, Member as MemberRow, StorageError, Term, limits,
};
use engine::Engine;
use left_out::{Causes, LeftOut};
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions, TreeKind};
use quorate_storage::wal::{Batch, DamagedEntry, Record, TornTail, Wal, WalOptions};
use recovery::Recovery;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Path, relative to the data directory, of the file that records the last `wal_dir`.
const WAL_DIR_FILE: &str = "member/wal-dir";
/// Path, relative to the data directory, of the file that holds the cluster's ID and name. Its
/// presence shows that a `Node` created the directory.
pub const CLUSTER_NAME_FILE: &str = "member/cluster-name";

/// The settings for opening a data directory.
#[derive(Debug)]
pub struct BootConfig<M: StateMachine> {
    /// The directory that holds the store, and by default the WAL.
    pub data_dir: PathBuf,
    /// A separate directory for the WAL.
    pub wal_dir: Option<PathBuf>,
    /// The core's settings. `core.incarnation`, the data directory's random ID, is used only for
    /// bootstrapping: an existing data directory keeps its own.
    pub core: CoreConfig,
    /// The settings of the state machine's extension.
    pub extension: ConfigOf<M>,
    /// How to bootstrap an empty data directory.
    pub bootstrap: Bootstrap,
    /// The WAL's settings.
    pub wal: WalOptions,
    /// The store's settings.
    pub store: StoreOptions,
    /// When checkpoints are due.
    pub checkpoint: CheckpointPolicy,
    /// Size of the chunks in which Raft snapshots are sent.
    pub chunk_bytes: usize,
}

impl<M: StateMachine> Clone for BootConfig<M> {
    fn clone(&self) -> BootConfig<M> {
        BootConfig {
            data_dir: self.data_dir.clone(),
            wal_dir: self.wal_dir.clone(),
            core: self.core.clone(),
            extension: self.extension.clone(),
            bootstrap: self.bootstrap.clone(),
            ..*self
        }
    }
}

impl<M: StateMachine> BootConfig<M> {
    /// Creates a configuration with default WAL, store and checkpoint options.
    pub fn new(
        data_dir: impl Into<PathBuf>,
        core: CoreConfig,
        bootstrap: Bootstrap,
    ) -> BootConfig<M> {
        BootConfig {
            extension: Default::default(),
            data_dir: data_dir.into(),
            wal_dir: None,
            core,
            bootstrap,
            wal: WalOptions::default(),
            store: StoreOptions::default(),
            checkpoint: CheckpointPolicy::default(),
            chunk_bytes: limits::SNAPSHOT_CHUNK_BYTES,
        }
    }

    /// Returns the path of the store file.
    pub fn store_path(&self) -> PathBuf {
        self.data_dir.join("member/snap/db")
    }
    /// Returns the WAL's directory.
    pub fn wal_path(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member/wal"))
    }
}

/// How to bootstrap an empty data directory.
#[derive(Clone, Debug)]
pub enum Bootstrap {
    /// Bootstrap an initial member of a new cluster. All initial members must be given the same
    /// `members` and `groups`, because these form the state that every Raft log starts from.
    New {
        /// The initial members.
        members: Vec<MemberRow>,
        /// The Raft groups to create in addition to the root group, which every cluster has.
        groups: Vec<GroupId>,
    },
    /// Bootstrap a member that was added to a running cluster. The member has no state and does not
    /// vote until a leader sends it a snapshot. It learns of the non-root groups from the root
    /// group's catalogue.
    Join,
    /// Never bootstrap: an empty data directory is an error.
    Never,
}

/// Returns a data directory's identity (its cluster, member and directory IDs), and the membership
/// and list of groups in its last checkpoint. Both lists are empty if the member had not joined its
/// cluster yet. Returns `None` if the directory was not completely bootstrapped.
pub fn whose(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Option<(StoreIdentity, ClusterState)>, BootError> {
    let store_path = data_dir.join("member/snap/db");
    let wal_path = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_path_buf);
    if !disk.exists(&store_path)? || !Wal::exists(disk.as_ref(), &wal_path)? {
        return Ok(None);
    }
    // Hold the lock while reading, because another process could be writing these pages.
    let _lock = lock_existing(&**disk, data_dir)?;
    let store =
        Store::open_or_older(disk.clone(), &store_path, StoreOptions::default(), OpenMode::Read)?;
    let identity = store.identity();
    let root = ClusterState::load(&store.tree(GroupId::ROOT, TreeKind(ROOT_TREE)))?;
    Ok(Some((identity, root)))
}

/// Locks the data directory without creating its lock file. Returns `None` if that file is missing,
/// in which case no member is using the directory.
pub fn lock_existing(
    disk: &dyn Disk,
    data_dir: &Path,
) -> Result<Option<Box<dyn DiskLock>>, StorageError> {
    let path = data_dir.join("member/lock");
    disk.exists(&path)?.then(|| disk.lock(&path)).transpose()
}

/// Returns the separate WAL directory that the last start used, or `None` if it used the default.
pub fn last_wal_dir(disk: &dyn Disk, data_dir: &Path) -> Result<Option<PathBuf>, StorageError> {
    Ok(side_file::read(disk, &data_dir.join(WAL_DIR_FILE))?.map(PathBuf::from))
}

/// Recovers the member in the data directory, or bootstraps one if the directory is empty.
pub fn boot<M: StateMachine>(
    disk: Arc<dyn Disk>,
    config: BootConfig<M>,
) -> Result<Engine<M>, BootError> {
    boot_without(disk, config, &Causes::new())
}

/// Like `boot`, but the replicas of the groups that `retry_left_out` has returned start as failed.
pub(crate) fn boot_without<M: StateMachine>(
    disk: Arc<dyn Disk>,
    config: BootConfig<M>,
    left_out: &Causes,
) -> Result<Engine<M>, BootError> {
    boot_with(disk, config, true, left_out)
}

/// Like `boot_without`, but `has_peers` says whether other members can repair a damaged page. If it is
/// false, a damaged page is an error, unless the groups are an application's, which can fail alone.
fn boot_with<M: StateMachine>(
    disk: Arc<dyn Disk>,
    config: BootConfig<M>,
    has_peers: bool,
    left_out: &Causes,
) -> Result<Engine<M>, BootError> {
    let lock = match lock_existing(&*disk, &config.data_dir)? {
        Some(lock) => lock,
        None => {
            // Check the directory before creating the lock file, so that a refused start does not
            // leave a lock file behind. Ignore a successful result, because the directory is
            // examined again below while the lock is held.
            examine(&disk, &config)?;
            disk.create_dir_all(&config.data_dir.join("member"))?;
            disk.lock(&config.data_dir.join("member/lock"))?
        }
    };
    let recovery = match examine(&disk, &config)? {
        Some(recovery) => recovery,
        None => {
            bootstrap::run(&disk, &config)?;
            Recovery::plan(&disk, &config)?
        }
    };
    recovery.check_repairable(&LeftOut::read(&*disk, &config.data_dir)?.groups)?;
    recovery.run(disk, config, lock, has_peers, left_out)
}

/// The result of `check`: a summary of a WAL that has passed all checks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalReport {
    /// Number of segment files.
    pub segments: usize,
    /// The incomplete or invalid data at the end of the WAL, if any. `boot` would discard it.
    pub torn_tail: Option<TornTail>,
    /// The entries whose data is damaged. A member repairs them from its peers after it starts.
    pub damaged_entries: Vec<DamagedEntry>,
    /// The segments in which one of the two copies of some metadata is damaged. A member replaces
    /// them after it starts.
    pub damaged_segments: Vec<PathBuf>,
}

/// Runs the checks of `boot` on an existing member, without changing anything. The caller must hold
/// the data directory's lock.
///
/// This fails with the same errors as `boot`, with one exception. `boot` fails on a damaged log
/// entry that no peer can repair, whereas this function lists that entry in the report.
pub fn check<M: StateMachine>(
    disk: &Arc<dyn Disk>,
    config: &BootConfig<M>,
) -> Result<WalReport, BootError> {
    let recovery = examine(disk, config)?;
    let Recovery { wal, .. } = recovery.ok_or(BootError::NoData { path: config.store_path() })?;
    Ok(WalReport {
        segments: wal.segments(),
        torn_tail: wal.torn_tail(),
        damaged_entries: wal.damaged_entries(),
        damaged_segments: wal.segments_with_damaged_metadata().to_vec(),
    })
}

/// Inspects the data directory without changing it. `None` means that there is no member and one
/// may be bootstrapped.
fn examine<M: StateMachine>(
    disk: &Arc<dyn Disk>,
    config: &BootConfig<M>,
) -> Result<Option<Recovery>, BootError> {
    let store_path = config.store_path();
    let wal_path = config.wal_path();
    let unfinished = restoring_path(&store_path);
    if disk.exists(&unfinished)? {
        probe("startup/unfinished-restore-refused");
        return Err(BootError::RestoreUnfinished { path: unfinished });
    }
    if disk.exists(&store_path)? {
        return Recovery::plan(disk, config).map(Some);
    }

    // There is no store. Bootstrapping is allowed only if there is no WAL, or if the WAL is left
    // over from an incomplete bootstrap. Any other WAL means that this member's store is lost, or
    // that the WAL belongs to another member.
    let is_vacant = !Wal::exists(&**disk, &wal_path)?
        || bootstrap::is_leftover_wal(disk, &config.data_dir, &wal_path)?;
    if !is_vacant {
        probe("startup/wal-without-store-refused");
    }

    let has_state = disk.exists(&config.data_dir.join(state_dir::STATE_DIR))?
        && !disk.exists(&bootstrap::store_path(&config.data_dir))?;
    if is_vacant && !has_state && !matches!(config.bootstrap, Bootstrap::Never) {
        Ok(None)
    } else {
        Err(BootError::NoData { path: store_path })
    }
}

/// Writes and syncs the first batch of a new WAL, which starts each group's Raft log at the index
/// and term in `initial`.
pub fn init_wal(
    wal: &mut Wal,
    groups: impl IntoIterator<Item = GroupId>,
    initial: (LogIndex, Term),
) -> Result<(), StorageError> {
    let mut records = Vec::new();
    for group in groups {
        records.push(Record::HardState { group, hard: hard_state_at(initial) });
        records.push(Record::LogStart { group, index: initial.0, term: initial.1 });
    }
    wal.write(&Batch { records })?;
    wal.sync()
}

/// Writes the first checkpoint of a new store. It holds the initial members, the list of groups,
/// and each group's state. `initial` is the applied index and term that every group starts at.
/// The cluster begins at `version`, whose format the store must have.
pub fn init_store<M: StateMachine>(
    version: ClusterVersion,
    store: &Store,
    machines: &mut [(GroupId, M)],
    initial: (LogIndex, Term),
    members: Vec<MemberRow>,
    listed: &BTreeMap<GroupId, GroupInfo>,
    replicas: &BTreeMap<GroupId, u64>,
) -> Result<(), StorageError> {
    let voters = members.iter().filter(|member| !member.is_learner).map(|member| member.id);
    let conf = ConfState::of_voters(voters.collect());

    let mut root_tree = store.tree(GroupId::ROOT, TreeKind(ROOT_TREE));
    let mut root = ClusterState::founded(members);
    let info = |group| listed.get(&group).cloned().unwrap_or_else(|| unnamed(group));
    let groups = machines.iter().map(|(group, _)| (*group, info(*group)));
    root.catalogue = Catalogue::founded(groups, &conf.voters);
    for (&group, &count) in replicas {
        root.catalogue.place_on_initial_voters(group, count);
    }
    root.store_all(&mut root_tree)?;
    root.raise_version(&mut root_tree, version)?;

    let mut trees = vec![(GroupId::ROOT, TreeKind(ROOT_TREE), root_tree.view())];
    let mut metas = BTreeMap::new();
    for (group, machine) in machines {
        let group = *group;
        trees.extend(flushed_trees(machine)?.into_iter().map(|(kind, view)| (group, kind, view)));
        let meta = GroupMeta {
            applied: initial.0,
            term: initial.1,
            conf: conf.clone(),
            installed: initial,
        };
        metas.insert(group, meta.encode());
    }

    store.begin_checkpoint(trees, metas).run()?;
    Ok(())
}

/// Returns the store file's temporary path during a restore.
pub fn restoring_path(store_path: &Path) -> PathBuf {
    store_path.with_file_name("db.restoring")
}
