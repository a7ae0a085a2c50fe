//! Checks each auth decision of a member against the reference model at the same log index.
//!
//! A write is checked at the index of its own log entry, together with the rest of its response (in
//! `responses`).
//!
//! For reads, keepalives, watches and root-only RPCs, a member decides from its applied state. Such
//! a decision must equal the model's at the member's applied index. So, as in etcd, a lagging
//! member may still allow something that a later entry forbids.
//!
//! A separate check ensures that no response contains a key that its caller may not read.

use super::{History, Keyspace};
use crate::checkers::call::{Answer, Call, CallId};
use crate::checkers::invariants::control::control;
use crate::checkers::model::{Access, Users, Verdict};
use bytes::Bytes;
use quorate::kv::types::auth::Caller;
use quorate::kv::types::command::TxnRequest;
use quorate::kv::types::reply::{Reply, ReplyOp, TxnReply};
use quorate::kv::types::{ApiError, GroupId, KeyRange, LeaseId, LogIndex};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::sync::Arc;

/// The permission that a member must check before it serves a request.
#[derive(Clone, Debug)]
pub enum RequiredPermission {
    /// The member checks nothing up front. The state machine checks permissions when it applies the
    /// command.
    Nothing,
    /// The request must name a user.
    Known,
    /// The user must have the root role.
    Root,
    Read(KeyRange),
    ReadTxn(TxnRequest),
    /// The user must have this access to every key attached to the lease.
    Lease(LeaseId, Access),
    /// The user must have read access to the keys of all leases.
    Leases,
}

impl Keyspace {
    /// Returns the auth state after the entry at `index`.
    fn users_at(&self, index: LogIndex) -> Arc<Users> {
        let newest = self.users.range(..=index).next_back();
        newest.map_or_else(Arc::default, |(_, users)| users.clone())
    }

    fn revision_at(&self, index: LogIndex) -> i64 {
        let newest = self.positions.range(..=(index, usize::MAX)).next_back();
        newest.map_or(1, |(_, done)| done.outcome.revision)
    }

    fn verdict(
        &self,
        applied: LogIndex,
        caller: Option<&Caller>,
        demand: &RequiredPermission,
    ) -> Verdict {
        let users = self.users_at(applied);
        if !users.is_enabled() {
            return Ok(());
        }
        let keys_of = |id| self.model.lease_keys_at(id, self.revision_at(applied));
        match demand {
            RequiredPermission::Nothing => Ok(()),
            RequiredPermission::Known => users.known(caller),
            RequiredPermission::Root => users.admin(caller),
            RequiredPermission::Read(range) => users.range(caller, Access::Read, range),
            RequiredPermission::ReadTxn(txn) => users.txn(caller, txn, &keys_of),
            RequiredPermission::Lease(id, access) => {
                users.known(caller)?;
                users.keys(caller, *access, &keys_of(*id))
            }
            RequiredPermission::Leases => {
                users.known(caller)?;
                users.keys(caller, Access::Read, &self.model.leased_at(self.revision_at(applied)))
            }
        }
    }

    /// Checks that `caller` may read every key in a write's reply, under the auth state just before
    /// `index`.
    pub(super) fn check_reply_readable(
        &self,
        group: GroupId,
        caller: Option<&Caller>,
        index: LogIndex,
        reply: &Result<Reply, ApiError>,
    ) -> Checked {
        let mut keys = Vec::new();
        match reply {
            Ok(Reply::Put(put)) => keys.extend(put.prev_kv.iter().map(|kv| kv.key.clone())),
            Ok(Reply::DeleteRange(delete)) => {
                keys.extend(delete.prev_kvs.iter().map(|kv| kv.key.clone()));
            }
            Ok(Reply::Txn(txn)) => shown(txn, &mut keys),
            _ => {}
        }
        self.readable(group, caller, LogIndex(index.0 - 1), &keys, false)
    }

