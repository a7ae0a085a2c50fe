//! Forwards requests for a keyspace that is hosted on other members, so that every member can serve
//! every keyspace. Requests are passed on unchanged, over HTTP/2 in a tunnel between the peer
//! ports.
//!
//! The receiving member checks permissions. Headers describe the client's original connection: its
//! keyspace, its certificate and the kind of port. They overwrite any client headers with the same
//! names, and are trusted only on a tunnel. A forwarded request is never retried.

use super::dispatch::refusal;
use crate::api::admission::authentication::CertificateName;
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::connection::server::{ConnectionInfo, Serves};
use crate::kv::types::{ApiError, NodeId};
use crate::member::NodeHandle;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use http_body::Frame;
use hyper_util::rt::TokioIo;
use quorate_engine::transport::Tunnel;
use std::collections::BTreeMap;
use std::future::{Ready, poll_fn, ready};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Endpoint;

/// HTTP/2 flow-control window of a whole tunnel, the largest allowed. A client that stops reading
/// can use up only its small stream window, so it does not block the tunnel's other clients.
pub const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
pub const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// How long a tunnel may be idle before it is pinged, and how long the ping may go unanswered.
const PING_INTERVAL: Duration = Duration::from_secs(3);

const KEYSPACE: &str = "quorate-via-keyspace";
const CERTIFICATE: &str = "quorate-via-certificate";
const PORT: &str = "quorate-via-port";
const PORTS: [Serves; 5] =
    [Serves::Everything, Serves::Grpc, Serves::Http, Serves::Status, Serves::Strangers];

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
            // All clients share the tunnel, so lift two limits that would close it: on header size
            // (an error may quote a large request), and on the number of reset streams.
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

fn unreachable_status() -> Status {
    ApiError::KeyspaceElsewhere.into()
}

/// Writes the headers that describe the client's original connection to the receiving member.
pub fn write_origin_headers(headers: &mut HeaderMap, keyspace: &str, via: &ConnectionInfo) {
    let text =
        |text: &str| HeaderValue::try_from(BASE64_STANDARD.encode(text)).expect("it is ASCII");
    headers.insert(KEYSPACE, text(keyspace));
    let port = PORTS.iter().position(|port| *port == via.serves).expect("all are listed");
    headers.insert(PORT, text(&port.to_string()));
    match &via.certificate {
        Some(name) => headers.insert(CERTIFICATE, text(&name.0)),
        None => headers.remove(CERTIFICATE),
    };
    headers.remove(http::header::HOST);
    // HTTP/2 strips any header that `Connection` lists, so a client could use it to remove the
    // headers set above.
    headers.remove(http::header::CONNECTION);
}

/// Reconstructs the client's original connection from the headers of a request that arrived through
/// `tunnel`.
pub fn read_origin_headers(headers: &HeaderMap, tunnel: &ConnectionInfo) -> ConnectionInfo {
    let text = |name| String::from_utf8(BASE64_STANDARD.decode(headers.get(name)?).ok()?).ok();
    let port = text(PORT).and_then(|port| PORTS.get(port.parse::<usize>().ok()?));
    ConnectionInfo {
        serves: port.copied().unwrap_or(Serves::Strangers),
        // This skips the host whitelist, which the forwarding member has already checked.
        is_secure: true,
        certificate: text(CERTIFICATE).map(CertificateName),
        // A missing header must not select the default keyspace.
        keyspace: Some(text(KEYSPACE).unwrap_or_default()),
        // Give each request its own in-flight counts, so that it does not count against the other
        // clients of the tunnel. The forwarding member has already counted it against the client's
        // connection.
        load: Default::default(),
        ..tunnel.clone()
    }
}

/// Returns whether a request has the headers of a forwarded request. A client gains nothing by
/// forging them: the only effect is that this member does not consult other members.
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.contains_key(KEYSPACE)
}

pub async fn forward(
    mut to: RelayChannel,
    request: Request<Body>,
    is_grpc: bool,
    in_flight: InFlight,
) -> Response<Body> {
    // CONNECT requests and requests without a path cannot be forwarded over HTTP/2.
    let has_path =
        request.method() != http::Method::CONNECT && request.uri().path().starts_with('/');
    if has_path && let Ok(response) = to.call(request).await {
        return response
            .map(|body| Body::new(ForwardedBody { body, is_grpc, _in_flight: in_flight }));
    }
    refusal(is_grpc, &unreachable_status())
}

/// The body of a forwarded response. If the tunnel breaks, a gRPC response ends with a status that
/// makes clients retry.
struct ForwardedBody {
    body: Body,
    is_grpc: bool,
    _in_flight: InFlight,
}

impl http_body::Body for ForwardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx).map(|frame| match frame {
            Some(Err(_)) if self.is_grpc => {
                self.body = Body::empty();
                let mut trailers = HeaderMap::new();
                Some(
                    unreachable_status()
                        .add_header(&mut trailers)
                        .map(|()| Frame::trailers(trailers)),
                )
            }
            frame => frame,
        })
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
