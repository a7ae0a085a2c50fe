//! From a data directory to a running member: found a new one, or recover what is there.
//!
//! ```text
//! <data-dir>/member/lock        held while the process lives
//! <data-dir>/member/snap/db     the store
//! <data-dir>/member/wal/*.wal   the WAL
//! <data-dir>/member/wal-dir     where the WAL was at the last start, if not in the default place
//! ```
//!
//! Everything is read and checked before anything is written, so a refused start changes nothing.
//! A file named `db` is never removed: `bootstrap` says how an incomplete bootstrap is recognized.
//!
//! ## Recovering
//!
//! Both files say whose they are; they must agree with each other and with the configuration.
//! Then each group's log is put beside what the store holds of it:
//!
//! | store's `applied` is | verdict |
//! |---|---|
//! | before the log's start | a gap: refused |
//! | in the log, same term | entries after it are replayed |
//! | anywhere, and the log knows nothing of the group, and the state is as it was born or fetched | its log begins there |
//! | in the log, another term, or after its end, and it is an installed snapshot | the log's new start was not written when the member stopped: it is written now |
//! | the same, and it is not | the log has lost what was durable: refused |

use super::bootstrap;
use super::config::CoreConfig;
use super::core::{Core, GroupStart};
use super::engine::Engine;
use super::lanes::{LogLane, StateLane, StoreLane};
use super::side_file;
use crate::btree::{Store, StoreIdentity, StoreOptions, TreeKind};
use crate::io::{Disk, DiskLock};
use crate::multiraft::apply::Applier;
use crate::multiraft::catalogue::{Catalogue, unnamed};
use crate::multiraft::checkpoint::CheckpointPolicy;
use crate::multiraft::meta::GroupMeta;
use crate::multiraft::root::{ROOT_TREE, RootState};
use crate::multiraft::snapshots::{Installer, SnapshotServer};
use crate::multiraft::turn::{BOOT_INDEX, hard_state_at};
use crate::mvcc::Keyspace;
use crate::raft;
use crate::types::{
    ClusterId, ConfState, GroupId, HardState, Incarnation, KeyspaceInfo, LogIndex,
    Member as MemberRow, NodeId, StorageError, Term, limits,
};
use crate::wal::{Batch, GroupLog, Record, Scan, TornTail, Wal, WalOptions};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file that records the last `--wal-dir`, below the data directory.
const WAL_DIR_FILE: &str = "member/wal-dir";

/// What a start needs to know.
#[derive(Clone, Debug)]
pub struct BootConfig {
    pub data_dir: PathBuf,
    /// Another place for the log (etcd's `--wal-dir`).
    pub wal_dir: Option<PathBuf>,
    /// `incarnation` counts only when the directory is founded; a recovered one has its own.
    pub core: CoreConfig,
    /// What to found when there is nothing.
    pub founding: Founding,
    pub wal: WalOptions,
    pub store: StoreOptions,
    pub checkpoint: CheckpointPolicy,
    pub chunk_bytes: usize,
}

impl BootConfig {
    pub fn new(data_dir: impl Into<PathBuf>, core: CoreConfig, founding: Founding) -> BootConfig {
        BootConfig {
            data_dir: data_dir.into(),
            wal_dir: None,
            core,
            founding,
            wal: WalOptions::default(),
            store: StoreOptions::default(),
            checkpoint: CheckpointPolicy::default(),
            chunk_bytes: limits::SNAPSHOT_CHUNK_BYTES,
        }
    }

    pub fn store_path(&self) -> PathBuf {
        self.data_dir.join("member/snap/db")
    }
    pub fn wal_path(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member/wal"))
    }
}

/// What a fresh data directory becomes.
#[derive(Clone, Debug)]
pub enum Founding {
    /// A member of a new cluster. Every first member must be told the same: it is the state that
    /// all logs begin with. `groups` are further keyspaces besides group 1.
    New { members: Vec<MemberRow>, groups: Vec<GroupId> },
    /// A member that has been added to a running cluster: it knows nothing and votes on nothing
    /// until a leader sends it the state. Further groups it learns of from the catalogue.
    Join,
    /// None: a missing data directory is an error.
    Never,
}

const REMEDY: &str =
    "remove this member from the cluster, empty its data directory and add it again";

