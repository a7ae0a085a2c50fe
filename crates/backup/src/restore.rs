//! Creates a data directory, with a new cluster ID, from the state of another cluster.
//!
//! All keys, revisions, leases and alarms are preserved, as is any unfinished compaction, and
//! revisions continue after a skip (`skip`). The membership is not preserved: the configured members
//! replace all others, removed IDs are forgotten, and every group's Raft log restarts at its
//! initial index. Each member of the new cluster must be restored from the same source with the
//! same member list, because the Raft logs of all members must start from the same state.
//!
//! The Raft term continues above the source's (see `TERM_MARGIN`).
//!
//! Every keyspace is restored onto every member, so that all restored stores are equal. If a
//! keyspace has a replica count, that setting is preserved, and the running cluster later removes
//! the surplus replicas.
//!
//! Members of the old cluster cannot join by accident: IDs are derived from the URLs and the token,
//! and the handshake checks the cluster ID (the engine's `handshake`).
//!
//! ## Crash safety
//!
//! ```text
//! 1  create member/snap/db.restoring, an empty store: the directory now counts as unfinished
//! 2  fill its trees and write one checkpoint
//! 3  create and sync member/wal/*, with the start of every group's log
//! 4  rename db.restoring to db and sync the directory: the restore is complete
//! ```
//!
//! Between steps 1 and 4, `boot` refuses the directory (`BootError::RestoreUnfinished`). If it
//! bootstrapped instead, an empty member would run alongside restored ones under the same cluster
//! ID, and their Raft logs would not reveal the difference. A second restore removes the leftovers
//! and starts over.
//!
//! ## What is refused
//!
//! - A target directory that already holds a member.
//! - A source that a running member has open.
//! - A source with a damaged page or frame, including a copy that was torn by concurrent writes. If
//!   only the newest meta page is torn, the previous checkpoint is used, provided that it is
//!   intact.
//!
//! Other kinds of source, such as the snapshots in `backup`, implement `RestoreSource`.

mod salvage;
mod salvaged_wal;
mod skip;
mod store;

pub use salvage::{AtDamagedEntry, Missing, SalvagePaths, salvage, salvage_all};
pub use store::{StoreSource, WalSource};

use quorate_engine::boot::restore::{Destination, Refusal};
use quorate_engine::boot::{init_store, init_wal};
use quorate_engine::cluster::membership::cluster_id;
use quorate_engine::io::Disk;
use quorate_engine::multiraft::output::{BOOT_INDEX, BOOT_TERM, hard_state_at};
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::{
    ClusterId, GroupId, Incarnation, KeyspaceInfo, Member as MemberRow, NodeId, StorageError, Term,
};
use quorate_raft::probes::probe;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use quorate_storage::wal::{Batch, Record, Wal, WalIdentity, WalOptions};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A restored cluster starts at least this many terms after its source. It may have the old cluster
/// ID, and then clients such as Patroni reject a lower term than they have seen. The margin covers
/// the elections since the backup, and keyspaces whose term the backup does not record.
const TERM_MARGIN: u64 = 10_000;
/// A source's term counts only up to this value, which Raft accepts from a peer in any term.
const SOURCE_TERM_MAX: u64 = 1 << 31;

/// The identity, location and options of the member to restore.
#[derive(Clone, Debug)]
pub struct RestoreConfig {
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
    /// All members of the new cluster, with IDs from `membership::member_id`. Every member must be
    /// restored with the same list.
    pub members: Vec<MemberRow>,
    /// The ID of the new cluster. By default it is computed as in etcd.
    pub cluster: ClusterId,
    /// The member that this data directory is for.
    pub node: NodeId,
    /// The random ID of the new data directory. Every directory and every attempt needs a new one.
    pub incarnation: Incarnation,
    /// By default, the new cluster skips every revision that writes after the backup may have used.
    /// With a number (`--bump-revision`), it skips that many and compacts the history. 0 is for a source
    /// that has all writes of a stopped cluster.
    pub skip_revisions: Option<i64>,
    /// The wall-clock time, or 0 if it is unknown. Only a restore for a cluster version below 6 uses it.
    pub wall_ms: u64,
    pub wal: WalOptions,
    pub store: StoreOptions,
}

impl RestoreConfig {
    /// Creates a configuration with default options and the cluster ID derived from `members`.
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
            skip_revisions: None,
            wall_ms: 0,
            wal: WalOptions::default(),
            store: StoreOptions::default(),
        }
    }
}

