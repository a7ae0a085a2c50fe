//! Connects `auth` to a keyspace: checks permissions, and stores users and roles in the META tree.

use super::Keyspace;
use super::error::ReadError;
use super::key::{META_AUTH, attachment_key, lease_key};
use super::view::KeyspaceView;
use super::write::Write;
use crate::auth::{AuthState, Need};
use crate::types::auth::{AuthCommand, Caller, TokenChange};
use crate::types::command::{Command, TxnRequest};
use crate::types::reply::Reply;
use crate::types::{ApiError, KeyRange, LeaseId, LogIndex, StorageError};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_storage::btree::{Cursor, View};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Returns the META tree key under which an auth row is stored.
pub(super) fn auth_row_key(row: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(1 + row.len());
    key.put_u8(META_AUTH);
    key.put_slice(row);
    key.freeze()
}

/// A cursor over the keys of leases that only moves forward. Checking many leases in order thus reads
/// each page once, where a search for each lease would take most of a renewal's time.
struct Attachments {
    cursor: Cursor,
    current: Option<Bytes>,
}

impl Attachments {
    /// Beyond this distance, a search is faster than stepping.
    const STEPS_MAX: usize = 8;

    fn of(lease_keys: &View) -> Attachments {
        Attachments { cursor: lease_keys.cursor(), current: None }
    }

    /// Returns the lease's first key at or after `from`.
    fn first(&mut self, id: LeaseId, from: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let target = attachment_key(id, from);
        for step in 0..=Self::STEPS_MAX {
            if self.current.as_ref().is_some_and(|current| *current >= target) {
                break;
            }
            let searches = self.current.is_none() || step == Self::STEPS_MAX;
            if searches {
                self.cursor.seek(&target)?;
            }
            self.current = self.cursor.next()?.map(|(key, ..)| key);
            if self.current.is_none() {
                break;
            }
        }
        let prefix = lease_key(id);
        Ok(self
            .current
            .as_ref()
            .filter(|key| key.starts_with(&prefix))
            .map(|key| key.slice(prefix.len()..)))
    }
}

/// Returns the first key of a lease to which `caller` lacks the access `need`, if any. That key alone
/// decides a permission check. A lease may have millions of keys, so this reads only one in each of
/// the caller's ranges.
fn first_denied(
    auth: &AuthState,
    caller: Option<&Caller>,
    need: Need,
    keys: &mut Attachments,
    id: LeaseId,
) -> Result<Vec<Bytes>, StorageError> {
    let mut from: &[u8] = &[];
    while let Some(key) = keys.first(id, from)? {
        if auth.check_range(caller, need, &KeyRange::single(key.clone())).is_err() {
            return Ok(vec![key]);
        }
        let Some(next) = auth.next_denied(caller, need, &key) else { break };
        from = next;
    }
    Ok(Vec::new())
}

/// Checks that `caller` may run `command`. Also returns whether that depends on the keys of a lease.
fn check_command(
    auth: &AuthState,
    caller: Option<&Caller>,
    command: &Command,
    lease_keys: impl Fn() -> View,
) -> (Result<(), ReadError>, bool) {
    // The puts of a txn often share a lease. A refusal ends the check, so one look is enough.
    let checked = RefCell::new(BTreeSet::new());
    let keys = |id: LeaseId| {
        if checked.borrow_mut().insert(id) {
            first_denied(auth, caller, Need::Write, &mut Attachments::of(&lease_keys()), id)
        } else {
            Ok(Vec::new())
        }
    };
    let verdict = auth.check_command(caller, command, &keys).map_err(ReadError::from);
    (verdict.and_then(|verdict| Ok(verdict?)), !checked.into_inner().is_empty())
}

