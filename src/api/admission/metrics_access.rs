//! Decides whether a request for `/metrics` on a client port comes from root.
//!
//! The page must work without a quorum, when nobody can log in. So it also takes a password, and this
//! member decides from the users that it has applied.

use super::authentication::{Credentials, admit};
use super::in_flight_limits::InFlight;
use super::password::verify_password;
use super::tokens::AuthOptions;
use crate::api::rpc_table::Access;
use crate::member::NodeHandle;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_kv::types::auth::Caller;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, header};

/// Returns whether the caller has the root role in the keyspace of `node`. Without auth, everyone has.
pub async fn is_root(node: &NodeHandle, options: &AuthOptions, request: &Parts) -> bool {
    if !node.auth_enabled() {
        return true;
    }

    if let Some((user, password)) = basic_credentials(&request.headers) {
        return is_root_password(node, options, request, user, password).await;
    }

    let credentials = Credentials::of(&request.headers, &request.extensions);
    !credentials.are_ahead_of(node)
        && admit(node, options, Access::Admin, &credentials).await.is_ok()
}

async fn is_root_password(
    node: &NodeHandle,
    options: &AuthOptions,
    request: &Parts,
    user: String,
    password: String,
) -> bool {
    let Some(in_flight) = request.extensions.get::<InFlight>() else { return false };
    let _turn = in_flight.hashing_turn().await;

    let auth = node.auth();
    let hash = auth.user(&user).and_then(|user| user.password_hash.clone());
    if verify_password(node, password, hash, options.bcrypt_cost).await != Ok(true) {
        tracing::warn!(path = "/metrics", "authentication failed: invalid user name or password");
        return false;
    }
    auth.check_admin(Some(&Caller { user, auth_revision: auth.revision() })).is_ok()
}

/// Returns the user and the password of HTTP's basic authentication.
fn basic_credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let encoded = headers.get(header::AUTHORIZATION)?.as_bytes().strip_prefix(b"Basic ")?;
    let text = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some((user.to_string(), password.to_string()))
}