/// Why a member does not start.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Nothing is there, and nothing may be founded.
    #[error("{path} contains no member data")]
    NoData { path: PathBuf },
    /// The directory belongs to another cluster.
    #[error(
        "{path} belongs to cluster {found}, but this member belongs to cluster {expected}; check \
         --data-dir and --wal-dir"
    )]
    OtherCluster { path: PathBuf, expected: ClusterId, found: ClusterId },
    /// The directory belongs to another member.
    #[error(
        "{path} belongs to member {found}, but this member is {expected}; check --data-dir and \
         --wal-dir"
    )]
    OtherMember { path: PathBuf, expected: NodeId, found: NodeId },
    /// The log and the store are not of one data directory.
    #[error(
        "the store and the WAL come from different data directories (their directory IDs are \
         {store} and {wal}); check --data-dir and --wal-dir"
    )]
    Mixed { store: Incarnation, wal: Incarnation },
    /// Between what the store holds and where the log begins, entries are missing.
    #[error(
        "log entries are missing in Raft group {group} (one keyspace's log): the store ends at \
         index {applied}, but the WAL begins after index {log_start}. To recover, {}",
        REMEDY
    )]
    Gap { group: GroupId, applied: LogIndex, log_start: LogIndex },
    /// The log ends before, or disagrees with, what the store has applied.
    #[error(
        "the WAL has lost entries of Raft group {group} (one keyspace's log): the store has \
         applied index {applied}, but the WAL ends at index {log_last}. To recover, {}",
        REMEDY
    )]
    LogLost { group: GroupId, applied: LogIndex, log_last: LogIndex },
    /// The store holds data and there is no log beside it.
    #[error(
        "the store exists, but there is no WAL in {path}, or the WAL is empty. Correct --wal-dir \
         or mount the WAL's volume. If the WAL is lost, {}",
        REMEDY
    )]
    LogMissing { path: PathBuf },
    /// The member of this directory was removed from its cluster.
    #[error(
        "{path}: member {node} has been removed from its cluster; to rejoin, add it again and \
         start it with an empty data directory"
    )]
    NotAMember { path: PathBuf, node: NodeId },
    /// A restore was cut short: what is there is a part of a state.
    #[error("{path} is left over from an interrupted restore: run the restore again")]
    RestoreUnfinished { path: PathBuf },
    /// There is a log, and a store whose checkpoints are all lost but the empty one it was born
    /// with.
    #[error(
        "{path}: the store file cannot be used because its newest meta page (header) is lost, \
         and the WAL alone is not enough to start from. To recover, {}",
        REMEDY
    )]
    StoreEmpty { path: PathBuf },
    /// The store knows a group and the log does not.
    #[error(
        "a keyspace (Raft group {group}) is in the store but missing from the WAL. To recover, {}",
        REMEDY
    )]
    GroupMissing { group: GroupId },
}

/// Whose data directory this is, and the membership that its last checkpoint knows (nothing yet,
/// if the member was about to join); `None` when nothing was founded there, or not to the end.
pub fn whose(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Option<(StoreIdentity, RootState)>, BootError> {
    let store_path = data_dir.join("member/snap/db");
    let wal_path = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_path_buf);
    if !disk.exists(&store_path)? || !Wal::exists(disk.as_ref(), &wal_path)? {
        return Ok(None);
    }
    // Held for the look: another process may be writing the pages that are read.
    let _lock = lock_existing(&**disk, data_dir)?;
    let store = Store::open_to_read(disk.clone(), &store_path, StoreOptions::default())?;
    let identity = store.identity();
    let root = RootState::load(&store.tree(GroupId::ROOT, TreeKind(ROOT_TREE)))?;
    Ok(Some((identity, root)))
}

/// Locks the data directory without creating its lock file. Without that file no member runs on it.
pub fn lock_existing(
    disk: &dyn Disk,
    data_dir: &Path,
) -> Result<Option<Box<dyn DiskLock>>, StorageError> {
    let path = data_dir.join("member/lock");
    disk.exists(&path)?.then(|| disk.lock(&path)).transpose()
}

/// The `--wal-dir` of the last start on this data directory, if it had one.
pub fn last_wal_dir(disk: &dyn Disk, data_dir: &Path) -> Result<Option<PathBuf>, StorageError> {
    Ok(side_file::read(disk, &data_dir.join(WAL_DIR_FILE))?.map(PathBuf::from))
}

