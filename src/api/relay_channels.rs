//! HTTP/2 channels to the other members, through tunnels between the peer ports. `forwarding` and
//! the services that read remote keyspaces send their requests over these channels.
//!
//! If a tunnel fails, the error asks for a retry only if the request's body has not left this member.

use crate::api::hyper_runtime::{HyperTimer, Spawner};
use crate::member::NodeHandle;
use bytes::Bytes;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use http_body::Frame;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use quorate_kv::types::{ApiError, NodeId};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

/// HTTP/2 connection window of a tunnel between two members, set to the largest allowed value. Many
/// clients share a tunnel. One that stops reading fills only its own small stream window, so it
/// cannot use up this window and block the others.
pub const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

pub const STREAM_WINDOW_BYTES: u32 = 128 << 10;

/// For how many election timeouts a tunnel may be idle before it is pinged, and the ping may go
/// unanswered.
const PING_ELECTION_TIMEOUTS: u32 = 3;

/// A channel that sends requests to one member and returns its responses.
#[derive(Clone)]
pub struct RelayChannel(Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>);

type ResponseFuture = BoxFuture<Response<Body>, Status>;

impl RelayChannel {
    pub(crate) fn from_fn(
        call: impl Fn(Request<Body>) -> ResponseFuture + Send + Sync + 'static,
    ) -> RelayChannel {
        RelayChannel(Arc::new(call))
    }

    pub fn by<S, B>(service: S) -> RelayChannel
    where
        S: Service<Request<Body>, Response = Response<B>, Future: Send>
            + Clone
            + Send
            + Sync
            + 'static,
        B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
    {
        RelayChannel(Arc::new(move |request: Request<Body>| {
            let mut service = service.clone();
            Box::pin(async move {
                poll_fn(|cx| service.poll_ready(cx)).await.map_err(|_| unreachable_status())?;

                let tracker = Tracker::default();
                match service.call(request.map(|body| tracker.track(body))).await {
                    Ok(response) => Ok(response.map(Body::new)),
                    Err(_) if tracker.withhold() => Err(unreachable_status()),
                    Err(_) => Err(connection_lost_status()),
                }
            })
        }))
    }
}

impl Service<Request<Body>> for RelayChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        self.0(request)
    }
}

/// Whether the other member can have received a request. It acts on none before it has the body.
enum Fate {
    Sent,
    Withheld,
}

/// Can take a request back until its body is sent.
#[derive(Default)]
pub(crate) struct Tracker(Arc<OnceLock<Fate>>);

impl Tracker {
    pub fn track(&self, body: Body) -> Body {
        Body::new(TrackedBody { body, fate: self.0.clone() })
    }

    /// Makes sure that the body is never sent. Returns false if it is too late for that.
    pub fn withhold(&self) -> bool {
        matches!(self.0.get_or_init(|| Fate::Withheld), Fate::Withheld)
    }
}

/// A request's body that records whether it has been sent.
struct TrackedBody {
    body: Body,
    fate: Arc<OnceLock<Fate>>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Fate::Withheld = self.fate.get_or_init(|| Fate::Sent) {
            return Poll::Ready(Some(Err(unreachable_status())));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    /// A body that claimed to be empty from the start would be sent without being polled.
    fn is_end_stream(&self) -> bool {
        self.fate.get().is_some() && self.body.is_end_stream()
    }
}

type OpenChannel = dyn Fn(&NodeHandle, NodeId) -> RelayChannel + Send + Sync;

/// One client thread's channels to the other members.
pub struct Relay {
    channels: Mutex<BTreeMap<NodeId, RelayChannel>>,
    open: Box<OpenChannel>,
}

impl Default for Relay {
    fn default() -> Relay {
        Relay::with_spawner(Spawner::on_current_runtime())
    }
}

impl Relay {
    /// Creates a relay that opens its channels with `open`.
    pub fn new(open: Box<OpenChannel>) -> Relay {
        Relay { channels: Mutex::default(), open }
    }

    /// Creates a relay whose channels use tunnels, and run their connections with `spawner`.
    pub fn with_spawner(spawner: Spawner) -> Relay {
        Relay::new(Box::new(move |node, member| {
            let state = Arc::new(tokio::sync::Mutex::new(TunnelState::Closed));
            let spawner = spawner.clone();
            RelayChannel::by(TunnelChannel { node: node.clone(), member, spawner, state })
        }))
    }

