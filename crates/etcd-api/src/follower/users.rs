//! Reads users and roles through etcd's API, which cannot watch them and does not reveal passwords.

use super::connection::serially_if_refused;
use super::link::is;
use super::source::{CALLS_MAX, Source, rpc};
use crate::proto::etcdserverpb as etcd;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use quorate_kv::types::ApiError;
use std::sync::Arc;
use tonic::{Code, Status};

/// Set in the version of the users of etcd 3.4, whose passwords can change unnoticed.
pub const DIGEST_VERSION: u64 = 1 << 63;

/// Returns the version of the users of a server that reports its auth revision.
pub fn users_version(auth_revision: u64, is_enabled: bool) -> u64 {
    auth_revision << 1 | u64::from(is_enabled)
}

/// All users and roles. They are read one by one, so a concurrent change may show in part.
pub struct Listing {
    pub users: Vec<(String, etcd::AuthUserGetResponse)>,
    pub roles: Vec<(String, etcd::AuthRoleGetResponse)>,
    pub is_enabled: bool,
}

/// Calls `get` for each name, and omits those that fail with `deleted`.
async fn get_all<T, F: Future<Output = Result<T, Status>>>(
    names: Vec<String>,
    deleted: &ApiError,
    get: impl Fn(String) -> F,
) -> Result<Vec<(String, T)>, Status> {
    let (turn, get) = (Arc::default(), &get);
    let calls = stream::iter(names).map(|name| {
        let asked = name.clone();
        let call = serially_if_refused(Arc::clone(&turn), move || get(asked.clone()));
        async move {
            match call.await {
                Err(status) if is(&status, deleted) => Ok(Vec::new()),
                found => found.map(|found| vec![(name, found)]),
            }
        }
    });
    calls.buffered(CALLS_MAX).try_concat().await
}

impl Source {
    pub async fn list_users(&self) -> Result<Listing, Status> {
        let (client, timeout) = (&self.client, self.timeout);
        let users = rpc!(client, timeout, AuthClient.user_list(etcd::AuthUserListRequest {}));
        let user =
            |name| rpc!(client, timeout, AuthClient.user_get(etcd::AuthUserGetRequest { name }));
        let users = get_all(users.await?.users, &ApiError::UserNotFound, user).await?;
        let roles = rpc!(client, timeout, AuthClient.role_list(etcd::AuthRoleListRequest {}));
        let role =
            |role| rpc!(client, timeout, AuthClient.role_get(etcd::AuthRoleGetRequest { role }));
        let roles = get_all(roles.await?.roles, &ApiError::RoleNotFound, role).await?;
        let is_enabled = !users.is_empty() && client.has_auth(timeout).await?;
        Ok(Listing { users, roles, is_enabled })
    }
}

impl super::connection::Client {
    pub async fn has_auth(&self, timeout: std::time::Duration) -> Result<bool, Status> {
        // A login without a user name always fails, and the error tells.
        let request = etcd::AuthenticateRequest::default();
        match rpc!(self, timeout, AuthClient.authenticate(request)).await {
            Err(status) if is(&status, &ApiError::AuthNotEnabled) => Ok(false),
            Err(status) if !is(&status, &ApiError::AuthFailed) => Err(status),
            _ => Ok(true),
        }
    }
}

/// Detects changes to users and roles.
///
/// Every auth RPC adds an entry to etcd's Raft log, even a read-only one. To keep an idle cluster
/// idle, the poller calls these RPCs only if something other than its own calls has added Raft
/// entries since the last poll.
pub struct UsersPoller {
    /// The server's Raft index after the last poll. While the index stays the same, users and roles
    /// cannot have changed. `None` forces the next poll to read them.
    index: Option<u64>,
    pub version: u64,
    /// On etcd 3.4, polling cannot detect a password change, and only a snapshot has the new
    /// password. So if an etcd 3.4 cluster has users, this value is mixed into `version`. A follower
    /// that changes it sees a changed version, and takes a snapshot.
    salt: u64,
}

impl UsersPoller {
    pub fn new(salt: u64) -> UsersPoller {
        UsersPoller { index: None, version: 0, salt }
    }

    pub fn set_salt(&mut self, salt: u64) {
        if std::mem::replace(&mut self.salt, salt) != salt {
            self.index = None;
        }
    }

    /// Checks the server for changes to users and roles, and updates `version`. Returns an upper
    /// bound on the number of Raft entries that this check's own RPCs added.
    pub async fn poll(&mut self, source: &Source) -> Result<u64, Status> {
        let (client, timeout) = (&source.client, source.timeout);
        let before = source.status().await?.raft_index;
        if self.index == Some(before) {
            return Ok(0);
        }
        let entries;
        (self.version, entries) =
            match rpc!(client, timeout, AuthClient.auth_status(etcd::AuthStatusRequest {})).await {
                Err(status) if status.code() == Code::Unimplemented => {
                    self.digest(source.list_users().await?)
                }
                status => status
                    .map(|response| (users_version(response.auth_revision, response.enabled), 1))?,
            };
        let after = source.status().await?.raft_index;
        self.index = (after == before || after == before + entries).then_some(after);
        Ok(entries)
    }

    /// Returns a version for etcd 3.4, which lacks the AuthStatus RPC, and the number of Raft entries
    /// that the listing has added.
    fn digest(&self, Listing { users, roles, is_enabled }: Listing) -> (u64, u64) {
        let (user_names, users): (Vec<_>, Vec<_>) = users.into_iter().unzip();
        let (role_names, roles): (Vec<_>, Vec<_>) = roles.into_iter().unzip();
        let mut shown = format!("{user_names:?} {role_names:?}").into_bytes();
        for user in users {
            shown.extend(etcd::AuthUserGetResponse { header: None, ..user }.encode_to_vec());
        }
        for role in roles {
            shown.extend(etcd::AuthRoleGetResponse { header: None, ..role }.encode_to_vec());
        }
        if !user_names.is_empty() {
            shown.push(u8::from(!is_enabled));
            shown.extend(self.salt.to_be_bytes());
        }
        let entries = 2 + user_names.len() + role_names.len();
        (DIGEST_VERSION | u64::from(crc32fast::hash(&shown)), entries as u64)
    }
}
