//! Makes one token work on both sides while the keyspace forwards, because etcd's Go client sends the
//! same token to all of its endpoints.
//!
//! The source issues every token. It has no RPC that names a token's user, so the keyspace asks it, with
//! that token, for one user after another: only the token's own user and administrators get an answer.
//! The result goes through the log, and so outlasts the switch.

use super::forward::answer_of;
use super::{is_upgraded, unless_superseded};
use crate::member::NodeHandle;
use crate::member::following::{SourceState, Turns};
use crate::member::logins::{Login, Proof};
use crate::member::tokens::{LOCAL_MARK, without_mark};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use futures_util::future::try_join_all;
use http::HeaderValue;
use quorate_engine::io::until;
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::KEYSPACE_HEADER;
use quorate_etcd_api::follower::connection::{Connection, needs_new_token, serially_if_refused};
use quorate_etcd_api::follower::link::Link;
use quorate_etcd_api::follower::source::{CALLS_MAX, Protocol, rpc};
use quorate_etcd_api::proto::etcdserverpb as etcd;
use quorate_etcd_api::proto::etcdserverpb::auth_client::AuthClient;
use quorate_etcd_api::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd_api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_kv::auth::AuthState;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::ApiError;
use quorate_kv::types::auth::{PermissionKind, ROOT};
use quorate_kv::types::migration::Step;
use quorate_raft::probes::probe;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tonic::{Code, Status};

const TOKEN_BYTES_MAX: usize = 4 << 10;
/// After this time without a connection to the source, a login is decided locally. That fails no
/// login, and `forward::keep_connected` opens a slower connection for later ones.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the source is asked again because the users have changed meanwhile.
const ATTEMPTS: usize = 3;
const RECENT_USERS_MAX: usize = 32;

/// Makes etcd refuse a simple token of the keyspace at once. It would otherwise wait until its own log has
/// reached the token's index.
pub(crate) fn mark_as_local(node: &NodeHandle, token: String) -> String {
    let is_migrating = node.view().migration().is_some_and(|migration| !migration.is_over());
    if is_migrating { token.replace('.', LOCAL_MARK) } else { token }
}

/// Returns the claims of a JWT, without verifying it.
fn claims(token: &str) -> Option<Value> {
    let [_, claims, _] = token.split('.').collect::<Vec<_>>()[..] else { return None };
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

/// Returns a name for the token that lapses with the next change of users. That is for an administrator,
/// whose name stays unknown. No client can send it, because a header has no line break.
fn until_users_change(view: &KeyspaceView, token: &str) -> String {
    let steps = view.migration().map_or(0, |migration| migration.user_steps);
    format!("{token}\n{steps}\n{}", view.auth().revision())
}

pub(crate) fn known_login(node: &NodeHandle, token: &str) -> Option<Login> {
    let view = node.view();
    let of_administrator = || {
        let login = node.known_token(&until_users_change(&view, token))?;
        Some(Login { proof: Proof::Users(view.auth().clone()), ..login })
    };
    let mut login = node.known_token(token).or_else(of_administrator)?;

    let Some(claims) = claims(token) else { return Some(login) };
    login.caller.auth_revision = claims["revision"].as_f64()? as u64;
    let has_expired = claims["exp"].as_f64().is_some_and(|end| end * 1e3 <= node.wall_ms() as f64);
    (!has_expired).then_some(login)
}

fn shares_tokens(node: &NodeHandle) -> bool {
    let view = node.view();
    is_upgraded(node) && view.source().is_some_and(|now| now.is_active() && now.stage.forwards())
}

/// Runs `work` in its turn, which lasts until the source has answered, even if the client gives up.
/// Returns `None` if the source cannot be reached.
async fn in_turn<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    node: &NodeHandle,
    turns: fn(&SourceState) -> &Turns,
    work: impl FnOnce(Arc<Link>) -> F,
) -> Option<T> {
    let following = SourceState::of(node).ok()?;
    let turn = turns(&following).0.clone().acquire_owned().await;
    let migration =
        node.view().source().cloned().filter(|_| !following.is_unreachable.load(Relaxed))?;
    let link =
        until(&**node.clock(), node.now() + CONNECT_TIMEOUT, following.link(node, &migration));
    let work = work(link.await?.ok()?);
    let (sender, outcome) = tokio::sync::oneshot::channel();
    node.spawn("source-token", async move {
        _ = sender.send(work.await);
        drop(turn);
    });
    outcome.await.ok()
}

