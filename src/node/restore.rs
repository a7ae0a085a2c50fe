//! A new data directory, under a new cluster id, from the state of another cluster.
//!
//! Every key, revision, lease and alarm comes over as it is, and so does what compaction has left
//! undone; revisions go on from where the state ends. The membership does not: the members named
//! in the configuration take the place of all others, removed ids are forgotten, and the log
//! begins anew at the birth point of every group. Each member of the new cluster is restored from
//! the same state with the same list of members: its state is then what all their logs begin with.
//!
//! A placed keyspace keeps its replica count. It is restored onto every member, so that all restored
//! stores are equal, and the running cluster then removes the surplus replicas.
//!
//! Members of the old cluster cannot join by mistake: ids follow from the URLs and the token, and
//! a handshake names the cluster (`transport::handshake`).
//!
//! ## Crash safety
//!
//! ```text
//! 1  member/snap/db.restoring    the store, empty; from here on the directory counts as unfinished
//! 2  its trees, one checkpoint
//! 3  member/wal/*                the log with every group's start, synced
//! 4  db.restoring is renamed to db, the directory synced: the restore has happened
//! ```
//!
//! Before 1 there is nothing. Between 1 and 4 `boot` refuses the directory
//! (`BootError::RestoreUnfinished`): were it founded instead, an empty member would come up under
//! the new cluster's id beside restored ones, and no log could tell them apart. A second restore
//! clears the leftovers and begins again. After 4 the directory is whole.
//!
//! ## What is refused
//!
//! A directory that holds a member; a source that a running member has open; a source any page or
//! frame of which is damaged, a copy that was torn by the member that went on writing among them.
//! A copy whose newest meta page is torn counts as of the checkpoint before, if that is whole.
//!
//! Further sources (`backup` has snapshots) implement `RestoreSource`.

mod store;

pub use store::{StoreSource, WalSource};

use super::boot::{found_logs, found_store, restoring_path};
use super::membership::cluster_id;
use crate::btree::{Store, StoreIdentity, StoreOptions};
use crate::io::Disk;
use crate::multiraft::turn::{BOOT_INDEX, BOOT_TERM};
use crate::mvcc::Keyspace;
use crate::types::{
    ClusterId, GroupId, Incarnation, KeyspaceInfo, Member as MemberRow, NodeId, StorageError,
};
use crate::wal::{Wal, WalIdentity, WalOptions};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What the restored member is to be.
#[derive(Clone, Debug)]
pub struct RestoreConfig {
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
    /// All members of the new cluster, with ids from `membership::member_id`. The same for each.
    pub members: Vec<MemberRow>,
    /// The id of the new cluster; as etcd computes it, unless it is set.
    pub cluster: ClusterId,
    /// Which of them this directory is for.
    pub node: NodeId,
    /// Drawn anew for every directory and every attempt.
    pub incarnation: Incarnation,
    /// Revisions that are left out behind the newest one, which then counts as compacted: clients that
    /// have seen what the backup has not are told to list anew, and no revision comes twice.
    pub skip_revisions: i64,
    pub wal: WalOptions,
    pub store: StoreOptions,
}