/// An error from a restore.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The directory holds a member already.
    #[error("{path} exists and already contains member data: restore into an empty directory")]
    Exists { path: PathBuf },
    /// The member to restore is not among the members of the new cluster.
    #[error(
        "the member being restored (ID {node}) is not in the new cluster's member list; check that \
         --initial-cluster lists the name given in --name"
    )]
    NotAMember { node: NodeId },
    /// A running member has the source open, so reading it would give inconsistent data.
    #[error(
        "{path} is in use by a running member: stop the member, or take a snapshot with \"etcdctl \
         snapshot save\""
    )]
    SourceInUse { path: PathBuf },
    /// The file is not in any known snapshot format.
    #[error("{path} is not an etcd or Quorate snapshot")]
    NoSnapshot { path: PathBuf },
    /// The snapshot has no checksum, because it is a plain copy of a store file or is truncated.
    #[error(
        "snapshot missing hash but --skip-hash-check=false: {path} has no checksum at its end. If \
         you copied the file from a data directory, pass --skip-hash-check. Otherwise the file is \
         truncated; use another snapshot"
    )]
    NoSum { path: PathBuf },
    /// The snapshot does not match its checksum.
    #[error("expected sha256 {expected}, got {found}: {path} is damaged; use another snapshot")]
    WrongSum { path: PathBuf, expected: String, found: String },
    /// The source cannot provide the data to restore. The string says why.
    #[error("{0}")]
    NoSource(String),
    /// The source is corrupt.
    #[error(
        "{file} is damaged at byte {offset}: {what}; use another snapshot, or the data directory \
         of another member"
    )]
    SourceDamaged { file: String, offset: u64, what: String },
    /// The backup lacks some of its cluster's keyspaces, and the caller did not allow an incomplete
    /// restore.
    #[error(
        "the backup is incomplete: it lacks {}. Use a complete backup, or pass --allow-incomplete \
         to restore the other keyspaces",
        MissingKeyspace::list(missing)
    )]
    Incomplete { missing: Vec<MissingKeyspace> },
    /// The source's own files show that it lacks acknowledged writes, and the caller did not allow
    /// an incomplete restore.
    #[error(
        "the copy lacks the last writes: {0}. To restore without them, pass --allow-incomplete"
    )]
    LacksWrites(&'static str),
    /// The WAL that was found or named cannot be replayed onto the store file.
    #[error(
        "cannot use the WAL in {wal}: {why}. Copy the store file and the WAL again. Or pass \
         --ignore-wal to restore from the store file alone, which may lose the latest writes"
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
    /// Formats the keyspaces for a message: `keyspace "a" (reason), keyspace "b" (reason)`.
    pub fn list(missing: &[MissingKeyspace]) -> String {
        let one = |missing_keyspace: &MissingKeyspace| {
            format!("keyspace {:?} ({})", missing_keyspace.name, missing_keyspace.reason)
        };
        missing.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

/// The time at which a restore source's data was current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamp {
    pub unix_ms: u64,
    /// Whether `unix_ms` comes from the source's contents. If false, it is the file's modification
    /// time, which is later than the true time if the file has been copied.
    pub is_recorded: bool,
}

/// A state to restore from.
pub trait RestoreSource {
    /// Writes the data of all keyspaces into `store`. Returns the keyspaces in ascending order of
    /// group ID, so the root group comes first.
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError>;

    /// Returns the names, quotas and limits of the keyspaces, as far as the source records them.
    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        Ok(BTreeMap::new())
    }

    /// Returns the replica count, from 1 to `REPLICAS_MAX`, of each keyspace that has one. The
    /// other keyspaces are on every member.
    fn replicas(&self) -> Result<BTreeMap<GroupId, u64>, RestoreError> {
        Ok(BTreeMap::new())
    }

    /// Returns the keyspaces that the cluster had but this source lacks. `restore` ignores this
    /// list; `backup::restore_source` refuses an incomplete source by default.
    fn missing(&self) -> Result<Vec<MissingKeyspace>, RestoreError> {
        Ok(Vec::new())
    }

    /// Returns the highest Raft term that the source records, or zero.
    fn term(&self) -> Result<Term, RestoreError>;

    /// Returns the time at which the source's data was current, if it is known.
    fn timestamp(&self) -> Option<Timestamp> {
        None
    }

    /// Returns warnings for the operator about the source, one sentence each.
    fn warnings(&self) -> Result<Vec<String>, RestoreError> {
        Ok(Vec::new())
    }

    /// Reports whether the source is intact. An error fails the restore. This is called after
    /// `fill`, so that a source can verify its checksums while `fill` reads the data.
    fn confirm(&mut self) -> Result<(), RestoreError> {
        Ok(())
    }
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    pub cluster: ClusterId,
    /// The newest revision of each group in the source.
    pub revisions: Vec<(GroupId, i64)>,
}

