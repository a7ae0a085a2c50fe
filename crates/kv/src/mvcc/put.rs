//! Put: writes a new version of one key.

use super::error::ReadError;
use super::key::attachment_key;
use super::range::Versions;
use super::record::{NewRecord, ValueForm};
use super::write::Write;
use crate::types::command::PutRequest;
use crate::types::compressed::LoggedValue;
use crate::types::reply::PutReply;
use crate::types::{ApiError, LeaseId, Revision, StorageError};
use bytes::Bytes;

impl Write<'_> {
    /// Checks the preconditions of a put outside a txn. Inside a txn, `preflight` checks them.
    pub(super) fn check_put(&self, request: &PutRequest) -> Result<(), ReadError> {
        if !request.lease.is_none() && !self.keyspace.has_lease(request.lease)? {
            return Err(ApiError::LeaseNotFound.into());
        }
        if (request.ignore_value || request.ignore_lease)
            && self.keyspace.latest_version(&request.key)?.is_none_or(|latest| latest.tombstone())
        {
            return Err(ApiError::KeyNotFound.into());
        }
        Ok(())
    }

    pub(super) fn put(&mut self, request: &PutRequest) -> Result<PutReply, StorageError> {
        let latest = self.keyspace.latest_version(&request.key)?;
        let live = latest.as_ref().filter(|latest| !latest.tombstone());
        let old_lease = live.map_or(LeaseId::NONE, |latest| latest.lease);
        let lease = if request.ignore_lease { old_lease } else { request.lease };

        let kept;
        let (value, form) = match live {
            Some(latest) if request.ignore_value => {
                kept = self.keyspace.value_of(latest)?;
                (&kept[..], ValueForm::Plain)
            }
            _ => self.new_value(request),
        };
        let prev_kv = match live {
            Some(latest) if request.prev_kv => Some(self.previous(latest)?),
            _ => None,
        };

        let new = NewRecord {
            revision: Revision::new(self.state.main, self.state.sub),
            create: live.map_or(self.state.main, |latest| latest.create),
            version: live.map_or(1, |latest| latest.version.saturating_add(1)),
            lease,
            key: &request.key,
            value: Some(value),
        };
        self.store(latest.as_ref(), &new, form)?;

        if lease != old_lease {
            self.detach(old_lease, &request.key)?;
            self.attach(lease, &request.key)?;
        }
        Ok(PutReply { prev_kv })
    }

    fn new_value<'a>(&self, request: &'a PutRequest) -> (&'a [u8], ValueForm) {
        if !self.state.has_logged_values {
            return (&request.value, ValueForm::Plain);
        }

        match LoggedValue::of(&request.value) {
            logged if logged.is_frame() => (&request.value, ValueForm::Compressed),
            logged => (logged.body, ValueForm::Plain),
        }
    }

    pub(super) fn attach(&mut self, lease: LeaseId, key: &[u8]) -> Result<(), StorageError> {
        if !lease.is_none() {
            let key = attachment_key(lease, key);
            self.keyspace.lease_keys.put(&key, Bytes::new(), true)?;
        }
        Ok(())
    }

    pub(super) fn detach(&mut self, lease: LeaseId, key: &[u8]) -> Result<(), StorageError> {
        if !lease.is_none() {
            // A key with a lease must have an entry in `lease_keys`. A missing entry is reported as
            // corruption instead of causing a panic, because the data may have come from a peer's
            // Raft snapshot.
            if self.keyspace.lease_keys.remove(&attachment_key(lease, key))?.is_none() {
                let expected = format!("a complete list of the keys attached to lease {lease}");
                return Err(StorageError::corrupt(
                    "keyspace",
                    0,
                    expected,
                    "a list that lacks one of the keys",
                ));
            }
        }
        Ok(())
    }
}
