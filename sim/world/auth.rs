//! Authenticates and authorizes calls before they reach the core, as the API does in production.
//!
//! The checks are the API's, in the same order. Each runs against the member's applied state, and
//! its result is compared with the model's users at that index.

use super::World;
use crate::checkers::call::{Answer, Call, CallId};
use crate::checkers::history::RequiredPermission;
use crate::checkers::model::{Access, Verdict};
use crate::plan::auth::Credential;
use crate::world::Live;
use crate::world::methods::*;
use crate::world::reads::{Held, Step};
use quorate::api::rpc_table;
use quorate::api::rpc_table::Access as RpcAccess;
use quorate::kv::auth::Need;
use quorate::kv::mvcc::ReadError;
use quorate::kv::types::audit::{Author, Identity, Origin};
use quorate::kv::types::auth::{AuthCommand, Caller};
use quorate::kv::types::command::AlarmAction;
use quorate::kv::types::{ApiError, Command, GroupId, LogIndex, StorageError};
use quorate::kv::{Action, KvAction};
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::core::action::Token;
use quorate_engine::types::version::ClusterVersion;
use std::sync::Arc;

/// One in this many lease TTL calls also asks for the lease's keys.
const KEYS_ONE_IN: u64 = 2;

/// The result of resolving a credential on a member.
pub enum AuthOutcome {
    Is(Option<Caller>),
    Refused(ApiError),
    /// The member has not yet applied the entry that created the token.
    NotYet,
}

/// Returns the permission that a call needs before it reaches the core. Reads need none yet,
/// because they are checked when they are served.
///
/// For most calls, the permission comes from the server's `rpc_table`. For alarms and for calls on
/// a lease, it depends on the request. The gRPC services check those themselves, and this function
/// imitates them.
fn required_permission(call: CallId, what: &Call) -> RequiredPermission {
    match what {
        Call::Write(Command::Alarm(alarm)) => match alarm.action {
            AlarmAction::Get => RequiredPermission::Known,
            _ => RequiredPermission::Root,
        },
        Call::KeepAlive(id) => RequiredPermission::Lease(*id, Access::Write),
        Call::LeaseTtl(id) if call.is_multiple_of(KEYS_ONE_IN) => {
            RequiredPermission::Lease(*id, Access::Read)
        }
        Call::LeaseTtl(_) => permission_of_rpc("/etcdserverpb.Lease/LeaseTimeToLive"),
        Call::Write(command) => {
            rpc_of(command).map_or(RequiredPermission::Nothing, permission_of_rpc)
        }
        Call::Range(_) | Call::ReadTxn(_) | Call::Leases => RequiredPermission::Nothing,
    }
}

/// Returns the permission that the server requires before it passes an RPC to its service.
fn permission_of_rpc(path: &str) -> RequiredPermission {
    let index = rpc_table::find(path).expect("the server has this RPC");
    match rpc_table::RPCS[index].access {
        RpcAccess::Open | RpcAccess::ByRequest => RequiredPermission::Nothing,
        RpcAccess::Known => RequiredPermission::Known,
        RpcAccess::Admin | RpcAccess::AdminNow => RequiredPermission::Root,
    }
}

/// Returns the path of the RPC that proposes `command`, or `None` if the simulated clients never
/// send that command.
fn rpc_of(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Put(_) => "/etcdserverpb.KV/Put",
        Command::DeleteRange(_) => "/etcdserverpb.KV/DeleteRange",
        Command::Txn(_) => "/etcdserverpb.KV/Txn",
        Command::Compact(_) => "/etcdserverpb.KV/Compact",
        Command::LeaseGrant { .. } => "/etcdserverpb.Lease/LeaseGrant",
        Command::LeaseRevoke { .. } => "/etcdserverpb.Lease/LeaseRevoke",
        Command::Alarm(_) => "/etcdserverpb.Maintenance/Alarm",
        Command::Auth(command) => match command {
            AuthCommand::Enable => "/etcdserverpb.Auth/AuthEnable",
            AuthCommand::Disable => "/etcdserverpb.Auth/AuthDisable",
            AuthCommand::Authenticate { .. } => "/etcdserverpb.Auth/Authenticate",
            AuthCommand::UserAdd { .. } => "/etcdserverpb.Auth/UserAdd",
            AuthCommand::UserDelete { .. } => "/etcdserverpb.Auth/UserDelete",
            AuthCommand::UserChangePassword { .. } => "/etcdserverpb.Auth/UserChangePassword",
            AuthCommand::UserGrantRole { .. } => "/etcdserverpb.Auth/UserGrantRole",
            AuthCommand::UserRevokeRole { .. } => "/etcdserverpb.Auth/UserRevokeRole",
            AuthCommand::RoleAdd { .. } => "/etcdserverpb.Auth/RoleAdd",
            AuthCommand::RoleDelete { .. } => "/etcdserverpb.Auth/RoleDelete",
            AuthCommand::RoleGrantPermission { .. } => "/etcdserverpb.Auth/RoleGrantPermission",
            AuthCommand::RoleRevokePermission { .. } => "/etcdserverpb.Auth/RoleRevokePermission",
        },
        Command::LeaseCheckpoint { .. }
        | Command::SkipRevisions { .. }
        | Command::Audit(_)
        | Command::Load(_)
        | Command::Migration(_)
        | Command::Compressed(_) => return None,
    })
}