    fn readable(
        &self,
        group: GroupId,
        caller: Option<&Caller>,
        index: LogIndex,
        keys: &[Bytes],
        on_leases: bool,
    ) -> Checked {
        let users = self.users_at(index);
        for key in keys.iter().filter(|_| users.is_enabled()) {
            let right = match on_leases {
                true => users.keys(caller, Access::Read, std::slice::from_ref(key)),
                false => users.range(caller, Access::Read, &KeyRange::single(key.clone())),
            };
            ensure!(
                right.is_ok(),
                "read-without-right",
                "group {group} at {index}: key {key:?} was returned to {caller:?}, who may not \
                 read it ({right:?}); users: {:?}",
                users.rows()
            );
        }
        Ok(())
    }
}

/// Appends the keys that a txn's reply reveals to `keys`.
fn shown(txn: &TxnReply, keys: &mut Vec<Bytes>) {
    for reply in &txn.replies {
        match reply {
            ReplyOp::Range { reply, .. } => keys.extend(reply.kvs.iter().map(|kv| kv.key.clone())),
            ReplyOp::Late { .. } | ReplyOp::LateDelete { .. } => {}
            ReplyOp::Put { reply, .. } => {
                keys.extend(reply.prev_kv.iter().map(|kv| kv.key.clone()))
            }
            ReplyOp::DeleteRange { reply, .. } => {
                keys.extend(reply.prev_kvs.iter().map(|kv| kv.key.clone()));
            }
            ReplyOp::Txn(inner) => shown(inner, keys),
        }
    }
}

impl History {
    /// Records the user that the call was authenticated as, by the member that received it.
    pub fn set_caller(&mut self, call: CallId, caller: Option<Caller>) {
        if let Some(open) = self.open.get_mut(&call) {
            open.caller = caller;
        }
    }

    /// Checks a member's permission decision against the model's decision at the member's applied
    /// index.
    pub fn permitted(
        &self,
        group: GroupId,
        applied: LogIndex,
        caller: Option<&Caller>,
        demand: &RequiredPermission,
        verdict: &Verdict,
    ) -> Checked {
        let Some(keyspace) = self.groups.get(&group) else { return Ok(()) };
        let expected = keyspace.verdict(applied, caller, demand);
        ensure!(
            *verdict == expected,
            "wrong-permission",
            "group {group} at {applied}: the permission check {demand:?} for {caller:?} returned \
             {verdict:?}, expected {expected:?}; users: {:?}",
            keyspace.users_at(applied).rows()
        );
        Ok(())
    }

    /// Checks the permission decision on a read of `user`, when the member's applied index is not
    /// known. Some auth state that the read may have seen must lead to the same decision.
    pub fn check_read_decision(&self, call: CallId, user: &str, was_permitted: bool) -> Checked {
        let Some(open) = self.open.get(&call) else { return Ok(()) };
        let demand = match &open.call {
            Call::Range(range) => RequiredPermission::Read(range.range.clone()),
            Call::ReadTxn(txn) => RequiredPermission::ReadTxn(txn.clone()),
            _ => return Ok(()),
        };
        let keyspace = &self.groups[&open.group];
        let oldest = if open.call.is_serializable() { LogIndex::ZERO } else { open.floor.index };
        let changes = keyspace.users.range(oldest..).map(|(index, _)| *index);
        let is_explained = [oldest].into_iter().chain(changes).any(|index| {
            let auth_revision = keyspace.users_at(index).revision();
            let caller = Caller { user: user.to_owned(), auth_revision };
            keyspace.verdict(index, Some(&caller), &demand).is_ok() == was_permitted
        });
        ensure!(
            is_explained,
            "wrong-permission",
            "group {}: {:?} of {user} was {}, which no auth state since index {oldest} explains",
            open.group,
            open.call,
            if was_permitted { "served" } else { "denied" }
        );
        Ok(())
    }

    /// Checks the applied index from which a read is served or rejected. A linearizable read must
    /// reflect every earlier acknowledged change, including revoked permissions.
    pub fn read_from(&self, call: CallId, applied: LogIndex) -> Checked {
        let Some(open) = self.open.get(&call) else { return Ok(()) };
        ensure!(
            open.call.is_serializable() || applied >= open.floor.index,
            "linearizable-read",
            "group {}: {:?} was served at log position {applied}, but {} had been answered before \
             the call began",
            open.group,
            open.call,
            open.floor.index
        );
        Ok(())
    }

