//! A client's channel to one member, for tonic's generated clients.
//!
//! `World::has_connections` says whether its requests use `connections`, or go `direct`ly to the member's
//! services.

use super::connections::{Delays, Target};
use super::failure::{Failure, is_unprocessed};
use super::select::{First, race};
use super::world::{Keyspace, World};
use super::{direct, gateway};
use crate::isolation::lock;
use http::{HeaderValue, Request, Response};
use quorate::api::errors;
use quorate::api::proto::etcdserverpb::AuthenticateRequest;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::routing::keyspace_selection::KEYSPACE_HEADER;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::{ApiError, GroupId};
use quorate_dst::faults::Fault;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

pub use super::failure::Lost;

pub type ResponseBody = Body;

/// A gRPC channel to one machine, for use with tonic's generated clients.
#[derive(Clone)]
pub struct Channel {
    world: Arc<World>,
    host: usize,
    /// `None` delivers immediately.
    delays: Option<Delays>,
    /// Headers added to every request.
    metadata: http::HeaderMap,
    uses_gateway: bool,
    reports_unprocessed: bool,
    /// The keyspace and the user that requests log in to, once the keyspace has auth enabled.
    login: Option<(GroupId, &'static str)>,
}

impl Channel {
    /// Creates a channel to the default keyspace, for the user root.
    pub fn new(world: Arc<World>, host: usize, delays: Delays) -> Channel {
        let login = Some((GroupId::ROOT, ROOT));
        Channel { delays: Some(delays), login, ..Channel::without_delay(world, host) }
    }

    pub fn without_delay(world: Arc<World>, host: usize) -> Channel {
        let metadata = http::HeaderMap::new();
        Channel {
            world,
            host,
            delays: None,
            metadata,
            uses_gateway: false,
            reports_unprocessed: false,
            login: None,
        }
    }

    /// Makes requests carry only the token that `with_token` sets.
    pub fn without_login(self) -> Channel {
        Channel { login: None, ..self }
    }

    /// Selects a keyspace. Requests then carry only the token that `with_token` sets.
    pub fn within(mut self, keyspace: &str) -> Channel {
        self.login = None;
        self.metadata.insert(KEYSPACE_HEADER, keyspace.parse().expect("a name is ASCII"));
        self
    }

    /// Like `within`, but leaves a channel to the default keyspace as it is.
    pub fn in_keyspace(self, keyspace: &Keyspace) -> Channel {
        if keyspace.group == GroupId::ROOT { self } else { self.within(&keyspace.name) }
    }

    pub fn for_user(self, keyspace: &Keyspace, user: &'static str) -> Channel {
        Channel { login: Some((keyspace.group, user)), ..self.within(&keyspace.name) }
    }

    /// Makes the next request log in again. A stream needs this, because it reports an invalid
    /// token in its body, where `call` does not look.
    pub fn forget_token(&self) {
        if let Some(login) = self.login {
            lock(&self.world.tokens).remove(&login);
        }
    }

    /// Returns the keyspace and the user to log in to, if that keyspace has auth enabled.
    fn needed_login(&self) -> Option<(GroupId, &'static str)> {
        let has_auth = |(group, _): &(GroupId, &str)| {
            self.world.needs_login.load(Ordering::Relaxed)
                || lock(&self.world.checker).history.model(*group).users().is_enabled()
        };
        self.login.filter(has_auth)
    }

    /// Returns the user's token, and logs in if there is none. Returns `None` if auth is not
    /// enabled or the login fails.
    async fn token(&self) -> Option<String> {
        let login = self.needed_login()?;
        if !lock(&self.world.tokens).contains_key(&login) {
            self.log_in().await.ok()?;
        }
        lock(&self.world.tokens).get(&login).cloned()
    }

    /// Replaces the user's token, if auth is enabled.
    pub async fn log_in(&self) -> Result<(), Status> {
        let Some(login @ (group, user)) = self.needed_login() else { return Ok(()) };
        let token = self.authenticate(user).await;
        let error = token.as_ref().err();
        self.world.recorder.note(|| format!("a login to group {group} ends with error {error:?}"));

        lock(&self.world.tokens).insert(login, token?);
        Ok(())
    }

    /// Returns a new token of `user`, whose password is its name.
    pub async fn authenticate(&self, user: &str) -> Result<String, Status> {
        let request = AuthenticateRequest { name: user.into(), password: user.into() };
        let response = AuthClient::new(self.clone().without_login()).authenticate(request).await?;
        Ok(response.into_inner().token)
    }

    pub fn with_token(mut self, token: Option<String>) -> Channel {
        if let Some(token) = token {
            self.metadata.insert("token", token.parse().expect("a token is ASCII"));
        }
        self
    }

    /// Makes requests fail instead of waiting while the member has no leader.
    pub fn requiring_leader(mut self) -> Channel {
        self.metadata.insert("hasleader", HeaderValue::from_static("true"));
        self
    }

    /// Makes the member take the client for etcd's Go client, which it may send elsewhere.
    pub fn with_go_version(mut self) -> Channel {
        self.metadata.insert("client-api-version", HeaderValue::from_static("3.7"));
        self
    }

    /// Tells the member how long the client will wait.
    pub fn with_timeout(mut self, timeout_us: u64) -> Channel {
        let value = format!("{timeout_us}u").parse().expect("a number is ASCII");
        self.metadata.insert("grpc-timeout", value);
        self
    }

    /// Sends each request, which must be unary, to the JSON gateway.
    pub fn through_gateway(self) -> Channel {
        Channel { uses_gateway: true, ..self }
    }

    /// Makes a request that is known not to have been processed fail with a status for which
    /// `is_unprocessed` holds, instead of with `Lost`.
    pub fn reporting_unprocessed(self) -> Channel {
        Channel { reports_unprocessed: true, ..self }
    }

    pub fn host(&self) -> usize {
        self.host
    }

    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Failure> {
        let Channel { world, host, .. } = self;
        let delays = self.delays.as_ref();
        if !world.has_connections {
            return direct::send(world, *host, delays, request).await;
        }

        let target = Target { host: *host, port: world.client_port(*host), delays };
        if self.uses_gateway {
            world.connections.send_http1(target, request).await
        } else {
            world.connections.send(target, request).await
        }
    }

    async fn exchange(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let send = |request| async { self.send(request).await.map_err(Status::from) };
        if self.uses_gateway { gateway::call(request, send).await } else { send(request).await }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<ResponseBody>;
    type Error = Lost;
    type Future = BoxFuture<Response<ResponseBody>, Lost>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Lost>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().extend(self.metadata.clone());
        let channel = self.clone();
        Box::pin(async move {
            if let Some(token) = channel.token().await {
                request.headers_mut().insert("token", token.parse().expect("a token is ASCII"));
            }

            let cancellation = channel.world.cancellations[channel.host].notified();
            let First::A(exchanged) = race(channel.exchange(request), cancellation).await else {
                channel.world.recorder.mattered(Fault::Cancel);
                return Err(Lost);
            };

            let response = match exchanged {
                Ok(response) => response,
                Err(status) if channel.reports_unprocessed && is_unprocessed(&status) => {
                    status.into_http()
                }
                Err(_) => return Err(Lost),
            };

            let status = Status::from_header_map(response.headers());
            if status.is_some_and(|status| is(&status, &ApiError::InvalidAuthToken)) {
                channel.forget_token();
            }
            Ok(response)
        })
    }
}

pub fn is(status: &Status, error: &ApiError) -> bool {
    status.message() == errors::row(error).1
}
