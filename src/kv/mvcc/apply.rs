//! Applies a committed command to a keyspace and returns its outcome.

use super::alarm;
use super::hash::Digest;
use super::key::revision_key;
use super::keyspace::Keyspace;
use super::range::Versions;
use super::record::{NewRecord, Record};
use super::txn::DeferredRange;
use crate::kv::types::auth::{Caller, TokenChange};
use crate::kv::types::command::Command;
use crate::kv::types::reply::{Event, EventKind, KeyValue, Reply};
use crate::kv::types::{ApiError, LeaseId, Revision, StorageError};
use quorate_engine::ApplyContext;

/// The outcome of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The response to the command. If it is an error, the command wrote nothing.
    pub reply: Result<Reply, ApiError>,
    /// Range reads that the command deferred, in order. The caller runs them to complete the reply,
    /// or drops them if no client is waiting.
    pub late: Vec<DeferredRange>,
    /// The keyspace's revision after the command, for the response header.
    pub revision: i64,
    /// One event per change, in (main, sub) order. Where `prev_kv` is set, it is the key's version
    /// before the change's main revision. As in etcd, an earlier change within that revision does
    /// not count as a previous version.
    pub events: Vec<Event>,
    pub lease_changes: Vec<LeaseChange>,
    pub alarm_changed: bool,
    /// Changes that each member must make to its cache of auth tokens.
    pub tokens: Vec<TokenChange>,
}

/// A change to a lease that the leader's expiry timers must reflect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    Granted {
        id: LeaseId,
        ttl_seconds: i64,
    },
    Revoked {
        id: LeaseId,
    },
    /// Records the TTL with which a new leader restarts the lease. With 0, the full TTL applies
    /// again.
    Checkpoint {
        id: LeaseId,
        remaining_seconds: i64,
    },
}

/// Why a request failed: it was rejected, or storage failed.
#[derive(Debug)]
pub enum ReadError {
    Api(ApiError),
    Storage(StorageError),
}

impl From<ApiError> for ReadError {
    fn from(error: ApiError) -> ReadError {
        ReadError::Api(error)
    }
}
impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> ReadError {
        ReadError::Storage(error)
    }
}

impl Keyspace {
    /// Applies one committed command. Deterministic: the same commands in the same order give the
    /// same outcomes on every node. The caller applies each entry once, in order.
    ///
    /// An `Err` is a storage failure and leaves the keyspace partly updated, so the member must
    /// stop.
    #[cfg(any(test, feature = "inside"))]
    pub fn apply(&mut self, command: &Command, at: &ApplyContext) -> Result<Applied, StorageError> {
        self.apply_for(None, command, at)
    }

    /// Applies one committed command on behalf of `caller`. The command is rejected unless the
    /// users and roles at this log index permit it.
    ///
    /// An `Err` is a storage failure and leaves the keyspace partly updated, so the member must
    /// stop.
    pub fn apply_for(
        &mut self,
        caller: Option<&Caller>,
        command: &Command,
        at: &ApplyContext,
    ) -> Result<Applied, StorageError> {
        assert!(
            at.index > self.state.applied,
            "entry {} applied twice: {} is applied already",
            at.index,
            self.state.applied
        );
        let mut write = Write::new(self);
        let reply = match write.run(caller, command, at) {
            Ok(reply) => Ok(reply),
            Err(ReadError::Api(error)) => {
                assert!(!write.wrote_anything(), "a refused command wrote nothing");
                Err(error)
            }
            Err(ReadError::Storage(error)) => return Err(error),
        };
        let applied = write.finish(reply, at);
        self.check();
        Ok(applied)
    }
}

/// The state of one command while it is applied: the keyspace, and the outcome collected so far.
pub(super) struct Write<'a> {
    pub keyspace: &'a mut Keyspace,
    /// The main revision that the next change gets.
    pub main: i64,
    /// The sub revision that the next change gets; 0 while `main` has no change.
    pub sub: i64,
    pub events: Vec<Event>,
    pub lease_changes: Vec<LeaseChange>,
    pub alarm_changed: bool,
    pub auth_changed: bool,
    pub tokens: Vec<TokenChange>,
    pub late: Vec<DeferredRange>,
    pub digest: Digest,
}

