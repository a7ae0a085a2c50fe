//! Opens a data directory: bootstraps a new member or recovers the existing one.
//!
//! ```text
//! <data-dir>/member/lock        held while the process runs
//! <data-dir>/member/snap/db     the store
//! <data-dir>/member/wal/*.wal   the WAL
//! <data-dir>/member/wal-dir     where the WAL was at the last start, if not in the default place
//! ```
//!
//! Everything is read and checked before anything is written, so a refused start changes nothing. A
//! store file named `db` is never removed. An incomplete bootstrap leaves its store under another
//! name (see `bootstrap`).
//!
//! ## Recovery
//!
//! The store and the WAL each record their owner, and must agree with each other and with the
//! configuration. Then each group's Raft log is compared with the group's applied index in the
//! store:
//!
//! | the store's applied index is | result |
//! |---|---|
//! | before the log's start | refused: entries are missing |
//! | in the log, with the same term | the entries after it are replayed |
//! | that of a just-created group or just-installed snapshot, and the WAL has no log for the group | the log starts at that index |
//! | that of an installed snapshot, and is after the log's end or has another term there | the member stopped before writing the log's new start, so that is written now |
//! | after the log's end or with another term there, and not that of a snapshot | refused: the WAL has lost durable entries |
//!
//! Damaged log entries and store pages do not stop a start if peers can repair them (`damage`).

pub mod bootstrap;
pub mod damage;
pub mod engine;
pub mod force_new_cluster;
pub mod rewrite;
pub mod side_file;

use crate::StateMachine;
use crate::apply::checkpoint::CheckpointPolicy;
use crate::apply::meta::GroupMeta;
use crate::apply::snapshots::{Installer, SnapshotServer};
use crate::apply::{Applier, flushed_trees};
use crate::cluster::catalogue::{Catalogue, unnamed};
use crate::cluster::state::{ClusterState, ROOT_TREE};
use crate::core::config::CoreConfig;
use crate::core::effect::Effect;
use crate::core::{Core, GroupStart};
use crate::extension::ConfigOf;
use crate::io::{Disk, DiskLock, OpenMode};
use crate::multiraft::output::{BOOT_INDEX, hard_state_at};
use crate::types::{
    ClusterId, ConfState, GroupId, GroupInfo, HardState, Incarnation, LogIndex,
    Member as MemberRow, NodeId, StorageError, Term, limits,
};
use crate::workers::apply::ApplyWorker;
use crate::workers::store::StoreWorker;
use crate::workers::wal::WalWorker;
use engine::Engine;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions, TreeKind};
use quorate_storage::wal::{
    Batch, DamagedEntry, GroupLog, Record, Scan, TornTail, Wal, WalOptions,
};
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
        /// The groups to create besides the root group.
        groups: Vec<GroupId>,
    },
    /// Bootstrap a member that was added to a running cluster. The member has no state and does not
    /// vote until a leader sends it a snapshot. It learns of the non-root groups from the root
    /// group's catalogue.
    Join,
    /// Never bootstrap: an empty data directory is an error.
    Never,
}

const REMEDY: &str =
    "remove this member from the cluster, empty its data directory and add it again";

