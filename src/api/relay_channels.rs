//! HTTP/2 channels to the other members, through tunnels between the peer ports. `forwarding` and
//! the services that read remote keyspaces send their requests over these channels.

use crate::member::NodeHandle;
use bytes::Bytes;
use http::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use quorate_engine::transport::Tunnel;
use quorate_kv::types::{ApiError, NodeId};
use std::collections::BTreeMap;
use std::future::{Ready, poll_fn, ready};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Endpoint;

/// HTTP/2 connection window of a tunnel between two members, set to the largest allowed value. Many
/// clients share a tunnel. One that stops reading fills only its own small stream window, so it
/// cannot use up this window and block the others.
pub const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

pub const STREAM_WINDOW_BYTES: u32 = 128 << 10;

/// How long a tunnel may be idle before it is pinged, and how long the ping may go unanswered.
const PING_INTERVAL: Duration = Duration::from_secs(3);

/// A channel that sends requests to one member and returns its responses.
#[derive(Clone)]
pub struct RelayChannel(Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>);

type ResponseFuture = BoxFuture<Response<Body>, Status>;

impl RelayChannel {
    pub fn by<S, B>(service: S) -> RelayChannel
    where
        S: Service<Request<Body>, Response = Response<B>, Future: Send>
            + Clone
            + Send
            + Sync
            + 'static,
        B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
    {
        RelayChannel(Arc::new(move |request| {
            let mut service = service.clone();
            Box::pin(async move {
                poll_fn(|cx| service.poll_ready(cx)).await.map_err(|_| unreachable_status())?;
                Ok(service.call(request).await.map_err(|_| unreachable_status())?.map(Body::new))
            })
        }))
    }

    /// Creates a channel through a tunnel to `member`. The tunnel is opened on first use, and
    /// reopened after it closes.
    fn by_tunnel(node: &NodeHandle, member: NodeId) -> RelayChannel {
        let endpoint = Endpoint::from_static("http://member")
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .keep_alive_while_idle(true)
            // h2 closes the connection if a header list is too large or too many streams are reset.
            // That would affect every client that shares the tunnel, so lift both limits. Headers
            // can be large because an error message may quote a large request.
            .http2_max_header_list_size(u32::MAX / 8)
            .http2_max_local_error_reset_streams(None);
        RelayChannel::by(
            endpoint.connect_with_connector_lazy(TunnelConnector { node: node.clone(), member }),
        )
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

type OpenChannel = dyn Fn(&NodeHandle, NodeId) -> RelayChannel + Send + Sync;

/// One client thread's channels to the other members.
pub struct Relay {
    channels: Mutex<BTreeMap<NodeId, RelayChannel>>,
    open: Box<OpenChannel>,
}

impl Default for Relay {
    fn default() -> Relay {
        Relay::new(Box::new(RelayChannel::by_tunnel))
    }
}

impl Relay {
    /// Creates a relay that opens its channels with `open`. The simulator supplies its own, because
    /// it has no HTTP/2.
    pub fn new(open: Box<OpenChannel>) -> Relay {
        Relay { channels: Mutex::default(), open }
    }

    pub fn to(&self, node: &NodeHandle, member: NodeId) -> RelayChannel {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        channels.entry(member).or_insert_with(|| (self.open)(node, member)).clone()
    }
}

struct TunnelConnector {
    node: NodeHandle,
    member: NodeId,
}

impl Service<Uri> for TunnelConnector {
    type Response = TokioIo<Tunnel>;
    type Error = Status;
    type Future = Ready<Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, _: Uri) -> Self::Future {
        ready(self.node.tunnel_to(self.member).map(TokioIo::new).ok_or_else(unreachable_status))
    }
}

pub(crate) fn unreachable_status() -> Status {
    ApiError::KeyspaceElsewhere.into()
}