impl RestoreConfig {
    pub fn new(
        data_dir: impl Into<PathBuf>,
        members: Vec<MemberRow>,
        node: NodeId,
        incarnation: Incarnation,
    ) -> RestoreConfig {
        RestoreConfig {
            data_dir: data_dir.into(),
            wal_dir: None,
            cluster: cluster_id(members.iter().map(|member| member.id)),
            members,
            node,
            incarnation,
            skip_revisions: 0,
            wal: WalOptions::default(),
            store: StoreOptions::default(),
        }
    }
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The directory holds a member already.
    #[error("{path} exists and already contains member data: restore into an empty directory")]
    Exists { path: PathBuf },
    /// The member to restore is not among the members of the new cluster.
    #[error("member {node} is not in the new cluster; check --name and --initial-cluster")]
    NotAMember { node: NodeId },
    /// A running member has the source open: what is read now does not belong together.
    #[error(
        "{path} is in use by a running member: stop the member, or take a snapshot with \"etcdctl \
         snapshot save\""
    )]
    SourceInUse { path: PathBuf },
    /// The file is nothing that a cluster can be restored from.
    #[error("{path} is not an etcd or Quorate snapshot")]
    NoSnapshot { path: PathBuf },
    /// The snapshot has no sum to compare it with: a bare copy, or one that was cut.
    #[error(
        "snapshot missing hash but --skip-hash-check=false: {path} has no checksum at its end. If \
         you copied the file from a data directory, pass --skip-hash-check. Otherwise the file is \
         truncated; use another snapshot"
    )]
    NoSum { path: PathBuf },
    /// The snapshot is not what was saved.
    #[error("expected sha256 {expected}, got {found}: {path} is damaged; use another snapshot")]
    WrongSum { path: PathBuf, expected: String, found: String },
    /// What the source is made of cannot be had.
    #[error("{0}")]
    NoSource(String),
    /// The source is not what it was when it was written.
    #[error(
        "{file} is damaged at byte {offset}: {what}; use another snapshot, or the data directory \
         of another member"
    )]
    SourceDamaged { file: String, offset: u64, what: String },
    /// The source lacks keyspaces of its cluster, and the caller has not accepted that.
    #[error(
        "the backup is incomplete: it lacks {}. Use a complete backup, or pass --allow-incomplete \
         to restore the other keyspaces",
        MissingKeyspace::list(missing)
    )]
    Incomplete { missing: Vec<MissingKeyspace> },
    /// The WAL that was found or named cannot be replayed onto the store file.
    #[error(
        "cannot use the WAL in {wal}: {why}. Copy the store file and the WAL again, or pass \
         --ignore-wal to restore without the writes made after the store file's last checkpoint"
    )]
    WalUnusable { wal: PathBuf, why: String },
}

/// A keyspace that the cluster had and a source does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingKeyspace {
    pub name: String,
    pub reason: String,
}

impl MissingKeyspace {
    /// For messages: `keyspace "a" (reason), keyspace "b" (reason)`.
    pub fn list(missing: &[MissingKeyspace]) -> String {
        let one = |it: &MissingKeyspace| format!("keyspace {:?} ({})", it.name, it.reason);
        missing.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

/// The time of a source's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamp {
    pub unix_ms: u64,
    /// Whether the source itself records it. Otherwise it is a file's modification time, which is
    /// later than the state if the file was copied since.
    pub is_recorded: bool,
}

/// A state to restore from.
pub trait RestoreSource {
    /// Puts every group's keyspace into the store, ascending, group 1 first.
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError>;

    /// What the groups' keyspaces are called and may take, as far as the source knows.
    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        Ok(BTreeMap::new())
    }

    /// The replica count of each placed keyspace, from 1 to `COPIES_MAX`. The others are on every member.
    fn replicas(&self) -> Result<BTreeMap<GroupId, u64>, RestoreError> {
        Ok(BTreeMap::new())
    }

    /// The keyspaces that the cluster had and `fill` does not deliver. `restore` does not look at
    /// them; `backup::restore_source` refuses a source that lacks any.
    fn missing(&self) -> Result<Vec<MissingKeyspace>, RestoreError> {
        Ok(Vec::new())
    }

    /// The time of the state, if it is known.
    fn timestamp(&self) -> Option<Timestamp> {
        None
    }

    /// What the operator should know about the state, one sentence each.
    fn warnings(&self) -> Result<Vec<String>, RestoreError> {
        Ok(Vec::new())
    }

    /// Whether what was filled in is sound. Asked last, so that a source may look at it meanwhile; without
    /// this word nothing counts as restored.
    fn confirm(&mut self) -> Result<(), RestoreError> {
        Ok(())
    }
}

/// What was restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    pub cluster: ClusterId,
    /// Per group the revision it goes on from.
    pub revisions: Vec<(GroupId, i64)>,
}

