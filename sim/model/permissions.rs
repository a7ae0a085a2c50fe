//! The reference model's permission checks.
//!
//! A user's access can change only at a *boundary*, which is a key where a granted range begins or
//! ends. So the model permits a range if its first key and every boundary inside it are permitted.
//! An open-ended range also needs an open-ended grant. This takes quadratic time, but shares no
//! logic with the product, which merges the grants into intervals.
//!
//! The errors are etcd's (`server/auth`, `server/etcdserver/apply`), and are checked in etcd's
//! order: empty user, old auth revision, unknown user, range not permitted.

use super::users::Users;
use bytes::Bytes;
use quorate_kv::types::audit::AuditCommand;
use quorate_kv::types::auth::{AuthCommand, Caller, Permission, ROOT};
use quorate_kv::types::command::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use quorate_kv::types::{ApiError, Command, KeyRange, LeaseId};

pub type Verdict = Result<(), ApiError>;

/// The kind of access to keys that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// Returns the keys attached to a lease.
pub type KeysOf<'k> = &'k dyn Fn(LeaseId) -> Vec<Bytes>;

/// Returns the exclusive end of `range`, or `None` if the range is open-ended.
fn exclusive_end(range: &KeyRange) -> Option<Bytes> {
    if range.end.as_ref() == [0] {
        return None;
    }
    if !range.end.is_empty() {
        return Some(range.end.clone());
    }
    let next: Vec<u8> = range.key.iter().copied().chain([0]).collect();
    Some(Bytes::from(next))
}

fn range_contains(range: &KeyRange, key: &Bytes) -> bool {
    range.key <= *key && exclusive_end(range).is_none_or(|exclusive_end| *key < exclusive_end)
}

/// Returns whether the `granted` ranges together cover `requested`. As in etcd, an empty range
/// counts as covered if its start key is covered.
fn covers(granted: &[&KeyRange], requested: &KeyRange) -> bool {
    let mut boundaries = vec![requested.key.clone()];
    for range in granted {
        boundaries.extend([Some(range.key.clone()), exclusive_end(range)].into_iter().flatten());
    }
    let covers_open_end = exclusive_end(requested).is_some()
        || granted.iter().any(|range| exclusive_end(range).is_none());
    covers_open_end
        && boundaries
            .iter()
            .filter(|boundary| **boundary == requested.key || range_contains(requested, boundary))
            .all(|boundary| granted.iter().any(|range| range_contains(range, boundary)))
}

