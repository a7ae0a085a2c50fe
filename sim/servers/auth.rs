//! Enables auth in the workload's keyspace under load, and then changes permissions and passwords.
//!
//! Half of the clients are root. The others are `APP`, who may use all keys except the cold ones.
//! Access to those comes and goes. Each user's password is its name, and `rpc::Channel` logs in
//! when that is needed. The model sees every change in the Raft log.

use super::retry::{Client, done_or};
use super::rpc::Channel;
use super::session::Session;
use super::world::Keyspace;
use crate::checkers::call::Call;
use quorate::api::proto::authpb::Permission;
use quorate::api::proto::authpb::permission::Type;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::command::PutRequest;
use quorate::kv::types::{ApiError, Command};
use quorate_dst::faults::Fault;
use tonic::Status;

/// The name of the unprivileged user, and of its role.
const APP: &str = "app";

pub fn user_of(client: u64) -> &'static str {
    if client.is_multiple_of(2) { APP } else { ROOT }
}

pub async fn enable(client: &Client, keyspace: &Keyspace) {
    client.world.recorder.fired(Fault::Auth);
    for user in [ROOT, APP] {
        send(client, keyspace, "add a user", move |mut auth| async move {
            let (name, password) = (user.to_owned(), user.to_owned());
            let add = pb::AuthUserAddRequest { name, password, ..Default::default() };
            done_or(auth.user_add(add).await, &ApiError::UserExists)
        })
        .await;
        send(client, keyspace, "add a role", move |mut auth| async move {
            let add = pb::AuthRoleAddRequest { name: user.into() };
            done_or(auth.role_add(add).await, &ApiError::RoleExists)?;
            let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: user.into() };
            auth.user_grant_role(grant).await.map(drop)
        })
        .await;
    }
    for (from, to) in [("a", "b"), ("d", "z")] {
        grant(client, keyspace, Type::Readwrite, from, to).await;
    }
    let host = send(client, keyspace, "enable auth", |mut auth| async move {
        auth.auth_enable(pb::AuthEnableRequest {}).await.map(drop)
    })
    .await;
    if !keyspace.is_placed {
        client.world.note_served(host, &keyspace.name, |served| served.has_auth = true);
    }
    client.world.recorder.mattered(Fault::Auth);
}

/// Makes one random change to what `APP` may do.
pub async fn change(client: &Client, session: &Session, keyspace: &Keyspace) {
    match client.draw(5) as usize {
        // Changing the password invalidates the user's tokens, even if it stays the same.
        0 => {
            send(client, keyspace, "change a password", |mut auth| async move {
                let (name, password) = (APP.to_owned(), APP.to_owned());
                let change =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                auth.user_change_password(change).await.map(drop)
            })
            .await;
        }
        1 => {
            send(client, keyspace, "revoke a permission", |mut auth| async move {
                let (key, range_end) = ("cold/".into(), "cold0".into());
                let revoke =
                    pb::AuthRoleRevokePermissionRequest { role: APP.into(), key, range_end };
                done_or(auth.role_revoke_permission(revoke).await, &ApiError::PermissionNotGranted)
            })
            .await;
        }
        other => {
            let kind = [Type::Read, Type::Write, Type::Readwrite][other - 2];
            grant(client, keyspace, kind, "cold/", "cold0").await;
        }
    }
    write_after_change(session, keyspace).await;
}

/// Auth requests are not in the history. This write is, so the checker requires every later read to see
/// the change.
pub async fn write_after_change(session: &Session, keyspace: &Keyspace) {
    let put = PutRequest { key: "auth-changed".into(), ..PutRequest::default() };
    session.call_until_served(keyspace, Call::Write(Command::Put(put))).await;
}

async fn grant(
    client: &Client,
    keyspace: &Keyspace,
    kind: Type,
    from: &'static str,
    to: &'static str,
) {
    send(client, keyspace, "grant a permission", move |mut auth| async move {
        let perm =
            Some(Permission { perm_type: kind as i32, key: from.into(), range_end: to.into() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: APP.into(), perm };
        auth.role_grant_permission(grant).await.map(drop)
    })
    .await;
}

/// Repeats a request as root until it succeeds, and returns the machine that answered.
pub async fn send<F: Future<Output = Result<(), Status>>>(
    client: &Client,
    keyspace: &Keyspace,
    what: &str,
    request: impl Fn(AuthClient<Channel>) -> F,
) -> usize {
    let request = |channel: Channel| request(AuthClient::new(channel.for_user(keyspace, ROOT)));
    client.retry_anywhere(what, request).await.1
}
