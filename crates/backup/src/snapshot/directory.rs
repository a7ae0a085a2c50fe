//! Inspects an etcd data directory: which member it belongs to, and whether its `snap/db` contains
//! every change in its WAL.

use super::etcd_wal::{WalSummary, scan_wal, segments};
use super::reader::Snapshot;
use super::rows;
use super::source::{Source, open};
use crate::restore::{RestoreError, RestoreSource as _};
use quorate_engine::io::Disk;
use quorate_kv::types::{ClusterId, GroupId, Member, NodeId, StorageError, Term};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The identity and state found in an etcd data directory.
#[derive(Debug)]
pub struct EtcdDirectory {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub members: Vec<Member>,
    /// Whether the directory was created by a restore and never used: its WAL only adds the
    /// members. All members of such a cluster have the same state.
    pub is_fresh: bool,
    /// The state that `snap/db` holds.
    pub state: Snapshot,
    /// The Raft index of the last entry applied to `state`. It is 0 if the database does not record
    /// one, as after a restore with the tools of etcd 3.4 or earlier.
    pub applied: u64,
    /// Index of the last WAL entry that may have changed the state.
    pub last: u64,
}

impl EtcdDirectory {
    /// Opens an etcd data directory. `member_dir` is the directory that contains `snap` and `wal`.
    pub fn open(disk: &Arc<dyn Disk>, member_dir: &Path) -> Result<EtcdDirectory, RestoreError> {
        EtcdDirectory::open_with_wal(disk, member_dir, &member_dir.join("wal"))
    }

    /// Like `open`, for a server whose WAL is in `wal_dir` (etcd's `--wal-dir`).
    pub fn open_with_wal(
        disk: &Arc<dyn Disk>,
        member_dir: &Path,
        wal_dir: &Path,
    ) -> Result<EtcdDirectory, RestoreError> {
        let path = member_dir.join("snap/db");
        let Source::Snapshot(mut state) = open(disk, &path)? else {
            return Err(RestoreError::NoSnapshot { path });
        };

        let WalSummary { metadata, last, term, last_change, members: added } =
            scan_wal(disk, wal_dir)?;
        let metadata = metadata.ok_or(RestoreError::NoSnapshot { path: wal_dir.into() })?;
        state.wal_term = Term(term);
        let is_fresh = last == added.len() as u64;

        let meta = state.rows("meta")?;
        let index = meta.get(rows::CONSISTENT_INDEX).and_then(|value| value[..].try_into().ok());
        let members = state.rows("members")?.into_values().map(|row| rows::to_member(&row));
        let members: Option<Vec<Member>> = members.collect();
        let members = members.ok_or_else(|| state.invalid_data("members", "a member record"))?;

        Ok(EtcdDirectory {
            cluster: ClusterId(metadata.cluster),
            node: NodeId(metadata.node),
            is_fresh,
            // For a freshly restored directory, use the members that the WAL adds. The restore
            // tools of etcd 3.4 and earlier leave the old cluster's members in the database.
            members: if is_fresh { added } else { members },
            state,
            applied: index.map_or(0, u64::from_be_bytes),
            last: last_change,
        })
    }

    /// Returns whether the state may lack acknowledged writes whose revisions it would use again. That
    /// is so after a restore, unless etcd's tool was given `--bump-revision`.
    pub fn would_reuse_revisions(&self) -> Result<bool, RestoreError> {
        // The tool adds a version without a key, and only schedules the compaction up to it.
        let (compact_revision, is_pending) = self.state.compaction(GroupId::ROOT)?;
        let marker = self.state.newest_version(GroupId::ROOT)?.filter(|it| it.key.is_empty());
        let is_bumped = is_pending && marker.is_some_and(|it| it.revision.main == compact_revision);

        // The tool bumps only the default keyspace.
        Ok(self.is_fresh && !(is_bumped && self.state.listed()?.is_empty()))
    }

    /// Returns the paths of etcd's WAL segments in `dir`, oldest first.
    pub fn wal_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
        segments(disk, dir)
    }
}