impl Users {
    fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// Checks that `caller` has the given kind of access to `range`.
    pub fn range(&self, caller: Option<&Caller>, access: Access, range: &KeyRange) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let caller = match caller {
            Some(caller) if caller.auth_revision != 0 => caller,
            _ => return Err(ApiError::UserEmpty),
        };
        if caller.auth_revision < self.revision() {
            return Err(ApiError::AuthOldRevision);
        }
        let Some(user) = self.users.get(&caller.user) else {
            return Err(ApiError::PermissionDenied);
        };
        let grants = |p: &&Permission| match access {
            Access::Read => p.kind.reads(),
            Access::Write => p.kind.writes(),
        };
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        let granted: Vec<&KeyRange> = roles.flatten().filter(grants).map(|p| &p.range).collect();
        let permitted = self.is_root(&caller.user) || covers(&granted, range);
        if permitted { Ok(()) } else { Err(ApiError::PermissionDenied) }
    }

    /// Checks that `caller` has the root role. As in etcd, the auth revision is ignored.
    pub fn admin(&self, caller: Option<&Caller>) -> Verdict {
        let name = caller.map_or("", |caller| caller.user.as_str());
        match name {
            _ if !self.enabled => Ok(()),
            "" => Err(ApiError::UserEmpty),
            _ if !self.users.contains_key(name) => Err(ApiError::UserNotFound),
            _ if !self.is_root(name) => Err(ApiError::PermissionDenied),
            _ => Ok(()),
        }
    }

    /// Checks only that the request names a user, if auth is enabled.
    pub fn known(&self, caller: Option<&Caller>) -> Verdict {
        if self.enabled && caller.is_none() { Err(ApiError::UserEmpty) } else { Ok(()) }
    }

    /// Checks that `caller` has the given `access` to each of `keys`, the keys attached to a lease.
    /// A caller with the root role passes even if its auth revision is out of date.
    pub fn keys(&self, caller: Option<&Caller>, access: Access, keys: &[Bytes]) -> Verdict {
        if self.admin(caller).is_ok() {
            return Ok(());
        }
        keys.iter().try_for_each(|key| self.range(caller, access, &KeyRange::single(key.clone())))
    }

    /// Checks that `caller` may run a committed command.
    pub fn command(
        &self,
        caller: Option<&Caller>,
        command: &Command,
        keys_of: KeysOf<'_>,
    ) -> Verdict {
        match command {
            _ if !self.enabled => Ok(()),
            Command::Put(put) => self.put(caller, put, keys_of),
            Command::DeleteRange(delete) => self.delete(caller, delete),
            Command::Txn(txn) => self.txn(caller, txn, keys_of),
            Command::Compressed(_) => unreachable!("the model gets the values as they were sent"),
            Command::LeaseRevoke { ids, leader: None } => {
                ids.iter().try_for_each(|id| self.keys(caller, Access::Write, &keys_of(*id)))
            }
            Command::Auth(AuthCommand::Authenticate { .. }) => Ok(()),
            Command::Auth(_) | Command::Compact(_) => self.admin(caller),
            Command::Audit(audit) if matches!(**audit, AuditCommand::LimitClients(_)) => {
                self.admin(caller)
            }
            // These commands need no check when they are applied. Either a member issued them
            // itself, or the API checked the caller before proposing them.
            Command::LeaseRevoke { .. }
            | Command::LeaseGrant { .. }
            | Command::LeaseCheckpoint { .. }
            | Command::SkipRevisions { .. }
            | Command::Load(_)
            | Command::Audit(_)
            | Command::Migration(_)
            | Command::Alarm(_) => Ok(()),
        }
    }

    /// Checks a put. Attaching to a lease needs the same permission as revoking the lease, and
    /// `prev_kv` needs read permission.
    fn put(&self, caller: Option<&Caller>, put: &PutRequest, keys_of: KeysOf<'_>) -> Verdict {
        let key = KeyRange::single(put.key.clone());
        self.range(caller, Access::Write, &key)?;
        if put.lease != LeaseId::NONE {
            self.keys(caller, Access::Write, &keys_of(put.lease))?;
        }
        if put.prev_kv { self.range(caller, Access::Read, &key) } else { Ok(()) }
    }

    fn delete(&self, caller: Option<&Caller>, delete: &DeleteRangeRequest) -> Verdict {
        self.range(caller, Access::Write, &delete.range)?;
        if delete.prev_kv { self.range(caller, Access::Read, &delete.range) } else { Ok(()) }
    }

    /// Checks everything that a txn might do: its compares and both of its branches.
    pub fn txn(&self, caller: Option<&Caller>, txn: &TxnRequest, keys_of: KeysOf<'_>) -> Verdict {
        for compare in &txn.compare {
            self.range(caller, Access::Read, &compare.range)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                RequestOp::Range(range) => self.range(caller, Access::Read, &range.range)?,
                RequestOp::Put(put) => self.put(caller, put, keys_of)?,
                RequestOp::DeleteRange(delete) => self.delete(caller, delete)?,
                RequestOp::Txn(inner) => self.txn(caller, inner, keys_of)?,
            }
        }
        Ok(())
    }
}

/// Checks `covers` against known etcd results.
pub(super) fn self_check() {
    let range = |text: &str| match text.split_once("..") {
        None => KeyRange::single(text.to_owned()),
        Some((from, "")) => KeyRange::new(from.to_owned(), vec![0]),
        Some((from, to)) => KeyRange::new(from.to_owned(), to.to_owned()),
    };
    for (granted, requested, permitted) in [
        ("b..d", "b", true),
        ("b..d", "d", false),
        ("b..d", "b..d", true),
        ("b..d", "b..e", false),
        ("b..d", "a..c", false),
        ("b..d d..f", "b..f", true),
        ("b..d e..f", "b..f", false),
        ("b..", "c..", true),
        ("b..z", "c..", false),
        ("b..d c..", "b..", true),
        ("b", "b", true),
        ("b", "b\0", false),
        ("b", "b..b\0", true),
        ("b", "b..c", false),
        ("b b\0..c", "b..c", true),
        // An empty range needs permission only for its start key.
        ("c..d", "c..a", true),
        ("a..b", "c..a", false),
        ("", "a", false),
    ] {
        let granted: Vec<KeyRange> = granted.split_whitespace().map(range).collect();
        let granted: Vec<&KeyRange> = granted.iter().collect();
        assert_eq!(covers(&granted, &range(requested)), permitted, "{granted:?} and {requested:?}");
    }
}
