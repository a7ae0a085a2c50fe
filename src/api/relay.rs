//! Requests for a keyspace that lives on other members go on to one of them as they are, by HTTP/2 in a tunnel between
//! the peers' ports; so every member answers for every keyspace.
//!
//! Who may do what is decided there. How the client came in (its keyspace, its certificate, the kind of port) is
//! written over any headers of those names, which are read at the end of a tunnel and nowhere else. Nothing is sent
//! twice.

use super::caller::CertificateName;
use super::front::refusal;
use super::intake::Begun;
use super::server::{Serves, Via};
use crate::node::NodeHandle;
use crate::transport::Tunnel;
use crate::types::{ApiError, NodeId};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use http_body::Frame;
use hyper_util::rt::TokioIo;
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

/// All that HTTP/2 allows, and little for each stream: a client that does not read holds up nobody else.
pub const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
pub const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// A silent member is asked after this, and given up after as long again.
const SILENCE: Duration = Duration::from_secs(3);

const KEYSPACE: &str = "quorate-via-keyspace";
const CERTIFICATE: &str = "quorate-via-certificate";
const PORT: &str = "quorate-via-port";
const PORTS: [Serves; 5] =
    [Serves::Everything, Serves::Grpc, Serves::Http, Serves::Status, Serves::Strangers];

/// Takes requests to one member, and brings the answers.
#[derive(Clone)]
pub struct Way(Arc<dyn Fn(Request<Body>) -> Passing + Send + Sync>);
type Passing = BoxFuture<Response<Body>, Status>;

impl Way {
    pub fn by<S, B>(service: S) -> Way
    where
        S: Service<Request<Body>, Response = Response<B>, Future: Send>
            + Clone
            + Send
            + Sync
            + 'static,
        B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
    {
        Way(Arc::new(move |request| {
            let mut service = service.clone();
            Box::pin(async move {
                poll_fn(|cx| service.poll_ready(cx)).await.map_err(|_| unreached())?;
                Ok(service.call(request).await.map_err(|_| unreached())?.map(Body::new))
            })
        }))
    }

    /// The tunnel is opened when it is needed, and again after it has ended.
    fn by_tunnel(node: &NodeHandle, member: NodeId) -> Way {
        let endpoint = Endpoint::from_static("http://member")
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_keep_alive_interval(SILENCE)
            .keep_alive_timeout(SILENCE)
            .keep_alive_while_idle(true)
            // No refusal that quotes a request, and no number of cancelled ones, may end it for all.
            .http2_max_header_list_size(u32::MAX / 8)
            .http2_max_local_error_reset_streams(None);
        Way::by(endpoint.connect_with_connector_lazy(Opener { node: node.clone(), member }))
    }
}

impl Service<Request<Body>> for Way {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Passing;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: Request<Body>) -> Passing {
        self.0(request)
    }
}

type Opens = dyn Fn(&NodeHandle, NodeId) -> Way + Send + Sync;

/// One serving thread's ways to the other members.
pub struct Relay {
    ways: Mutex<BTreeMap<NodeId, Way>>,
    open: Box<Opens>,
}

impl Default for Relay {
    fn default() -> Relay {
        Relay::new(Box::new(Way::by_tunnel))
    }
}

impl Relay {
    /// The simulator has no HTTP/2, and opens ways of its own.
    pub fn new(open: Box<Opens>) -> Relay {
        Relay { ways: Mutex::default(), open }
    }

    pub fn to(&self, node: &NodeHandle, member: NodeId) -> Way {
        let mut ways = self.ways.lock().unwrap_or_else(PoisonError::into_inner);
        ways.entry(member).or_insert_with(|| (self.open)(node, member)).clone()
    }
}

struct Opener {
    node: NodeHandle,
    member: NodeId,
}

impl Service<Uri> for Opener {
    type Response = TokioIo<Tunnel>;
    type Error = Status;
    type Future = Ready<Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, _: Uri) -> Self::Future {
        ready(self.node.tunnel_to(self.member).map(TokioIo::new).ok_or_else(unreached))
    }
}

fn unreached() -> Status {
    ApiError::KeyspaceElsewhere.into()
}

pub fn tell_way(headers: &mut HeaderMap, keyspace: &str, via: &Via) {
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
    // Whatever it names would be left out on the way.
    headers.remove(http::header::CONNECTION);
}

/// How a request came to the member at the other end of the `tunnel`.
pub fn told_way(headers: &HeaderMap, tunnel: &Via) -> Via {
    let text = |name| String::from_utf8(BASE64_STANDARD.decode(headers.get(name)?).ok()?).ok();
    let port = text(PORT).and_then(|port| PORTS.get(port.parse::<usize>().ok()?));
    Via {
        serves: port.copied().unwrap_or(Serves::Strangers),
        // Its host name has been looked at.
        is_secure: true,
        certificate: text(CERTIFICATE).map(CertificateName),
        // Never the default one for want of a name.
        keyspace: Some(text(KEYSPACE).unwrap_or_default()),
        // It has been counted against its own connection, and is not to be against its neighbours in the tunnel.
        load: Default::default(),
        ..tunnel.clone()
    }
}

/// Whether a request says that it was relayed. A client that says so is only served less.
pub fn is_told(headers: &HeaderMap) -> bool {
    headers.contains_key(KEYSPACE)
}

pub async fn pass(
    mut to: Way,
    request: Request<Body>,
    is_grpc: bool,
    begun: Begun,
) -> Response<Body> {
    // Anything else has no path, and cannot be said in HTTP/2.
    let is_sound =
        request.method() != http::Method::CONNECT && request.uri().path().starts_with('/');
    if is_sound && let Ok(answer) = to.call(request).await {
        return answer.map(|body| Body::new(Passed { body, is_grpc, _begun: begun }));
    }
    refusal(is_grpc, &unreached())
}

/// An answer on its way back. If the tunnel breaks it ends as one after which clients ask again.
struct Passed {
    body: Body,
    is_grpc: bool,
    _begun: Begun,
}

impl http_body::Body for Passed {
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
                Some(unreached().add_header(&mut trailers).map(|()| Frame::trailers(trailers)))
            }
            frame => frame,
        })
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
