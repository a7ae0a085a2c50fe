//! The JSON gateway, which exposes the RPCs as HTTP POST requests with JSON bodies.
//!
//! ```text
//! POST /v3/kv/put {"key":"Zm9v"}     routes: finds the RPC
//!   -> a message of its input type   json: converts with the descriptors in `proto`
//!   -> a gRPC request                request: one gRPC frame per JSON value
//!   -> Front::rpc                    the same admission, checks and counters as for gRPC
//!   <- frames, trailers              response: messages to JSON, errors to HTTP statuses
//! ```
//!
//! One handler serves every path, without code for specific messages. The JSON format is that of
//! grpc-gateway as etcd 3.6 configures it:
//!
//! - Field names are as in the .proto files. lowerCamelCase is also accepted.
//! - 64-bit integers are strings, bytes are base64, and enums are written by name.
//! - Fields that are zero are omitted, and unknown fields are ignored.
//! - A stream has one `{"result":...}` line per message, and an `{"error":...}` line if it fails.
//!
//! WebSockets and trailing response metadata are not supported.

mod json;
mod json_writer;
mod request;
mod response;
mod routes;

/// For the fuzz target `json_gateway`, and the tests that need every path.
#[cfg(feature = "inside")]
pub mod internals {
    pub use super::json::{from_message, to_message};
    pub use super::request::Requests;
    pub use super::routes::PATHS;
}

use crate::api::admission::in_flight_limits::InFlight;
use crate::api::rpc_table::{Kind, RPCS};
use crate::member::NodeHandle;
use bytes::Bytes;
use http_body::Frame;
use http_body_util::Full;
pub use json_writer::Writer as JsonWriter;
use request::Requests;
pub(crate) use response::error_line;
use routes::Route;
pub use routes::descriptors;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body as TonicBody;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, header};
use tonic::codegen::tokio_stream::Stream;

/// Returns whether a path has one of the gateway's prefixes, even if it matches no route.
pub fn owns(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// Returns the index in `RPCS` of the RPC that a path is the route of.
pub(crate) fn rpc_of(path: &str) -> Option<usize> {
    routes::find(path).map(|route| route.rpc)
}

/// Returns whether a path is the route of an RPC that responds with a stream.
pub(crate) fn is_stream(path: &str) -> bool {
    rpc_of(path).is_some_and(|rpc| RPCS[rpc].kind != Kind::Unary)
}

/// Builds the JSON error response for `status`.
pub fn refusal(status: &Status) -> Response<TonicBody> {
    response::refusal(status)
}

/// Answers a JSON request by passing its gRPC form to `rpc`.
pub(super) async fn call_rpc<F: Future<Output = Response<TonicBody>>>(
    node: &NodeHandle,
    message_bytes_max: usize,
    request: Request<TonicBody>,
    rpc: impl FnOnce(Request<TonicBody>, Option<InFlight>) -> F,
) -> Result<Response<TonicBody>, Status> {
    let route = routes::find(request.uri().path()).ok_or_else(|| Status::not_found("Not Found"))?;
    if request.method() != Method::POST {
        return Err(Status::unimplemented("Method Not Allowed"));
    }
    let (head, body) = request.into_parts();
    let mut requests = Requests::new(body, route.input.clone(), message_bytes_max);
    requests.node = Some(node.clone());
    let kind = RPCS[route.rpc].kind;
    // Read the first message before calling the RPC, so that invalid JSON fails the whole request.
    let body = match (kind, requests.next().await?) {
        (Kind::BidiStream, Some(first)) => requests.stream(first),
        (Kind::BidiStream, None) => TonicBody::empty(),
        // As in grpc-gateway, an empty body is an empty message, and anything after the first
        // message is ignored.
        (_, first) => {
            drop(requests);
            TonicBody::new(Full::new(first.unwrap_or(request::EMPTY)))
        }
    };
    let response =
        rpc(grpc_request(route, &head.headers, body), head.extensions.get().cloned()).await;
    match kind {
        Kind::Unary => response::unary(response, &route.output).await,
        Kind::ServerStream | Kind::BidiStream => {
            Ok(response::stream(response, route.output.clone()).await)
        }
    }
}

/// Prefix of the HTTP headers that are passed to the service as gRPC metadata. `Authorization`
/// needs no prefix.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Builds the gRPC request, without the extensions of the client's.
fn grpc_request(route: &Route, client_headers: &HeaderMap, body: TonicBody) -> Request<TonicBody> {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = RPCS[route.rpc].path.parse().expect("a path of the table");
    let headers = request.headers_mut();
    for (name, value) in client_headers {
        let inner = name.as_str().strip_prefix(METADATA_PREFIX);
        // The client may not set the headers of the gRPC protocol itself.
        let inner = inner.filter(|inner| !inner.starts_with("grpc-") && *inner != "content-type");
        if let Some(Ok(inner)) = inner.map(HeaderName::try_from) {
            headers.append(inner, value.clone());
        }
    }
    for name in [header::AUTHORIZATION, HeaderName::from_static("grpc-timeout")] {
        if let Some(value) = client_headers.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request
}

/// A body with one chunk per item of a stream. An error closes the connection.
struct StreamBody<S>(S);

impl<S: Stream<Item = Result<Bytes, Status>> + Unpin> http_body::Body for StreamBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.0).poll_next(cx).map(|chunk| chunk.map(|chunk| chunk.map(Frame::data)))
    }
}
