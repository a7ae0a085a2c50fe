//! Authentication: resolves a request's metadata to a user, and checks the access level that the
//! RPC requires.

use super::tokens::{AuthOptions, Claims, TokenKind};
use crate::api::rpc_table::Access;
use crate::member::NodeHandle;
use crate::member::logins::{Login, Proof, Voucher};
use crate::migration::tokens;
use quorate_kv::auth::AuthState;
use quorate_kv::types::ApiError;
use quorate_kv::types::auth::Caller;
use tonic::Status;
use tonic::codegen::http;

/// The common name of a verified client certificate, stored in a request's extensions. It
/// identifies the user if the request has no token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateName(pub String);

/// The token and the certificate name that a request carries.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    token: Option<String>,
    certificate: Option<String>,
    /// From the member that has forwarded the request.
    voucher: Option<Voucher>,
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
            voucher: extensions.get().cloned(),
        }
    }

    pub(crate) fn into_token(self) -> Option<String> {
        self.token
    }

    /// Returns the login for a simple token, if this member knows it without catching up.
    pub(crate) fn known_login(&self, node: &NodeHandle) -> Option<Login> {
        node.known_token_login(self.token.as_ref().filter(|_| !node.has_migration())?)
    }

    /// Returns whether the member must catch up before it can tell who the caller is.
    pub(crate) fn are_ahead_of(&self, node: &NodeHandle) -> bool {
        let is_ahead = self.token.as_ref().is_some_and(|token| node.is_token_ahead(token));
        is_ahead && node.auth_enabled() && !node.has_migration()
    }

    /// Returns the login, or `None` if auth is disabled or the request has no credentials. Fails if
    /// the token is invalid.
    pub async fn login(
        &self,
        node: &NodeHandle,
        options: &AuthOptions,
    ) -> Result<Option<Login>, ApiError> {
        if !node.auth_enabled() {
            return Ok(None);
        }
        if let Some(login) = self.voucher.as_ref().and_then(|it| it.redeem(&node.auth())) {
            return Ok(Some(login));
        }
        let Some(token) = &self.token else {
            return Ok(self.certificate.clone().map(|user| {
                let caller = Caller { user, auth_revision: node.auth().revision() };
                Login { caller, proof: Proof::Certificate }
            }));
        };

        // The index in a source's token says nothing about this member's log.
        let may_be_foreign = node.has_migration();
        if may_be_foreign && let Some(login) = tokens::known_login(node, token) {
            return Ok(Some(login));
        }

        let own = match &options.tokens {
            TokenKind::Simple => node.token_login(token).await,
            TokenKind::Signed(jwt) if jwt.is_disabled() => return Err(ApiError::InvalidAuthToken),
            TokenKind::Signed(jwt) => match jwt.check(token, node.keyspace(), node.wall_ms()) {
                Some(claims) => signed_login(node, claims).await,
                None => Err(ApiError::InvalidAuthToken),
            },
        };
        match own {
            Err(ApiError::InvalidAuthToken) if may_be_foreign => {
                Box::pin(tokens::identify(node, token)).await.map(Some)
            }
            own => own.map(Some),
        }
    }
}

/// Returns the login for a JWT with a valid signature, unless its user has a newer password.
async fn signed_login(
    node: &NodeHandle,
    Claims { caller, password }: Claims,
) -> Result<Login, ApiError> {
    let auth = node.auth();
    let issued_at = caller.auth_revision;

    let Some(password) = password else {
        // Any change since the token was issued may have been that of its user's password.
        if issued_at < auth.revision() {
            return Err(ApiError::AuthOldRevision);
        }
        let proof = Proof::Revision(issued_at, auth.password_id(&caller.user));
        return Ok(Login { caller, proof });
    };

    let login = Login { caller, proof: Proof::Password(password) };
    let mut checked = login.check(&auth);
    if checked.is_err() && issued_at > auth.revision() {
        // The password may be so new that this member has not applied it.
        Box::pin(node.read_barrier()).await?;
        checked = login.check(&node.auth());
    }
    checked.map(|()| login).map_err(|_| ApiError::AuthOldRevision)
}

/// Authenticates the caller and checks the RPC's `access` level before the service runs. Checks
/// that depend on the request's content happen in the service, or when the command is applied.
pub async fn admit(
    node: &NodeHandle,
    options: &AuthOptions,
    access: Access,
    credentials: &Credentials,
) -> Result<Option<Login>, Status> {
    let login = credentials.login(node, options).await?;
    if access == Access::AdminNow {
        node.read_barrier().await?;
    }
    check_access(node, access, login.as_ref())?;
    Ok(login)
}

/// Checks an RPC's `access` level against the users and roles that this member has applied.
pub(crate) fn check_access(
    node: &NodeHandle,
    access: Access,
    login: Option<&Login>,
) -> Result<(), ApiError> {
    let check = match access {
        Access::Open | Access::ByRequest => return Ok(()),
        Access::Known => AuthState::check_authenticated,
        Access::Admin | Access::AdminNow => AuthState::check_admin,
    };
    if !node.auth_enabled() {
        return Ok(());
    }

    let auth = node.auth();
    check(&auth, Login::caller_in(login, &auth)?)
}

/// Returns the login that `admit` has accepted for this request, if any.
pub fn caller_of<T>(request: &tonic::Request<T>) -> Option<Login> {
    request.extensions().get().cloned()
}

/// Returns the caller for a command that only needs the root role when it is applied. That check does
/// not notice a new password, so this one makes sure that no acknowledged change has ended the login.
pub(crate) async fn confirm(
    node: &NodeHandle,
    login: Option<Login>,
) -> Result<Option<Caller>, ApiError> {
    let Some(login) = login else { return Ok(None) };
    if !matches!(login.proof, Proof::Certificate) {
        node.read_barrier().await?;
        login.check(&node.auth())?;
    }
    Ok(Some(login.caller))
}