/// Returns the permission that a read needs.
fn read_permission(what: &Call) -> RequiredPermission {
    match what {
        Call::Range(request) => RequiredPermission::Read(request.range.clone()),
        Call::ReadTxn(txn) => RequiredPermission::ReadTxn(txn.clone()),
        Call::Leases => RequiredPermission::Leases,
        _ => RequiredPermission::Nothing,
    }
}

/// Returns the caller to record with `command` in the Raft log. Some commands are authorized
/// beforehand and are proposed without a caller.
fn logged_caller(command: &Command, caller: Option<Caller>) -> Option<Caller> {
    match command {
        Command::LeaseGrant { .. }
        | Command::Alarm(_)
        | Command::Auth(AuthCommand::Authenticate { .. }) => None,
        _ => caller,
    }
}

/// Returns whether the call reaches the Raft log or a read barrier regardless of its permissions.
pub(super) fn always_reaches_core(credential: &Credential, what: &Call) -> bool {
    !matches!(credential, Credential::Token(_))
        && match what {
            Call::Range(_) | Call::ReadTxn(_) => true,
            Call::Write(command) => {
                matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_))
            }
            _ => false,
        }
}

#[easy_ext::ext(ReplicaAuthExt)]
pub(crate) impl Live {
    /// Checks that `caller` has the permission `demand` in this member's applied state. It uses the
    /// product's own permission checks, as the gRPC services do.
    fn permits(
        &self,
        group: GroupId,
        caller: Option<&Caller>,
        demand: &RequiredPermission,
    ) -> Result<Verdict, StorageError> {
        let Some(view) = self.view(group) else { return Ok(Ok(())) };
        let auth = view.auth();
        let keys = |id| Ok(view.lease(id, true)?.map(|info| info.keys).unwrap_or_default());
        let lease = |id, need| match auth.check_authenticated(caller) {
            Ok(()) => auth.check_lease(caller, need, || keys(id)),
            refused => Ok(refused),
        };
        match demand {
            RequiredPermission::Nothing => Ok(Ok(())),
            RequiredPermission::Known => Ok(auth.check_authenticated(caller)),
            RequiredPermission::Root => Ok(auth.check_admin(caller)),
            RequiredPermission::Read(range) => Ok(auth.check_range(caller, Need::Read, range)),
            RequiredPermission::ReadTxn(txn) => match view.permits_txn(caller, txn) {
                Ok(()) => Ok(Ok(())),
                Err(ReadError::Api(error)) => Ok(Err(error)),
                Err(ReadError::Storage(error)) => Err(error),
            },
            RequiredPermission::Lease(id, Access::Read) => lease(*id, Need::Read),
            RequiredPermission::Lease(id, Access::Write) => lease(*id, Need::Write),
            RequiredPermission::Leases => match auth.check_admin(caller) {
                Err(error) if caller.is_none() => Ok(Err(error)),
                Err(_) => {
                    for info in view.leases()? {
                        if let Err(error) = lease(info.id, Need::Read)? {
                            return Ok(Err(error));
                        }
                    }
                    Ok(Ok(()))
                }
                Ok(()) => Ok(Ok(())),
            },
        }
    }
}

