//! The Auth service: manages users and roles, and issues tokens in exchange for passwords.

use super::access::{KeyspaceAccess, Read};
use super::common::{header, unexpected};
use crate::api::admission::authentication::{caller_of, confirm};
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::admission::password;
use crate::api::admission::tokens::{AuthOptions, Claims, TokenKind};
use crate::member::NodeHandle;
use crate::member::logins::Login;
use crate::migration::tokens;
use crate::migration::users::Effect;
use bytes::Bytes;
use quorate_engine::io::BoxFutureRef;
use quorate_etcd_api::convert::permission_from_proto;
use quorate_etcd_api::proto::authpb;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::auth_client::AuthClient;
use quorate_etcd_api::proto::etcdserverpb::auth_server::Auth;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::auth::{AuthCommand, Caller, Permission, PermissionKind, ROOT};
use quorate_kv::types::reply::Reply;
use quorate_kv::types::{ApiError, Command, KeyRange};
use std::sync::Arc;
use tokio::sync::SemaphorePermit;
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

/// Maximum number of attempts to verify a password while users or roles keep changing.
const AUTHENTICATE_TRIES: usize = 10;
/// Length of the random prefix of a simple token, as in etcd.
const TOKEN_LETTERS: usize = 16;
/// Anybody can send a name of any length.
const LOGGED_NAME_BYTES: usize = 128;

pub(crate) struct AuthService {
    pub node: KeyspaceAccess,
    pub options: Arc<AuthOptions>,
}

/// Hashes the passwords of one request. That is slow by design, so the connections take turns.
///
/// A turn lasts only for the hash. Otherwise a connection's logins would wait for each other's quorum.
struct Hasher<'a> {
    node: &'a NodeHandle,
    cost: u32,
    in_flight: Option<InFlight>,
}

impl Hasher<'_> {
    async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.in_flight.as_ref()?.hashing_turn().await
    }

    /// Returns the hash of `password`, or without one the hash that the client has `given`.
    async fn hash_or_given(&self, password: String, given: &str) -> Result<Bytes, Status> {
        match password.is_empty() && !given.is_empty() {
            true => password::given_hash(given, self.cost),
            false => self.hash(password).await,
        }
    }

    async fn hash(&self, password: String) -> Result<Bytes, Status> {
        let _turn = self.turn().await;
        password::hash(self.node, password, self.cost).await
    }

    async fn verify(&self, password: &str, hash: Option<Bytes>) -> Result<bool, ApiError> {
        let _turn = self.turn().await;
        password::verify_password(self.node, password.to_owned(), hash, self.cost).await
    }
}

impl AuthService {
    async fn change(
        &self,
        login: Option<Login>,
        command: AuthCommand,
    ) -> Result<pb::ResponseHeader, Status> {
        let caller = confirm(&self.node, login).await?;
        let command = Command::Auth(command);
        let done = self.node.propose_as(caller, command).await?;
        Ok(header(&self.node, done.revision))
    }

    /// Returns the token of a stream that this member has sent away from the same connection, if it still
    /// has no way to issue a new one. etcd's Go client logs in before it reopens the stream, and would
    /// otherwise miss events that are compacted by the time that it can.
    async fn token_sent_away(
        &self,
        hasher: &Hasher<'_>,
        request: &pb::AuthenticateRequest,
    ) -> Option<String> {
        let node = &self.node;
        let credentials =
            hasher.in_flight.as_ref()?.refusals()?.credentials_sent_away(node.group())?;
        let is_stranded = node.outage().is_some() && node.substitute().is_none();
        if !is_stranded || node.has_migration() || credentials.are_ahead_of(node) {
            return None;
        }

        // The password may have changed elsewhere. The token has then ended there too.
        let login = credentials.login(node, &self.options).await.ok()??;
        let hash = node.auth().user(&login.caller.user)?.password_hash.clone();
        let is_same_user = login.caller.user == request.name
            && hasher.verify(&request.password, hash).await.ok()?;
        credentials.into_token().filter(|_| is_same_user)
    }