/// Recovers the member in the data directory, or founds it.
pub fn boot(disk: Arc<dyn Disk>, config: BootConfig) -> Result<Engine, BootError> {
    let lock = match lock_existing(&*disk, &config.data_dir)? {
        Some(lock) => lock,
        None => {
            // A refusal must not leave a lock file behind. What is read without the lock is not used.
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
    recovery.run(disk, config, lock)
}

/// What `check` has found in a WAL that a start would accept.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalReport {
    pub segments: usize,
    /// What a start would discard.
    pub torn_tail: Option<TornTail>,
}

/// Runs the checks of `boot` on an existing member, with the same errors, and changes nothing. The
/// caller holds the lock.
pub fn check(disk: &Arc<dyn Disk>, config: &BootConfig) -> Result<WalReport, BootError> {
    let recovery = examine(disk, config)?;
    let Recovery { wal, .. } = recovery.ok_or(BootError::NoData { path: config.store_path() })?;
    Ok(WalReport { segments: wal.segments(), torn_tail: wal.torn_tail() })
}

/// Reads what is there. `None` means that there is no member and one may be bootstrapped.
fn examine(disk: &Arc<dyn Disk>, config: &BootConfig) -> Result<Option<Recovery>, BootError> {
    let (store_path, wal_path) = (config.store_path(), config.wal_path());
    let unfinished = restoring_path(&store_path);
    if disk.exists(&unfinished)? {
        return Err(BootError::RestoreUnfinished { path: unfinished });
    }
    if disk.exists(&store_path)? {
        return Recovery::plan(disk, config).map(Some);
    }
    // Any other WAL has lost its store, or is another member's.
    let is_vacant = !Wal::exists(&**disk, &wal_path)?
        || bootstrap::is_leftover_wal(disk, &config.data_dir, &wal_path)?;
    match is_vacant && !matches!(config.founding, Founding::Never) {
        true => Ok(None),
        false => Err(BootError::NoData { path: store_path }),
    }
}

fn check_owner(
    config: &BootConfig,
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

/// The first batch of a log: every group begins at its birth point.
pub(super) fn found_logs(
    wal: &mut Wal,
    groups: impl IntoIterator<Item = GroupId>,
    birth: (LogIndex, Term),
) -> Result<(), StorageError> {
    let mut records = Vec::new();
    for group in groups {
        records.push(Record::HardState { group, hard: hard_state_at(birth) });
        records.push(Record::LogStart { group, index: birth.0, term: birth.1 });
    }
    wal.write(&Batch { records })?;
    wal.sync()
}

/// The first checkpoint: every group at its birth point, as it is `listed`, and the first members.
pub(super) fn found_store(
    store: &Store,
    keyspaces: &mut [Keyspace],
    birth: (LogIndex, Term),
    members: Vec<MemberRow>,
    listed: &BTreeMap<GroupId, KeyspaceInfo>,
    replicas: &BTreeMap<GroupId, u64>,
) -> Result<(), StorageError> {
    let voters = members.iter().filter(|member| !member.is_learner).map(|member| member.id);
    let conf = ConfState::of_voters(voters.collect());
    let mut root_tree = store.tree(GroupId::ROOT, TreeKind(ROOT_TREE));
    let mut root = RootState::founded(members);
    let info = |group| listed.get(&group).cloned().unwrap_or_else(|| unnamed(group));
    let groups = keyspaces.iter().map(|keyspace| (keyspace.group(), info(keyspace.group())));
    root.catalogue = Catalogue::founded(groups, &conf.voters);
    for (&group, &count) in replicas {
        root.catalogue.place_on_founders(group, count);
    }
    root.store_all(&mut root_tree)?;
    let mut trees = vec![(GroupId::ROOT, TreeKind(ROOT_TREE), root_tree.view())];
    let mut metas = BTreeMap::new();
    for keyspace in keyspaces {
        let group = keyspace.group();
        trees.extend(keyspace.trees()?.into_iter().map(|(kind, view)| (group, kind, view)));
        let meta =
            GroupMeta { applied: birth.0, term: birth.1, conf: conf.clone(), installed: birth };
        metas.insert(group, meta.encode());
    }
    store.begin_checkpoint(trees, metas).run()?;
    Ok(())
}

/// What the store is called until its restore is complete.
pub(super) fn restoring_path(store_path: &Path) -> PathBuf {
    store_path.with_file_name("db.restoring")
}

/// How a member will be recovered from a store and a WAL that have passed all checks.
struct Recovery {
    wal: Scan,
    /// The replicas of the groups in the store.
    replicas: Vec<(GroupId, raft::Boot)>,
    /// The logs of groups that no checkpoint holds: not yet, or no longer.
    orphans: BTreeMap<GroupId, GroupLog>,
    /// What a crash has kept from being written to the WAL.
    amends: Vec<Record>,
}

impl Recovery {
    /// Only reads.
    fn plan(disk: &Arc<dyn Disk>, config: &BootConfig) -> Result<Recovery, BootError> {
        let (path, wal_path) = (config.store_path(), config.wal_path());
        let store = Store::open_to_read(disk.clone(), &path, config.store)?;
        let ours = store.identity();
        check_owner(config, &path, ours.cluster, ours.node)?;
        if !Wal::exists(&**disk, &wal_path)? {
            return Err(BootError::LogMissing { path: wal_path });
        }
        let (wal, mut logs) = Wal::scan(disk.clone(), &wal_path, config.wal)?;
        let theirs = *wal.identity();
        check_owner(config, &wal_path, theirs.cluster, theirs.node)?;
        if ours.incarnation != theirs.incarnation {
            return Err(BootError::Mixed { store: ours.incarnation, wal: theirs.incarnation });
        }
        // The store gets its name only after its first checkpoint and the WAL's first batch.
        if logs.is_empty() {
            return Err(BootError::LogMissing { path: wal_path });
        }
        let metas = store.group_metas();
        if !metas.contains_key(&GroupId::ROOT) {
            return Err(BootError::StoreEmpty { path });
        }
        let mut amends = Vec::new();
        let mut replicas = Vec::new();
        for (group, bytes) in metas {
            let meta = GroupMeta::decode(&bytes, &path)?;
            let mut log = match logs.remove(&group) {
                Some(log) => log,
                // A checkpoint holds it, newly born or as it was fetched, from before anything of its
                // log was synced: nothing has been promised for it, no vote and no acknowledgement.
                None if meta.is_as_installed() => {
                    let (hard, (index, term)) = (HardState::default(), meta.installed);
                    amends.push(Record::HardState { group, hard });
                    amends.push(Record::LogStart { group, index, term });
                    GroupLog { start: meta.installed, last: index, ..GroupLog::default() }
                }
                None => return Err(BootError::GroupMissing { group }),
            };
            reconcile(group, &meta, &mut log, &mut amends)?;
            let boot = raft::Boot { conf: meta.conf, applied: meta.applied, ..logged(log) };
            replicas.push((group, boot));
        }
        // Logs of groups that no checkpoint holds: not yet, or no longer. One that was trimmed was in
        // a checkpoint before, so this store is not the one that goes with it.
        let root = RootState::load(&store.tree(GroupId::ROOT, TreeKind(ROOT_TREE)))?;
        for (&group, log) in &logs {
            let has_moved = root.catalogue.placement(group).is_some_and(|it| {
                // One that begins later is of a replica that has come back since.
                it.left.contains_key(&config.core.node) && log.start.0 <= it.cleared.0
            });
            if log.start.0 > BOOT_INDEX && !root.catalogue.is_destroyed(group) && !has_moved {
                let applied = LogIndex::ZERO;
                return Err(BootError::Gap { group, applied, log_start: log.start.0 });
            }
        }
        Ok(Recovery { wal, replicas, orphans: logs, amends })
    }

    fn run(
        self,
        disk: Arc<dyn Disk>,
        mut config: BootConfig,
        lock: Box<dyn DiskLock>,
    ) -> Result<Engine, BootError> {
        let Recovery { wal, replicas, orphans, amends } = self;
        let path = config.store_path();
        // A bootstrap or restore may have been killed right after it renamed the store. If a power
        // failure undid that rename, a member that has run would look like an unfinished one.
        disk.sync_dir(path.parent().expect("the store is in a directory"))?;
        if !wal.has_room() {
            Store::release_unused_space(&*disk, &path)?;
        }
        let store = Store::open(disk.clone(), &path, config.store)?;
        config.core.incarnation = store.identity().incarnation;
        // Before the WAL is touched: this reads pages, which may be damaged.
        let mut applier = Applier::open(
            store.clone(),
            path,
            config.core.origin,
            config.checkpoint,
            config.store.cache_bytes as u64,
        )?;
        if is_of_new_cluster(&applier.root(), &replicas) && !config.core.upgrade.hold {
            applier.prepare_version(config.core.upgrade.supported);
        }
        let mut starts = Vec::new();
        for (group, boot) in replicas {
            starts.push(GroupStart { group, boot, state: applier.boot_batch(group)? });
        }
        if let Some(tail) = wal.torn_tail() {
            tracing::warn!(
                file = %tail.path.display(),
                offset = tail.offset,
                bytes = tail.bytes,
                "discarding an invalid tail of the WAL. After a power failure this is expected \
                 and no acknowledged write is lost. Otherwise check the disk, which may have \
                 damaged acknowledged writes"
            );
        }
        let mut wal = wal.open()?;
        let log_starts_amended =
            amends.iter().filter(|record| matches!(record, Record::LogStart { .. })).count() as u64;
        if !amends.is_empty() {
            wal.write(&Batch { records: amends })?;
            wal.sync()?;
        }
        record_wal_dir(&*disk, &config)?;
        let orphans = orphans.into_iter().map(|(group, log)| (group, logged(log))).collect();
        let mut core = Core::new(config.core, starts, applier.root(), orphans);
        core.upgrade.prepared = applier.prepared_version();
        core.counters.log_starts_amended = log_starts_amended;
        let snapshots = SnapshotServer::new(config.chunk_bytes);
        let installer = Installer::new(store.clone());
        Ok(Engine {
            core,
            log: LogLane::new(wal),
            state: StateLane::new(applier),
            store: StoreLane::new(snapshots, installer),
            lock,
        })
    }
}

/// Whether the member is a first member of a new or restored cluster, and has logged nothing yet. Such a member has
/// no earlier release to go back to.
fn is_of_new_cluster(root: &RootState, replicas: &[(GroupId, raft::Boot)]) -> bool {
    !root.members.is_empty()
        && root.members.values().all(|member| member.incarnation.is_none())
        && replicas.iter().all(|(_, boot)| boot.last == boot.applied)
}

/// Records `--wal-dir`, so that a later start with another value can say where the WAL is.
fn record_wal_dir(disk: &dyn Disk, config: &BootConfig) -> Result<(), StorageError> {
    let absolute = config.wal_dir.as_ref().and_then(|dir| std::path::absolute(dir).ok());
    let path = config.data_dir.join(WAL_DIR_FILE);
    match side_file::set(disk, &path, absolute.as_deref().and_then(Path::to_str)) {
        // A member must be able to start on a full disk, so that data can be deleted.
        Err(error) if error.is_no_space() => Ok(()),
        result => result,
    }
}

/// A replica as far as its log says what it is.
fn logged(log: GroupLog) -> raft::Boot {
    let GroupLog { hard, start, last, terms, tail } = log;
    raft::Boot { hard, start, last, terms, tail, ..raft::Boot::default() }
}

/// Puts a group's log beside what the store holds of the group; see the module's table.
fn reconcile(
    group: GroupId,
    meta: &GroupMeta,
    log: &mut GroupLog,
    amends: &mut Vec<Record>,
) -> Result<(), BootError> {
    let applied = meta.applied;
    if applied < log.start.0 {
        return Err(BootError::Gap { group, applied, log_start: log.start.0 });
    }
    if term_at(log, applied) != Some(meta.term) {
        if meta.installed != (applied, meta.term) {
            return Err(BootError::LogLost { group, applied, log_last: log.last });
        }
        // Whatever the log has, the installed state has replaced it: entries up to there are in
        // it, and entries after it follow a history that was not committed.
        let (hard, start) = (log.hard, (applied, meta.term));
        *log = GroupLog { hard, start, last: applied, ..GroupLog::default() };
        amends.push(Record::LogStart { group, index: applied, term: meta.term });
    }
    let mut hard = log.hard;
    if hard.term < meta.term {
        hard = HardState { term: meta.term, vote: NodeId::NONE, commit: hard.commit };
    }
    // What is applied was committed, and the hint may not say so yet.
    hard.commit = hard.commit.max(applied).min(log.last);
    if hard != log.hard {
        log.hard = hard;
        amends.push(Record::HardState { group, hard });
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
