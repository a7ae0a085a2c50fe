//! The state of a command while it is applied, and the step that all writes share: storing a new
//! version of a key.

use super::Keyspace;
use super::deferred_range::DeferredRange;
use super::key::revision_key;
use super::range::Versions;
use super::record::{NewRecord, Record};
use super::state_hash::Digest;
use crate::kv::types::auth::TokenChange;
use crate::kv::types::reply::{Event, EventKind, KeyValue, LeaseChange};
use crate::kv::types::{Revision, StorageError};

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
    pub(super) fn new(keyspace: &'a mut Keyspace) -> Write<'a> {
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

    /// Ends the current revision, so that the next change gets a new main revision.
    pub fn end_revision(&mut self) {
        if self.sub > 0 {
            self.main += 1;
            self.sub = 0;
        }
    }

    /// Returns the revision that ranges and response headers see at this point of the command: the
    /// new revision once the command has changed a key, and the previous one until then.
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
            // As in etcd, `prev_kv` is the key's version at the previous main revision, even if an
            // earlier operation of this txn has already changed the key.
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