    fn hasher<T>(&self, request: &Request<T>) -> Hasher<'_> {
        let in_flight = request.extensions().get::<InFlight>().cloned();
        Hasher { node: &self.node, cost: self.options.bcrypt_cost, in_flight }
    }

    /// Returns a linearizable view for reading users and roles, and the matching response header.
    async fn auth_view(&self) -> Result<(KeyspaceView, Option<pb::ResponseHeader>), Status> {
        let view = self.node.view(Read::Users).await?;
        let header = header(&self.node, view.revision());
        Ok((view, Some(header)))
    }

    /// Returns the random letters that a simple token starts with.
    fn token_prefix(&self) -> String {
        let letters = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        let mut prefix = String::with_capacity(TOKEN_LETTERS);
        while prefix.len() < TOKEN_LETTERS {
            let random: [u8; 32] = self.node.random_bytes();
            // Discard bytes of 208 (4 * 52) and above, so that `% 52` picks all letters with equal
            // probability.
            let unbiased = random.into_iter().filter(|byte| *byte < 208);
            let unbiased = unbiased.map(|byte| char::from(letters[usize::from(byte) % 52]));
            prefix.extend(unbiased.take(TOKEN_LETTERS - prefix.len()));
        }
        prefix
    }

    async fn token_of_source(
        &self,
        hasher: &Hasher<'_>,
        request: &pb::AuthenticateRequest,
    ) -> Result<Option<String>, ApiError> {
        // The source hashes the password, and has a queue of its own.
        let _turn = hasher.turn().await;
        match &self.options.tokens {
            TokenKind::Signed(jwt) if jwt.is_disabled() => Ok(None),
            _ => Box::pin(tokens::log_in(&self.node, request)).await,
        }
    }

    async fn token(
        &self,
        hasher: &Hasher<'_>,
        name: &str,
        password: &str,
    ) -> Result<(String, i64), Status> {
        for _ in 0..AUTHENTICATE_TRIES {
            let auth = self.node.auth();
            if !auth.is_enabled() {
                return Err(ApiError::AuthNotEnabled.into());
            }

            let user = auth.user(name);
            let hash = user.and_then(|user| user.password_hash.clone());
            let has_no_password = user.is_some() && hash.is_none();
            if !hasher.verify(password, hash).await? {
                let user = &name[..name.floor_char_boundary(LOGGED_NAME_BYTES)];
                tracing::warn!(user, "authentication failed: invalid user name or password");
                let error =
                    if has_no_password { ApiError::NoPasswordUser } else { ApiError::AuthFailed };
                return Err(error.into());
            }

            let token_prefix = match &self.options.tokens {
                TokenKind::Simple => self.token_prefix(),
                TokenKind::Signed(jwt) if jwt.is_disabled() => {
                    return Err(ApiError::AuthFailed.into());
                }
                TokenKind::Signed(_) => String::new(),
            };
            let command = AuthCommand::Authenticate { user: name.to_owned(), token_prefix };
            let done = self.node.propose(Command::Auth(command)).await?;
            let Reply::Authenticated { token, auth_revision } = done.reply else {
                unexpected(&done.reply)
            };
            if auth_revision != auth.revision() {
                // Users or roles changed meanwhile, so the verified password may no longer be
                // current.
                continue;
            }

            let caller = Caller { user: name.to_owned(), auth_revision };
            let claims = Claims { caller, password: Some(auth.password_id(name)) };
            let token = match &self.options.tokens {
                TokenKind::Simple => tokens::mark_as_local(&self.node, token),
                TokenKind::Signed(jwt) => {
                    let signed = jwt.sign(&claims, self.node.keyspace(), self.node.wall_ms());
                    // This is etcd's message for a member that has only a public key.
                    let text = "auth: token signing attempted with verify-only key";
                    signed.ok_or_else(|| Status::unknown(text))?
                }
            };
            return Ok((token, done.revision));
        }

        Err(ApiError::AuthOldRevision.into())
    }
}

fn permission_to_proto(permission: Permission) -> authpb::Permission {
    use authpb::permission::Type;
    let kind = match permission.kind {
        PermissionKind::Read => Type::Read,
        PermissionKind::Write => Type::Write,
        PermissionKind::ReadWrite => Type::Readwrite,
    };
    let KeyRange { key, end } = permission.range;
    authpb::Permission { perm_type: kind as i32, key, range_end: end }
}

