//! Immutable read snapshots (views) of a keyspace.

use super::audit::AuditView;
use super::known_counts::KnownCounts;
use super::range::TreeReader;
use super::{Alarms, Keyspace};
use crate::auth::AuthState;
use crate::types::StorageError;
use crate::types::command::{Command, KeyWrite, PutRequest, RequestOp, TxnRequest};
use crate::types::migration::Migration;
use crate::types::skipped::SkippedRevisions;
use quorate_storage::btree::View;
use std::sync::Arc;

/// An immutable view of a keyspace. Cloning is cheap. A view keeps its pages from being reused, so
/// do not hold it longer than necessary.
#[derive(Clone, Debug)]
pub struct KeyspaceView(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    reads: TreeReader,
    leases: View,
    lease_keys: View,
    audit: AuditView,
    alarms: Arc<Alarms>,
    auth: Arc<AuthState>,
    known_counts: Arc<KnownCounts>,
    compaction_pending: bool,
    loaded: Loaded,
    awaits_skip: bool,
    migration: Option<Arc<Migration>>,
    bytes: u64,
    meta_bytes: u64,
    saved_bytes: u64,
}

impl KeyspaceView {
    pub(super) fn new(keyspace: &Keyspace) -> KeyspaceView {
        KeyspaceView(Arc::new(Inner {
            reads: keyspace.reads(keyspace.state.revision),
            leases: keyspace.leases.view(),
            lease_keys: keyspace.lease_keys.view(),
            audit: keyspace.audit.view(),
            alarms: Arc::clone(&keyspace.alarms),
            auth: Arc::clone(&keyspace.auth),
            known_counts: Arc::clone(&keyspace.known_counts),
            compaction_pending: keyspace.compaction_pending(),
            loaded: keyspace.loaded(),
            awaits_skip: keyspace.awaits_skip,
            migration: keyspace.migration.clone(),
            bytes: keyspace.bytes(),
            meta_bytes: keyspace.meta.bytes(),
            saved_bytes: keyspace.state.saved_bytes.unwrap_or(0),
        }))
    }

    /// Returns a copy of this view whose trees are empty, so that it keeps no pages from being
    /// reused. When a keyspace is removed from this member, tasks that still refer to the keyspace
    /// get this copy.
    pub fn emptied(&self) -> KeyspaceView {
        let Inner { reads, leases, lease_keys, alarms, auth, .. } = &*self.0;
        KeyspaceView(Arc::new(Inner {
            loaded: self.0.loaded,
            awaits_skip: false,
            migration: None,
            reads: TreeReader {
                by_key: reads.by_key.emptied(),
                by_rev: reads.by_rev.emptied(),
                ..reads.clone()
            },
            leases: leases.emptied(),
            lease_keys: lease_keys.emptied(),
            audit: self.0.audit.emptied(),
            alarms: alarms.clone(),
            auth: auth.clone(),
            known_counts: Arc::default(),
            compaction_pending: false,
            bytes: 0,
            meta_bytes: 0,
            saved_bytes: 0,
        }))
    }

    /// Whether the keyspace has no restore left to finish, so that it can serve clients. False
    /// while a backup is partly restored. If the keyspace was created to receive a backup
    /// (`is_restore_target`), also false before the first chunk arrives.
    pub fn is_fully_restored(&self, is_restore_target: bool) -> bool {
        self.0.loaded == Loaded::All || self.0.loaded == Loaded::Nothing && !is_restore_target
    }

    /// Returns the keyspace's migration, even if it has finished.
    pub fn migration(&self) -> Option<&Arc<Migration>> {
        self.0.migration.as_ref()
    }

    /// Returns the keyspace's migration, unless the keyspace decides its own writes.
    pub fn source(&self) -> Option<&Arc<Migration>> {
        self.migration().filter(|migration| !migration.stage.has_taken_over())
    }

    /// Returns whether the keys are partly copied from a source, and so must not be read.
    pub fn is_copying(&self) -> bool {
        self.migration().is_some_and(|migration| migration.stage.copy().is_some())
    }