    pub fn to(&self, node: &NodeHandle, member: NodeId) -> RelayChannel {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);

        // The channel stays, and would keep the keyspace of its first request in memory.
        let open = || (self.open)(&node.of_default_keyspace(), member);
        channels.entry(member).or_insert_with(open).clone()
    }
}

/// A channel through a tunnel to `member`. The tunnel is opened on first use, and reopened after it
/// closes.
#[derive(Clone)]
struct TunnelChannel {
    node: NodeHandle,
    member: NodeId,
    spawner: Spawner,
    state: Arc<tokio::sync::Mutex<TunnelState>>,
}

enum TunnelState {
    Closed,
    /// The attempt is kept here, so that it outlasts a request that is cancelled. Otherwise a tunnel
    /// that takes longer to open than its clients wait would never open.
    Opening(BoxFuture<SendRequest<Body>, Status>),
    Open(SendRequest<Body>),
}

impl TunnelChannel {
    /// Returns the tunnel's connection. Makes at most one attempt to open it.
    async fn connection(&self) -> Result<SendRequest<Body>, Status> {
        let mut state = self.state.lock().await;
        loop {
            match &mut *state {
                TunnelState::Open(sender) if !sender.is_closed() => return Ok(sender.clone()),
                TunnelState::Open(_) | TunnelState::Closed => {
                    let opening = open_tunnel(self.node.clone(), self.member, self.spawner.clone());
                    *state = TunnelState::Opening(Box::pin(opening));
                }
                TunnelState::Opening(opening) => {
                    let opened = opening.await;
                    *state = opened.clone().map_or(TunnelState::Closed, TunnelState::Open);
                    return opened;
                }
            }
        }
    }
}

impl Service<Request<Body>> for TunnelChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        let channel = self.clone();
        Box::pin(async move {
            let mut uri = request.uri().clone().into_parts();
            uri.scheme = Some(Scheme::HTTP);
            uri.authority = Some(Authority::from_static("member"));
            *request.uri_mut() = Uri::from_parts(uri).map_err(|_| unreachable_status())?;

            let response = channel.connection().await?.send_request(request).await;
            Ok(response.map_err(|_| connection_lost_status())?.map(Body::new))
        })
    }
}

/// Opens a tunnel to `member`, and starts an HTTP/2 connection in it.
async fn open_tunnel(
    node: NodeHandle,
    member: NodeId,
    spawner: Spawner,
) -> Result<SendRequest<Body>, Status> {
    let tunnel = node.connect_tunnel(member).await.ok_or_else(unreachable_status)?;

    let ping_interval = PING_ELECTION_TIMEOUTS * node.election_timeout();
    let mut builder = Builder::new(spawner.clone());
    builder
        .timer(HyperTimer::new(node.clock().clone()))
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .keep_alive_interval(ping_interval)
        .keep_alive_timeout(ping_interval)
        .keep_alive_while_idle(true)
        // h2 closes the connection if a header list is too large or too many streams are reset.
        // That would affect every client that shares the tunnel, so lift both limits. Headers
        // can be large because an error message may quote a large request.
        .max_header_list_size(u32::MAX / 8)
        .max_local_error_reset_streams(None);

    let started = builder.handshake(TokioIo::new(tunnel)).await;
    let (sender, connection) = started.map_err(|_| unreachable_status())?;
    // The requests report the connection's errors.
    spawner.spawn(async move { drop(connection.await) });
    Ok(sender)
}

/// Returns the error for a request that has had no effect, because it was not forwarded.
pub(crate) fn unreachable_status() -> Status {
    ApiError::KeyspaceElsewhere.into()
}

/// Returns whether a channel has failed before the other member could receive the request.
pub(crate) fn is_withheld(status: &Status) -> bool {
    status.message() == unreachable_status().message()
}

/// Returns the error for a forwarded request whose outcome is unknown.
pub(crate) fn connection_lost_status() -> Status {
    ApiError::TimeoutConnectionLost.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, Full};

    #[tokio::test]
    async fn a_body_is_either_sent_or_withheld() {
        let body = || Body::new(Full::new(Bytes::from_static(b"a write")));
        let [early, late] = [(); 2].map(|()| Tracker::default());
        let (withheld, sent) = (early.track(body()), late.track(body()));

        assert!(early.withhold() && withheld.collect().await.is_err());
        assert!(sent.collect().await.is_ok() && !late.withhold());
    }
}