/// Returns the source's token, or `None` if the keyspace must decide the login itself.
pub(crate) async fn log_in(
    node: &NodeHandle,
    request: &etcd::AuthenticateRequest,
) -> Result<Option<String>, ApiError> {
    let mut unrecorded = None;
    // A change of users refuses the step, and only a recorded token outlasts the switch.
    for _ in 0..ATTEMPTS {
        let migration = node.view().source().cloned().filter(|_| shares_tokens(node));
        let Some(migration) = migration else { return Ok(None) };

        let user = request.name.clone();
        let request = request.clone();
        let send = async move |link: Arc<Link>| {
            rpc!(link.keyspace, link.source.timeout, AuthClient.authenticate(request)).await
        };
        let token = match in_turn(node, |state| &state.logins, send).await {
            Some(Ok(response)) => response.token,
            Some(Err(status))
                if status.code() != Code::Unavailable && !needs_new_token(&status) =>
            {
                return answer_of(&status).map_or(Ok(None), Err);
            }
            _ => return Ok(None),
        };

        let step = Step::Token { user_steps: migration.user_steps, token: token.clone(), user };
        if unless_superseded(node.propose_step(migration.id, step).await)? {
            return Ok(Some(token));
        }
        unrecorded = Some(token);
    }

    // `identify` will ask for it.
    Ok(unrecorded.filter(|_| shares_tokens(node)))
}

/// Returns the login for a token that the keyspace has not issued.
pub(crate) async fn identify(node: &NodeHandle, token: &str) -> Result<Login, ApiError> {
    node.read_barrier().await?;
    let is_plausible = token.len() <= TOKEN_BYTES_MAX && without_mark(token) == token;
    for _ in 0..ATTEMPTS {
        if known_login(node, token).is_some() || !is_plausible || !shares_tokens(node) {
            break;
        }
        let adopt = |link| adopt(node.clone(), link, token.to_string());
        // Without the source, the client logs in again, and gets a token of the keyspace.
        if in_turn(node, |state| &state.identifications, adopt).await
            != Some(Err(ApiError::Superseded))
        {
            break;
        }
    }
    known_login(node, token).ok_or(ApiError::InvalidAuthToken)
}

/// Asks the source for the token's user, and records the answer.
async fn adopt(node: NodeHandle, link: Arc<Link>, token: String) -> Result<(), ApiError> {
    if known_login(&node, &token).is_some() {
        return Ok(());
    }

    let view = node.view();
    let following = SourceState::of(&node)?;
    let migration = view.source().cloned().ok_or(ApiError::Superseded)?;
    let users = view.auth().clone();
    let lapsing = until_users_change(&view, &token);
    drop(view);

    let recent = lock(&following.recent_users).clone();
    let asked =
        link.keyspace.with_timeout(node.request_timeout(), owner(&link, &token, &users, recent));
    let (is_admin, name) = asked.await.map_err(|_| ApiError::InvalidAuthToken)?;
    probe("migration/token-identified");

    {
        let mut recent = lock(&following.recent_users);
        recent.retain(|user| *user != name);
        recent.insert(0, name.clone());
        recent.truncate(RECENT_USERS_MAX);
    }

    let token = if is_admin { lapsing } else { token };
    node.propose_step(
        migration.id,
        Step::Token { user_steps: migration.user_steps, token, user: name },
    )
    .await
}

/// Returns whether a call has passed the source's permission check.
fn is_permitted<T>(outcome: Result<T, Status>) -> Result<bool, Status> {
    match outcome {
        Err(status) if status.message().ends_with("permission denied") => Ok(false),
        Err(status) if status.message().ends_with("is a future revision") => Ok(true),
        outcome => outcome.map(|_| true),
    }
}