    /// Returns whether the keyspace has any version of `key`, even a deletion.
    pub fn has_version_of(&self, key: &[u8]) -> Result<bool, StorageError> {
        Ok(self.reads().by_key.get(key)?.is_some())
    }

    /// Returns an upper bound on the number of keys that `command` creates.
    pub fn new_keys(&self, command: &Command) -> Result<u64, StorageError> {
        match command.key_write() {
            Some(KeyWrite::Put(put)) => self.is_new(put).map(u64::from),
            Some(KeyWrite::Txn(txn)) => self.new_keys_of(txn),
            Some(KeyWrite::DeleteRange(_)) | None => Ok(0),
        }
    }

    fn new_keys_of(&self, txn: &TxnRequest) -> Result<u64, StorageError> {
        let new = |op: &RequestOp| match op {
            RequestOp::Put(put) => self.is_new(put).map(u64::from),
            RequestOp::Txn(nested) => self.new_keys_of(nested),
            _ => Ok(0),
        };
        let branch = |ops: &[RequestOp]| ops.iter().map(new).sum::<Result<u64, _>>();
        Ok(branch(&txn.success)?.max(branch(&txn.failure)?))
    }

    fn is_new(&self, put: &PutRequest) -> Result<bool, StorageError> {
        Ok(!self.reads().by_key.get(&put.key)?.is_some_and(|item| item.live))
    }

    pub(super) fn reads(&self) -> &TreeReader {
        &self.0.reads
    }
    pub(super) fn raised_alarms(&self) -> &Alarms {
        &self.0.alarms
    }
    pub(super) fn lease_tree(&self) -> &View {
        &self.0.leases
    }
    pub(super) fn lease_key_tree(&self) -> &View {
        &self.0.lease_keys
    }

    /// Returns the latest revision in this view.
    pub fn revision(&self) -> i64 {
        self.0.reads.revision
    }
    /// Returns the revision below which reads are rejected, or −1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.0.reads.compact_revision
    }
    /// Returns the revisions that recoveries have skipped. Like compacted ones, they cannot be read.
    pub fn skipped(&self) -> &SkippedRevisions {
        &self.0.reads.skipped
    }
    /// See `Keyspace::awaits_skip`.
    pub fn awaits_skip(&self) -> bool {
        self.0.awaits_skip
    }
    /// Returns the keyspace's size in the store in bytes, including data not yet checkpointed.
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }
    /// Returns the size that the keyspace would have in the store without compression. Before cluster
    /// version 3 this equals `bytes`, and it is too low while the history is being converted.
    pub fn uncompressed_bytes(&self) -> u64 {
        self.0.bytes.saturating_add(self.0.saved_bytes)
    }
    /// Returns the size in bytes of the META tree, which holds users, roles and alarms.
    pub fn meta_bytes(&self) -> u64 {
        self.0.meta_bytes
    }
    /// Whether the last compaction still has versions to remove.
    pub fn compaction_pending(&self) -> bool {
        self.0.compaction_pending
    }
    /// Returns the number of live keys in the keyspace.
    pub fn live_keys(&self) -> u64 {
        self.0.reads.by_key.live()
    }

    /// Returns the counts of recent lists, or `None` while a revision can still gain keys.
    pub(super) fn known_counts(&self) -> Option<&KnownCounts> {
        (self.0.loaded != Loaded::Part && !self.is_copying()).then_some(&self.0.known_counts)
    }

    pub fn audit(&self) -> &AuditView {
        &self.0.audit
    }

    /// Returns the users and roles as of this view, so that a permission check and the read that it
    /// allows see the same state.
    pub fn auth(&self) -> &Arc<AuthState> {
        &self.0.auth
    }
}

/// How much of a backup has been restored into a keyspace through its Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loaded {
    Nothing,
    /// Only some of the backup's chunks have been applied. The latest revision may lack some of its
    /// changes. Users and roles are missing, because they are in the last chunk.
    Part,
    All,
}