    /// Checks that `caller` may read every key that a read's response reveals.
    pub fn shown(
        &self,
        group: GroupId,
        applied: LogIndex,
        caller: Option<&Caller>,
        answer: &Answer,
    ) -> Checked {
        let Some(keyspace) = self.groups.get(&group) else { return Ok(()) };
        let mut keys = Vec::new();
        match answer {
            Answer::Range { reply, .. } => keys.extend(reply.kvs.iter().map(|kv| kv.key.clone())),
            Answer::ReadTxn { reply, .. } => shown(reply, &mut keys),
            Answer::Leases { leases, .. } => {
                keys.extend(leases.iter().flat_map(|lease| lease.2.iter().cloned()));
            }
            _ => {}
        }
        let on_leases = matches!(answer, Answer::Leases { .. });
        keyspace.readable(group, caller, applied, &keys, on_leases)
    }

    /// Checks that `token`, which a member accepted for `user` at log index `at`, is valid in the
    /// model.
    pub fn check_token(&self, group: GroupId, at: LogIndex, token: &str, user: &str) -> Checked {
        let Some(keyspace) = self.groups.get(&group) else { return Ok(()) };
        let users = keyspace.users_at(at);
        ensure!(
            users.token(token) == Some(user),
            "token-undead",
            "group {group} at {at}: token {token} was accepted for user {user}, but the model \
             maps it to {:?}",
            users.token(token)
        );
        Ok(())
    }
}