impl<'a> Write<'a> {
    fn new(keyspace: &'a mut Keyspace) -> Write<'a> {
        let main = keyspace.state.revision + 1;
        let digest = Digest::new(keyspace.state_hash());
        Write {
            keyspace,
            main,
            sub: 0,
            events: Vec::new(),
            lease_changes: Vec::new(),
            alarm_changed: false,
            auth_changed: false,
            tokens: Vec::new(),
            late: Vec::new(),
            digest,
        }
    }

    fn run(
        &mut self,
        caller: Option<&Caller>,
        command: &Command,
        at: &ApplyContext,
    ) -> Result<Reply, ReadError> {
        if let Some(error) = alarm::refused(&self.keyspace.alarms, command) {
            return Err(error.into());
        }
        self.keyspace.permits(caller, command)?;
        Ok(match command {
            Command::Put(request) => {
                self.check_put(request)?;
                Reply::Put(self.put(request)?)
            }
            Command::DeleteRange(request) => Reply::DeleteRange(self.delete_range(request)?),
            Command::Txn(request) => Reply::Txn(self.txn(request)?),
            Command::Compact(request) => {
                self.keyspace.compact(request.revision)?;
                Reply::Compact
            }
            Command::LeaseGrant { id, ttl_seconds } => {
                self.lease_grant(*id, *ttl_seconds, at)?;
                Reply::LeaseGrant { id: *id, ttl_seconds: *ttl_seconds }
            }
            Command::LeaseRevoke { ids, leader } => {
                self.lease_revoke(ids, *leader, at)?;
                Reply::LeaseRevoke
            }
            Command::LeaseCheckpoint { remaining, leader } => {
                self.lease_checkpoint(remaining, *leader, at)?;
                Reply::LeaseCheckpoint
            }
            Command::Alarm(request) => Reply::Alarm(self.alarm(request)?),
            Command::Load(chunk) => {
                self.load(chunk, at)?;
                Reply::Load
            }
            Command::Auth(command) => self.auth(command, at.index)?,
        })
    }

    fn wrote_anything(&self) -> bool {
        !self.events.is_empty()
            || !self.lease_changes.is_empty()
            || self.alarm_changed
            || self.auth_changed
    }

    fn finish(mut self, reply: Result<Reply, ApiError>, at: &ApplyContext) -> Applied {
        self.end_revision();
        let state = &mut self.keyspace.state;
        state.revision = self.main - 1;
        state.applied = at.index;
        state.applied_term = at.term;
        self.digest.number(at.index.0);
        self.digest.number(state.revision as u64);
        self.digest.reply(&reply);
        state.hashes.record(at.index, self.digest.finish());
        Applied {
            reply,
            late: self.late,
            revision: state.revision,
            events: self.events,
            lease_changes: self.lease_changes,
            alarm_changed: self.alarm_changed,
            tokens: self.tokens,
        }
    }

    /// Ends the current revision, so that the next change gets a new main revision.
    pub fn end_revision(&mut self) {
        if self.sub > 0 {
            self.main += 1;
            self.sub = 0;
        }
    }

    /// Returns the latest revision as seen by ranges and response headers within the command.
    pub fn visible_revision(&self) -> i64 {
        if self.sub > 0 { self.main } else { self.main - 1 }
    }

    /// Stores a new version of a key on top of its latest version `old`, and emits the event.
    pub fn store(&mut self, old: Option<&Record>, new: &NewRecord<'_>) -> Result<(), StorageError> {
        assert!(
            new.revision == Revision::new(self.main, self.sub),
            "a change takes the next revision"
        );
        let prev_kv = match old {
            // `prev_kv` is the key's version before this main revision, even if this revision
            // already changed the key.
            Some(old) if self.keyspace.want_prev_kv => {
                self.keyspace.key_value_at(old.clone(), self.main - 1)?
            }
            _ => None,
        };
        let record = self.store_record(old, new)?;
        self.sub += 1;
        self.events.push(event_of(&record, prev_kv));
        Ok(())
    }

    /// Stores a new version of a key at the revision given in `new`, without emitting an event.
    pub fn store_record(
        &mut self,
        old: Option<&Record>,
        new: &NewRecord<'_>,
    ) -> Result<Record, StorageError> {
        let keyspace = &mut *self.keyspace;
        let record = Record::encode(new, old, keyspace.state.compact_revision);
        let live = record.is_live();
        keyspace.by_rev.put(&revision_key(record.revision), record.raw().clone(), live)?;
        keyspace.by_key.put(
            new.key,
            record.index_entry(),
            live,
            old.is_some_and(Record::is_live),
        )?;
        keyspace.changes += 1;
        self.digest.change(&record);
        Ok(record)
    }
}

/// Builds the watch event for a change. A delete event has only the key and the revision. An event
/// that creates a key has no `prev_kv`, even if the key was deleted earlier in the same revision
/// (etcd's `IsCreateEvent`).
pub(super) fn event_of(record: &Record, prev_kv: Option<KeyValue>) -> Event {
    if record.tombstone() {
        let kv = KeyValue {
            key: record.key().clone(),
            mod_revision: record.revision.main,
            ..KeyValue::default()
        };
        return Event { kind: EventKind::Delete, kv, prev_kv };
    }
    let value = record.value().unwrap_or_default();
    let kv = record.key_value(value);
    let prev_kv = prev_kv.filter(|_| kv.create_revision < kv.mod_revision);
    Event { kind: EventKind::Put, kv, prev_kv }
}