/// See the module's documentation.
pub fn restore(
    disk: &Arc<dyn Disk>,
    source: &mut dyn RestoreSource,
    config: &RestoreConfig,
) -> Result<Restored, RestoreError> {
    if !config.members.iter().any(|member| member.id == config.node) {
        return Err(RestoreError::NotAMember { node: config.node });
    }
    let member_dir = config.data_dir.join("member");
    let store_path = member_dir.join("snap/db");
    let wal_path = config.wal_dir.clone().unwrap_or_else(|| member_dir.join("wal"));
    let unfinished = restoring_path(&store_path);
    disk.create_dir_all(&member_dir.join("snap"))?;
    let _lock = disk.lock(&member_dir.join("lock"))?;
    let begun = disk.exists(&unfinished)?;
    if disk.exists(&store_path)? {
        return Err(RestoreError::Exists { path: member_dir });
    }
    if Wal::exists(&**disk, &wal_path)? && !(begun && is_wal_of(disk, &wal_path, &unfinished)) {
        return Err(RestoreError::Exists { path: wal_path });
    }
    if begun {
        clear(disk, &unfinished, &wal_path)?;
    }
    let built = build(disk, source, config, &unfinished, &wal_path);
    // Where both are wrong, the source says why.
    let done = source.confirm().and(built);
    if done.is_err() {
        // What cannot be cleared now, the next attempt clears; until then nothing starts on it.
        let _ = clear(disk, &unfinished, &wal_path);
    }
    let revisions = done?;
    disk.rename(&unfinished, &store_path)?;
    disk.sync_dir(&member_dir.join("snap"))?;
    Ok(Restored { cluster: config.cluster, revisions })
}

/// Whether the interrupted restore that left the store `unfinished` also created this WAL. A second
/// attempt may name another `--wal-dir`, such as that of a live member.
fn is_wal_of(disk: &Arc<dyn Disk>, wal_path: &Path, unfinished: &Path) -> bool {
    let store = Store::open_to_read(disk.clone(), unfinished, StoreOptions::default());
    let (Ok(store), Ok(Some(wal))) = (store, Wal::owner(&**disk, wal_path)) else {
        return false;
    };
    let StoreIdentity { cluster, node, incarnation } = store.identity();
    wal == WalIdentity { cluster, node, incarnation }
}

/// Removes what an earlier attempt has left. Its mark goes last.
fn clear(disk: &Arc<dyn Disk>, unfinished: &Path, wal_path: &Path) -> Result<(), StorageError> {
    if !disk.exists(unfinished)? {
        return Ok(());
    }
    if disk.exists(wal_path)? {
        Wal::remove(&**disk, wal_path)?;
    }
    disk.unlink(unfinished)?;
    disk.sync_dir(unfinished.parent().expect("the store is in a directory"))
}

/// Steps 1 to 3.
fn build(
    disk: &Arc<dyn Disk>,
    source: &mut dyn RestoreSource,
    config: &RestoreConfig,
    unfinished: &Path,
    wal_path: &Path,
) -> Result<Vec<(GroupId, i64)>, RestoreError> {
    let (cluster, node, incarnation) = (config.cluster, config.node, config.incarnation);
    let identity = StoreIdentity { cluster, node, incarnation };
    let store = Store::create(disk.clone(), unfinished, identity, config.store)?;
    let birth = (BOOT_INDEX, BOOT_TERM);
    let mut keyspaces = source.fill(&store)?;
    for keyspace in &mut keyspaces {
        keyspace.rebase(birth.0, birth.1)?;
        if config.skip_revisions > 0 {
            keyspace.skip_revisions(config.skip_revisions)?;
        }
    }
    let (listed, replicas) = (source.listed()?, source.replicas()?);
    found_store(&store, &mut keyspaces, birth, config.members.clone(), &listed, &replicas)?;
    let revisions: Vec<_> = keyspaces.iter().map(|it| (it.group(), it.revision())).collect();
    drop((keyspaces, store));
    let identity = WalIdentity { cluster, node, incarnation };
    let mut wal = Wal::create(disk.clone(), wal_path, identity, config.wal)?;
    found_logs(&mut wal, revisions.iter().map(|(group, _)| *group), birth)?;
    Ok(revisions)
}