/// Creates the data directory of one member of a new cluster from `source`. An interrupted restore
/// can be run again.
pub fn restore(
    disk: &Arc<dyn Disk>,
    source: &mut dyn RestoreSource,
    config: &RestoreConfig,
) -> Result<Restored, RestoreError> {
    restore_for(ClusterVersion::LATEST, disk, source, config)
}

/// Like `restore`, but writes the data directory in the format of cluster version `version`, so
/// that older releases that support this version can open it. At version 1, values are not
/// compressed.
pub fn restore_for(
    version: ClusterVersion,
    disk: &Arc<dyn Disk>,
    source: &mut dyn RestoreSource,
    config: &RestoreConfig,
) -> Result<Restored, RestoreError> {
    if !config.members.iter().any(|member| member.id == config.node) {
        probe("restore/non-member-refused");
        return Err(RestoreError::NotAMember { node: config.node });
    }

    let wal_path = config.wal_dir.clone().unwrap_or_else(|| config.data_dir.join("member/wal"));
    let claimed = Destination::claim(disk.clone(), &config.data_dir, wal_path.clone());
    let destination = claimed.map_err(|refusal| match refusal {
        Refusal::Exists(path) => RestoreError::Exists { path },
        Refusal::Storage(error) => error.into(),
    })?;

    let built = build(version, disk, source, config, &destination.store_path, &wal_path);

    // If `build` failed and the source is also damaged, report the damage, because it is the likely
    // cause.
    let revisions = destination.finish(source.confirm().and(built))?;
    Ok(Restored { cluster: config.cluster, revisions })
}

/// Creates the store and the WAL: steps 1 to 3 in the module documentation.
fn build(
    version: ClusterVersion,
    disk: &Arc<dyn Disk>,
    source: &mut dyn RestoreSource,
    config: &RestoreConfig,
    unfinished: &Path,
    wal_path: &Path,
) -> Result<Vec<(GroupId, i64)>, RestoreError> {
    let (cluster, node, incarnation) = (config.cluster, config.node, config.incarnation);
    let identity = StoreIdentity { cluster, node, incarnation };
    let store = Store::create(disk.clone(), unfinished, identity, config.store)?;
    store.raise_format(version.store_format());
    while store.is_raising_format() {
        store.begin_empty_checkpoint().run()?;
    }

    let initial = (BOOT_INDEX, BOOT_TERM);
    let mut keyspaces = source.fill(&store)?;
    let listed = source.listed()?;
    let replicas = source.replicas()?;
    let revisions: Vec<_> =
        keyspaces.iter().map(|keyspace| (keyspace.group(), keyspace.revision())).collect();
    for keyspace in &mut keyspaces {
        keyspace.rebase(initial.0, initial.1)?;
        let info = listed.get(&keyspace.group());
        skip::skip_lost_revisions(keyspace, info, version, config)?;
    }

    // The skip must not wait for a finalization, which needs every member.
    let awaits_skip = keyspaces.iter().any(Keyspace::awaits_skip);
    let first_version = if awaits_skip { version } else { ClusterVersion::V1 };
    let mut keyspaces: Vec<_> =
        keyspaces.into_iter().map(|keyspace| (keyspace.group(), keyspace)).collect();
    let members = config.members.clone();
    init_store(first_version, &store, &mut keyspaces, initial, members, &listed, &replicas)?;
    drop((keyspaces, store));

    let identity = WalIdentity { cluster, node, incarnation };
    let mut wal = Wal::create(disk.clone(), wal_path, identity, config.wal)?;
    init_wal(&mut wal, revisions.iter().map(|(group, _)| *group), initial)?;

    // Only the current term is raised. The logs start alike, so members may differ in this term.
    let term = (source.term()?.0.min(SOURCE_TERM_MAX) + TERM_MARGIN).next_multiple_of(TERM_MARGIN);
    let hard = hard_state_at((BOOT_INDEX, Term(term)));
    let records = revisions.iter().map(|&(group, _)| Record::HardState { group, hard }).collect();
    wal.write(&Batch { records })?;
    wal.sync()?;
    Ok(revisions)
}
