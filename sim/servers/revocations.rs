//! Takes a right away from a client that has a watch open at every member, while the workload writes.
//!
//! The watches are not read until the right has ended. None of them may then have an event of a later
//! revision, whether it was synced or catching up.

use super::auth::{self, send};
use super::retry::{Client, done_or};
use super::select::{First, race};
use super::session::Session;
use super::tasks;
use super::world::Keyspace;
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use quorate::api::proto::authpb::Permission;
use quorate::api::proto::authpb::permission::Type;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::api::proto::mvccpb::{Event, KeyValue};
use quorate::kv::types::ApiError;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::sync::atomic::{AtomicU32, Ordering};
use tonic::{Status, Streaming};

/// The watched range, which has the workload's keys.
const FROM: &str = "a";
const TO: &str = "z";

#[derive(Clone, Copy, Debug)]
enum Change {
    NewPassword,
    UserDeleted,
    UserReplaced,
    PermissionRevoked,
    RoleRevoked,
    RoleDeleted,
    /// Ends no right.
    Unrelated,
}

/// The first three are those that a repeated grant cannot undo.
const CHANGES: [Change; 7] = [
    Change::NewPassword,
    Change::UserDeleted,
    Change::UserReplaced,
    Change::PermissionRevoked,
    Change::RoleRevoked,
    Change::RoleDeleted,
    Change::Unrelated,
];

/// The watches that the members have confirmed.
struct Watches(Vec<(usize, Streaming<pb::WatchResponse>)>);

/// Enables auth while an anonymous client watches.
pub async fn enable_auth(client: &Client, session: &Session, keyspace: &Keyspace) -> Checked {
    let watches = Watches::open(client, keyspace, None).await;
    auth::enable(client, keyspace).await;

    let last_revision = lock(&client.world.checker).revision(keyspace.group);
    auth::write_after_change(session, keyspace).await;
    watches.read(client, Some(last_revision)).await
}

/// Adds a user who watches, and makes one random change.
pub async fn revoke(client: &Client, session: &Session, keyspace: &Keyspace) -> Checked {
    let name = &format!("guest-{}", client.world.recorder.now_us());
    let attempts = add_reader(client, keyspace, name).await;
    let (token, _) = client
        .retry_anywhere("log in", |channel| async move {
            let login = pb::AuthenticateRequest { name: name.clone(), password: name.clone() };
            AuthClient::new(channel.within(&keyspace.name)).authenticate(login).await
        })
        .await;
    let watches = Watches::open(client, keyspace, Some(token.into_inner().token)).await;

    // An attempt without an answer may still be committed, and grant the right again.
    let choices = if attempts == 1 { CHANGES.len() } else { 3 };
    let change = CHANGES[client.draw(choices as u64) as usize];
    client.world.recorder.note(|| format!("{name} watches during {change:?}"));
    apply(client, keyspace, name, change).await;

    let last_revision = lock(&client.world.checker).revision(keyspace.group);
    auth::write_after_change(session, keyspace).await;
    let has_ended = !matches!(change, Change::Unrelated);
    watches.read(client, has_ended.then_some(last_revision)).await
}

/// Adds a user and a role of that name, which may read the range. Returns the number of attempts.
async fn add_reader(client: &Client, keyspace: &Keyspace, name: &str) -> u32 {
    let attempts = &AtomicU32::new(0);
    send(client, keyspace, "add a reader", |mut auth| async move {
        attempts.fetch_add(1, Ordering::Relaxed);
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            password: name.into(),
            ..Default::default()
        };
        done_or(auth.user_add(user).await, &ApiError::UserExists)?;
        let role = pb::AuthRoleAddRequest { name: name.into() };
        done_or(auth.role_add(role).await, &ApiError::RoleExists)?;

        let perm = Some(Permission {
            perm_type: Type::Read as i32,
            key: FROM.into(),
            range_end: TO.into(),
        });
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: name.into(), perm })
            .await?;
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        auth.user_grant_role(grant).await.map(drop)
    })
    .await;
    attempts.load(Ordering::Relaxed)
}

