//! A new keyspace is filled from a backup through its own log, a piece at a time (`import` does the same for
//! a member that does not run).
//!
//! The keyspace remembers which piece is next, so whoever is unsure whether one has arrived sends it again,
//! and one that comes late, even after clients have begun to write, changes nothing. A piece is checked as a
//! whole before any of it is written: the file that it comes from may be anybody's.

use super::apply::{ApplyContext, ReadError, Write};
use super::auth::stored;
use super::key::META_LOADED;
use super::keyspace::Keyspace;
use super::record::{NewRecord, Record};
use crate::auth::AuthState;
use crate::types::limits::LEASE_TTL_SECONDS_MAX;
use crate::types::load::{End, Piece, Version};
use crate::types::{ApiError, LeaseId, Revision, StorageError};
use bytes::Bytes;
use std::sync::Arc;

/// No keyspace gets there by counting, and one that begins there can count on.
const NUMBER_MAX: i64 = 1 << 61;
/// In place of the next piece's number, after the last.
const ALL_LOADED: u64 = u64::MAX;

/// How much of a backup a keyspace has got through its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loaded {
    Nothing,
    /// Maybe half a revision, and no users yet.
    Part,
    All,
}

impl<'a> From<&'a Version> for NewRecord<'a> {
    fn from(from: &'a Version) -> NewRecord<'a> {
        let Version { revision, create, version, lease, .. } = *from;
        NewRecord { revision, create, version, lease, key: &from.key, value: from.value.as_deref() }
    }
}

impl Write<'_> {
    pub(super) fn load(&mut self, piece: &Piece, at: &ApplyContext) -> Result<(), ReadError> {
        let next = self.keyspace.next_piece;
        // An end that is answered lets clients in: no piece before it passes for one.
        if next == ALL_LOADED || piece.number < next && piece.end.is_none() {
            return Ok(());
        }
        if piece.number != next || !self.keyspace.takes(piece)? {
            return Err(ApiError::BadPiece.into());
        }
        for version in &piece.versions {
            let head = self.keyspace.head(&version.key)?;
            self.store_record(head.as_ref(), &version.into())?;
            self.detach(head.map_or(LeaseId::NONE, |head| head.lease), &version.key)?;
            self.attach(version.lease, &version.key)?;
            self.keyspace.state.revision = version.revision.main;
        }
        for &(id, ttl_seconds) in &piece.leases {
            if !self.keyspace.has_lease(id)? {
                self.lease_grant(id, ttl_seconds, at)?;
            }
        }
        if let Some(end) = &piece.end {
            self.end_load(end)?;
        }
        self.main = self.keyspace.state.revision + 1;
        let next = if piece.end.is_some() { ALL_LOADED } else { next + 1 };
        self.keyspace.next_piece = next;
        self.keyspace.meta.put(META_LOADED, Bytes::copy_from_slice(&next.to_le_bytes()), true)?;
        Ok(())
    }

    fn end_load(&mut self, end: &End) -> Result<(), ReadError> {
        let auth = AuthState::load(end.users.clone()).expect("the piece was checked");
        for (row, value) in auth.rows() {
            self.digest.row(&row, Some(&value));
            self.keyspace.meta.put(&stored(&row), value, true)?;
        }
        self.keyspace.auth = Arc::new(auth);
        if end.skip_revisions > 0 {
            self.keyspace.skip_revisions(end.skip_revisions)?;
        } else if end.compact_revision >= 0 {
            self.keyspace.compact(end.compact_revision)?;
        }
        Ok(())
    }
}

impl Keyspace {
    pub(super) fn loaded(&self) -> Loaded {
        match self.next_piece {
            0 => Loaded::Nothing,
            ALL_LOADED => Loaded::All,
            _ => Loaded::Part,
        }
    }

    pub(super) fn stored_next_piece(&self) -> Result<u64, StorageError> {
        let Some(item) = self.meta.get(META_LOADED)? else { return Ok(0) };
        let number = item.value[..].try_into().map(u64::from_le_bytes);
        number.map_err(|_| {
            StorageError::corrupt("keyspace", 0, "a restore chunk number", "invalid data")
        })
    }

    /// Whether the piece goes on where the history ends, with numbers that a keyspace can have.
    fn takes(&self, piece: &Piece) -> Result<bool, StorageError> {
        let mut cursor = self.by_rev.view().cursor();
        cursor.seek_last()?;
        let last = cursor.prev()?.map(|(_, value, _)| Record::decode(value)).transpose()?;
        let is_unused = self.state.compact_revision < 0 && (piece.number > 0 || last.is_none());
        // The first write makes revision 2.
        let mut newest = last.map_or(Revision::new(1, i64::MAX), |last| last.revision);
        let mut follows = |it: &Version| std::mem::replace(&mut newest, it.revision) < it.revision;
        let is_lease = |(id, ttl): &(LeaseId, i64)| !id.is_none() && *ttl <= LEASE_TTL_SECONDS_MAX;
        Ok(is_unused
            && piece.versions.iter().all(|version| follows(version) && is_sound(version))
            && piece.leases.iter().all(is_lease)
            && piece.end.as_ref().is_none_or(|end| {
                let users = AuthState::load(end.users.clone());
                end.compact_revision <= newest.main
                    && (0..NUMBER_MAX).contains(&end.skip_revisions)
                    && users.is_ok_and(|users| users.revision() < NUMBER_MAX as u64)
            }))
    }
}

fn is_sound(it: &Version) -> bool {
    let numbers = [it.revision.main, it.revision.sub, it.create, it.version];
    numbers.iter().all(|number| (0..NUMBER_MAX).contains(number))
        && match NewRecord::from(it).is_live() {
            true => it.version >= 1 && (1..=it.revision.main).contains(&it.create),
            false => it.lease.is_none(),
        }
}