macro_rules! changes {
    ($($method:ident($request:ident) -> $response:ident: |$hasher:ident, $r:ident| $command:expr $(, effect $effect:expr)?;)*) => {
        #[async_trait]
        impl Auth for AuthService {
            async fn auth_status(
                &self,
                _: Request<pb::AuthStatusRequest>,
            ) -> Result<Response<pb::AuthStatusResponse>, Status> {
                let (view, header) = self.auth_view().await?;
                let enabled = view.auth().is_enabled();
                let auth_revision = view.auth().revision();
                Ok(Response::new(pb::AuthStatusResponse { header, enabled, auth_revision }))
            }

            async fn authenticate(
                &self,
                request: Request<pb::AuthenticateRequest>,
            ) -> Result<Response<pb::AuthenticateResponse>, Status> {
                let hasher = self.hasher(&request);
                let request = request.into_inner();
                if let Some(token) = self.token_sent_away(&hasher, &request).await {
                    let header = Some(header(&self.node, self.node.revision()));
                    return Ok(Response::new(pb::AuthenticateResponse { header, token }));
                }

                self.node.view(Read::Users).await?;
                let (token, revision) = match self.token_of_source(&hasher, &request).await? {
                    Some(token) => (token, self.node.revision()),
                    None => self.token(&hasher, &request.name, &request.password).await?,
                };
                let header = Some(header(&self.node, revision));
                Ok(Response::new(pb::AuthenticateResponse { header, token }))
            }

            async fn user_get(
                &self,
                request: Request<pb::AuthUserGetRequest>,
            ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
                let login = caller_of(&request);
                let (view, header) = self.auth_view().await?;
                let auth = view.auth();
                let name = request.into_inner().name;
                auth.check_user_get(Login::caller_in(login.as_ref(), auth)?, &name)?;
                let user = auth.user(&name).ok_or(ApiError::UserNotFound)?;
                let roles = user.roles.iter().cloned().collect();
                Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
            }

            async fn user_list(
                &self,
                request: Request<pb::AuthUserListRequest>,
            ) -> Result<Response<pb::AuthUserListResponse>, Status> {
                let login = caller_of(&request);
                let (view, header) = self.auth_view().await?;
                view.auth().check_admin(Login::caller_in(login.as_ref(), view.auth())?)?;
                let users = view.auth().users().map(|(name, _)| name.clone()).collect();
                Ok(Response::new(pb::AuthUserListResponse { header, users }))
            }

            async fn role_get(
                &self,
                request: Request<pb::AuthRoleGetRequest>,
            ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
                let login = caller_of(&request);
                let (view, header) = self.auth_view().await?;
                let auth = view.auth();
                let role = request.into_inner().role;
                auth.check_role_get(Login::caller_in(login.as_ref(), auth)?, &role)?;
                let found = auth.permissions(&role);
                let mut permissions = found.ok_or(ApiError::RoleNotFound)?;
                if role == ROOT {
                    // The root role has access to all keys, whatever it was granted.
                    let range = KeyRange::new(&b""[..], &b"\0"[..]);
                    permissions = vec![Permission { kind: PermissionKind::ReadWrite, range }];
                }
                let perm = permissions.into_iter().map(permission_to_proto).collect();
                Ok(Response::new(pb::AuthRoleGetResponse { header, perm }))
            }

            async fn role_list(
                &self,
                request: Request<pb::AuthRoleListRequest>,
            ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
                let login = caller_of(&request);
                let (view, header) = self.auth_view().await?;
                view.auth().check_admin(Login::caller_in(login.as_ref(), view.auth())?)?;
                let roles = view.auth().roles().cloned().collect();
                Ok(Response::new(pb::AuthRoleListResponse { header, roles }))
            }

            $(
                async fn $method(
                    &self,
                    request: Request<pb::$request>,
                ) -> Result<Response<pb::$response>, Status> {
                    let login = caller_of(&request);
                    let ($hasher, $r) = (self.hasher(&request), request.into_inner());
                    let effect = [$($effect,)? Effect::Other][0];

                    // The source hashes passwords itself, so it gets the request, not the command.
                    let call = |connection| {
                        let request = Clone::clone(&$r);
                        Box::pin(async move {
                            let response = AuthClient::new(connection).$method(request).await?;
                            Ok(response.into_inner().header.unwrap_or_default().revision)
                        }) as BoxFutureRef<'_, _>
                    };
                    let forwarded = self.node.change_users(login.as_ref(), effect, &call);
                    if let Some(revision) = forwarded.await? {
                        let header = Some(header(&self.node, revision));
                        return Ok(Response::new(pb::$response { header }));
                    }

                    let command = $command;
                    let header = Some(self.change(login, command).await?);
                    Ok(Response::new(pb::$response { header }))
                }
            )*
        }
    };
}

changes! {
    auth_enable(AuthEnableRequest) -> AuthEnableResponse: |_hasher, _r| AuthCommand::Enable,
        effect Effect::EnablesAuth;
    auth_disable(AuthDisableRequest) -> AuthDisableResponse: |_hasher, _r| AuthCommand::Disable;
    user_add(AuthUserAddRequest) -> AuthUserAddResponse:
        |hasher, r| {
            let password_hash = if r.options.is_some_and(|options| options.no_password) {
                None
            } else {
                Some(hasher.hash_or_given(r.password, &r.hashed_password).await?)
            };
            AuthCommand::UserAdd { user: r.name, password_hash }
        },
        effect Effect::AddsUser(&r.name);
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse:
        |hasher, r| {
            let password_hash = hasher.hash_or_given(r.password, &r.hashed_password).await?;
            AuthCommand::UserChangePassword { user: r.name, password_hash }
        },
        effect Effect::SetsPassword(&r.name);
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse:
        |_hasher, r| AuthCommand::UserDelete { user: r.name },
        effect Effect::Demotes(&r.name);
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse:
        |_hasher, r| AuthCommand::UserGrantRole { user: r.user, role: r.role };
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse:
        |_hasher, r| AuthCommand::UserRevokeRole { user: r.name, role: r.role },
        effect if r.role == ROOT { Effect::Demotes(&r.name) } else { Effect::Other };
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse:
        |_hasher, r| AuthCommand::RoleAdd { role: r.name };
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse:
        |_hasher, r| AuthCommand::RoleDelete { role: r.role };
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse:
        |_hasher, r| {
            let given = r.perm.ok_or(ApiError::PermissionNotGiven)?;
            let permission = permission_from_proto(given).ok_or(ApiError::InvalidAuthManagement)?;
            AuthCommand::RoleGrantPermission { role: r.name, permission }
        };
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse:
        |_hasher, r| AuthCommand::RoleRevokePermission {
            role: r.role,
            range: KeyRange { key: r.key, end: r.range_end },
        };
}