async fn apply(client: &Client, keyspace: &Keyspace, user: &str, change: Change) {
    send(client, keyspace, "end a right", |mut auth| async move {
        let name = user.to_owned();
        let role = user.to_owned();
        match change {
            Change::NewPassword => {
                let request = pb::AuthUserChangePasswordRequest { name, ..Default::default() };
                auth.user_change_password(request).await.map(drop)
            }
            Change::UserDeleted | Change::UserReplaced => {
                let request = pb::AuthUserDeleteRequest { name };
                done_or(auth.user_delete(request).await, &ApiError::UserNotFound)
            }
            Change::PermissionRevoked => {
                let request = pb::AuthRoleRevokePermissionRequest {
                    role,
                    key: FROM.into(),
                    range_end: TO.into(),
                };
                done_or(auth.role_revoke_permission(request).await, &ApiError::PermissionNotGranted)
            }
            Change::RoleRevoked => {
                let request = pb::AuthUserRevokeRoleRequest { name, role };
                done_or(auth.user_revoke_role(request).await, &ApiError::RoleNotGranted)
            }
            Change::RoleDeleted => {
                let request = pb::AuthRoleDeleteRequest { role };
                done_or(auth.role_delete(request).await, &ApiError::RoleNotFound)
            }
            Change::Unrelated => {
                let request = pb::AuthRoleAddRequest { name: format!("not-{user}") };
                done_or(auth.role_add(request).await, &ApiError::RoleExists)
            }
        }
    })
    .await;

    if let Change::UserReplaced = change {
        add_reader(client, keyspace, user).await;
    }
}

impl Watches {
    async fn open(client: &Client, keyspace: &Keyspace, token: Option<String>) -> Watches {
        let compacted = lock(&client.world.checker).history.model(keyspace.group).compacted();
        let open = |host| {
            let channel = client.channel(host).within(&keyspace.name).with_token(token.clone());
            let create = pb::WatchCreateRequest {
                key: FROM.into(),
                range_end: TO.into(),
                start_revision: if client.draw(3) == 0 { compacted.max(1) + 1 } else { 0 },
                ..Default::default()
            };
            let request =
                pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

            let confirmed = async move {
                let response =
                    WatchClient::new(channel).watch(tokio_stream::iter([request])).await?;
                let mut responses = response.into_inner();
                let first = responses.message().await?;
                Ok::<_, Status>(first.filter(|first| !first.canceled).map(|_| (host, responses)))
            };
            let client = client.clone();
            tasks::spawn(async move { client.attempt(confirmed).await })
        };

        let mut watches = Vec::new();
        for opening in Vec::from_iter(client.world.hosts().map(open)) {
            watches.extend(opening.await.ok().and_then(Result::ok).flatten());
        }
        Watches(watches)
    }

    /// Reads the watches for an election timeout. Their right has ended at `last_revision` or earlier,
    /// or not at all if that is `None`.
    async fn read(self, client: &Client, last_revision: Option<i64>) -> Checked {
        let read = |(host, mut responses): (usize, Streaming<pb::WatchResponse>)| {
            let world = client.world.clone();
            let checks = async move {
                loop {
                    match (responses.message().await, last_revision) {
                        (Ok(Some(response)), Some(last)) => check_events(host, &response, last)?,
                        (Ok(Some(_)), None) => {}
                        (Err(status), None) => return check_end(host, &status),
                        (Ok(None) | Err(_), _) => return Ok(()),
                    }
                }
            };
            tasks::spawn(async move {
                match race(checks, world.sleep_us(world.plan.election_us())).await {
                    First::A(checked) => checked,
                    First::B(()) => Ok(()),
                }
            })
        };

        for reading in Vec::from_iter(self.0.into_iter().map(read)) {
            reading.await.unwrap_or(Ok(()))?;
        }
        Ok(())
    }
}

fn check_events(host: usize, response: &pb::WatchResponse, last_revision: i64) -> Checked {
    for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
        ensure!(
            kv.mod_revision <= last_revision,
            "event-without-right",
            "member {host} sent key {:?} of revision {} to a watch whose right had ended by revision \
             {last_revision}",
            kv.key,
            kv.mod_revision
        );
    }
    Ok(())
}

fn check_end(host: usize, status: &Status) -> Checked {
    ensure!(
        !status.message().contains("a change of users or roles"),
        "right-ended-early",
        "member {host} ended a watch after an unrelated change: {}",
        status.message()
    );
    Ok(())
}

/// Checker self-test.
pub fn self_check() {
    control("event-without-right", |corrupt| {
        let kv = Some(KeyValue { mod_revision: if corrupt { 6 } else { 5 }, ..Default::default() });
        let events = vec![Event { kv, ..Default::default() }];
        check_events(0, &pb::WatchResponse { events, ..Default::default() }, 5)
    });
    control("right-ended-early", |corrupt| {
        let ended = quorate::api::admission::stream_rights::right_ended(ApiError::PermissionDenied);
        check_end(0, &if corrupt { ended } else { ApiError::Stopped.into() })
    });
}
