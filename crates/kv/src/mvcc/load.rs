//! Restores a backup into a new keyspace through its Raft log, one chunk at a time. `import` is the
//! offline equivalent.
//!
//! The keyspace records which chunk is next, so chunks are idempotent: a sender can retry after a
//! timeout, and a late duplicate changes nothing, even after clients have begun to write. The
//! backup file is untrusted, so each chunk is validated in full before any of it is written.

use super::error::ReadError;
use super::key::META_LOADED;
use super::record::{NewRecord, Record, ValueForm};
use super::view::Loaded;
use super::write::Write;
use super::{ApplyContext, Keyspace};
use crate::auth::AuthState;
use crate::types::limits::LEASE_TTL_SECONDS_MAX;
use crate::types::load::{End, LoadChunk, NUMBER_MAX, Version};
use crate::types::{ApiError, LeaseId, Revision, StorageError};
use bytes::Bytes;

/// The value of `Keyspace::next_chunk` once the last chunk of a backup has been applied.
pub(super) const ALL_LOADED: u64 = u64::MAX;

impl<'a> From<&'a Version> for NewRecord<'a> {
    fn from(from: &'a Version) -> NewRecord<'a> {
        let Version { revision, create, version, lease, .. } = *from;
        NewRecord { revision, create, version, lease, key: &from.key, value: from.value.as_deref() }
    }
}

impl Write<'_> {
    /// Applies a chunk. Returns `None` if the step's budget has run out.
    pub(super) fn load(
        &mut self,
        chunk: &LoadChunk,
        at: &ApplyContext,
    ) -> Result<Option<()>, ReadError> {
        let next = self.keyspace.next_chunk;
        // A duplicate chunk is acknowledged but not applied again. The exception is a chunk with an
        // old number that claims to be the last of an unfinished restore. It is refused below,
        // because acknowledging it would open the keyspace to clients too early.
        if next == ALL_LOADED || chunk.number < next && chunk.end.is_none() {
            return Ok(Some(()));
        }
        if chunk.number != next
            || !self.state.position.has_begun && !self.keyspace.accepts_chunk(chunk)?
        {
            return Err(ApiError::BadPiece.into());
        }

        if self.store_versions(&chunk.versions)?.is_none() {
            return Ok(None);
        }
        for &(id, ttl_seconds) in &chunk.leases {
            if !self.keyspace.has_lease(id)? {
                self.lease_grant(id, ttl_seconds, at)?;
            }
        }
        if let Some(end) = &chunk.end {
            self.end_load(end)?;
        }

        self.state.main = self.keyspace.state.revision + 1;
        self.keyspace.set_next_chunk(if chunk.end.is_some() { ALL_LOADED } else { next + 1 })?;
        Ok(Some(()))
    }

    /// Stores versions without watch events. Returns `None` if the step's budget has run out.
    pub(super) fn store_versions(
        &mut self,
        versions: &[Version],
    ) -> Result<Option<()>, StorageError> {
        for version in &versions[self.state.position.versions..] {
            if self.budget == 0 {
                return Ok(None);
            }
            self.state.position.versions += 1;
            let latest = self.keyspace.latest_version(&version.key)?;
            self.store_record(latest.as_ref(), &version.into(), ValueForm::Plain)?;
            self.reattach(latest, version)?;
            self.keyspace.state.revision = self.keyspace.state.revision.max(version.revision.main);
        }
        Ok(Some(()))
    }

    /// Moves a key from the lease of its `old` version to that of its `new` one.
    pub(super) fn reattach(
        &mut self,
        old: Option<Record>,
        new: &Version,
    ) -> Result<(), StorageError> {
        self.detach(old.map_or(LeaseId::NONE, |old| old.lease), &new.key)?;
        self.attach(new.lease, &new.key)
    }

    fn end_load(&mut self, end: &End) -> Result<(), ReadError> {
        self.replace_users(AuthState::load(end.users.clone()).expect("the chunk was validated"))?;
        if end.skip_revisions > 0 {
            self.keyspace.skip_revisions(end.skip_revisions)?;
        } else if end.compact_revision >= 0 {
            self.keyspace.compact(end.compact_revision)?;
        }
        Ok(self.keyspace.find_skipped()?)
    }
}

impl Keyspace {
    pub(super) fn loaded(&self) -> Loaded {
        match self.next_chunk {
            0 => Loaded::Nothing,
            ALL_LOADED => Loaded::All,
            _ => Loaded::Part,
        }
    }

    pub(super) fn set_next_chunk(&mut self, next: u64) -> Result<(), StorageError> {
        self.next_chunk = next;
        self.meta.put(META_LOADED, Bytes::copy_from_slice(&next.to_le_bytes()), true).map(drop)
    }

    pub(super) fn stored_next_chunk(&self) -> Result<u64, StorageError> {
        let Some(item) = self.meta.get(META_LOADED)? else { return Ok(0) };
        let number = item.value[..].try_into().map(u64::from_le_bytes);
        number.map_err(|_| {
            StorageError::corrupt("keyspace", 0, "a restore chunk number", "invalid data")
        })
    }

    /// Whether a backup chunk is valid here: its revisions ascend from the last stored one, and its
    /// values, such as versions and TTLs, are within their limits.
    fn accepts_chunk(&self, chunk: &LoadChunk) -> Result<bool, StorageError> {
        let mut cursor = self.by_rev.view().cursor();
        cursor.seek_last()?;
        let last = cursor.prev()?.map(|(_, value, _)| Record::decode(value)).transpose()?;
        let is_unused = self.state.compact_revision < 0 && (chunk.number > 0 || last.is_none());
        // With no stored history, the chunk must start after revision 1, because a keyspace's first
        // write creates revision 2.
        let stored = last.map_or(Revision::new(1, i64::MAX), |last| last.revision);
        let Some(newest) = ascend_from(stored, &chunk.versions) else { return Ok(false) };
        let is_valid_end = |end: &End| {
            end.compact_revision <= newest.main
                && (0..NUMBER_MAX).contains(&end.skip_revisions)
                && valid_users(&end.users).is_some()
        };
        Ok(is_unused && are_valid(&chunk.leases) && chunk.end.as_ref().is_none_or(is_valid_end))
    }
}

/// Returns the last revision, if `versions` are valid and ascend from `after`.
pub(super) fn ascend_from(after: Revision, versions: &[Version]) -> Option<Revision> {
    versions.iter().try_fold(after, |last, next| {
        (last < next.revision && is_valid(next)).then_some(next.revision)
    })
}

pub(super) fn is_valid(version: &Version) -> bool {
    let numbers = [version.revision.main, version.revision.sub, version.create, version.version];
    numbers.iter().all(|number| (0..NUMBER_MAX).contains(number)) && version.is_consistent()
}

pub(super) fn are_valid(leases: &[(LeaseId, i64)]) -> bool {
    leases.iter().all(|(id, ttl)| !id.is_none() && *ttl <= LEASE_TTL_SECONDS_MAX)
}

pub(super) fn valid_users(rows: &[(Bytes, Bytes)]) -> Option<AuthState> {
    AuthState::load(rows.to_vec()).ok().filter(|users| users.revision() < NUMBER_MAX as u64)
}
