//! Client identities and credentials, for seeds that enable auth.
//!
//! Client 0 is the *operator*, which authenticates as root by certificate. In each group it creates
//! users and roles and then enables auth. It repeats this setup if another client deletes part of
//! it, and it may disable auth for a while.
//!
//! Root also makes the calls of multi-call programs (`programs`) and of lease keepers
//! (`lease_holders`), and the calls that must succeed after fault injection.
//!
//! The other clients authenticate with a simple token, a signed token or a certificate. Like etcd's
//! client, they request a new token if theirs is unknown or has an old auth revision.

use super::programs::PROGRAM_LEASES;
use super::{Client, LEASES_EACH, LEASES_MAX};
use crate::checkers::call::{Answer, Call, LeaseRow};
use crate::plan::Plan;
use crate::plan::auth::{Credential, ROLES, USERS, permission};
use bytes::Bytes;
use quorate::kv::types::auth::{AuthCommand, Caller, ROOT};
use quorate::kv::types::reply::Reply;
use quorate::kv::types::{ApiError, Command, GroupId, KeyRange};
use quorate_dst::world::client::LATE_CALLS;
use quorate_raft::types::prng::Prng;

/// How a client authenticates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuthMethod {
    Token,
    Signed,
    Certificate,
}

/// A client's user name and authentication method.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    user: &'static str,
    method: AuthMethod,
}

/// A client's auth state in one group.
#[derive(Clone, Debug, Default)]
pub(super) struct AuthState {
    credential: Credential,
    /// The previous credential, which is sometimes sent on purpose.
    older: Credential,
    /// Whether an error has indicated that the client needs a new token.
    needs_token: bool,
    /// If this client is the operator (client 0), the index of its next command in the list that
    /// `setup` returns.
    step: usize,
    /// Whether the operator has disabled auth temporarily.
    paused: bool,
}

impl Identity {
    pub(super) fn new(plan: &Plan, id: u64) -> Identity {
        let mut rng = plan.stream(&format!("person-{id}"));
        let user = match rng.below(4) {
            0 => ROOT,
            n => USERS[(n as usize - 1) % 2],
        };
        let method =
            [AuthMethod::Token, AuthMethod::Token, AuthMethod::Signed, AuthMethod::Certificate]
                [rng.below(4) as usize];
        if id == 0 {
            Identity { user: ROOT, method: AuthMethod::Certificate }
        } else {
            Identity { user, method }
        }
    }
}

/// Returns a random key range to grant to a role.
fn some_range(rng: &mut Prng, plan: &Plan) -> KeyRange {
    let hot = |rng: &mut Prng| plan.key(true, rng.below(plan.hot_keys));
    if plan.auth.edges && rng.chance(1, 3) {
        let key = hot(rng);
        return edge(rng, key);
    }
    match rng.below(6) {
        0 => KeyRange::single(hot(rng)),
        1 => KeyRange::new("hot/", "hot0"),
        2 => KeyRange::new("cold/", "cold0"),
        3 => KeyRange::new(hot(rng), vec![0]),
        4 => KeyRange::new(plan.key(false, rng.below(plan.cold_keys)), "hot/zz"),
        _ => KeyRange::new(vec![0], vec![0]),
    }
}

/// Returns a key range that begins or ends just after `key`, to test the boundaries of permissions.
/// The range is one of: `key` alone (as a single key, or as a range up to `key` plus a zero byte),
/// `key` and the keys that directly follow it, or only keys after `key`.
pub(super) fn edge(rng: &mut Prng, key: Bytes) -> KeyRange {
    let with_suffix = |byte: u8| [&key[..], &[byte]].concat();
    match rng.below(4) {
        0 => KeyRange::single(key),
        1 => KeyRange::new(key.clone(), with_suffix(0)),
        2 => KeyRange::new(key.clone(), with_suffix(b'!')),
        _ => KeyRange::new(with_suffix(0), "hot0"),
    }
}

