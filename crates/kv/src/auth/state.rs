//! The users and roles at one applied index.

use super::rights::Rights;
use crate::types::auth::{AuthCommand, PasswordId, Permission, PermissionKind, ROOT, TokenChange};
use crate::types::reply::Reply;
use crate::types::{ApiError, KeyRange, LogIndex};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::varint::{put_bytes, put_strings, put_varint};
use sha1::{Digest, Sha1};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// `None` for a user without a password.
    pub password_hash: Option<Bytes>,
    pub roles: BTreeSet<String>,
    /// The effective permissions, derived from `roles`.
    pub(super) rights: Rights,
}

impl User {
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.contains(role)
    }
}

/// A role's permissions: the kind of access for each (key, range end).
type Role = BTreeMap<(Bytes, Bytes), PermissionKind>;

/// A keyspace's users and roles, its auth revision, and whether auth is enabled. Clones share the
/// individual users and roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthState {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<Role>>,
}

impl Default for AuthState {
    fn default() -> AuthState {
        // The auth revision starts at 1.
        AuthState { enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

/// The outcome of one auth command.
#[derive(Debug)]
pub struct AuthDone {
    pub reply: Reply,
    /// Changes to the stored form of the auth state, as key-value pairs. A value of `None` removes
    /// the key.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    pub tokens: Vec<TokenChange>,
}

/// Not a bcrypt hash, so no password matches it. Unlike a user without a hash, its user can be given one.
const UNMATCHABLE_HASH: &[u8] = b"*";

const CONFIG: u8 = b'c';
const USER: u8 = b'u';
const ROLE: u8 = b'r';

impl AuthState {
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }
    pub fn revision(&self) -> u64 {
        self.revision
    }
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }
    /// Returns the ID of a user's current password, which is 0 if the user does not exist.
    pub fn password_id(&self, name: &str) -> PasswordId {
        let Some(user) = self.user(name) else { return PasswordId::default() };
        let digest = Sha1::digest(user.password_hash.as_deref().unwrap_or_default());
        PasswordId(u64::from_be_bytes(*digest.first_chunk().expect("SHA-1 has 20 bytes")))
    }
    /// Returns all users, ordered by name.
    pub fn users(&self) -> impl Iterator<Item = (&String, &User)> {
        self.users.iter().map(|(name, user)| (name, &**user))
    }
    pub fn roles(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }
    /// Returns a role's permissions ordered by key, or `None` if the role does not exist.
    pub fn permissions(&self, role: &str) -> Option<Vec<Permission>> {
        let role = self.roles.get(role)?;
        Some(permissions(role).collect())
    }

    /// Applies an auth command. On error, nothing is changed. `index` is the command's log index,
    /// which is appended to a new token to make it unique.
    pub fn apply(&mut self, command: &AuthCommand, index: LogIndex) -> Result<AuthDone, ApiError> {
        let mut done = AuthDone { reply: Reply::Auth, rows: Vec::new(), tokens: Vec::new() };
        match command {
            AuthCommand::Enable => {
                if !self.enabled {
                    let root = self.user(ROOT).ok_or(ApiError::RootUserNotExist)?;
                    if !root.has_role(ROOT) {
                        return Err(ApiError::RootRoleNotExist);
                    }
                    self.enabled = true;
                    self.store_config(&mut done);
                }
            }
            AuthCommand::Disable => {
                if self.enabled {
                    self.enabled = false;
                    done.tokens.push(TokenChange::AllGone);
                    self.commit(&mut done);
                }
            }
            AuthCommand::Authenticate { user, token_prefix } => {
                self.authenticate(user, token_prefix, index, &mut done)?;
            }
            AuthCommand::UserAdd { .. }
            | AuthCommand::UserDelete { .. }
            | AuthCommand::UserChangePassword { .. }
            | AuthCommand::UserGrantRole { .. }
            | AuthCommand::UserRevokeRole { .. } => self.apply_user(command, &mut done)?,
            AuthCommand::RoleAdd { .. }
            | AuthCommand::RoleDelete { .. }
            | AuthCommand::RoleGrantPermission { .. }
            | AuthCommand::RoleRevokePermission { .. } => self.apply_role(command, &mut done)?,
        }
        Ok(done)
    }

    /// Issues a token to a user whose password the proposing member has verified. The reply carries
    /// the current auth revision, so that the proposing member can tell whether the password may
    /// have changed since it was verified.
    fn authenticate(
        &self,
        user: &str,
        token_prefix: &str,
        index: LogIndex,
        done: &mut AuthDone,
    ) -> Result<(), ApiError> {
        if !self.enabled {
            return Err(ApiError::AuthNotEnabled);
        }
        if self.user(user).is_none_or(|user| user.password_hash.is_none()) {
            return Err(ApiError::AuthFailed);
        }
        let mut token = String::new();
        if !token_prefix.is_empty() {
            token = format!("{token_prefix}.{}", index.0);
            let password = self.password_id(user);
            done.tokens.push(TokenChange::Granted {
                token: token.clone(),
                user: user.into(),
                password,
            });
        }
        done.reply = Reply::Authenticated { token, auth_revision: self.revision };
        Ok(())
    }

    fn apply_user(&mut self, command: &AuthCommand, done: &mut AuthDone) -> Result<(), ApiError> {
        let known = |name: &String| self.users.get(name).ok_or(ApiError::UserNotFound);
        let (name, user) = match command {
            AuthCommand::UserAdd { user: name, password_hash } => {
                if name.is_empty() {
                    return Err(ApiError::UserEmpty);
                }
                if self.users.contains_key(name) {
                    return Err(ApiError::UserExists);
                }
                (name, User { password_hash: password_hash.clone(), ..User::default() })
            }
            AuthCommand::UserDelete { user: name } => {
                if self.enabled && name == ROOT {
                    return Err(ApiError::InvalidAuthManagement);
                }
                known(name)?;
                self.users.remove(name);
                done.rows.push((row(USER, name), None));
                done.tokens.push(TokenChange::UserGone { user: name.clone() });
                self.commit(done);
                return Ok(());
            }
            AuthCommand::UserChangePassword { user: name, password_hash } => {
                let mut user = User::clone(known(name)?);
                // Changing the password of a user that was created without one leaves the user
                // without a password.
                user.password_hash = user.password_hash.map(|_| password_hash.clone());
                done.tokens.push(TokenChange::UserGone { user: name.clone() });
                (name, user)
            }
            AuthCommand::UserGrantRole { user: name, role } => {
                let mut user = User::clone(known(name)?);
                // The root role can be granted even if it has not been created.
                if role != ROOT && !self.roles.contains_key(role) {
                    return Err(ApiError::RoleNotFound);
                }
                if !user.roles.insert(role.clone()) {
                    return Ok(());
                }
                (name, user)
            }
            AuthCommand::UserRevokeRole { user: name, role } => {
                if self.enabled && name == ROOT && role == ROOT {
                    return Err(ApiError::InvalidAuthManagement);
                }
                let mut user = User::clone(known(name)?);
                if !user.roles.remove(role) {
                    return Err(ApiError::RoleNotGranted);
                }
                (name, user)
            }
            other => unreachable!("not about a user: {other:?}"),
        };
        self.store_user(name, user, done);
        self.commit(done);
        Ok(())
    }

    fn apply_role(&mut self, command: &AuthCommand, done: &mut AuthDone) -> Result<(), ApiError> {
        let known = |name: &String| self.roles.get(name).ok_or(ApiError::RoleNotFound);
        let (name, role) = match command {
            AuthCommand::RoleAdd { role: name } => {
                if name.is_empty() {
                    return Err(ApiError::RoleEmpty);
                }
                if self.roles.contains_key(name) {
                    return Err(ApiError::RoleExists);
                }
                (name, Role::default())
            }
            AuthCommand::RoleDelete { role: name } => {
                if self.enabled && name == ROOT {
                    return Err(ApiError::InvalidAuthManagement);
                }
                known(name)?;
                self.roles.remove(name);
                done.rows.push((row(ROLE, name), None));
                for (user, mut without) in self.users_with_role(name) {
                    without.roles.remove(name);
                    self.store_user(&user, without, done);
                }
                self.commit(done);
                return Ok(());
            }
            AuthCommand::RoleGrantPermission { role: name, permission } => {
                if !is_valid(&permission.range) {
                    return Err(ApiError::InvalidAuthManagement);
                }
                let mut role = Role::clone(known(name)?);
                let KeyRange { key, end } = permission.range.clone();
                role.insert((key, end), permission.kind);
                (name, role)
            }
            AuthCommand::RoleRevokePermission { role: name, range } => {
                let mut role = Role::clone(known(name)?);
                if role.remove(&(range.key.clone(), range.end.clone())).is_none() {
                    return Err(ApiError::PermissionNotGranted);
                }
                (name, role)
            }
            other => unreachable!("not about a role: {other:?}"),
        };
        done.rows.push((row(ROLE, name), Some(encode_role(&role))));
        self.roles.insert(name.clone(), Arc::new(role));
        for (name, user) in self.users_with_role(name) {
            self.insert_user(name, user);
        }
        self.commit(done);
        Ok(())
    }

    fn users_with_role(&self, role: &str) -> Vec<(String, User)> {
        let users_with_role = self.users.iter().filter(|(_, user)| user.has_role(role));
        users_with_role.map(|(name, user)| (name.clone(), User::clone(user))).collect()
    }

    /// Recomputes the user's effective permissions and inserts the user.
    fn insert_user(&mut self, name: String, mut user: User) {
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        let all: Vec<Permission> = roles.flat_map(|role| permissions(role)).collect();
        user.rights = Rights::of(all.iter());
        self.users.insert(name, Arc::new(user));
    }

    fn store_user(&mut self, name: &str, user: User, done: &mut AuthDone) {
        done.rows.push((row(USER, name), Some(encode_user(&user))));
        self.insert_user(name.to_owned(), user);
    }

    fn commit(&mut self, done: &mut AuthDone) {
        self.revision += 1;
        self.store_config(done);
    }

    fn store_config(&self, done: &mut AuthDone) {
        done.rows.push((row(CONFIG, ""), Some(self.encode_config())));
    }

    fn encode_config(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(u8::from(self.enabled));
        put_varint(&mut out, self.revision);
        out.freeze()
    }

    /// Builds the state from imported users (name, password hash, roles) and roles. Permissions
    /// with an invalid range are dropped.
    pub fn from_parts(
        enabled: bool,
        revision: u64,
        users: Vec<(String, Option<Bytes>, BTreeSet<String>)>,
        roles: Vec<(String, Vec<Permission>)>,
    ) -> AuthState {
        let mut state = AuthState { enabled, revision, ..AuthState::default() };
        for (name, permissions) in roles {
            let permissions = permissions.into_iter().filter(|given| is_valid(&given.range));
            let role = permissions.map(|given| ((given.range.key, given.range.end), given.kind));
            state.roles.insert(name, Arc::new(role.collect()));
        }
        for (name, password_hash, roles) in users {
            state.insert_user(name, User { password_hash, roles, rights: Rights::default() });
        }
        state
    }

    /// Returns these users with auth enabled, and with a root user that has the root role and
    /// `password_hash`. Without a hash, nobody can log in as root until its password is changed.
    pub fn closed(mut self, password_hash: Option<Bytes>) -> AuthState {
        let mut root = self.user(ROOT).cloned().unwrap_or_default();
        root.password_hash = Some(password_hash.unwrap_or(Bytes::from_static(UNMATCHABLE_HASH)));
        root.roles.insert(ROOT.to_owned());

        self.roles.entry(ROOT.to_owned()).or_default();
        self.insert_user(ROOT.to_owned(), root);
        self.enabled = true;
        self.revision = self.revision.saturating_add(1);
        self
    }

    /// Gives each user the password that it has in `other`, or none.
    pub fn with_passwords(mut self, other: &AuthState) -> AuthState {
        for (name, user) in &mut self.users {
            let hash = other.user(name).and_then(|user| user.password_hash.clone());
            Arc::make_mut(user).password_hash = hash;
        }
        self
    }

    /// Encodes the whole state as rows, which `load` accepts.
    pub fn rows(&self) -> Vec<(Bytes, Bytes)> {
        let users = self.users.iter().map(|(name, user)| (row(USER, name), encode_user(user)));
        let roles = self.roles.iter().map(|(name, role)| (row(ROLE, name), encode_role(role)));
        users.chain(roles).chain([(row(CONFIG, ""), self.encode_config())]).collect()
    }

    /// Rebuilds the state from its rows, in any order.
    pub fn load(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> Result<AuthState, DecodeError> {
        let mut state = AuthState::default();
        let mut users = Vec::new();
        for (key, value) in rows {
            let (key, value) = (&mut Reader::new(&key), &mut Reader::new(&value));
            let unknown = key.error("a valid user or role record");
            match key.u8("row tag")? {
                CONFIG => {
                    state.enabled = value.bool("auth-enabled flag")?;
                    state.revision = value.varint("auth revision")?;
                }
                USER => users.push((key.string("user name")?, decode_user(value)?)),
                ROLE => {
                    let name = key.string("role name")?;
                    state.roles.insert(name, Arc::new(decode_role(value)?));
                }
                _ => return Err(unknown),
            }
            key.finish()?;
            value.finish()?;
        }
        for (name, user) in users {
            state.insert_user(name, user);
        }
        Ok(state)
    }
}

/// Whether a permission's range has a non-empty start key and can contain a key.
fn is_valid(range: &KeyRange) -> bool {
    !range.key.is_empty() && !range.is_empty_range()
}

fn permissions(role: &Role) -> impl Iterator<Item = Permission> + '_ {
    role.iter().map(|((key, end), kind)| Permission {
        kind: *kind,
        range: KeyRange::new(key.clone(), end.clone()),
    })
}

fn row(tag: u8, name: &str) -> Bytes {
    let mut key = BytesMut::with_capacity(2 + name.len());
    key.put_u8(tag);
    if tag != CONFIG {
        put_bytes(&mut key, name.as_bytes());
    }
    key.freeze()
}

fn encode_user(user: &User) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(u8::from(user.password_hash.is_some()));
    if let Some(hash) = &user.password_hash {
        put_bytes(&mut out, hash);
    }
    let roles: Vec<String> = user.roles.iter().cloned().collect();
    put_strings(&mut out, &roles);
    out.freeze()
}

fn decode_user(r: &mut Reader<'_>) -> Result<User, DecodeError> {
    Ok(User {
        password_hash: r.option("password flag", |r| r.bytes("password hash"))?,
        roles: r.list(1, "roles", |r| r.string("role name"))?.into_iter().collect(),
        rights: Rights::default(),
    })
}

fn encode_role(role: &Role) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, role.len() as u64);
    for ((key, end), kind) in role {
        out.put_u8(match kind {
            PermissionKind::Read => 0,
            PermissionKind::Write => 1,
            PermissionKind::ReadWrite => 2,
        });
        put_bytes(&mut out, key);
        put_bytes(&mut out, end);
    }
    out.freeze()
}

fn decode_role(r: &mut Reader<'_>) -> Result<Role, DecodeError> {
    let permission = |r: &mut Reader<'_>| {
        let unknown = r.error("a valid permission type");
        let kind = match r.u8("permission kind")? {
            0 => PermissionKind::Read,
            1 => PermissionKind::Write,
            2 => PermissionKind::ReadWrite,
            _ => return Err(unknown),
        };
        Ok(((r.bytes("key")?, r.bytes("range end")?), kind))
    };
    Ok(r.list(3, "permissions", permission)?.into_iter().collect())
}
