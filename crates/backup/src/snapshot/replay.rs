//! The input for restoring a continuous backup: one keyspace of a snapshot, followed by later
//! revisions.
//!
//! A `Replay` is consumed in one of two ways. `import` builds the keyspace in a new store, and
//! `next_chunk` splits it into chunks for loading into a running cluster.

use super::reader::{AuditRows, Snapshot, damaged};
use super::rows::bucket_of;
use crate::bbolt;
use crate::restore::RestoreError;
use bytes::Bytes;
use quorate_kv::auth::AuthState;
use quorate_kv::mvcc::{Import, ImportedState, Keyspace, LeaseInfo};
use quorate_kv::types::audit::AuditRow;
use quorate_kv::types::load::{End, LoadChunk, Version};
use quorate_kv::types::{GroupId, LeaseId};
use quorate_raft::buggify;
use quorate_storage::btree::Store;
use std::collections::BTreeMap;
use std::sync::Arc;

const CHUNK_BYTES: usize = 128 << 10;
const CHUNK_LEASES: usize = 2_000;
/// TTL of a lease that keys are attached to, but whose own TTL was never recorded.
const UNKNOWN_LEASE_SECONDS: i64 = 60;

/// Versions of keys in revision order, read one at a time.
pub type Versions = Box<dyn Iterator<Item = Result<Version, RestoreError>> + Send>;

/// The state of one keyspace in a snapshot, apart from its keys.
#[derive(Clone, Debug)]
pub struct KeyspaceMeta {
    pub revision: i64,
    /// The compact revision, or a negative number if the keyspace was never compacted.
    pub compact_revision: i64,
    /// TTL in seconds, by lease.
    pub leases: BTreeMap<LeaseId, i64>,
    pub users: AuthState,
}

impl Snapshot {
    pub fn keyspace_meta(&self, group: GroupId) -> Result<KeyspaceMeta, RestoreError> {
        let (compact_revision, _) = self.compaction(group)?;
        let newest = self.newest_version(group)?.map_or(1, |version| version.revision.main);
        Ok(KeyspaceMeta {
            // The compact revision can be higher than the revision of the newest key version,
            // because etcd's compaction may have removed a later tombstone.
            revision: newest.max(compact_revision),
            compact_revision,
            leases: self.leases(group)?.iter().map(|lease| (lease.id, lease.ttl_seconds)).collect(),
            users: self.users(group)?,
        })
    }

    /// Returns the default keyspace's history.
    pub fn versions(self: Arc<Snapshot>) -> Result<Versions, RestoreError> {
        let mut cursor = self.reader.bucket(b"key").map_err(damaged)?;
        Ok(Box::new(std::iter::from_fn(move || {
            let entry = cursor.next_entry().map_err(damaged).transpose()?;
            Some(entry.and_then(|(key, value)| self.version("key", &key, value)))
        })))
    }

    /// Returns the last version in the history of `group`.
    pub fn newest_version(&self, group: GroupId) -> Result<Option<Version>, RestoreError> {
        let bucket = bucket_of(group, "key");
        let last = self.reader.last(bucket.as_bytes()).map_err(damaged)?;
        last.map(|(key, value)| self.version(&bucket, &key, value)).transpose()
    }
}

pub struct Replay {
    snapshot: Snapshot,
    group: GroupId,
    bucket: String,
    cursor: Option<bbolt::Cursor>,
    later: Versions,
    /// The rows of the audit that belong to `later`.
    pub later_audit: Vec<AuditRow>,
    /// The keyspace's state at the revision being restored.
    target: KeyspaceMeta,
    /// The latest revision read so far.
    revision: i64,
    /// Live keys whose lease is missing from `target.leases`.
    orphans: BTreeMap<Bytes, LeaseId>,
    chunks: u64,
    is_finished: bool,
}

impl Replay {
    /// Starts a replay of `group`'s history: first the key versions in the snapshot, then those in
    /// `later`. `later` must hold every revision after the snapshot's revision, up to
    /// `target.revision`.
    pub fn new(
        snapshot: Snapshot,
        group: GroupId,
        later: Versions,
        mut target: KeyspaceMeta,
    ) -> Result<Replay, RestoreError> {
        let base = snapshot.keyspace_meta(group)?;
        target.compact_revision = target.compact_revision.max(base.compact_revision);
        if target.compact_revision > target.revision || base.revision > target.revision {
            return Err(snapshot
                .invalid_data("meta", "a snapshot taken at or before the revision to restore"));
        }

        let bucket = bucket_of(group, "key");
        Ok(Replay {
            cursor: Some(snapshot.reader.bucket(bucket.as_bytes()).map_err(damaged)?),
            snapshot,
            group,
            bucket,
            later,
            later_audit: Vec::new(),
            target,
            revision: base.revision,
            orphans: BTreeMap::new(),
            chunks: 0,
            is_finished: false,
        })
    }

