//! Translates a unary gRPC call to the JSON gateway's format, and its response back.

use bytes::{BufMut as _, Bytes, BytesMut};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body as _, Frame};
use quorate::api::gateway::descriptors;
use quorate::api::gateway::internals::{PATHS, from_message, to_message};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;

/// A gRPC message begins with a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;

/// Makes the call `request` by passing its JSON form to `send`.
pub async fn call<F: Future<Output = Result<Response<Body>, Status>>>(
    request: Request<Body>,
    send: impl FnOnce(Request<Body>) -> F,
) -> Result<Response<Body>, Status> {
    let (mut head, body) = request.into_parts();
    let path = head.uri.path();
    let (route, _) = PATHS.iter().find(|it| it.1 == path).expect("the RPC has a route");
    let (service, method) = path[1..].split_once('/').expect("the path names a method");
    let service = descriptors().get_service_by_name(service).expect("the service exists");
    let method = service.methods().find(|it| it.name() == method).expect("the method exists");

    let message = collect(body).await?.slice(PREFIX_BYTES..);
    let json = from_message(&method.input(), message, "", "")?;
    head.uri = format!("/v3/{route}").parse().expect("a route is a path");
    head.version = http::Version::HTTP_11;
    head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(token) = head.headers.remove("token") {
        head.headers.insert(AUTHORIZATION, token);
    }
    if let Some(value) = head.headers.remove("hasleader") {
        head.headers.insert("grpc-metadata-hasleader", value);
    }

    let body = Body::new(Frames([Frame::data(json.into())].into()));
    let (head, body) = send(Request::from_parts(head, body)).await?.into_parts();
    let json = collect(body).await?;
    if !head.status.is_success() {
        return Ok(status_of(&json).into_http());
    }
    let message = to_message(&method.output(), &json).expect("the gateway writes valid JSON");
    Ok(grpc_response(&message))
}

/// Parses an error response, which is plain text if the gateway is disabled.
fn status_of(json: &[u8]) -> Status {
    let error: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    match (error["code"].as_i64(), error["message"].as_str()) {
        (Some(code), Some(message)) => Status::new((code as i32).into(), message),
        _ => Status::unknown(String::from_utf8_lossy(json)),
    }
}

fn grpc_response(message: &[u8]) -> Response<Body> {
    let mut data = BytesMut::new();
    data.put_u8(0);
    data.put_u32(message.len() as u32);
    data.put_slice(message);

    let mut trailers = HeaderMap::new();
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    Response::new(Body::new(Frames([Frame::data(data.freeze()), Frame::trailers(trailers)].into())))
}

pub async fn collect(mut body: Body) -> Result<Bytes, Status> {
    let mut bytes = BytesMut::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        bytes.put(frame?.into_data().unwrap_or_default());
    }
    Ok(bytes.freeze())
}

/// A body whose frames are all known.
struct Frames(VecDeque<Frame<Bytes>>);

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop_front().map(Ok))
    }
}
