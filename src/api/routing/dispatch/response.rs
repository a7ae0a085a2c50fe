//! Follows a response to its end: enforces the client's deadline and the keyspace's byte rate, and
//! records the RPC's outcome in metrics and traces.

use super::setup::Setup;
use super::{Front, Services};
use crate::api::admission::deadline;
use crate::api::admission::deadline::Deadline;
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::monitoring::traces::Open;
use crate::api::responses::large_response::LargeBodySlot;
use crate::api::routing::rpc_table;
use crate::api::routing::rpc_table::{Counters, RPCS};
use crate::kv::types::ApiError;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use quorate_engine::io::{BoxFuture, Mono};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tonic::body::Body as TonicBody;
use tonic::codegen::{Body, http};
use tonic::{Code, Status};

/// Tracks an in-flight RPC for metrics and tracing. An RPC that is dropped before it ends counts as
/// cancelled.
pub(super) struct Call {
    pub rpc: usize,
    pub front: Front,
    pub began: Mono,
    pub span: Option<Open>,
    pub is_finished: bool,
    pub _in_flight: Option<InFlight>,
}

impl Call {
    fn end(&mut self, code: Code) {
        if !self.is_finished {
            self.is_finished = true;
            let Services { setup: Setup { counters, .. }, node, .. } = &*self.front.0;
            // A deadline is how a client ends an RPC that would otherwise wait forever. etcd's usual
            // alerts would take `DeadlineExceeded` for a failure of the server.
            let has_left = code == Code::DeadlineExceeded && RPCS[self.rpc].is_open_ended();
            counters.end(self.rpc, if has_left { Code::Cancelled } else { code });
            let took = node.now() - self.began;
            if let Some(timing) = counters.timing() {
                timing.took(self.rpc, took);
            }
            let rpc = &RPCS[self.rpc];
            // Lock and Campaign are meant to block, so they are not logged as slow requests.
            if rpc.kind == rpc_table::Kind::Unary && rpc.path.starts_with("/etcdserverpb.") {
                node.logger().request(rpc.path, took);
            }
            if let Some(span) = self.span.take() {
                span.end(code);
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

fn poll_deadline(deadline: &mut Option<Deadline>, cx: &mut Context<'_>) -> Poll<()> {
    deadline.as_mut().map_or(Poll::Pending, |deadline| deadline.poll(cx))
}

fn code_in(headers: &http::HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// The future response to a request. Dropping the future, or the response's body, cancels the work
/// on the request.
pub struct ResponseFuture {
    pub(super) inner: BoxFuture<http::Response<TonicBody>>,
    pub(super) call: Option<Call>,
    pub(super) deadline: Option<Deadline>,
    /// Maximum size of a received message in bytes, quoted in the error message.
    pub(super) limit: usize,
}

impl ResponseFuture {
    /// Wraps a response future without adding RPC metrics or a deadline. This is for plain HTTP
    /// requests, and for gRPC requests that have not been routed to their keyspace yet.
    pub(super) fn of(
        page: impl Future<Output = http::Response<TonicBody>> + Send + 'static,
    ) -> ResponseFuture {
        ResponseFuture { inner: Box::pin(page), call: None, deadline: None, limit: 0 }
    }
}

impl Future for ResponseFuture {
    type Output = http::Response<CountedBody>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let mut response = match this.inner.as_mut().poll(cx) {
            Poll::Ready(response) => response,
            Poll::Pending => {
                std::task::ready!(poll_deadline(&mut this.deadline, cx));
                this.inner = Box::pin(std::future::pending());
                deadline::exceeded().into_http()
            }
        };
        if let Some(body) =
            response.extensions_mut().remove::<LargeBodySlot>().and_then(LargeBodySlot::into_body)
        {
            *response.body_mut() = TonicBody::new(body);
        }
        let (mut call, deadline) = (self.call.take(), self.deadline.take());
        if let Some(call) = &mut call
            && let Some(code) = code_in(response.headers())
        {
            // An error response has its status in the headers, and no body.
            let code = translate_size_error(response.headers_mut(), code, self.limit);
            call.end(code);
        }
        Poll::Ready(response.map(|inner| CountedBody {
            inner,
            call,
            deadline,
            has_started: false,
            delayed: None,
        }))
    }
}

/// Replaces tonic's error for an oversized message with grpc-go's code and text, which clients
/// expect. Returns the resulting code.
fn translate_size_error(headers: &mut http::HeaderMap, code: Code, limit: usize) -> Code {
    if code != Code::OutOfRange {
        return code;
    }
    let Some(status) = Status::from_header_map(headers) else { return code };
    let size = status
        .message()
        .strip_prefix("Error, decoded message length too large: found ")
        .and_then(|rest| rest.split(' ').next());
    let Some(size) = size else { return code };
    let ours = Status::resource_exhausted(format!(
        "grpc: received message larger than max ({size} vs. {limit})"
    ));
    headers.remove(Status::GRPC_STATUS);
    headers.remove(Status::GRPC_MESSAGE);
    // This cannot fail, because the message is ASCII.
    let _ = ours.add_header(headers);
    Code::ResourceExhausted
}

/// A response body that enforces the client's deadline and the keyspace's byte rate, and records
/// the final status in the counters.
pub struct CountedBody {
    inner: TonicBody,
    call: Option<Call>,
    deadline: Option<Deadline>,
    /// Whether a frame has been produced, after which an error can no longer replace the response.
    has_started: bool,
    /// A frame that the keyspace's byte rate limit delays, and the timer that releases it.
    delayed: Option<(Frame<Bytes>, BoxFuture<()>)>,
}

/// Frames up to this size are exempt from the keyspace's byte rate limit. They contain little more
/// than a response header.
const UNPACED_BYTES: usize = 64;

/// Minimum size of a frame that counts towards `bytes_unsent`. For smaller frames the accounting
/// would cost more than it saves.
const LARGE_BYTES: usize = 16 << 10;

/// Response bytes that count towards `bytes_unsent` until they are dropped.
struct Unsent {
    bytes: Bytes,
    counters: Arc<Counters>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.counters.bytes_unsent.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
    }
}

impl CountedBody {
    /// Discards the remainder of the body and returns trailers with `status`.
    fn end_with(&mut self, status: &Status) -> Frame<Bytes> {
        (self.inner, self.deadline, self.delayed) = (TonicBody::empty(), None, None);
        let mut trailers = http::HeaderMap::new();
        // This cannot fail, because the messages are ASCII.
        let _ = status.add_header(&mut trailers);
        Frame::trailers(trailers)
    }

    /// Polls for the next frame, delaying it as the keyspace's byte rate limit requires.
    fn poll_paced(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some((_, wait)) = &mut self.delayed {
                std::task::ready!(wait.as_mut().poll(cx));
                return Poll::Ready(self.delayed.take().map(|(frame, _)| Ok(frame)));
            }
            let frame = match std::task::ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
                Some(Ok(frame)) => self.count(frame),
                end => return Poll::Ready(end),
            };
            let paced = self.call.as_ref().filter(|call| RPCS[call.rpc].is_rate_limited());
            // Exempt small frames from the byte rate limit. These include the responses to writes,
            // and a write was already rate-limited before it ran.
            let paced =
                paced.filter(|_| frame.data_ref().is_some_and(|data| data.len() > UNPACED_BYTES));
            let wait = paced.zip(frame.data_ref()).and_then(|(call, data)| {
                let node = call.front.node();
                Some(node.sleep_until(node.pace_bytes(data.len() as u64)?))
            });
            match wait {
                Some(wait) => self.delayed = Some((frame, wait)),
                None => return Poll::Ready(Some(Ok(frame))),
            }
        }
    }

    /// Counts a large frame in `bytes_unsent` until it has been sent. If the thread's buffer limit
    /// is exceeded, a unary response that starts with such a frame is replaced by an error.
    fn count(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let is_first = !std::mem::replace(&mut self.has_started, true);
        let len = frame.data_ref().map_or(0, Bytes::len);
        let Some(call) = self.call.as_ref().filter(|_| len >= LARGE_BYTES) else { return frame };
        let counters = call.front.0.setup.counters.clone();
        let before = counters.bytes_unsent.fetch_add(len as u64, Ordering::Relaxed);
        let bytes_max = counters.buffer_bytes_max();
        let is_replaceable = is_first && RPCS[call.rpc].kind == rpc_table::Kind::Unary;
        let frame = frame.map_data(|bytes| Bytes::from_owner(Unsent { bytes, counters }));
        if is_replaceable && before + len as u64 > bytes_max {
            return self.end_with(&Status::from(ApiError::TooManyRequests));
        }
        frame
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let frame = match this.poll_paced(cx) {
            Poll::Ready(frame) => frame,
            Poll::Pending => {
                std::task::ready!(poll_deadline(&mut this.deadline, cx));
                // The client's deadline has expired. Normally, end the response with an error in
                // the trailers. But if a unary response has started, part of its message may have
                // been sent, so reset the stream instead. A streaming response needs no reset,
                // because it is never cut off within a message.
                let is_unary = |call: &Call| RPCS[call.rpc].kind == rpc_table::Kind::Unary;
                match this.has_started && this.call.as_ref().is_some_and(is_unary) {
                    true => Some(Err(deadline::exceeded_mid_message())),
                    false => Some(Ok(this.end_with(&deadline::exceeded()))),
                }
            }
        };
        if let Some(call) = &mut self.call {
            match &frame {
                Some(Ok(frame)) => {
                    if let Some(code) = frame.trailers_ref().and_then(code_in) {
                        call.end(code);
                    }
                }
                Some(Err(status)) => call.end(status.code()),
                None => {}
            }
        }
        Poll::Ready(frame)
    }
    fn is_end_stream(&self) -> bool {
        self.delayed.is_none() && self.inner.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
