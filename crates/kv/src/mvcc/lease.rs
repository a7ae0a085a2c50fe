//! The replicated state of leases: their TTLs and attached keys. The leader decides when a lease
//! expires; this module reads no clock.

use super::error::ReadError;
use super::key::{lease_key, lease_of};
use super::units::units;
use super::varint::VarintReader;
use super::view::KeyspaceView;
use super::write::Write;
use super::{ApplyContext, Keyspace};
use crate::codec::audit;
use crate::types::audit::Author;
use crate::types::command::LeaseLeader;
use crate::types::limits::LEASE_TTL_SECONDS_MAX;
use crate::types::reply::LeaseChange;
use crate::types::{ApiError, LeaseId, LogIndex, StorageError};
use bytes::Bytes;
use quorate_engine::codec::varint::{put_varint, put_zigzag};
use quorate_storage::btree::{Cursor, View};

/// A granted lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseInfo {
    pub id: LeaseId,
    /// The TTL that was granted.
    pub ttl_seconds: i64,
    /// The remaining TTL at the last lease checkpoint, or 0 if the full TTL applies.
    pub remaining_seconds: i64,
    /// Log index of the entry that granted the lease. Zero if an older release did not record it,
    /// or if the lease was granted before a restore started a new Raft log.
    pub granted: LogIndex,
    /// The client that was granted the lease, if that is recorded.
    pub author: Author,
    /// Attached keys in key order. Empty unless requested.
    pub keys: Vec<Bytes>,
}

impl LeaseInfo {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(16);
        put_zigzag(&mut out, self.ttl_seconds);
        put_zigzag(&mut out, self.remaining_seconds);
        put_varint(&mut out, self.granted.0);
        if self.author != Author::default() {
            out.extend_from_slice(&audit::encode(&self.author));
        }
        Bytes::from(out)
    }
    pub(super) fn decode(id: LeaseId, value: &[u8]) -> Result<LeaseInfo, StorageError> {
        let mut scan = VarintReader { rest: value };
        let ttl = scan.signed();
        let remaining = scan.signed();
        // Rows written by older releases have no grant index.
        let granted = if scan.rest.is_empty() { Some(0) } else { scan.varint() };
        let author = match scan.rest {
            [] => Some(Author::default()),
            rest => audit::decode(&Bytes::copy_from_slice(rest)),
        };

        match (ttl, remaining, granted, author) {
            (Some(ttl_seconds), Some(remaining_seconds), Some(granted), Some(author)) => {
                let granted = LogIndex(granted);
                let keys = Vec::new();
                Ok(LeaseInfo { id, ttl_seconds, remaining_seconds, granted, author, keys })
            }
            _ => Err(StorageError::corrupt("keyspace", 0, "a lease record", "invalid data")),
        }
    }
}

/// The keys attached to a lease, in key order.
fn attached(lease_keys: &View, id: LeaseId) -> Result<Vec<Bytes>, StorageError> {
    let keys = LeaseKeysRead::new(lease_keys, id)?.advance(usize::MAX)?;
    Ok(keys.expect("an unlimited step budget runs to completion"))
}

/// An incremental read of the keys attached to a lease.
#[derive(Debug)]
pub struct LeaseKeysRead {
    prefix: Bytes,
    cursor: Cursor,
    keys: Vec<Bytes>,
    /// The memory that `keys` takes.
    pub held_bytes: usize,
}

impl LeaseKeysRead {
    pub(super) fn new(lease_keys: &View, id: LeaseId) -> Result<LeaseKeysRead, StorageError> {
        let prefix = Bytes::copy_from_slice(&lease_key(id));
        let mut cursor = lease_keys.cursor();
        cursor.seek(&prefix)?;
        Ok(LeaseKeysRead { prefix, cursor, keys: Vec::new(), held_bytes: 0 })
    }

    pub(crate) fn next_key(&mut self) -> Result<Option<Bytes>, StorageError> {
        let next = self.cursor.next()?.filter(|(key, _, _)| key.starts_with(&self.prefix));
        Ok(next.map(|(key, _, _)| key.slice(self.prefix.len()..)))
    }

    /// Reads up to `steps` more keys, or fewer if they are long. Returns all keys once the last one
    /// has been read.
    pub fn advance(&mut self, mut steps: usize) -> Result<Option<Vec<Bytes>>, StorageError> {
        while steps > 0 {
            let Some(key) = self.next_key()? else {
                return Ok(Some(std::mem::take(&mut self.keys)));
            };
            steps = steps.saturating_sub(units(key.len()));
            self.held_bytes += size_of::<Bytes>() + key.len();
            self.keys.push(key);
        }
        Ok(None)
    }
}