/// An error from opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// A disk operation failed, or a file is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The data directory holds no member, and bootstrapping is not allowed.
    #[error("{path} contains no member data")]
    NoData {
        /// The path at which the member's data was expected.
        path: PathBuf,
    },
    /// The directory belongs to another cluster.
    #[error(
        "{path} belongs to cluster {found}, but the member being started belongs to cluster \
         {expected}; check that --data-dir and --wal-dir name this member's directories"
    )]
    OtherCluster {
        /// The directory or file that belongs to the other cluster.
        path: PathBuf,
        /// The configured cluster.
        expected: ClusterId,
        /// The cluster that the data belongs to.
        found: ClusterId,
    },
    /// The directory belongs to another member.
    #[error(
        "{path} belongs to member {found}, but the member being started has the ID {expected}; \
         check that --data-dir and --wal-dir name this member's directories"
    )]
    OtherMember {
        /// The directory or file that belongs to the other member.
        path: PathBuf,
        /// The configured member.
        expected: NodeId,
        /// The member that the data belongs to.
        found: NodeId,
    },
    /// The WAL and the store come from different data directories.
    #[error(
        "the store and the WAL come from different data directories (their directory IDs are \
         {store} and {wal}); check --data-dir and --wal-dir"
    )]
    Mixed {
        /// The data directory's random ID, as recorded in the store.
        store: Incarnation,
        /// The data directory's random ID, as recorded in the WAL.
        wal: Incarnation,
    },
    /// Entries are missing between the store's applied index and the start of the Raft log.
    #[error(
        "log entries are missing for one keyspace (internal ID {group}): the store ends at index \
         {applied}, but the WAL begins after index {log_start}. To recover, {}",
        REMEDY
    )]
    Gap {
        /// The affected group.
        group: GroupId,
        /// The group's applied index in the store.
        applied: LogIndex,
        /// The index after which the group's Raft log begins.
        log_start: LogIndex,
    },
    /// The Raft log ends before the store's applied index, or has another term there.
    #[error(
        "the WAL has lost entries of one keyspace (internal ID {group}): the store has applied \
         index {applied}, but the WAL ends at index {log_last}. To recover, {}",
        REMEDY
    )]
    LogLost {
        /// The affected group.
        group: GroupId,
        /// The group's applied index in the store.
        applied: LogIndex,
        /// The last index of the group's Raft log.
        log_last: LogIndex,
    },
    /// The store exists, but the WAL is missing or empty.
    #[error(
        "the store exists, but there is no WAL in {path}, or the WAL is empty. Correct --wal-dir \
         or mount the WAL's volume. If the WAL is lost, {}",
        REMEDY
    )]
    LogMissing {
        /// Where the WAL was expected.
        path: PathBuf,
    },
    /// The member of this directory was removed from its cluster.
    #[error(
        "{path}: member {node} has been removed from its cluster; to rejoin, add it again and \
         start it with an empty data directory"
    )]
    NotAMember {
        /// The location of the member's data.
        path: PathBuf,
        /// The removed member.
        node: NodeId,
    },
    /// A restore was interrupted, so the directory holds only part of the data.
    #[error("{path} is left over from an interrupted restore: run the restore again")]
    RestoreUnfinished {
        /// The location of the incomplete data.
        path: PathBuf,
    },
    /// The WAL exists, but the store is empty: it has lost every checkpoint written since the file
    /// was created.
    #[error(
        "{path}: the store file is damaged: its newest meta page (header) is lost. The WAL alone \
         is not enough to rebuild the file. To recover, {}",
        REMEDY
    )]
    StoreEmpty {
        /// The location of the empty store.
        path: PathBuf,
    },
    /// A group is in the store but not in the WAL.
    #[error(
        "the WAL is incomplete: a keyspace (internal ID {group}) is in the store but missing from \
         the WAL. To recover, {}",
        REMEDY
    )]
    GroupMissing {
        /// The group without a Raft log.
        group: GroupId,
    },
    /// The cluster's only member has lost the data of a synced log entry that the store lacks.
    #[error(
        "{} is damaged at offset {}: log entry {} of one keyspace (internal ID {}) fails its \
         checksum, and the cluster has no other member to supply a copy. All earlier entries are \
         intact, and the log ends at entry {last}. Restore a backup, salvage the intact data, or \
         discard the damaged entries and accept the loss (see docs/recovery/damage.md)",
        entry.path.display(), entry.offset, entry.index, entry.group
    )]
    EntryLost {
        /// The first damaged entry.
        entry: Box<DamagedEntry>,
        /// Index of the last entry in the same log.
        last: LogIndex,
    },
}

/// Returns a data directory's identity (its cluster, member and directory IDs), and the cluster
/// state in its last checkpoint. That state is empty if the member had not joined yet. Returns
/// `None` if the directory was not completely bootstrapped.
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
    boot_with(disk, config, true)
}

