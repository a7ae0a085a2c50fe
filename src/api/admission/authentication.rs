//! Authentication: resolves a request's metadata to a user, and checks the access level that the
//! RPC requires.

use super::tokens::{AuthOptions, TokenKind};
use crate::api::rpc_table::Access;
use crate::member::NodeHandle;
use crate::migration::tokens;
use quorate_kv::types::ApiError;
use quorate_kv::types::auth::Caller;
use tonic::Status;
use tonic::codegen::http;

/// The common name of a verified client certificate, stored in a request's extensions. It
/// identifies the user if the request has no token. The JSON gateway must not copy this extension
/// to the gRPC request, because in etcd a client certificate does not authenticate a gateway
/// request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateName(pub String);

/// The authenticated user, stored in a request's extensions before the service is called. It is
/// absent while auth is disabled.
#[derive(Clone, Debug)]
pub struct AuthenticatedUser(pub Caller);

/// The token and the certificate name that a request carries.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    token: Option<String>,
    certificate: Option<String>,
}

impl Credentials {
    pub fn of(headers: &http::HeaderMap, extensions: &http::Extensions) -> Credentials {
        let token = headers.get("token").or_else(|| headers.get("authorization"));
        Credentials {
            token: token.map(|token| {
                let token = String::from_utf8_lossy(token.as_bytes());
                token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()
            }),
            certificate: extensions.get::<CertificateName>().map(|name| name.0.clone()),
        }
    }

    /// Returns whether the member must catch up before it can tell who the caller is.
    pub(super) fn are_ahead_of(&self, node: &NodeHandle) -> bool {
        let is_ahead = self.token.as_ref().is_some_and(|token| node.is_token_ahead(token));
        is_ahead && node.auth_enabled() && !node.has_migration()
    }

    /// Returns the user, or `None` if auth is disabled or the request has no credentials. Fails if
    /// the token is invalid.
    pub async fn caller(
        &self,
        node: &NodeHandle,
        options: &AuthOptions,
    ) -> Result<Option<Caller>, ApiError> {
        if !node.auth_enabled() {
            return Ok(None);
        }
        let at_current_revision = |user: String| -> Result<Option<Caller>, ApiError> {
            let auth_revision = node.auth().revision();
            Ok(Some(Caller { user, auth_revision }))
        };
        let Some(token) = &self.token else {
            return self.certificate.clone().map_or(Ok(None), at_current_revision);
        };
        // The index in a source's token says nothing about this member's log.
        let may_be_foreign = node.has_migration();
        if may_be_foreign && let Some(caller) = tokens::known_caller(node, token) {
            return Ok(Some(caller));
        }
        let own = match &options.tokens {
            TokenKind::Simple => node.token_user(token).await.and_then(at_current_revision),
            TokenKind::Signed(jwt) if jwt.is_disabled() => return Err(ApiError::InvalidAuthToken),
            TokenKind::Signed(jwt) => {
                let caller = jwt.check(token, node.keyspace(), node.wall_ms());
                caller.map(Some).ok_or(ApiError::InvalidAuthToken)
            }
        };
        match own {
            Err(ApiError::InvalidAuthToken) if may_be_foreign => {
                Box::pin(tokens::identify(node, token)).await.map(Some)
            }
            own => own,
        }
    }
}

/// Authenticates the caller and checks the RPC's `access` level before the service runs. Checks
/// that depend on the request's content happen in the service, or when the command is applied.
pub async fn admit(
    node: &NodeHandle,
    options: &AuthOptions,
    access: Access,
    credentials: &Credentials,
) -> Result<Option<AuthenticatedUser>, Status> {
    let caller = credentials.caller(node, options).await?;
    if access == Access::AdminNow {
        node.read_barrier().await?;
    }
    let auth = node.auth();
    match access {
        Access::Open | Access::ByRequest => {}
        Access::Known => auth.check_authenticated(caller.as_ref())?,
        Access::Admin | Access::AdminNow => auth.check_admin(caller.as_ref())?,
    }
    Ok(caller.map(AuthenticatedUser))
}

/// Returns the user that `admit` authenticated for this request, if any.
pub fn caller_of<T>(request: &tonic::Request<T>) -> Option<Caller> {
    request.extensions().get::<AuthenticatedUser>().map(|asker| asker.0.clone())
}