impl Keyspace {
    /// Enables auth in a keyspace that no member runs. See `AuthState::closed`.
    pub fn close(&mut self, root_password_hash: Option<Bytes>) -> Result<(), StorageError> {
        self.auth = Arc::new(AuthState::clone(&self.auth).closed(root_password_hash));
        for (row, value) in self.auth.rows() {
            self.meta.put(&auth_row_key(&row), value, true)?;
        }
        Ok(())
    }

    pub(super) fn permits(
        &self,
        caller: Option<&Caller>,
        command: &Command,
    ) -> Result<(), ReadError> {
        check_command(&self.auth, caller, command, || self.lease_keys.view()).0
    }
}

impl KeyspaceView {
    /// See `check_command`.
    pub fn permits(
        &self,
        caller: Option<&Caller>,
        command: &Command,
    ) -> (Result<(), ReadError>, bool) {
        check_command(self.auth(), caller, command, || self.lease_key_tree().clone())
    }

    /// Returns those of `leases` with a key to which `caller` lacks the access `need`. The IDs must be
    /// distinct, and ascend as unsigned numbers.
    pub fn refused_leases(
        &self,
        caller: Option<&Caller>,
        need: Need,
        leases: &[LeaseId],
    ) -> Result<Vec<(LeaseId, ApiError)>, ReadError> {
        assert!(
            leases.is_sorted_by(|a, b| lease_key(*a) < lease_key(*b)),
            "the cursor only moves forward"
        );
        self.auth().check_authenticated(caller)?;
        let mut attachments = Attachments::of(self.lease_key_tree());
        let mut refused = Vec::new();
        for &id in leases {
            let keys = || first_denied(self.auth(), caller, need, &mut attachments, id);
            if let Err(error) = self.auth().check_lease(caller, need, keys)? {
                refused.push((id, error));
            }
        }
        Ok(refused)
    }

    /// Checks that `caller` may run a read-only txn.
    pub fn permits_txn(&self, caller: Option<&Caller>, txn: &TxnRequest) -> Result<(), ReadError> {
        let keys = |id: LeaseId| {
            first_denied(
                self.auth(),
                caller,
                Need::Write,
                &mut Attachments::of(self.lease_key_tree()),
                id,
            )
        };
        Ok(self.auth().check_txn(caller, txn, &keys)??)
    }
}

impl Write<'_> {
    pub(super) fn auth(
        &mut self,
        command: &AuthCommand,
        index: LogIndex,
    ) -> Result<Reply, ReadError> {
        let done = Arc::make_mut(&mut self.keyspace.auth).apply(command, index)?;
        for (row, value) in done.rows {
            self.state.digest.row(&row, value.as_deref());
            let row = auth_row_key(&row);
            match value {
                Some(value) => self.keyspace.meta.put(&row, value, true)?,
                None => self.keyspace.meta.remove(&row)?,
            };
            self.state.auth_changed = true;
        }
        self.state.tokens = done.tokens;
        Ok(done.reply)
    }

    /// Replaces all users and roles, and revokes the tokens that the changes invalidate.
    pub(super) fn replace_users(&mut self, users: AuthState) -> Result<(), StorageError> {
        let old = std::mem::replace(&mut self.keyspace.auth, Arc::new(users));
        let new = self.keyspace.auth.clone();

        let rows = new.rows();
        let kept: BTreeMap<_, _> = rows.iter().cloned().collect();
        for (row, _) in old.rows().iter().filter(|(row, _)| !kept.contains_key(row)) {
            self.keyspace.meta.remove(&auth_row_key(row))?;
        }
        for (row, value) in rows {
            self.state.digest.row(&row, Some(&value));
            self.keyspace.meta.put(&auth_row_key(&row), value, true)?;
        }

        if old.is_enabled() && !new.is_enabled() {
            self.state.tokens.push(TokenChange::AllGone);
        }
        for (name, user) in old.users() {
            if new.user(name).is_none_or(|updated| updated.password_hash != user.password_hash) {
                self.state.tokens.push(TokenChange::UserGone { user: name.clone() });
            }
        }
        Ok(())
    }
}
