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

    // A JWT carries its own auth revision and expiry time.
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

    let migration = node.view().source().cloned()?;
    if following.is_unreachable.load(Relaxed) {
        return None;
    }
    let deadline = node.now() + CONNECT_TIMEOUT;
    let link = until(&**node.clock(), deadline, following.link(node, &migration)).await?.ok()?;

    // A task of its own keeps the turn if the caller is canceled.
    let work = work(link);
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
        let Some(migration) = node.view().source().cloned() else { return Ok(None) };
        if !shares_tokens(node) {
            return Ok(None);
        }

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
    Ok(if shares_tokens(node) { unrecorded } else { None })
}

/// Returns the login for a token that the keyspace has not issued.
pub(crate) async fn identify(node: &NodeHandle, token: &str) -> Result<Login, ApiError> {
    node.read_barrier().await?;

    let is_plausible = token.len() <= TOKEN_BYTES_MAX && without_mark(token) == token;
    for _ in 0..ATTEMPTS {
        if known_login(node, token).is_some() || !is_plausible || !shares_tokens(node) {
            break;
        }

        // Without the source, the client logs in again, and gets a token of the keyspace.
        let adopt = |link| adopt(node.clone(), link, token.to_string());
        let outcome = in_turn(node, |state| &state.identifications, adopt).await;
        let have_users_changed = outcome == Some(Err(ApiError::Superseded));
        if !have_users_changed {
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

    remember_user(&following, &name);

    let token = if is_admin { lapsing } else { token };
    let step = Step::Token { user_steps: migration.user_steps, token, user: name };
    node.propose_step(migration.id, step).await
}

/// Makes `name` the first user that is tried for the next token.
fn remember_user(following: &SourceState, name: &str) {
    let mut recent = lock(&following.recent_users);
    recent.retain(|user| user != name);
    recent.insert(0, name.to_string());
    recent.truncate(RECENT_USERS_MAX);
}

fn invalid_token() -> Status {
    ApiError::InvalidAuthToken.into()
}

fn header(text: &str) -> Result<HeaderValue, Status> {
    HeaderValue::from_str(text).map_err(|_| invalid_token())
}

/// Returns whether a call has passed the source's permission check.
fn is_permitted<T>(outcome: Result<T, Status>) -> Result<bool, Status> {
    match outcome {
        Err(status) if status.message().ends_with("permission denied") => Ok(false),
        Err(status) if status.message().ends_with("is a future revision") => Ok(true),
        outcome => outcome.map(|_| true),
    }
}

/// Returns whether the token is an administrator's, and the user as whom it is to act. The `recent`
/// users are tried first.
async fn owner(
    link: &Link,
    token: &str,
    users: &AuthState,
    recent: Vec<String>,
) -> Result<(bool, String), Status> {
    let claims = claims(token);
    match &claims {
        Some(claims) => check_auth_revision(claims, users)?,
        None => check_log_index(link, token).await?,
    }

    let bearer = connection_with(link, token).await?;
    let is_admin = is_administrator(&bearer).await?;

    // The source has accepted the token, so a JWT's claims can now be believed.
    let name = match claims {
        Some(claims) => claims["username"].as_str().ok_or_else(invalid_token)?.to_string(),
        None if is_admin => ROOT.to_string(),
        None => find_user(&bearer, users, recent).await?,
    };
    Ok((is_admin, name))
}

/// Refuses a JWT from before the last change of users. etcd would let it administer, even if its user
/// has a new password.
fn check_auth_revision(claims: &Value, users: &AuthState) -> Result<(), Status> {
    let revision = claims["revision"].as_f64();
    if revision.is_some_and(|revision| (revision as u64) < users.revision()) {
        return Err(invalid_token());
    }
    Ok(())
}

/// Refuses a simple token whose index etcd's log has not reached. etcd would wait for that index.
async fn check_log_index(link: &Link, token: &str) -> Result<(), Status> {
    if link.source.protocol != Protocol::Etcd {
        return Ok(());
    }

    let index = token.split_once('.').and_then(|(_, index)| index.parse::<u64>().ok());
    let index = index.ok_or_else(invalid_token)?;
    if index > link.source.log_position().await?.index {
        return Err(invalid_token());
    }
    Ok(())
}

/// Returns a connection to the source's keyspace that sends `token` instead of the follower's own.
async fn connection_with(link: &Link, token: &str) -> Result<Connection, Status> {
    let connection =
        link.keyspace.call(link.source.timeout, |connection| async { Ok(connection) }).await?;

    let mut bearer = connection.with_header("token", header(token)?);
    if !link.access.keyspace.is_empty() {
        bearer = bearer.with_header(KEYSPACE_HEADER, header(&link.access.keyspace)?);
    }
    Ok(bearer)
}

/// Returns whether the source accepts the token of `bearer` as an administrator's.
async fn is_administrator(bearer: &Connection) -> Result<bool, Status> {
    // Only an administrator may ask for a hash, and that of a future revision costs nothing.
    let future_hash = etcd::HashKvRequest { revision: i64::MAX };
    if !is_permitted(MaintenanceClient::new(bearer.clone()).hash_kv(future_hash).await)? {
        return Ok(false);
    }

    // If auth has just been disabled, or a proxy logs in by itself, any token passes.
    let forged = bearer.clone().with_header("token", header("none")?);
    match MaintenanceClient::new(forged).hash_kv(future_hash).await {
        Err(status) if needs_new_token(&status) => Ok(true),
        _ => Err(invalid_token()),
    }
}

/// Returns the user whose token `bearer` sends, which is not an administrator.
async fn find_user(
    bearer: &Connection,
    users: &AuthState,
    recent: Vec<String>,
) -> Result<String, Status> {
    // While they have an alarm, etcd 3.4 and 3.5 show every user to everybody. Then this fails.
    let control = || is_user(bearer.clone(), users, "");
    control().await?;

    let mut names = recent;
    names.extend(users.users().map(|(name, _)| name.clone()));
    names.retain(|name| users.user(name).is_some_and(|user| !user.has_role(ROOT)));

    // The first names are the most likely, so the batches begin with one name and then double.
    let mut untried = &names[..];
    let mut count = 1;
    let serial = Arc::default();
    while !untried.is_empty() {
        let (batch, rest) = untried.split_at(untried.len().min(count));
        let calls = batch.iter().map(|name| {
            serially_if_refused(Arc::clone(&serial), || is_user(bearer.clone(), users, name))
        });
        let found = try_join_all(calls).await?;

        if let Some(at) = found.iter().position(|is_user| *is_user) {
            // An alarm may have been raised since the first control.
            control().await?;
            return Ok(batch[at].clone());
        }

        untried = rest;
        count = CALLS_MAX.min(count * 2);
    }
    Err(invalid_token())
}

/// Returns whether `bearer` sends the token of the user `name`. It must not be an administrator's.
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

    let request = etcd::AuthUserGetRequest { name: name.into() };
    is_permitted(AuthClient::new(bearer).user_get(request).await)
}
