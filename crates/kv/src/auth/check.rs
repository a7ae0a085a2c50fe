//! Permission checks for requests.
//!
//! The errors and their order follow etcd 3.6 (server/auth/store.go,
//! server/etcdserver/apply/auth.go): no user, then a stale auth revision, then an unknown user,
//! then the key range.

use super::state::AuthState;
use crate::types::audit::AuditCommand;
use crate::types::auth::{AuthCommand, Caller, ROOT};
use crate::types::command::{
    Command, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::types::{ApiError, KeyRange, LeaseId, StorageError};
use bytes::Bytes;

/// The kind of access that a request needs to a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    Read,
    Write,
}

/// A callback that returns the keys attached to a lease, or no keys if the lease does not exist.
pub type LeaseKeys<'a> = &'a dyn Fn(LeaseId) -> Result<Vec<Bytes>, StorageError>;

/// The result of a check that reads the store. The outer error is a storage failure, and the inner
/// error rejects the request.
pub type Checked = Result<Result<(), ApiError>, StorageError>;

/// Returns the rejection from the enclosing function if a check fails.
macro_rules! try_check {
    ($check:expr) => {
        if let Err(error) = $check {
            return Ok(Err(error));
        }
    };
}

impl AuthState {
    /// Checks that `caller` has the access `need` to every key in `range`.
    pub fn check_range(
        &self,
        caller: Option<&Caller>,
        need: Need,
        range: &KeyRange,
    ) -> Result<(), ApiError> {
        if !self.is_enabled() {
            return Ok(());
        }
        let Some(caller) = caller.filter(|caller| caller.auth_revision > 0) else {
            return Err(ApiError::UserEmpty);
        };
        if caller.auth_revision < self.revision() {
            return Err(ApiError::AuthOldRevision);
        }
        let Some(user) = self.user(&caller.user) else { return Err(ApiError::PermissionDenied) };
        let permitted = user.has_role(ROOT)
            || match need {
                Need::Read => user.rights.read(range),
                Need::Write => user.rights.write(range),
            };
        if permitted { Ok(()) } else { Err(ApiError::PermissionDenied) }
    }

    /// Given a key that has passed `check_range`, returns the next key that might not.
    pub(crate) fn next_denied(
        &self,
        caller: Option<&Caller>,
        need: Need,
        key: &Bytes,
    ) -> Option<&Bytes> {
        let user = self.user(&caller?.user).filter(|_| self.check_admin(caller).is_err())?;
        user.rights.next_denied(need == Need::Write, key).filter(|next| *next > key)
    }

    /// Checks that `caller` has the root role, if auth is enabled.
    pub fn check_admin(&self, caller: Option<&Caller>) -> Result<(), ApiError> {
        if !self.is_enabled() {
            return Ok(());
        }
        let Some(caller) = caller.filter(|caller| !caller.user.is_empty()) else {
            return Err(ApiError::UserEmpty);
        };
        let user = self.user(&caller.user).ok_or(ApiError::UserNotFound)?;
        if user.has_role(ROOT) { Ok(()) } else { Err(ApiError::PermissionDenied) }
    }

    /// Checks that the caller is authenticated, if auth is enabled.
    pub fn check_authenticated(&self, caller: Option<&Caller>) -> Result<(), ApiError> {
        if self.is_enabled() && caller.is_none() { Err(ApiError::UserEmpty) } else { Ok(()) }
    }

    /// Checks access to a user's details. Users may read their own, and root may read everyone's.
    pub fn check_user_get(&self, caller: Option<&Caller>, user: &str) -> Result<(), ApiError> {
        let itself = caller.is_some_and(|caller| caller.user == user);
        if itself { Ok(()) } else { self.check_admin(caller) }
    }

    /// Checks access to a role's details. Users may read their own roles, and root may read all.
    pub fn check_role_get(&self, caller: Option<&Caller>, role: &str) -> Result<(), ApiError> {
        let user = caller.and_then(|caller| self.user(&caller.user));
        if user.is_some_and(|user| user.has_role(role)) {
            return Ok(());
        }
        self.check_admin(caller)
    }