#[easy_ext::ext(AuthExt)]
pub(crate) impl World {
    fn resolve_credential(
        &mut self,
        m: usize,
        group: GroupId,
        by: &Credential,
    ) -> Result<AuthOutcome, Violation> {
        if !self.app.plan.auth.on {
            return Ok(AuthOutcome::Is(None));
        }
        let now_ms = self.slots[m].now_ms(self.now_us);
        let live = self.live(m);
        let Some(auth) = live.auth(group).filter(|auth| auth.is_enabled()) else {
            return Ok(AuthOutcome::Is(None));
        };
        let current_caller =
            |user| AuthOutcome::Is(Some(Caller { user, auth_revision: auth.revision() }));
        let token = match by {
            Credential::Nobody => return Ok(AuthOutcome::Is(None)),
            Credential::Certificate(name) => return Ok(current_caller(name.clone())),
            Credential::Signed(caller) => return Ok(AuthOutcome::Is(Some(caller.clone()))),
            Credential::Token(token) => token,
        };
        let (at, user) = self.app.frontend(m).token_user(group, token, now_ms);
        let index = token.split_once('.').and_then(|(_, index)| index.parse().ok());
        match user {
            Some(user) => {
                self.app.history.check_token(group, at, token, &user)?;
                Ok(current_caller(user))
            }
            None if index.is_some_and(|index| at < LogIndex(index)) => Ok(AuthOutcome::NotYet),
            None => Ok(AuthOutcome::Refused(ApiError::InvalidAuthToken)),
        }
    }

    /// Returns the caller that a certificate names, with the member's current auth revision.
    fn certificate_caller(&mut self, m: usize, group: GroupId, by: &Credential) -> Option<Caller> {
        let auth = self.live(m).auth(group).filter(|auth| auth.is_enabled())?;
        match by {
            Credential::Certificate(user) => {
                Some(Caller { user: user.clone(), auth_revision: auth.revision() })
            }
            _ => None,
        }
    }

    /// Authenticates, authorizes and dispatches a call. `waited` is true if the call has already
    /// passed a read barrier.
    fn admit(
        &mut self,
        m: usize,
        call: CallId,
        group: GroupId,
        what: &Arc<Call>,
        by: Credential,
        waited: bool,
    ) -> Checked {
        let token = Token(call);
        let live = self.live(m);
        if group != GroupId::ROOT && live.has_state(group) && live.applied(group) == LogIndex::ZERO
        {
            return self.refuse(call, ApiError::KeyspaceElsewhere, true);
        }
        let caller = match self.resolve_credential(m, group, &by)? {
            AuthOutcome::Is(caller) => caller,
            AuthOutcome::NotYet if !waited => {
                let held = Held { group, what: what.clone(), step: Step::Authorize(by) };
                self.app.frontend(m).reads.insert(call, held);
                return self.act(m, Action::Read { group, token });
            }
            AuthOutcome::NotYet => return self.refuse(call, ApiError::InvalidAuthToken, true),
            AuthOutcome::Refused(error) => return self.refuse(call, error, true),
        };
        let demand = required_permission(call, what);
        if matches!(demand, RequiredPermission::Lease(..)) && self.is_auth_enabled(m, group) {
            // The permission depends on which keys are attached to the lease, and this member may
            // not have applied the latest put that attached one. So wait for a read barrier
            // (ReadIndex) before checking the permission.
            if !waited {
                let held = Held { group, what: what.clone(), step: Step::Authorize(by) };
                self.app.frontend(m).reads.insert(call, held);
                return self.act(m, Action::Read { group, token });
            }
            let applied = self.live(m).applied(group);
            self.app.history.read_from(call, applied)?;
        }
        if let Err(error) = self.permits(m, group, caller.as_ref(), &demand)? {
            return self.refuse(call, error, true);
        }
        if self.slots[m].live.is_none() {
            return Ok(());
        }
        if let (Call::Write(command), quota @ 1..) = (&**what, self.plan.quota_bytes)
            && let Some(view) = self.live(m).view(group)
        {
            match quorate::member::admits_rewrites(
                command,
                &view,
                self.live(m).applier().pressure(),
                quota,
            ) {
                Ok(true) => {}
                Ok(false) => return self.refuse(call, ApiError::NoSpace, true),
                Err(error) => return self.read_failed(m, Some(call), &error),
            }
        }
        if !what.is_serializable() {
            self.admitted(m, call, group);
        }
        match &**what {
            Call::Write(command) => {
                let caller = logged_caller(command, caller);
                self.app.history.set_caller(call, caller.clone());
                let version = self.live(m).member.core.root().version;
                let origin = (version >= ClusterVersion::V6 && command.has_origin()).then(|| {
                    let identity =
                        Identity { user: format!("user-{}", call % 3), ..Identity::default() };
                    Origin { time_ms: call, author: Author::new(&identity, 0) }
                });
                let mut command = quorate::kv::Request { caller, origin, command: command.clone() };

                // Every other write is left to the replicas to compress, as a large one would be.
                let core = &self.live(m).member.core;
                if core.root().version >= ClusterVersion::V5 && call.is_multiple_of(2) {
                    let codec = quorate::kv::mvcc::Codec::of(core.root().version);
                    command.compress(codec, core.config().request_bytes_max);
                }
                self.act(m, Action::Propose { group, token, command })
            }
            Call::KeepAlive(lease)
                if call.is_multiple_of(2)
                    && self.live(m).member.core.root().version >= ClusterVersion::V4 =>
            {
                self.renew_in_batch(m, call, group, *lease)
            }
            Call::KeepAlive(lease) => self.act(
                m,
                Action::Extension(KvAction::Lease { group, token, lease: *lease, renew: true }),
            ),
            Call::LeaseTtl(lease) => self.act(
                m,
                Action::Extension(KvAction::Lease { group, token, lease: *lease, renew: false }),
            ),
            read if read.is_serializable() => self.read_now(m, call, group, what, caller),
            _ => {
                let held = Held { group, what: what.clone(), step: Step::Read(caller) };
                self.app.frontend(m).reads.insert(call, held);
                self.act(m, Action::Read { group, token })
            }
        }
    }

