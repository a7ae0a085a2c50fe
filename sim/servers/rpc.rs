//! A client's channel to one member, which passes gRPC requests to the member's tower services.
//!
//! The service runs in the member's process, as the server's connection task would. Killing the
//! member drops the request, pausing the member delays it, and a client that goes away cancels it.
//! Every message is encoded and decoded as on the wire; only the HTTP/2 framing is missing.

use super::process::SimProcess;
use super::select::{First, race};
use super::world::{Keyspace, World};
use crate::isolation::lock;
use bytes::Bytes;
use http_body::{Body, Frame};
use quorate::api::connection::server::{ConnectionInfo, RequestHandler as _};
use quorate::api::errors;
use quorate::api::proto::etcdserverpb::AuthenticateRequest;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::routing::keyspace_selection::KEYSPACE_HEADER;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::{ApiError, GroupId, NodeId};
use quorate::member::NodeHandle;
use quorate_raft::types::prng::Prng;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::codegen::{BoxFuture, Service, http};

/// Maximum number of buffered frames per response. Beyond it, the member waits for the client to
/// read.
const PARTS_MAX: usize = 4;

/// The transport error for a member that is down, or that dies during the request.
#[derive(Clone, Copy, Debug)]
pub struct Lost;

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("connection lost")
    }
}

impl std::error::Error for Lost {}

/// A gRPC channel to one machine, for use with tonic's generated clients.
#[derive(Clone)]
pub struct Channel {
    world: Arc<World>,
    host: usize,
    /// Generator for network delays. `None` delivers immediately.
    delays: Option<Arc<Mutex<Prng>>>,
    /// Headers added to every request.
    metadata: http::HeaderMap,
    is_relayed: bool,
    /// The keyspace and the user that requests log in to, once the keyspace has auth enabled.
    login: Option<(GroupId, &'static str)>,
}

impl Channel {
    /// Creates a channel to the default keyspace, for the user root.
    pub fn new(world: Arc<World>, host: usize, delays: Arc<Mutex<Prng>>) -> Channel {
        let login = Some((GroupId::ROOT, ROOT));
        Channel { delays: Some(delays), login, ..Channel::without_delay(world, host) }
    }

    pub fn without_delay(world: Arc<World>, host: usize) -> Channel {
        let metadata = http::HeaderMap::new();
        Channel { world, host, delays: None, metadata, is_relayed: false, login: None }
    }

