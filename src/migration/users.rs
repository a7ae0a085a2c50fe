//! Forwards a change of users or roles, unless it would lock the keyspace out of its source.

use super::forward::{Call, within, write};
use super::refuse;
use crate::member::NodeHandle;
use crate::member::following::Migrations;
use crate::member::logins::Login;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::ApiError;
use quorate_kv::types::auth::ROOT;
use quorate_kv::types::migration::{Access, Migration, Step, WITHOUT_PASSWORDS};
use std::time::Duration;
use tonic::Status;

/// How long a change waits for the snapshot that brings its password to this keyspace. The copy
/// continues afterwards, and the error says that the outcome is unknown.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(600);

/// What a change does to the ways of logging in.
#[derive(Clone, Copy)]
pub(crate) enum Effect<'a> {
    EnablesAuth,
    AddsUser(&'a str),
    SetsPassword(&'a str),
    /// The user loses the root role, or is deleted.
    Demotes(&'a str),
    Other,
}

/// Returns whether the keyspace's copy of the users would admit `access` as an administrator.
pub(super) async fn would_log_in(node: &NodeHandle, access: &Access) -> Result<bool, ApiError> {
    let users = node.auth();
    let user = users.user(&access.user).filter(|user| user.has_role(ROOT));
    let Some(hash) = user.and_then(|user| user.password_hash.clone()) else { return Ok(false) };
    let password = access.password.clone();
    let verify = move || bcrypt::verify(password, &String::from_utf8_lossy(&hash)).unwrap_or(false);
    node.compute("password", verify).await
}

async fn check_access(
    node: &NodeHandle,
    migration: &Migration,
    effect: Effect<'_>,
) -> Result<(), Status> {
    let access = &migration.source;
    let has_password = !access.user.is_empty();
    let own_user = if has_password {
        Some(access.user.clone())
    } else {
        Migrations::of(node)?.dialer.certificate_user(access)
    };

    let why = match effect {
        // etcd's error for this would look like a refusal of the keyspace's own login.
        Effect::AddsUser("") => return Err(ApiError::UserEmpty.into()),
        Effect::EnablesAuth => {
            node.read_barrier().await?;
            let can_enable = node.auth().user(ROOT).is_some_and(|root| root.has_role(ROOT));
            if node.auth_enabled() || !can_enable || would_log_in(node, access).await? {
                return Ok(());
            }
            "the keyspace could then not log in to its source"
        }
        Effect::SetsPassword(_) if !has_password => return Ok(()),
        Effect::SetsPassword(user) | Effect::Demotes(user) if own_user.as_deref() == Some(user) => {
            "the keyspace logs in to its source as this user"
        }
        _ => return Ok(()),
    };

    // Such a login belongs to the source's default keyspace, whose users are others.
    if !access.keyspace.is_empty() {
        return Ok(());
    }

    Err(refuse(format!(
        "{why}. First run \"quorate ctl migrate start\" with another --source-user that has the root role"
    )))
}

/// Sends a change to the source, and waits until the keyspace has it. Returns the source's revision, or
/// `None` if the keyspace decides the change itself.
pub(crate) async fn change<'a>(
    node: &NodeHandle,
    login: Option<&Login>,
    effect: Effect<'_>,
    call: Call<'a, i64>,
) -> Result<Option<i64>, Status> {
    let Some(migration) = node.view().source().cloned() else { return Ok(None) };
    let check =
        |view: &KeyspaceView| view.auth().check_admin(Login::caller_in(login, view.auth())?);
    if migration.is_active() {
        check(&node.view())?;
        check_access(node, &migration, effect).await?;
    }

    let written =
        within(node, node.request_timeout(), ApiError::Timeout, write(node, &check, call));
    let Some((id, revision)) = written.await? else { return Ok(None) };

    // A fence does not stop this change. If the keyspace has taken over meanwhile, it may lack it.
    node.propose_step(id, Step::UsersChanged).await.map_err(|_| ApiError::Timeout)?;

    let sets_password = matches!(effect, Effect::AddsUser(_) | Effect::SetsPassword(_));
    let has_arrived = |version| version != WITHOUT_PASSWORDS || !sets_password;
    let copied = node.wait_for_view(|view| match view.migration() {
        Some(now) if now.users_version.is_some_and(has_arrived) => Some(Ok(Some(revision))),
        Some(now) if now.is_active() => None,
        _ => Some(Err(ApiError::Timeout)),
    });
    Ok(within(node, PASSWORD_TIMEOUT, ApiError::Timeout, copied).await?)
}