    fn is_auth_enabled(&mut self, m: usize, group: GroupId) -> bool {
        self.app.plan.auth.on
            && self.live(m).has_state(group)
            && self.live(m).auth(group).is_some_and(|auth| auth.is_enabled())
    }

    /// Returns member `m`'s decision on whether `caller` has the permission `demand`. Reports a
    /// violation if the reference model decides differently at the member's applied index.
    fn permits(
        &mut self,
        m: usize,
        group: GroupId,
        caller: Option<&Caller>,
        demand: &RequiredPermission,
    ) -> Result<Verdict, Violation> {
        // Allow the call if the member does not have the group, because there are no users to check
        // against. The code that handles the call next reports that the group is gone.
        if !self.app.plan.auth.on || !self.live(m).has_state(group) {
            return Ok(Ok(()));
        }
        let live = self.live(m);
        let applied = live.applied(group);
        let counts = live.auth(group).is_some_and(|auth| auth.is_enabled());
        let verdict = match live.permits(group, caller, demand) {
            Ok(verdict) => verdict,
            Err(error) => {
                self.read_failed(m, None, &error)?;
                return Ok(Err(ApiError::Stopped));
            }
        };
        self.app.history.permitted(group, applied, caller, demand, &verdict)?;
        if counts && !matches!(demand, RequiredPermission::Nothing) {
            self.report.count("permitted requests", u64::from(verdict.is_ok()));
            self.report.count("denied requests", u64::from(verdict.is_err()));
        }
        Ok(verdict)
    }

    /// Fails the call with `error`. `never` guarantees that the call will not take effect later.
    fn refuse(&mut self, call: CallId, error: ApiError, never: bool) -> Checked {
        self.answer(call, Answer::Failed { error, never });
        Ok(())
    }

    /// Serves a read from the member's latest applied state, on behalf of `caller`.
    fn read_now(
        &mut self,
        m: usize,
        call: CallId,
        group: GroupId,
        what: &Call,
        caller: Option<Caller>,
    ) -> Checked {
        let applied = self.live(m).applied(group);
        // Skip this check if the apply worker has already destroyed the group, which the core may
        // not know yet. The read below then reports that the group is gone.
        if self.live(m).has_state(group) {
            self.app.history.read_from(call, applied)?;
        }
        if let Err(error) = self.permits(m, group, caller.as_ref(), &read_permission(what))? {
            return self.refuse(call, error, false);
        }
        if !matches!(what, Call::Leases) {
            return self.begin_read(m, call, group, what, caller);
        }
        match self.live(m).read_all_leases(group) {
            Ok(answer) => {
                self.app.history.shown(group, applied, caller.as_ref(), &answer)?;
                self.check_lease_list(m, group, &answer)?;
                self.answer(call, answer);
            }
            Err(error) => return self.read_failed(m, Some(call), &error),
        }
        Ok(())
    }
}