/// Returns whether the token is an administrator's, and the user as whom it is to act.
async fn owner(
    link: &Link,
    token: &str,
    users: &AuthState,
    mut names: Vec<String>,
) -> Result<(bool, String), Status> {
    let invalid = || Status::from(ApiError::InvalidAuthToken);
    let header = |text: &str| HeaderValue::from_str(text).map_err(|_| invalid());

    // etcd lets an outdated JWT administer, even if its user has a new password.
    let claims = claims(token);
    let revision = claims.as_ref().and_then(|claims| claims["revision"].as_f64());
    if revision.is_some_and(|revision| (revision as u64) < users.revision()) {
        return Err(invalid());
    }

    if claims.is_none() && link.source.protocol == Protocol::Etcd {
        let index = token.split_once('.').and_then(|(_, index)| index.parse::<u64>().ok());
        // etcd would wait for a later index.
        if index.ok_or_else(invalid)? > link.source.log_position().await?.index {
            return Err(invalid());
        }
    }

    let connection =
        link.keyspace.call(link.source.timeout, |connection| async { Ok(connection) }).await?;
    let mut bearer = connection.with_header("token", header(token)?);
    if !link.access.keyspace.is_empty() {
        bearer = bearer.with_header(KEYSPACE_HEADER, header(&link.access.keyspace)?);
    }

    let future_hash = etcd::HashKvRequest { revision: i64::MAX };
    let is_admin = is_permitted(MaintenanceClient::new(bearer.clone()).hash_kv(future_hash).await)?;
    // If auth has just been disabled, or a proxy logs in by itself, any token passes.
    let mut forger = MaintenanceClient::new(bearer.clone().with_header("token", header("none")?));
    if is_admin && !forger.hash_kv(future_hash).await.is_err_and(|status| needs_new_token(&status))
    {
        return Err(invalid());
    } else if let Some(claims) = claims {
        return Ok((is_admin, claims["username"].as_str().ok_or_else(invalid)?.to_string()));
    } else if is_admin {
        return Ok((true, ROOT.to_string()));
    }

    // While they have an alarm, etcd 3.4 and 3.5 show every user to everybody. Then this fails.
    let control = || is_user(bearer.clone(), users, "");
    control().await?;

    names.extend(users.users().map(|(name, _)| name.clone()));
    names.retain(|name| users.user(name).is_some_and(|user| !user.has_role(ROOT)));
    let mut untried = &names[..];
    let mut count = 1;
    let serial = Arc::default();
    while !untried.is_empty() {
        let batch;
        (batch, untried) = untried.split_at(untried.len().min(count));
        let calls = batch.iter().map(|name| {
            serially_if_refused(Arc::clone(&serial), || is_user(bearer.clone(), users, name))
        });
        let found = try_join_all(calls).await?;
        if let Some(at) = found.iter().position(|is_user| *is_user) {
            control().await?;
            return Ok((false, batch[at].clone()));
        }
        count = CALLS_MAX.min(count * 2);
    }
    Err(invalid())
}

async fn is_user(bearer: Connection, users: &AuthState, name: &str) -> Result<bool, Status> {
    // A read of one of the user's keys rules most users out, and adds nothing to etcd's log.
    let roles = users.user(name).into_iter().flat_map(|user| &user.roles);
    let permissions = Vec::from_iter(roles.flat_map(|role| users.permissions(role)).flatten());
    if let Some(readable) =
        permissions.into_iter().find(|given| given.kind != PermissionKind::Write)
    {
        let key = readable.range.key;
        let read =
            etcd::RangeRequest { key, count_only: true, serializable: true, ..Default::default() };
        if !is_permitted(KvClient::new(bearer.clone()).range(read).await)? {
            return Ok(false);
        }
    }
    is_permitted(
        AuthClient::new(bearer).user_get(etcd::AuthUserGetRequest { name: name.into() }).await,
    )
}