    /// Selects a keyspace. Requests then carry only the token that `with_token` sets.
    pub fn within(mut self, keyspace: &str) -> Channel {
        self.login = None;
        self.metadata.insert(KEYSPACE_HEADER, keyspace.parse().expect("a name is ASCII"));
        self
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

    /// Returns the user's token, and logs in if there is none. Returns `None` if auth is not
    /// enabled or the login fails.
    async fn token(&self) -> Option<String> {
        let login @ (group, user) = self.login?;
        if !self.world.needs_login.load(Ordering::Relaxed)
            && !lock(&self.world.checker).history.model(group).users().is_enabled()
        {
            return None;
        }
        if let Some(token) = lock(&self.world.tokens).get(&login) {
            return Some(token.clone());
        }
        let request = AuthenticateRequest { name: user.into(), password: user.into() };
        let mut client = AuthClient::new(Channel { login: None, ..self.clone() });
        let token = client.authenticate(request).await.ok()?.into_inner().token;
        lock(&self.world.tokens).insert(login, token.clone());
        Some(token)
    }

    pub fn with_token(mut self, token: Option<String>) -> Channel {
        if let Some(token) = token {
            self.metadata.insert("token", token.parse().expect("a token is ASCII"));
        }
        self
    }

    fn delay_us(&self) -> u64 {
        self.delays.as_ref().map_or(0, |delays| lock(delays).between(20, 1_500))
    }
}

impl Service<http::Request<tonic::body::Body>> for Channel {
    type Response = http::Response<ResponseBody>;
    type Error = Lost;
    type Future = BoxFuture<http::Response<ResponseBody>, Lost>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Lost>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<tonic::body::Body>) -> Self::Future {
        request.headers_mut().extend(self.metadata.clone());
        let (there, back) = (self.delay_us(), self.delay_us());
        let via = ConnectionInfo { is_relayed: self.is_relayed, ..ConnectionInfo::default() };
        let channel = self.clone();
        Box::pin(async move {
            let Channel { ref world, host, .. } = channel;
            if let Some(token) = channel.token().await {
                request.headers_mut().insert("token", token.parse().expect("a token is ASCII"));
            }
            world.sleep_us(there).await;
            let Some((front, sim_process)) = world.front(host) else { return Err(Lost) };
            let (head, headed) = oneshot::channel();
            let (parts, piped) = mpsc::channel(PARTS_MAX);
            serve(&sim_process, front, request, via, head, parts);
            let answer = headed.await.map_err(|_| Lost)?;
            world.sleep_us(back).await;
            let status = Status::from_header_map(answer.headers());
            if status.is_some_and(|status| is(&status, &ApiError::InvalidAuthToken)) {
                channel.forget_token();
            }
            Ok(answer.map(|()| ResponseBody { parts: piped, is_finished: false }))
        })
    }
}

/// The channel over which one member relays requests to another. It is usable while their peer
/// connection is up.
#[derive(Clone)]
pub struct Tunnel {
    pub world: Weak<World>,
    pub from: NodeHandle,
    pub to: NodeId,
}

impl Service<http::Request<tonic::body::Body>> for Tunnel {
    type Response = http::Response<ResponseBody>;
    type Error = Lost;
    type Future = BoxFuture<http::Response<ResponseBody>, Lost>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Lost>> {
        Poll::Ready(self.from.reaches(self.to).then_some(()).ok_or(Lost))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let delays = Arc::new(Mutex::new(Prng::new(self.from.random_id() as u64)));
        let channel = self.world.upgrade().and_then(|world| {
            let is_it = |host: &usize| {
                world.front(*host).is_some_and(|it| it.0.node().member_id() == self.to)
            };
            let host = world.hosts().find(is_it)?;
            Some(Channel { is_relayed: true, login: None, ..Channel::new(world, host, delays) })
        });
        Box::pin(async { channel.ok_or(Lost)?.call(request).await })
    }
}

enum Part {
    Frame(Frame<Bytes>),
    Broken(Status),
    End,
}

fn serve(
    sim_process: &Arc<SimProcess>,
    front: quorate::api::dispatch::Front,
    request: http::Request<tonic::body::Body>,
    via: ConnectionInfo,
    mut head: oneshot::Sender<http::Response<()>>,
    parts: mpsc::Sender<Part>,
) {
    sim_process.spawn(async move {
        let response = match race(head.closed(), front.answer(request, &via)).await {
            First::A(()) => return,
            First::B(response) => response,
        };
        let (head_parts, body) = response.into_parts();
        if head.send(http::Response::from_parts(head_parts, ())).is_err() {
            return;
        }
        let mut body = Box::pin(body);
        loop {
            let frame = poll_fn(|cx| body.as_mut().poll_frame(cx));
            let part = match race(parts.closed(), frame).await {
                First::A(()) => return,
                First::B(Some(Ok(frame))) => Part::Frame(frame),
                First::B(Some(Err(status))) => Part::Broken(status),
                First::B(None) => Part::End,
            };
            let last = !matches!(part, Part::Frame(_));
            if parts.send(part).await.is_err() || last {
                return;
            }
        }
    });
}

/// The client's side of a response body.
pub struct ResponseBody {
    parts: mpsc::Receiver<Part>,
    is_finished: bool,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let part = std::task::ready!(self.parts.poll_recv(cx));
        let frame = match part {
            Some(Part::Frame(frame)) => return Poll::Ready(Some(Ok(frame))),
            Some(Part::Broken(status)) => Some(Err(status)),
            Some(Part::End) => None,
            None => Some(Err(Status::unknown("connection lost"))),
        };
        self.is_finished = true;
        Poll::Ready(frame)
    }
}

pub fn is(status: &Status, error: &ApiError) -> bool {
    status.message() == errors::row(error).1
}