/// Returns the operator's auth commands for a group, in order. The last one enables auth.
fn setup(plan: &Plan, group: GroupId) -> Vec<AuthCommand> {
    let mut rng = plan.stream(&format!("auth-setup-{group}"));
    let name = |name: &str| name.to_owned();
    let add = |user: &str| AuthCommand::UserAdd {
        user: name(user),
        password_hash: Some(Bytes::from(format!("{user}'s"))),
    };
    let grant_role =
        |user: &str, role: &str| AuthCommand::UserGrantRole { user: name(user), role: name(role) };
    let mut steps = vec![add(ROOT), grant_role(ROOT, ROOT)];
    for (user, role) in USERS.iter().zip(ROLES) {
        let range = some_range(&mut rng, plan);
        let permission = permission(&mut rng, range);
        steps.extend([
            add(user),
            AuthCommand::RoleAdd { role: name(role) },
            AuthCommand::RoleGrantPermission { role: name(role), permission },
            grant_role(user, role),
        ]);
    }
    steps.push(AuthCommand::Enable);
    steps
}

impl Client {
    /// Returns an auth call that takes priority over the client's normal workload: a request for a
    /// token or, for the operator (client 0), the next step in setting up auth.
    pub(super) fn auth_call(&mut self, plan: &Plan, group: GroupId) -> Option<Call> {
        let identity = self.identity.clone()?;
        let auth_state = self.auth_state.entry(group).or_default();
        let call = |command| Some(Call::Write(Command::Auth(command)));
        if self.id == 0 && self.state.nth < LATE_CALLS {
            let steps = setup(plan, group);
            let odds = if auth_state.paused { (1, 6) } else { (2, 3) };
            if auth_state.step < steps.len() && self.state.rng.chance(odds.0, odds.1) {
                return call(steps[auth_state.step].clone());
            }
            // Occasionally enable auth again, in case an unanswered `Disable` took effect.
            if self.state.rng.chance(1, 20) {
                return call(AuthCommand::Enable);
            }
        }
        if auth_state.needs_token
            && identity.method != AuthMethod::Certificate
            && self.rng.chance(3, 4)
        {
            let token_prefix = match identity.method {
                AuthMethod::Token => format!("t{}-{}", self.id, self.nth),
                _ => String::new(),
            };
            return call(AuthCommand::Authenticate {
                user: identity.user.to_owned(),
                token_prefix,
            });
        }
        None
    }

    /// Returns the credential to send with `call`.
    pub fn credential(&mut self, plan: &Plan, group: GroupId, call: &Call) -> Credential {
        let Some(identity) = self.identity.clone() else { return Credential::Nobody };
        let program = self.running.as_ref().is_some_and(|r| r.pending.as_ref() == Some(call));
        if self.id == 0 || self.keeper.is_some() || program {
            return Credential::root();
        }
        let auth_state = self.auth_state.entry(group).or_default();
        let is_bogus = plan.auth.strangers && self.state.rng.chance(1, 12);
        match (identity.method, &auth_state.credential) {
            (_, Credential::Signed(caller)) if is_bogus => {
                let mut caller = caller.clone();
                caller.auth_revision -= self.rng.below(caller.auth_revision);
                Credential::Signed(caller)
            }
            (AuthMethod::Token, _) if is_bogus => auth_state.older.clone(),
            (AuthMethod::Certificate, _) if is_bogus => {
                Credential::Certificate("nobody".to_owned())
            }
            (AuthMethod::Certificate, _) => Credential::Certificate(identity.user.to_owned()),
            (_, credential) => credential.clone(),
        }
    }

    /// Updates the client's credentials from a response. If the client is the operator, which sets
    /// up auth, also records how far that setup has got.
    pub fn update_auth_state(&mut self, plan: &Plan, group: GroupId, call: &Call, answer: &Answer) {
        let Some(identity) = self.identity.clone() else { return };
        if let (Answer::Leases { leases, .. }, true) = (answer, plan.auth.edges) {
            self.learn_leases(plan, group, leases);
        }
        let auth_state = self.auth_state.entry(group).or_default();
        let command = match call {
            Call::Write(Command::Auth(command)) => Some(command),
            _ => None,
        };
        match (command, answer) {
            (
                Some(AuthCommand::Authenticate { user, .. }),
                Answer::Wrote { reply: Ok(Reply::Authenticated { token, auth_revision }), .. },
            ) if user == identity.user => {
                let signed = Caller { user: user.clone(), auth_revision: *auth_revision };
                let new = match identity.method {
                    AuthMethod::Token if !token.is_empty() => Credential::Token(token.clone()),
                    AuthMethod::Signed => Credential::Signed(signed),
                    _ => return,
                };
                auth_state.older = std::mem::replace(&mut auth_state.credential, new);
                auth_state.needs_token = false;
            }
            (Some(AuthCommand::Authenticate { .. }), Answer::Failed { error, .. }) => {
                if matches!(error, ApiError::AuthNotEnabled | ApiError::AuthFailed) {
                    auth_state.needs_token = false;
                }
            }
            (_, Answer::Failed { error, .. }) => {
                auth_state.needs_token |= matches!(
                    error,
                    ApiError::UserEmpty | ApiError::InvalidAuthToken | ApiError::AuthOldRevision
                );
            }
            _ => {}
        }
        if let (0, Some(command)) = (self.id, command) {
            auth_state.record_operator_step(&setup(plan, group), command, answer);
        }
    }