impl Keyspace {
    pub(super) fn has_lease(&self, id: LeaseId) -> Result<bool, StorageError> {
        Ok(self.leases.get(&lease_key(id))?.is_some())
    }

    /// Returns the lease that a command of `leader` refers to, if it still exists. A leader that had not
    /// yet applied the current grant means an earlier lease with the same ID. A client's request
    /// (`leader` is `None`) always means the current one.
    fn lease_known_to(
        &self,
        id: LeaseId,
        leader: Option<LeaseLeader>,
    ) -> Result<Option<LeaseInfo>, StorageError> {
        let Some(item) = self.leases.get(&lease_key(id))? else { return Ok(None) };
        let lease = LeaseInfo::decode(id, &item.value)?;

        let is_known = leader.is_none_or(|leader| lease.granted <= leader.applied);
        Ok(is_known.then_some(lease))
    }

    pub(super) fn clear_grant_indexes(&mut self) -> Result<(), StorageError> {
        for lease in self.view().leases()?.into_iter().filter(|l| l.granted != LogIndex::ZERO) {
            let lease = LeaseInfo { granted: LogIndex::ZERO, ..lease };
            self.leases.put(&lease_key(lease.id), lease.encode(), true)?;
        }
        Ok(())
    }
}

impl KeyspaceView {
    /// Returns all leases, sorted by ID and without their keys. A new leader starts its expiry
    /// timers from this list.
    pub fn leases(&self) -> Result<Vec<LeaseInfo>, StorageError> {
        let mut leases = self.leases_after(None, usize::MAX)?;
        leases.sort_by_key(|lease| lease.id);
        Ok(leases)
    }

    /// Returns up to `count` leases in the order in which they are stored. `last` is the last one of
    /// the previous call.
    pub fn leases_after(
        &self,
        last: Option<LeaseId>,
        count: usize,
    ) -> Result<Vec<LeaseInfo>, StorageError> {
        let mut cursor = self.lease_tree().cursor();
        match last {
            None => cursor.seek_first()?,
            Some(last) => cursor.seek(&[&lease_key(last)[..], &[0]].concat())?,
        }

        let mut leases = Vec::new();
        while leases.len() < count
            && let Some((key, value, _)) = cursor.next()?
        {
            let id = lease_of(&key).ok_or_else(|| {
                StorageError::corrupt("keyspace", 0, "a lease ID", "invalid data")
            })?;
            leases.push(LeaseInfo::decode(id, &value)?);
        }
        Ok(leases)
    }

    /// Returns the number of leases.
    pub fn lease_count(&self) -> u64 {
        self.lease_tree().len()
    }

    /// Starts reading the keys attached to a lease. A lease that does not exist has no keys.
    pub fn read_lease_keys(&self, id: LeaseId) -> Result<LeaseKeysRead, StorageError> {
        LeaseKeysRead::new(self.lease_key_tree(), id)
    }

    /// Returns the lease `id`, including its attached keys if `with_keys` is set.
    pub fn lease(&self, id: LeaseId, with_keys: bool) -> Result<Option<LeaseInfo>, StorageError> {
        let Some(item) = self.lease_tree().get(&lease_key(id))? else { return Ok(None) };
        let mut lease = LeaseInfo::decode(id, &item.value)?;
        if with_keys {
            lease.keys = attached(self.lease_key_tree(), id)?;
        }
        Ok(Some(lease))
    }
}

