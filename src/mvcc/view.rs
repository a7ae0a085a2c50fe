//! What readers hold: one state of a keyspace, which no later apply changes.

use super::alarm::{Alarms, list};
use super::apply::ReadError;
use super::keyspace::Keyspace;
use super::load::Loaded;
use super::range::Reads;
use super::reading::{RangeRead, Source};
use super::txn::TxnRead;
use crate::auth::AuthState;
use crate::btree::View;
use crate::types::command::{AlarmKind, Command, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::types::reply::RangeReply;
use crate::types::{ApiError, NodeId, StorageError};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Pinned roots at one time: about as many lists as page through a keyspace at once.
const PINS_MAX: usize = 32;
/// Changes after which a pinned root is let go. Each change makes at most a leaf and its path
/// anew, so a pin holds back about 8 KiB for each: 4,096 bound it to an eighth of the default cache, and
/// give a paged list seconds at a thousand writes per second.
const PIN_AGE_CHANGES_MAX: u64 = 4096;
/// The same in checkpoints. A pin holds back what any keyspace frees, also while its own does not change.
/// Under light load there are two checkpoints a second.
const PIN_AGE_CHECKPOINTS_MAX: u8 = 8;

/// By-key roots that a truncated range has pinned, for the pages to come: a read at exactly that
/// revision then counts and reads as cheaply as one at the newest. Without a pin the same read
/// gives the same answer from the versions' ancestors.
#[derive(Debug, Default)]
pub(super) struct Pins(Mutex<VecDeque<Pin>>);

#[derive(Debug)]
struct Pin {
    revision: i64,
    by_key: View,
    /// `Keyspace::changes` when it was made.
    changes: u64,
    checkpoints: u8,
}

impl Pins {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Pin>> {
        // A pin is complete or absent: a panic elsewhere cannot have left half of one.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    fn get(&self, revision: i64) -> Option<View> {
        self.lock().iter().find(|pin| pin.revision == revision).map(|pin| pin.by_key.clone())
    }
    fn add(&self, revision: i64, by_key: &View, changes: u64) {
        let mut pins = self.lock();
        if pins.iter().any(|pin| pin.revision == revision) {
            return;
        }
        if pins.len() == PINS_MAX {
            pins.pop_front();
        }
        pins.push_back(Pin { revision, by_key: by_key.clone(), changes, checkpoints: 0 });
    }
    /// Lets old pins go. Called by the writer, which never waits for a reader: a lock that is
    /// taken is tried again with the next view.
    pub fn expire(&self, changes: u64) {
        if let Ok(mut pins) = self.0.try_lock() {
            pins.retain(|pin| changes.saturating_sub(pin.changes) <= PIN_AGE_CHANGES_MAX);
        }
    }
    /// A checkpoint has ended.
    pub fn age(&self) {
        self.lock().retain_mut(|pin| {
            pin.checkpoints += 1;
            pin.checkpoints <= PIN_AGE_CHECKPOINTS_MAX
        });
    }
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.lock().len()
    }
}

/// One state of a keyspace. Cloning is cheap; holding one pins what it sees, so let go of it.
#[derive(Clone, Debug)]
pub struct KeyspaceView(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    reads: Reads,
    leases: View,
    lease_keys: View,
    alarms: Arc<Alarms>,
    auth: Arc<AuthState>,
    pins: Arc<Pins>,
    changes: u64,
    compaction_pending: bool,
    loaded: Loaded,
    bytes: u64,
    meta_bytes: u64,
}

impl KeyspaceView {
    pub(super) fn new(keyspace: &Keyspace) -> KeyspaceView {
        KeyspaceView(Arc::new(Inner {
            reads: keyspace.reads(keyspace.state.revision),
            leases: keyspace.leases.view(),
            lease_keys: keyspace.lease_keys.view(),
            alarms: Arc::clone(&keyspace.alarms),
            auth: Arc::clone(&keyspace.auth),
            pins: Arc::clone(&keyspace.pins),
            changes: keyspace.changes,
            compaction_pending: keyspace.compaction_pending(),
            loaded: keyspace.loaded(),
            bytes: keyspace.bytes(),
            meta_bytes: keyspace.meta.bytes(),
        }))
    }