    /// Remembers other clients' leases, so that this client can use and revoke them. Skips the
    /// leases of clients that rely on keeping them (see `programs` and `lease_holders`).
    fn learn_leases(&mut self, plan: &Plan, group: GroupId, leases: &[LeaseRow]) {
        let known = &mut self.memory.entry(group).or_default().leases;
        let free =
            |id: u64| id % LEASES_EACH < PROGRAM_LEASES && id / LEASES_EACH < plan.clients as u64;
        for (id, ..) in leases.iter().rev().filter(|lease| free(lease.0.0 as u64)).take(3) {
            if !known.contains(id) {
                known.push(*id);
            }
        }
        known.drain(..known.len().saturating_sub(LEASES_MAX));
    }

    /// Generates a random change to users and roles, for runs that enable auth. The command never
    /// disables auth, which only the operator (client 0) does. After fault injection ends, the
    /// command changes nothing, so that the calls of the final checks keep their permissions.
    pub(super) fn auth_change(&mut self, plan: &Plan) -> AuthCommand {
        let name = |name: &str| name.to_owned();
        let user = match self.rng.below(9) {
            0 => name(ROOT),
            1 => name(""),
            n => name(USERS[n as usize % 3]),
        };
        let role = match self.rng.below(9) {
            0 => name(ROOT),
            n => name(ROLES[n as usize % 2]),
        };
        let hash = Bytes::from(format!("hash-{}-{}", self.id, self.nth));
        let root = self.identity.as_ref().is_some_and(|identity| identity.user == ROOT);
        let range = some_range(&mut self.rng, plan);
        let kind = self.rng.below(16);
        if self.nth >= LATE_CALLS || kind == 0 {
            return AuthCommand::Authenticate { user, token_prefix: format!("x{}", self.nth) };
        }
        match kind {
            1 => AuthCommand::Enable,
            2 | 3 if self.id == 0 && plan.auth.toggles || kind == 2 && !root => {
                AuthCommand::Disable
            }
            2..=4 => {
                let password_hash = self.rng.chance(3, 4).then_some(hash);
                AuthCommand::UserAdd { user, password_hash }
            }
            5 => AuthCommand::UserDelete { user },
            6 => AuthCommand::UserChangePassword { user, password_hash: hash },
            7 | 8 => AuthCommand::UserGrantRole { user, role },
            9 => AuthCommand::UserRevokeRole { user, role },
            10 => AuthCommand::RoleAdd { role },
            11 => AuthCommand::RoleDelete { role },
            12..=14 => {
                let permission = permission(&mut self.rng, range);
                AuthCommand::RoleGrantPermission { role, permission }
            }
            _ => AuthCommand::RoleRevokePermission { role, range },
        }
    }
}

impl AuthState {
    fn record_operator_step(
        &mut self,
        steps: &[AuthCommand],
        command: &AuthCommand,
        answer: &Answer,
    ) {
        let error = match answer {
            Answer::Wrote { reply: Ok(_), .. } => None,
            Answer::Failed { error, .. } => Some(error),
            _ => return,
        };
        if *command == AuthCommand::Disable && error.is_none() {
            (self.step, self.paused) = (steps.len() - 1, true);
        } else if steps.get(self.step) == Some(command) {
            match error {
                None | Some(ApiError::UserExists | ApiError::RoleExists) => self.step += 1,
                // Another client has deleted a user or role that an earlier setup step created, so
                // start the setup over.
                Some(
                    ApiError::RootUserNotExist
                    | ApiError::RootRoleNotExist
                    | ApiError::UserNotFound
                    | ApiError::RoleNotFound,
                ) => self.step = 0,
                Some(_) => {}
            }
            self.paused &= self.step < steps.len();
        }
    }
}