impl Write<'_> {
    /// Creates a lease. The proposer has already chosen the ID and raised the TTL to the minimum.
    pub(super) fn lease_grant(
        &mut self,
        id: LeaseId,
        ttl_seconds: i64,
        at: &ApplyContext,
    ) -> Result<(), ReadError> {
        if id.is_none() {
            return Err(ApiError::LeaseNotFound.into());
        }
        if ttl_seconds > LEASE_TTL_SECONDS_MAX {
            return Err(ApiError::LeaseTtlTooLarge.into());
        }
        if self.keyspace.has_lease(id)? {
            return Err(ApiError::LeaseExists.into());
        }

        let author = self.origin.map(|origin| origin.author.clone()).unwrap_or_default();
        let lease =
            LeaseInfo { id, ttl_seconds, granted: at.index, author, ..LeaseInfo::default() };
        self.keyspace.leases.put(&lease_key(id), lease.encode(), true)?;
        self.lease_change(LeaseChange::Granted { id, ttl_seconds });
        Ok(())
    }

    /// Revokes leases and deletes their keys. A client's revoke (`leader` is `None`) fails if a
    /// lease does not exist. An expiry, which the leader proposes, skips leases that have since
    /// been revoked or granted again (see `LeaseLeader`).
    ///
    /// Returns `None` if the step's budget has run out.
    pub(super) fn lease_revoke(
        &mut self,
        ids: &[LeaseId],
        leader: Option<LeaseLeader>,
        at: &ApplyContext,
    ) -> Result<Option<()>, ReadError> {
        if !self.state.position.has_begun {
            self.check_revoke(ids, leader, at)?;
        }

        while let Some(&id) = ids.get(self.state.position.leases) {
            // An earlier step may have removed the lease and only some of its keys.
            let is_revoked =
                self.state.position.is_lease_removed || self.remove_lease(id, leader)?;
            if is_revoked {
                if !self.delete_attached(id)? {
                    self.state.position.is_lease_removed = true;
                    return Ok(None);
                }
                self.lease_change(LeaseChange::Revoked { id });
            }

            self.state.position.leases += 1;
            self.state.position.is_lease_removed = false;
        }
        Ok(Some(()))
    }

    fn check_revoke(
        &self,
        ids: &[LeaseId],
        leader: Option<LeaseLeader>,
        at: &ApplyContext,
    ) -> Result<(), ReadError> {
        if leader.is_some_and(|LeaseLeader { term, .. }| term != at.term) {
            return Err(ApiError::NotLeader.into());
        }

        let is_from_client = leader.is_none();
        if is_from_client {
            for id in ids {
                if !self.keyspace.has_lease(*id)? {
                    return Err(ApiError::LeaseNotFound.into());
                }
            }
        }
        Ok(())
    }

    /// Removes a lease's row, but not yet its keys. Returns false if the lease is to be skipped.
    fn remove_lease(
        &mut self,
        id: LeaseId,
        leader: Option<LeaseLeader>,
    ) -> Result<bool, StorageError> {
        if self.keyspace.lease_known_to(id, leader)?.is_none() {
            return Ok(false);
        }
        self.keyspace.leases.remove(&lease_key(id))?;

        // The keys of each lease are deleted in a revision of their own.
        self.end_revision()?;
        self.state.ended_lease = id;
        Ok(true)
    }

    /// Deletes a lease's keys. Returns false if the step's budget has run out.
    fn delete_attached(&mut self, id: LeaseId) -> Result<bool, StorageError> {
        loop {
            let limit = self.chunk_keys();
            if limit == 0 {
                return Ok(false);
            }

            // Deleting a key also removes it from the lease's key list, so each chunk can be read
            // from the start of that list.
            let mut read = LeaseKeysRead::new(&self.keyspace.lease_keys.view(), id)?;
            let all = read.advance(limit)?;
            let is_last = all.is_some();
            let keys = all.unwrap_or_else(|| std::mem::take(&mut read.keys));
            drop(read);

            for key in &keys {
                self.delete_attached_key(id, key)?;
            }
            if is_last {
                return Ok(true);
            }
        }
    }

    fn delete_attached_key(&mut self, id: LeaseId, key: &Bytes) -> Result<(), StorageError> {
        match self.keyspace.latest_version(key)? {
            Some(latest) if !latest.tombstone() && latest.lease == id => self.delete(&latest),
            _ => {
                let expected = format!("a live key with lease {id}");
                let found = "no such key with that lease";
                Err(StorageError::corrupt("keyspace", 0, expected, found))
            }
        }
    }

    /// Records the remaining TTLs of leases. Like an expiry, it is rejected if it comes from a
    /// deposed leader, and it skips leases that no longer exist or were granted again.
    pub(super) fn lease_checkpoint(
        &mut self,
        remaining: &[(LeaseId, i64)],
        leader: Option<LeaseLeader>,
        at: &ApplyContext,
    ) -> Result<(), ReadError> {
        if leader.is_some_and(|leader| leader.term != at.term) {
            return Err(ApiError::NotLeader.into());
        }

        for &(id, remaining_seconds) in remaining {
            let Some(lease) = self.keyspace.lease_known_to(id, leader)? else { continue };
            let lease = LeaseInfo { remaining_seconds, ..lease };
            self.keyspace.leases.put(&lease_key(id), lease.encode(), true)?;
            self.lease_change(LeaseChange::Checkpoint { id, remaining_seconds });
        }
        Ok(())
    }

    pub(super) fn lease_change(&mut self, change: LeaseChange) {
        self.state.digest.lease(&change);
        self.state.lease_changes.push(change);
    }
}