/// Like `boot`. Unless the member `has_peers` that can repair it, a damaged page is an error.
fn boot_with<M: StateMachine>(
    disk: Arc<dyn Disk>,
    config: BootConfig<M>,
    has_peers: bool,
) -> Result<Engine<M>, BootError> {
    let lock = match lock_existing(&*disk, &config.data_dir)? {
        Some(lock) => lock,
        None => {
            // Examine the directory before creating the lock file, so that a refused start does not
            // leave that file behind. Only an error matters here: the directory is examined again
            // below, under the lock.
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
    recovery.check_repairable()?;
    recovery.run(disk, config, lock, has_peers)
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

/// Runs the checks of `boot` on an existing member, and changes nothing. It returns the same
/// errors, except that it lists damaged entries even if there is no peer to repair them. The caller must hold the data directory's lock.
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
    let (store_path, wal_path) = (config.store_path(), config.wal_path());
    let unfinished = restoring_path(&store_path);
    if disk.exists(&unfinished)? {
        return Err(BootError::RestoreUnfinished { path: unfinished });
    }
    if disk.exists(&store_path)? {
        return Recovery::plan(disk, config).map(Some);
    }
    // There is no store. Bootstrap only if there is no WAL either, or just the WAL of an incomplete
    // bootstrap. Any other WAL has lost its store or belongs to another member.
    let is_vacant = !Wal::exists(&**disk, &wal_path)?
        || bootstrap::is_leftover_wal(disk, &config.data_dir, &wal_path)?;
    match is_vacant && !matches!(config.bootstrap, Bootstrap::Never) {
        true => Ok(None),
        false => Err(BootError::NoData { path: store_path }),
    }
}

fn check_owner<M: StateMachine>(
    config: &BootConfig<M>,
    path: &Path,
    cluster: ClusterId,
    node: NodeId,
) -> Result<(), BootError> {
    let (path, core) = (path.to_path_buf(), &config.core);
    if cluster != core.cluster {
        return Err(BootError::OtherCluster { path, expected: core.cluster, found: cluster });
    }
    if node != core.node {
        return Err(BootError::OtherMember { path, expected: core.node, found: node });
    }
    Ok(())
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

/// Writes the first checkpoint of a new store: the initial members, the catalogue, and every group
/// at the index and term in `initial`.
pub fn init_store<M: StateMachine>(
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

/// How a member will be recovered from a store and a WAL that have passed all checks.
struct Recovery {
    wal: Scan,
    /// The replicas of the groups in the store.
    replicas: Vec<(GroupId, quorate_raft::Boot)>,
    /// The Raft logs in the WAL whose groups are not in the store's checkpoint. Such a group was
    /// created after the checkpoint, was destroyed, or has moved to other members.
    orphans: BTreeMap<GroupId, GroupLog>,
    /// WAL records that a crash kept from being written. Recovery appends them.
    repair_records: Vec<Record>,
    /// The cluster's state in the store's checkpoint.
    root: ClusterState,
}

impl Recovery {
    /// Validates the store and the WAL and plans the recovery, without writing anything.
    fn plan<M: StateMachine>(
        disk: &Arc<dyn Disk>,
        config: &BootConfig<M>,
    ) -> Result<Recovery, BootError> {
        let (path, wal_path) = (config.store_path(), config.wal_path());
        let store = Store::open_or_older(disk.clone(), &path, config.store, OpenMode::Read)?;
        let ours = store.identity();
        check_owner(config, &path, ours.cluster, ours.node)?;
        if !Wal::exists(&**disk, &wal_path)? {
            return Err(BootError::LogMissing { path: wal_path });
        }
        let (wal, mut logs) = Wal::scan_with_damage(disk.clone(), &wal_path, config.wal)?;
        let theirs = *wal.identity();
        check_owner(config, &wal_path, theirs.cluster, theirs.node)?;
        if ours.incarnation != theirs.incarnation {
            return Err(BootError::Mixed { store: ours.incarnation, wal: theirs.incarnation });
        }
        // The store exists under its final name, `db`. Bootstrap gives it that name only after
        // syncing the WAL's first batch, so an empty WAL means that data was lost.
        if logs.is_empty() {
            return Err(BootError::LogMissing { path: wal_path });
        }
        let metas = store.group_metas();
        if !metas.contains_key(&GroupId::ROOT) {
            return Err(BootError::StoreEmpty { path });
        }
        let mut repair_records = Vec::new();
        let mut replicas = Vec::new();
        for (group, bytes) in metas {
            let meta = GroupMeta::decode(&bytes, &path)?;
            let mut log = match logs.remove(&group) {
                Some(log) => log,
                // The group is in the store but has no log in the WAL. The checkpoint was taken
                // just after the group was created or installed a snapshot, before any of its log
                // was synced. Starting a new log is safe, because a replica that has synced nothing
                // has neither voted nor acknowledged entries.
                None if meta.is_as_installed() => {
                    let (hard, (index, term)) = (HardState::default(), meta.installed);
                    repair_records.push(Record::HardState { group, hard });
                    repair_records.push(Record::LogStart { group, index, term });
                    GroupLog { start: meta.installed, last: index, ..GroupLog::default() }
                }
                None => return Err(BootError::GroupMissing { group }),
            };
            reconcile(group, &meta, &mut log, &mut repair_records)?;
            let boot = quorate_raft::Boot { conf: meta.conf, applied: meta.applied, ..logged(log) };
            replicas.push((group, boot));
        }
        // The remaining logs belong to groups that are not in the store's checkpoint. A log is
        // trimmed only after its group was checkpointed, so these logs should be untrimmed. A
        // trimmed one is valid only if its group was destroyed or has moved off this member.
        // Otherwise the store does not match the WAL.
        let root = ClusterState::load(&store.tree(GroupId::ROOT, TreeKind(ROOT_TREE)))?;
        for (&group, log) in &logs {
            let has_moved = root.catalogue.placement(group).is_some_and(|it| {
                // This member's old replica had left the group by the log position `cleared`. A log
                // that starts after `cleared` is not the old replica's: it belongs to a new one,
                // created when the group moved back to this member.
                it.left.contains_key(&config.core.node) && log.start.0 <= it.cleared.0
            });
            if log.start.0 > BOOT_INDEX && !root.catalogue.is_destroyed(group) && !has_moved {
                let applied = LogIndex::ZERO;
                return Err(BootError::Gap { group, applied, log_start: log.start.0 });
            }
        }
        Ok(Recovery { wal, replicas, orphans: logs, repair_records, root })
    }

    fn run<M: StateMachine>(
        self,
        disk: Arc<dyn Disk>,
        mut config: BootConfig<M>,
        lock: Box<dyn DiskLock>,
        has_peers: bool,
    ) -> Result<Engine<M>, BootError> {
        let Recovery { wal, replicas, orphans, repair_records, .. } = self;
        let path = config.store_path();
        // Make the rename of the store to `db` durable: a bootstrap or restore may have been killed
        // right after it. If a power failure undid the rename later, a member that has run would
        // look like an unfinished bootstrap or restore.
        disk.sync_dir(path.parent().expect("the store is in a directory"))?;
        if !wal.has_space() {
            Store::release_unused_space(&*disk, &path)?;
        }
        let store = Store::open_or_older(disk.clone(), &path, config.store, OpenMode::ReadWrite)?;
        config.core.incarnation = store.identity().incarnation;
        if store.had_one_checkpoint() {
            tracing::warn!(
                file = %path.display(),
                "the store file has only one valid checkpoint, from which the WAL is replayed. \
                 This is normal after a power failure; otherwise check the disk"
            );
        }
        // Opening the applier reads store pages, and may fail if they are damaged. Do that before
        // modifying the WAL, so that such a failure leaves the WAL unchanged.
        let mut applier = Applier::open_with(
            store.clone(),
            path,
            config.core.origin,
            config.checkpoint,
            config.store.cache_bytes as u64,
            has_peers,
        )?;
        if is_of_new_cluster(&applier.root(), &replicas) && !config.core.upgrade.hold {
            applier.prepare_version(config.core.upgrade.supported);
        }
        let mut starts = Vec::new();
        for (group, boot) in replicas {
            starts.push(GroupStart {
                group,
                boot,
                state: applier.boot_batch_or_placeholder(group)?,
            });
        }
        if let Some(tail) = wal.torn_tail() {
            tracing::warn!(
                file = %tail.path.display(),
                offset = tail.offset,
                bytes = tail.bytes,
                "discarding an invalid tail of the WAL. This is normal after a power failure, and \
                 then no acknowledged write is lost. If the power did not fail, check the disk: \
                 acknowledged writes may be damaged"
            );
        }
        let (damaged, retired) =
            (wal.damaged_entries(), wal.segments_with_damaged_metadata().to_vec());
        let mut wal = wal.open()?;
        let log_starts_amended = repair_records
            .iter()
            .filter(|record| matches!(record, Record::LogStart { .. }))
            .count() as u64;
        if !repair_records.is_empty() {
            wal.write(&Batch { records: repair_records })?;
            wal.sync()?;
        }
        record_wal_dir(&*disk, &config)?;
        let orphans = orphans.into_iter().map(|(group, log)| (group, logged(log))).collect();
        let root = applier.root();
        let mut core =
            Core::with_damage(config.core, config.extension, starts, root, orphans, damaged);
        core.recovered(applier.prepared_version(), log_starts_amended);
        let snapshots = SnapshotServer::new(config.chunk_bytes);
        let installer = Installer::new::<M>(store.clone());
        let (mut state, mut effects) = (ApplyWorker::new(applier), Vec::new());
        state.follow_quarantines(&mut effects);
        for effect in effects {
            let Effect::Core(action) = effect else {
                unreachable!("quarantines concern only the core")
            };
            core.handle(action);
        }
        retired.into_iter().for_each(|path| core.segment_retired(path));
        Ok(Engine {
            core,
            log: WalWorker::new(wal),
            state,
            store: StoreWorker::new(snapshots, installer),
            lock,
        })
    }
}

/// Returns whether this is an initial member of a new or restored cluster, and has no log entries
/// yet. Such a member has no earlier release to roll back to, so it can switch to the newest store
/// format at once.
fn is_of_new_cluster(root: &ClusterState, replicas: &[(GroupId, quorate_raft::Boot)]) -> bool {
    !root.members.is_empty()
        && root.members.values().all(|member| member.incarnation.is_none())
        && replicas.iter().all(|(_, boot)| boot.last == boot.applied)
}

/// Records the WAL directory, so that a later start with a different `wal_dir` can report where the
/// WAL really is.
fn record_wal_dir<M: StateMachine>(
    disk: &dyn Disk,
    config: &BootConfig<M>,
) -> Result<(), StorageError> {
    let absolute = config.wal_dir.as_ref().and_then(|dir| std::path::absolute(dir).ok());
    let path = config.data_dir.join(WAL_DIR_FILE);
    match side_file::set(disk, &path, absolute.as_deref().and_then(Path::to_str)) {
        // Ignore a full disk. The member must still start, so that data can be deleted to free
        // space.
        Err(error) if error.is_no_space() => Ok(()),
        result => result,
    }
}

/// Converts a group's log, as read from the WAL, into a replica's boot state. The fields that come
/// from the store keep their defaults.
fn logged(log: GroupLog) -> quorate_raft::Boot {
    let GroupLog { hard, start, last, terms, tail } = log;
    quorate_raft::Boot { hard, start, last, terms, tail, ..quorate_raft::Boot::default() }
}

/// Checks a group's Raft log against its state in the store, following the table in the module
/// documentation. Repairs `log` where possible, and adds the corresponding WAL records to `repair_records`.
fn reconcile(
    group: GroupId,
    meta: &GroupMeta,
    log: &mut GroupLog,
    repair_records: &mut Vec<Record>,
) -> Result<(), BootError> {
    let applied = meta.applied;
    if applied < log.start.0 {
        return Err(BootError::Gap { group, applied, log_start: log.start.0 });
    }
    if term_at(log, applied) != Some(meta.term) {
        if meta.installed != (applied, meta.term) {
            return Err(BootError::LogLost { group, applied, log_last: log.last });
        }
        // The store holds an installed snapshot that the log does not match, so discard the whole
        // log. The snapshot covers the entries up to its index, and any later entries belong to a
        // history that was never committed.
        let (hard, start) = (log.hard, (applied, meta.term));
        *log = GroupLog { hard, start, last: applied, ..GroupLog::default() };
        repair_records.push(Record::LogStart { group, index: applied, term: meta.term });
    }
    let mut hard = log.hard;
    if hard.term < meta.term {
        hard = HardState { term: meta.term, vote: NodeId::NONE, commit: hard.commit };
    }
    // Applied entries are committed, even if the commit index in the WAL lags behind.
    hard.commit = hard.commit.max(applied).min(log.last);
    if hard != log.hard {
        log.hard = hard;
        repair_records.push(Record::HardState { group, hard });
    }
    Ok(())
}

fn term_at(log: &GroupLog, index: LogIndex) -> Option<Term> {
    if index == log.start.0 {
        return Some(log.start.1);
    }
    if index < log.start.0 || index > log.last {
        return None;
    }
    let at = log.terms.partition_point(|&(first, _)| first <= index);
    log.terms[..at].last().map(|&(_, term)| term)
}
