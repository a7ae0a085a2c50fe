//! The gRPC channel through which the tools send their requests.

use crate::common::progress::Progress;
use bytes::Bytes;
use http_body::Frame;
use quorate::api::grpc::framing::{PREFIX_BYTES, Prefix};
use quorate::api::routing::keyspace_selection::KEYSPACE_HEADER;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Channel;

/// A gRPC channel that adds the auth token and the keyspace name to every request.
#[derive(Clone)]
pub struct ClientChannel {
    pub(super) channel: Channel,
    pub(super) token: Option<HeaderValue>,
    pub(super) keyspace: Option<HeaderValue>,
}

impl Service<Request<Body>> for ClientChannel {
    type Response = <Channel as Service<Request<Body>>>::Response;
    type Error = <Channel as Service<Request<Body>>>::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert("token", token.clone());
        }
        if let Some(keyspace) = &self.keyspace {
            request.headers_mut().entry(KEYSPACE_HEADER).or_insert_with(|| keyspace.clone());
        }

        let is_range = request.uri().path().ends_with("KV/Range");
        let answer = self.channel.call(request);
        let shown = move |body| {
            if is_range { Body::new(RangeBody { body, progress: None }) } else { body }
        };
        Box::pin(async move { Ok(answer.await?.map(shown)) })
    }
}

/// Minimum size of a Range response for which download progress is shown. Smaller responses show
/// none, because each progress indicator starts a thread.
const LARGE_RANGE_BYTES: u64 = 1 << 20;

/// Wraps the body of a Range response to show a progress indicator while it downloads. The total
/// size is read from the 5-byte gRPC message header.
struct RangeBody {
    body: Body,
    /// The progress indicator. It is `None` until the first frame arrives, and `Some(None)` if the
    /// response is too small to need an indicator.
    progress: Option<Option<Progress>>,
}

impl http_body::Body for RangeBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));

        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let begin = || {
                let total = (PREFIX_BYTES + Prefix::decode(data)?.message_bytes) as u64;
                (total >= LARGE_RANGE_BYTES).then(|| Progress::of_bytes("get", total))
            };
            if let Some(progress) = self.progress.get_or_insert_with(begin) {
                progress.add(data.len() as u64);
            }
        }

        Poll::Ready(frame)
    }
}