    /// Checks that `caller` has the access `need` to every key attached to a lease.
    pub fn check_lease(
        &self,
        caller: Option<&Caller>,
        need: Need,
        keys: impl FnOnce() -> Result<Vec<Bytes>, StorageError>,
    ) -> Checked {
        // Skip reading the keys if auth is disabled or the caller has the root role.
        if self.check_admin(caller).is_ok() {
            return Ok(Ok(()));
        }
        for key in keys()? {
            try_check!(self.check_range(caller, need, &KeyRange::single(key)));
        }
        Ok(Ok(()))
    }

    /// Checks that `caller` may read the range of `request`.
    pub fn check_read(
        &self,
        caller: Option<&Caller>,
        request: &RangeRequest,
    ) -> Result<(), ApiError> {
        self.check_range(caller, Need::Read, &request.range)
    }

    /// Checks at apply time that `caller` may run `command`. Commands that a member proposes on its
    /// own, such as a lease expiry, are allowed without a caller. A client cannot forge them. For
    /// example, an expiry carries the leader's term, and a client's revoke never does.
    pub fn check_command(
        &self,
        caller: Option<&Caller>,
        command: &Command,
        keys: LeaseKeys<'_>,
    ) -> Checked {
        if !self.is_enabled() {
            return Ok(Ok(()));
        }
        match command {
            Command::Put(put) => self.check_put(caller, put, keys),
            Command::DeleteRange(delete) => Ok(self.check_delete(caller, delete)),
            Command::Txn(txn) => self.check_txn(caller, txn, keys),
            Command::Compressed(write) => self.check_command(caller, write, keys),
            Command::LeaseRevoke { ids, leader: None } => {
                for id in ids {
                    try_check!(self.check_lease(caller, Need::Write, || keys(*id))?);
                }
                Ok(Ok(()))
            }
            Command::Auth(AuthCommand::Authenticate { .. }) => Ok(Ok(())),
            Command::Auth(_) | Command::Compact(_) => Ok(self.check_admin(caller)),
            Command::Audit(command) => match **command {
                AuditCommand::LimitClients(_) => Ok(self.check_admin(caller)),
                // The proposing member has checked the right for what it records or restores.
                AuditCommand::Record(_) | AuditCommand::LoadRows(_) => Ok(Ok(())),
            },
            // Any user may grant a lease. The proposing member has checked authentication.
            Command::LeaseGrant { .. } => Ok(Ok(())),
            // A restore or a migration is begun by a client that has the root role in the default
            // keyspace.
            Command::Load(_) | Command::Migration(_) => Ok(Ok(())),
            Command::LeaseRevoke { leader: Some(_), .. }
            | Command::LeaseCheckpoint { .. }
            | Command::SkipRevisions { .. }
            | Command::Alarm(_) => Ok(Ok(())),
        }
    }

    fn check_put(&self, caller: Option<&Caller>, put: &PutRequest, keys: LeaseKeys<'_>) -> Checked {
        let range = KeyRange::single(put.key.clone());
        try_check!(self.check_range(caller, Need::Write, &range));
        if !put.lease.is_none() {
            // Attaching a key to a lease needs write access to all of the lease's keys, as revoking
            // the lease does.
            try_check!(self.check_lease(caller, Need::Write, || keys(put.lease))?);
        }
        if put.prev_kv {
            try_check!(self.check_range(caller, Need::Read, &range));
        }
        Ok(Ok(()))
    }

    fn check_delete(
        &self,
        caller: Option<&Caller>,
        delete: &DeleteRangeRequest,
    ) -> Result<(), ApiError> {
        self.check_range(caller, Need::Write, &delete.range)?;
        if delete.prev_kv {
            self.check_range(caller, Need::Read, &delete.range)?;
        }
        Ok(())
    }

    /// Checks the compares and both branches of a txn at every nesting level, regardless of which
    /// branch will be taken.
    pub fn check_txn(
        &self,
        caller: Option<&Caller>,
        txn: &TxnRequest,
        keys: LeaseKeys<'_>,
    ) -> Checked {
        for compare in &txn.compare {
            try_check!(self.check_range(caller, Need::Read, &compare.range));
        }
        for op in txn.success.iter().chain(&txn.failure) {
            try_check!(match op {
                RequestOp::Range(range) => self.check_read(caller, range),
                RequestOp::Put(put) => self.check_put(caller, put, keys)?,
                RequestOp::DeleteRange(delete) => self.check_delete(caller, delete),
                RequestOp::Txn(nested) => self.check_txn(caller, nested, keys)?,
            });
        }
        Ok(Ok(()))
    }
}
