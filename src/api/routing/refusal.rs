//! Error responses in the client's protocol, for requests that do not reach a service.

use crate::api::gateway;
use tonic::Status;
use tonic::body::Body as TonicBody;
use tonic::codegen::http;

pub(crate) fn is_grpc<B>(request: &http::Request<B>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Builds a gRPC or JSON error response for a request that is rejected before it reaches a service.
pub(crate) fn refusal(is_grpc: bool, status: &Status) -> http::Response<TonicBody> {
    match is_grpc {
        true => status.clone().into_http(),
        false => gateway::refusal(status),
    }
}