    fn next_version(&mut self) -> Result<Option<Version>, RestoreError> {
        let version = match self.cursor.as_mut().map(bbolt::Cursor::next_entry) {
            Some(Ok(Some((key, value)))) => self.snapshot.version(&self.bucket, &key, value)?,
            Some(Err(error)) => return Err(damaged(error)),
            Some(Ok(None)) | None => {
                self.cursor = None;
                let Some(version) = self.next_later()? else { return Ok(None) };
                version
            }
        };

        if version.lease.is_none() || self.target.leases.contains_key(&version.lease) {
            self.orphans.remove(&version.key);
        } else {
            self.orphans.insert(Bytes::copy_from_slice(&version.key), version.lease);
        }
        Ok(Some(version))
    }

    fn next_later(&mut self) -> Result<Option<Version>, RestoreError> {
        let version = self.later.next().transpose()?;
        let is_next = match &version {
            // The first version of a revision has the sub-revision 0.
            Some(next) => next.revision.main == self.revision + i64::from(next.revision.sub == 0),
            None => self.revision == self.target.revision,
        };
        if !is_next {
            let missing = self.revision + 1;
            return Err(RestoreError::NoSource(format!(
                "revision {missing} is missing from the backup"
            )));
        }

        match &version {
            Some(version) => self.revision = version.revision.main,
            None => {
                let orphans = std::mem::take(&mut self.orphans).into_values();
                self.target.leases.extend(orphans.map(|lease| (lease, UNKNOWN_LEASE_SECONDS)));
            }
        }
        Ok(version)
    }

    pub fn audit(&self) -> Result<AuditRows<'_>, RestoreError> {
        let later = self.later_audit.iter().cloned().map(Ok);
        Ok(Box::new(self.snapshot.audit(self.group, self.target.revision)?.chain(later)))
    }

    /// Builds the keyspace in the trees of `group`, which must be empty. Alarms are not restored,
    /// because they refer to the old cluster's members.
    pub fn import(mut self, store: &Store, group: GroupId) -> Result<Keyspace, RestoreError> {
        let mut import = Import::new(store, group, self.target.compact_revision);
        while let Some(version) = self.next_version()? {
            import.push(&(&version).into())?;
        }

        for row in self.audit()? {
            import.push_audit(row?)?;
        }

        let KeyspaceMeta { revision, compact_revision, leases, users } = self.target;
        let lease = |(id, ttl_seconds)| LeaseInfo { id, ttl_seconds, ..LeaseInfo::default() };
        Ok(import.finish(ImportedState {
            revision,
            compaction_pending: compact_revision >= 0,
            leases: leases.into_iter().map(lease).collect(),
            auth: users,
            ..ImportedState::default()
        })?)
    }

    /// Returns the next chunk for `Keyspaces.Load`, or `None` after the final chunk.
    pub fn next_chunk(&mut self, skip_revisions: i64) -> Result<Option<LoadChunk>, RestoreError> {
        if self.is_finished {
            return Ok(None);
        }

        let mut chunk = LoadChunk { number: self.chunks, ..LoadChunk::default() };
        self.chunks += 1;

        let mut bytes = 0;
        while bytes < CHUNK_BYTES
            && let Some(version) = self.next_version()?
        {
            bytes += version.cost_bytes();
            bytes += buggify::limit("restore-chunk", 0, CHUNK_BYTES / 3);
            chunk.versions.push(version);
        }

        // The leases follow the versions, and the end gets a chunk of its own.
        if chunk.versions.is_empty() {
            let leases = std::iter::from_fn(|| self.target.leases.pop_first());
            chunk.leases.extend(leases.take(CHUNK_LEASES));
            self.is_finished = chunk.leases.is_empty();
        }
        if self.is_finished {
            let compact_revision = self.target.compact_revision;
            let users = self.target.users.rows();
            chunk.end = Some(End { compact_revision, skip_revisions, users });
        }
        Ok(Some(chunk))
    }
}
