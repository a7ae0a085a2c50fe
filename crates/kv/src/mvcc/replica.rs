//! Stores a source's revisions, leases, users and compactions in a keyspace that follows it.
//!
//! When the source has compacted revisions that the keyspace lacks, a snapshot is merged into the
//! keyspace instead of replacing it:
//!
//! 1. `BeginCopy` adopts the source's compact revision.
//! 2. `Forget` deletes each key whose latest version the snapshot lacks. The tombstone follows that
//!    version directly, so it is below the compact revision and nobody sees it.
//! 3. `Versions` appends the snapshot's newer versions.
//! 4. `EndCopy` restarts the physical compaction, which removes what steps 2 and 3 made obsolete.
//!
//! The first copy is the same, with nothing to forget. An interrupted copy continues in the same way
//! from a newer snapshot.

use super::error::ReadError;
use super::key::lease_key;
use super::lease::{LeaseInfo, LeaseKeysRead};
use super::load::{are_valid, ascend_from, is_valid, valid_users};
use super::migration::require;
use super::record::{Record, ValueForm};
use super::view::KeyspaceView;
use super::write::Write;
use super::{ApplyContext, Keyspace};
use crate::types::auth::TokenChange;
use crate::types::load::{NUMBER_MAX, Version};
use crate::types::migration::{Copying, Migration, Step};
use crate::types::reply::LeaseChange;
use crate::types::{ApiError, LeaseId, Revision, StorageError};
use bytes::Bytes;
use quorate_raft::probes::probe;
use quorate_storage::btree::Cursor;

/// Added to a version's sub revision to get that of the tombstone which `Step::Forget` writes.
const FORGOTTEN: i64 = NUMBER_MAX;

/// Returns the migration's copy, if it has this ID.
fn copy_of(migration: &mut Migration, id: u64) -> Result<&mut Copying, ApiError> {
    migration
        .stage
        .copy_mut()?
        .as_mut()
        .filter(|copy| copy.id == id && id != 0)
        .ok_or(ApiError::Superseded)
}