/// Checker self-tests for the auth invariants.
pub(super) fn self_check() {
    use super::self_test::{at, log, proposal};
    use quorate::kv::types::Command;
    use quorate::kv::types::auth::{AuthCommand, Permission, PermissionKind, ROOT};
    use quorate::kv::types::command::{Proposal, PutRequest, RangeRequest};
    use quorate::kv::types::reply::PutReply;
    use quorate_dst::kit::raft::Violation;
    use quorate_engine::multiraft::output::BOOT_INDEX;

    const G: GroupId = GroupId(1);
    let name = |name: &str| name.to_owned();
    let by = |user: &str, auth_revision| Caller { user: user.to_owned(), auth_revision };
    let commit = |h: &mut History, caller: Option<Caller>, command: Command| {
        let seq = h.groups[&G].next.0 - BOOT_INDEX.0 + 1;
        let proposal = Proposal { caller, ..proposal(seq, command) };
        h.commit(seq, G, &log(seq), Some(proposal)).map(|()| at(seq))
    };
    let put = |value: &'static str| {
        let (key, value) = (Bytes::from_static(b"b"), Bytes::from_static(value.as_bytes()));
        Command::Put(PutRequest { key, value, prev_kv: true, ..PutRequest::default() })
    };
    // Builds a history with two users: root, and bob, who may write `b` and read `c`. The history
    // then writes `b`, enables auth (at auth revision 9) and issues one token.
    let scenario = || -> Result<History, Violation> {
        let mut h = History::new(1, 0);
        let hash = Some(Bytes::from_static(b"hash"));
        let grant = |kind, key: &str| AuthCommand::RoleGrantPermission {
            role: name("some"),
            permission: Permission { kind, range: KeyRange::single(key.to_owned()) },
        };
        for command in [
            AuthCommand::UserAdd { user: name(ROOT), password_hash: hash.clone() },
            AuthCommand::UserGrantRole { user: name(ROOT), role: name(ROOT) },
            AuthCommand::UserAdd { user: name("bob"), password_hash: hash },
            AuthCommand::RoleAdd { role: name("some") },
            grant(PermissionKind::Write, "b"),
            grant(PermissionKind::Read, "c"),
            AuthCommand::UserGrantRole { user: name("bob"), role: name("some") },
            AuthCommand::UserChangePassword { user: name("bob"), password_hash: Bytes::new() },
        ] {
            commit(&mut h, None, Command::Auth(command))?;
        }
        commit(&mut h, None, put("before"))?;
        commit(&mut h, None, Command::Auth(AuthCommand::Enable))?;
        let token_prefix = name("t");
        let token = AuthCommand::Authenticate { user: name("bob"), token_prefix };
        commit(&mut h, None, Command::Auth(token))?;
        Ok(h)
    };
    let now = at(11);
    assert_eq!(scenario().expect("the scenario is valid").model(G).users().revision(), 9);
    control("wrong-caller", |corrupt| {
        let mut h = scenario()?;
        let call = h.begin(20, G, Call::Write(put("root's")));
        h.set_caller(call, Some(by(ROOT, 9)));
        // The call was authenticated as root at auth revision 9, so its log entry must name that
        // revision too. With `corrupt`, the entry names auth revision 10 instead.
        let logged = by(ROOT, if corrupt { 10 } else { 9 });
        let index = commit(&mut h, Some(logged), put("root's"))?;
        let prev_kv = h.model(G).range_at(&read("b"), 2).kvs.pop();
        let reply = Ok(Reply::Put(PutReply { prev_kv }));
        h.end(21, call, Answer::Wrote { reply, revision: 3, index })
    });
    control("wrong-permission", |corrupt| {
        let denied = Err(ApiError::PermissionDenied);
        let verdict = if corrupt { Ok(()) } else { denied };
        let demand = RequiredPermission::Read(KeyRange::single("b"));
        scenario()?.permitted(G, now, Some(&by("bob", 9)), &demand, &verdict)
    });
    control("wrong-permission", |corrupt| {
        // Auth is not enabled yet at log index 9. A member that has applied only up to that index
        // must therefore accept a caller even if the caller's auth revision is old.
        let verdict = if corrupt { Err(ApiError::AuthOldRevision) } else { Ok(()) };
        let demand = RequiredPermission::Read(KeyRange::single("c"));
        scenario()?.permitted(G, at(9), Some(&by("bob", 8)), &demand, &verdict)
    });
    control("wrong-permission", |corrupt| {
        let mut h = scenario()?;
        let call = h.begin(20, G, Call::Range(read("c")));
        h.check_read_decision(call, "bob", !corrupt)
    });
    control("read-without-right", |corrupt| {
        let h = scenario()?;
        let reply = h.model(G).range_at(&read("b"), 2);
        let caller = by(if corrupt { "bob" } else { ROOT }, 9);
        h.shown(G, now, Some(&caller), &Answer::Range { reply, revision: 2 })
    });
    control("read-without-right", |corrupt| {
        // Bob may write `b` but not read it, so he must not receive `prev_kv`.
        let mut h = scenario()?;
        let call = h.begin(20, G, Call::Write(put("bob's")));
        h.set_caller(call, Some(by("bob", 9)));
        let index = commit(&mut h, Some(by("bob", 9)), put("bob's"))?;
        let prev_kv = h.model(G).range_at(&read("b"), 2).kvs.pop();
        let answer = match corrupt {
            true => {
                Answer::Wrote { reply: Ok(Reply::Put(PutReply { prev_kv })), revision: 3, index }
            }
            false => Answer::Failed { error: ApiError::PermissionDenied, never: false },
        };
        h.end(21, call, answer)
    });
    control("linearizable-read", |corrupt| {
        let mut h = scenario()?;
        let disable = Command::Auth(AuthCommand::Disable);
        let call = h.begin(20, G, Call::Write(disable.clone()));
        h.set_caller(call, Some(by(ROOT, 9)));
        let index = commit(&mut h, Some(by(ROOT, 9)), disable)?;
        h.end(21, call, Answer::Wrote { reply: Ok(Reply::Auth), revision: 2, index })?;
        let call = h.begin(22, G, Call::Range(read("b")));
        h.read_from(call, if corrupt { now } else { index })
    });
    control("token-undead", |corrupt| {
        let mut h = scenario()?;
        let gone = AuthCommand::UserDelete { user: name("bob") };
        let index = commit(&mut h, Some(by(ROOT, 9)), Command::Auth(gone))?;
        let token = format!("t.{}", now.0);
        h.check_token(G, if corrupt { index } else { now }, &token, "bob")
    });

    fn read(key: &'static str) -> RangeRequest {
        RangeRequest { range: KeyRange::single(key), ..RangeRequest::default() }
    }
}