    /// What is left of it for those who look on when the keyspace is gone: nothing that takes space.
    pub fn emptied(&self) -> KeyspaceView {
        let Inner { reads, leases, lease_keys, alarms, auth, changes, .. } = &*self.0;
        KeyspaceView(Arc::new(Inner {
            loaded: self.0.loaded,
            reads: Reads {
                by_key: reads.by_key.emptied(),
                by_rev: reads.by_rev.emptied(),
                ..reads.clone()
            },
            leases: leases.emptied(),
            lease_keys: lease_keys.emptied(),
            alarms: alarms.clone(),
            auth: auth.clone(),
            pins: Arc::default(),
            changes: *changes,
            compaction_pending: false,
            bytes: 0,
            meta_bytes: 0,
        }))
    }

    /// Whether anybody may see it: not with a part of a backup, nor without the one that it was made for.
    pub fn is_whole(&self, was_made_to_load: bool) -> bool {
        self.0.loaded == Loaded::All || self.0.loaded == Loaded::Nothing && !was_made_to_load
    }

    /// How many keys the command adds at most.
    pub fn new_keys(&self, command: &Command) -> Result<u64, StorageError> {
        match command {
            Command::Put(put) => self.is_new(put).map(u64::from),
            Command::Txn(txn) => self.new_keys_of(txn),
            _ => Ok(0),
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

    pub(super) fn reads(&self) -> &Reads {
        &self.0.reads
    }
    pub(super) fn lease_tree(&self) -> &View {
        &self.0.leases
    }
    pub(super) fn lease_key_tree(&self) -> &View {
        &self.0.lease_keys
    }

    /// The newest revision in this view.
    pub fn revision(&self) -> i64 {
        self.0.reads.revision
    }
    /// Reads below it are refused; −1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.0.reads.compact_revision
    }
    /// What the keyspace takes of the store, written or not.
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }
    /// Of that, users, roles and alarms.
    pub fn meta_bytes(&self) -> u64 {
        self.0.meta_bytes
    }
    /// Whether versions are still there that the compaction is to remove.
    pub fn compaction_pending(&self) -> bool {
        self.0.compaction_pending
    }
    /// Live keys of the whole keyspace.
    pub fn live_keys(&self) -> u64 {
        self.0.reads.by_key.live()
    }

    /// Begins to read a range, statically checked before (`check_range`).
    pub fn read(self, request: RangeRequest) -> Result<RangeRead, ApiError> {
        let reads = &self.0.reads;
        let at = reads.resolve(request.revision)?;
        let pinned = if at < reads.revision { self.0.pins.get(at) } else { None };
        let source = match pinned {
            Some(by_key) => Source::Pinned(Reads { by_key, revision: at, ..reads.clone() }),
            None => Source::View(self),
        };
        Ok(RangeRead::new(source, request, at))
    }

    /// A whole range at once.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, ReadError> {
        Ok(self.clone().read(request.clone())?.whole()?)
    }

    /// Keeps the root for the pages of a list to come.
    pub(super) fn pin(&self) {
        if self.0.loaded == Loaded::Part {
            return;
        }
        self.0.pins.add(self.0.reads.revision, &self.0.reads.by_key, self.0.changes);
    }

    /// Begins a txn for which `is_read_only` holds and which `check_txn` let through.
    pub fn read_txn(self, txn: TxnRequest) -> TxnRead {
        TxnRead::new(self, txn)
    }

    /// The users and roles of the same moment: a read that they let through sees nothing younger.
    pub fn auth(&self) -> &Arc<AuthState> {
        &self.0.auth
    }

    /// Raised alarms of one kind, or all, ordered by member.
    pub fn alarms(&self, kind: Option<AlarmKind>) -> Vec<(NodeId, AlarmKind)> {
        list(&self.0.alarms, kind)
    }
}