impl Write<'_> {
    /// Applies a step that stores data. Returns `None` if the budget has run out, and then has not
    /// changed `migration`.
    pub(super) fn replicate(
        &mut self,
        migration: &mut Migration,
        step: &Step,
        at: &ApplyContext,
    ) -> Result<Option<()>, ReadError> {
        let state = &self.keyspace.state;
        let is_new = !self.state.position.has_begun;
        let position = Revision::new(state.revision, i64::MAX);

        match step {
            Step::Revisions { versions, leases } => {
                require(migration.stage.copy().is_none() && are_valid(leases))?;
                require(!is_new || are_consecutive(position, versions))?;
                if self.append(versions)?.is_none() {
                    return Ok(None);
                }
                self.grant_all(leases, false, at)?;
            }
            &Step::BeginCopy { copy, compact_revision } => {
                require(
                    copy.position == migration.stage.copy().map_or(position, |copy| copy.position),
                )?;
                require((state.revision..NUMBER_MAX).contains(&copy.revision))?;
                require((state.compact_revision..=copy.revision).contains(&compact_revision))?;

                self.keyspace.state.revision = state.revision.max(compact_revision);
                if compact_revision > self.keyspace.state.compact_revision {
                    self.keyspace.compact(compact_revision)?;
                }
                *migration.stage.copy_mut()? = Some(copy);
            }
            Step::Forget { copy, keys } => {
                copy_of(migration, *copy)?;
                return Ok(self.forget(keys)?);
            }
            Step::Versions { copy, versions, leases } => {
                let copy = copy_of(migration, *copy)?;
                let last = ascend_from(copy.position, versions);
                let fits =
                    last.is_some_and(|last| versions.is_empty() || last.main <= copy.revision);
                require(fits && are_valid(leases))?;

                if self.store_versions(versions)?.is_none() {
                    return Ok(None);
                }
                copy.position = last.expect("the versions fit");
                self.grant_all(leases, false, at)?;
            }
            Step::EndCopy { copy, is_snapshot } => {
                require(copy_of(migration, *copy)?.revision == state.revision)?;
                *migration.stage.copy_mut()? = None;
                if *is_snapshot {
                    self.keyspace.restart_compaction();
                }
                self.keyspace.find_skipped()?;
            }
            Step::Leases { number, granted, ended } => {
                require(*number == migration.lease_steps && are_valid(granted))?;
                migration.lease_steps += 1;
                self.grant_all(granted, true, at)?;
                ended.iter().try_for_each(|id| self.end_lease(*id))?;
            }
            Step::Users { number, version, rows } => {
                let users = valid_users(rows).ok_or(ApiError::Superseded)?;
                require(*number == migration.user_steps)?;
                migration.user_steps = number + 1;
                migration.users_version = Some(*version);
                self.replace_users(users)?;
            }
            Step::UsersChanged => {
                migration.user_steps += 1;
                migration.users_version = None;
            }
            Step::Token { user_steps, token, user } => {
                let users = &self.keyspace.auth;
                require(*user_steps == migration.user_steps)?;
                require(users.is_enabled() && users.user(user).is_some())?;
                let password = users.password_id(user);
                let granted =
                    TokenChange::Granted { token: token.clone(), user: user.clone(), password };
                self.state.tokens.push(granted);
            }
            &Step::Compact { revision } => {
                require(migration.stage.copy().is_none() && revision <= state.revision)?;
                if revision > state.compact_revision {
                    self.keyspace.compact(revision)?;
                }
            }
            _ => unreachable!("`change_stage` has applied the other steps"),
        }
        Ok(Some(()))
    }

    /// Stores whole revisions with their watch events.
    fn append(&mut self, versions: &[Version]) -> Result<Option<()>, StorageError> {
        for version in &versions[self.state.position.versions..] {
            if self.budget == 0 {
                return Ok(None);
            }
            self.state.position.versions += 1;
            if version.revision.sub == 0 {
                self.end_revision()?;
            }
            let latest = self.keyspace.latest_version(&version.key)?;
            self.store(latest.as_ref(), &version.into(), ValueForm::Plain)?;
            self.reattach(latest, version)?;
        }
        self.end_revision()?;
        self.keyspace.state.revision = self.state.main - 1;
        Ok(Some(()))
    }

    fn forget(&mut self, keys: &[Bytes]) -> Result<Option<()>, StorageError> {
        for key in &keys[self.state.position.versions..] {
            if self.budget == 0 {
                return Ok(None);
            }
            self.state.position.versions += 1;

            let compacted = self.keyspace.state.compact_revision;
            let latest = self.keyspace.latest_version(key)?;
            let latest =
                latest.filter(|record| record.is_live() && record.revision.main < compacted);
            let Some(Revision { main, sub }) = latest.as_ref().map(|record| record.revision) else {
                continue;
            };

            probe("migration/key-forgotten");
            let tombstone = Version {
                revision: Revision::new(main, sub.saturating_add(FORGOTTEN)),
                create: 0,
                version: 0,
                lease: LeaseId::NONE,
                key: key.clone(),
                value: None,
            };
            self.store_record(latest.as_ref(), &(&tombstone).into(), ValueForm::Plain)?;
            self.reattach(latest, &tombstone)?;
        }
        Ok(Some(()))
    }

    /// Grants the missing leases. If `replaces`, also corrects the TTLs of the others.
    fn grant_all(
        &mut self,
        leases: &[(LeaseId, i64)],
        replaces: bool,
        at: &ApplyContext,
    ) -> Result<(), StorageError> {
        for &(id, ttl_seconds) in leases {
            if replaces || !self.keyspace.has_lease(id)? {
                let lease = LeaseInfo { id, ttl_seconds, granted: at.index, ..Default::default() };
                self.keyspace.leases.put(&lease_key(id), lease.encode(), true)?;
                self.lease_change(LeaseChange::Granted { id, ttl_seconds });
            }
        }
        Ok(())
    }

    /// The deletions of an expiry arrive before the list that lacks the lease. If the source is lost in
    /// between, a keep-alive must not tell the holder that it still has the lease and its keys.
    pub(super) fn end_leases_without_keys(&mut self) -> Result<(), StorageError> {
        self.keyspace.view().leases()?.iter().try_for_each(|lease| self.end_lease(lease.id))
    }

    /// Removes a lease, unless it has keys. Those would otherwise never expire if the source is lost
    /// before their deletion arrives.
    fn end_lease(&mut self, id: LeaseId) -> Result<(), StorageError> {
        let has_keys = LeaseKeysRead::new(&self.keyspace.lease_keys.view(), id)?.next_key()?;
        if has_keys.is_none() && self.keyspace.leases.remove(&lease_key(id))?.is_some() {
            self.lease_change(LeaseChange::Revoked { id });
        }
        Ok(())
    }
}

/// Returns whether `versions` are the changes that directly follow `last`.
fn are_consecutive(mut last: Revision, versions: &[Version]) -> bool {
    versions.iter().all(|version| {
        let Revision { main, sub } = std::mem::replace(&mut last, version.revision);
        let next = [Revision::new(main, sub.saturating_add(1)), Revision::new(main + 1, 0)];
        next.contains(&version.revision) && !version.key.is_empty() && is_valid(version)
    })
}

impl Keyspace {
    /// Makes the physical compaction scan the whole history again.
    fn restart_compaction(&mut self) {
        self.state.compacted = -1;
        self.state.compact_scan = Revision::new(0, 0);
        self.round = None;
    }
}

/// Reads a keyspace's history in revision order.
#[derive(Debug)]
pub struct History {
    view: KeyspaceView,
    cursor: Cursor,
    last: Option<Record>,
}

impl History {
    pub fn new(view: KeyspaceView) -> Result<History, StorageError> {
        let mut cursor = view.reads().by_rev.cursor_once();
        cursor.seek_first()?;
        Ok(History { view, cursor, last: None })
    }

    pub fn next_version(&mut self) -> Result<Option<Version>, StorageError> {
        let Some((_, value, _)) = self.cursor.next()? else { return Ok(None) };
        let record = self.last.insert(Record::decode(value)?);
        let Record { revision, create, version, lease, .. } = *record;
        let key = Bytes::copy_from_slice(record.key());
        let value = record.value()?.filter(|_| !record.tombstone());
        Ok(Some(Version { revision, create, version, lease, key, value }))
    }

    /// Returns whether a read at `revision` finds the version that `next_version` has returned last.
    pub fn is_visible_at(&self, revision: i64) -> Result<bool, StorageError> {
        let Some(record) = &self.last else { return Ok(false) };
        Ok(record.is_live() && self.view.reads().is_newest_at(record, revision)?)
    }
}
