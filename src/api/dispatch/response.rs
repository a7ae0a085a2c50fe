//! Follows a response to its end: enforces the client's deadline and the keyspace's byte rate, and
//! records the RPC's outcome in metrics and traces.

use super::setup::Setup;
use super::{Front, Services};
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::dispatch::deadline;
use crate::api::dispatch::deadline::Deadline;
use crate::api::errors;
use crate::api::monitoring::traces::Open;
use crate::api::responses::large_response::LargeBodySlot;
use crate::api::rpc_table;
use crate::api::rpc_table::{KEEP_ALIVE, RPCS};
use crate::member::clients::Client;
use crate::member::time_slice::TIME_SLICE;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use quorate_engine::io::{BoxFuture, Mono, yield_now};
use quorate_kv::types::ApiError;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body as TonicBody;
use tonic::codegen::{Body, http};
use tonic::{Code, Status};

/// Tracks an in-flight RPC for metrics and tracing. An RPC that is dropped before it ends counts as
/// cancelled.
pub(super) struct Call {
    pub rpc: usize,
    pub front: Front,
    pub in_flight: Option<InFlight>,
    pub began: Mono,
    pub span: Option<Open>,
    pub is_finished: bool,
}

impl Call {
    fn client(&self) -> Option<&Arc<Client>> {
        self.in_flight.as_ref()?.client()
    }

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
                let author = self.client().map(|client| &client.author);
                let key = self.in_flight.as_ref().and_then(InFlight::key);
                node.logger().request((node.group(), author), rpc.path, took, key);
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

fn poll_deadline(deadline: &mut Option<Deadline>, cx: &mut Context<'_>) -> Poll<Status> {
    let Some(pending) = deadline else { return Poll::Pending };
    std::task::ready!(pending.poll(cx));
    *deadline = None;
    Poll::Ready(deadline::exceeded())
}

fn code_in(headers: &http::HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// The future response to a request. Dropping the future, or the response's body, cancels the work
/// on the request.
pub struct ResponseFuture {
    pub(super) inner: BoxFuture<http::Response<TonicBody>>,
    pub(super) call: Option<Call>,
    pub(super) in_flight: Option<InFlight>,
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
        ResponseFuture {
            inner: Box::pin(page),
            call: None,
            in_flight: None,
            deadline: None,
            limit: 0,
        }
    }
}

impl Future for ResponseFuture {
    type Output = http::Response<CountedBody>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let mut response = match this.inner.as_mut().poll(cx) {
            Poll::Ready(response) => response,
            Poll::Pending => {
                let status = std::task::ready!(poll_deadline(&mut this.deadline, cx));
                this.inner = Box::pin(std::future::pending());
                status.into_http()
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
            in_flight: self.in_flight.take(),
            deadline,
            has_started: false,
            busy_since: None,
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
    in_flight: Option<InFlight>,
    deadline: Option<Deadline>,
    /// Whether a frame has been produced, after which an error can no longer replace the response.
    has_started: bool,
    /// Since when a stream has produced frames without having to wait.
    busy_since: Option<Mono>,
    /// The timer for which the body waits, and the frame that it then yields, if it has one already.
    delayed: Option<(Option<Frame<Bytes>>, BoxFuture<()>)>,
}

/// Frames up to this size are exempt from the keyspace's byte rate limit. They contain little more
/// than a response header.
const UNPACED_BYTES: usize = 64;

/// Minimum size of a frame that counts towards `bytes_unsent`. For smaller frames the accounting
/// would cost more than it saves.
const LARGE_BYTES: usize = 16 << 10;

/// How often a paused response checks whether its client has read enough. It limits no wait.
const UNSENT_PAUSE: Duration = Duration::from_millis(50);

impl CountedBody {
    /// Discards the remainder of the body and returns trailers with `status`.
    fn end_with(&mut self, status: &Status) -> Frame<Bytes> {
        self.inner = TonicBody::empty();
        self.deadline = None;
        self.delayed = None;
        let mut trailers = http::HeaderMap::new();
        // This cannot fail, because the messages are ASCII.
        let _ = status.add_header(&mut trailers);
        Frame::trailers(trailers)
    }

    /// Returns what a stream must wait for before it produces more.
    fn pause_of_stream(&mut self) -> Option<BoxFuture<()>> {
        let call =
            self.call.as_ref().filter(|call| RPCS[call.rpc].kind != rpc_table::Kind::Unary)?;
        let (node, now) = (call.front.node(), call.front.node().now());
        // A stream cannot be refused any more, so it produces nothing until its client reads.
        if call.rpc != KEEP_ALIVE
            && self.in_flight.as_ref().is_some_and(InFlight::has_too_much_unsent)
        {
            return Some(node.sleep_until(now + UNSENT_PAUSE));
        }
        // A service's own yield does not suffice: the body then yields a frame, and is polled again.
        let is_over = now - *self.busy_since.get_or_insert(now) >= TIME_SLICE;
        is_over.then(|| Box::pin(yield_now()) as _)
    }

    /// Polls for the next frame, delaying it as the keyspace's byte rate limit requires.
    fn poll_paced(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some((_, wait)) = &mut self.delayed {
                std::task::ready!(wait.as_mut().poll(cx));
                if let Some((Some(frame), _)) = self.delayed.take() {
                    return Poll::Ready(Some(Ok(frame)));
                }
            }
            if let Some(pause) = self.pause_of_stream() {
                self.delayed = Some((None, pause));
                continue;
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
                Some(node.sleep_until(node.pace_bytes(call.client(), data.len() as u64)?))
            });
            match wait {
                Some(wait) => self.delayed = Some((Some(frame), wait)),
                None => return Poll::Ready(Some(Ok(frame))),
            }
        }
    }

    /// Counts a large frame in `bytes_unsent` until it has been sent. If the connection has too
    /// many, a unary response that starts with such a frame is replaced by an error.
    fn count(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let is_first = !std::mem::replace(&mut self.has_started, true);
        let len = frame.data_ref().map_or(0, Bytes::len);
        if let Some(call) = self.call.as_ref().filter(|_| len > 0) {
            call.client().inspect(|client| client.count(call.front.node().now(), 0, len as u64));
        }

        let Some(in_flight) = self.in_flight.as_ref().filter(|_| len >= LARGE_BYTES) else {
            return frame;
        };
        let frame = frame.map_data(|bytes| in_flight.unsent(bytes));
        if !is_first || !in_flight.has_too_much_unsent() {
            return frame;
        }

        match self.call.as_ref().map(|call| &RPCS[call.rpc]) {
            Some(rpc) if rpc.writes_keys() => {
                self.end_with(&errors::after_write(ApiError::TooManyRequests))
            }
            Some(rpc) if rpc.kind == rpc_table::Kind::Unary => {
                self.end_with(&ApiError::TooManyRequests.into())
            }
            _ => frame,
        }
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
                this.busy_since = None;
                let status = std::task::ready!(poll_deadline(&mut this.deadline, cx));
                // The client's deadline has expired. Normally, end the response with an error in
                // the trailers. But if a unary response has started, part of its message may have
                // been sent, so reset the stream instead. A streaming response needs no reset,
                // because its client has given up and reads no further message.
                let is_unary = |call: &Call| RPCS[call.rpc].kind == rpc_table::Kind::Unary;
                match this.has_started && this.call.as_ref().is_some_and(is_unary) {
                    true => Some(Err(deadline::exceeded_mid_message())),
                    false => Some(Ok(this.end_with(&status))),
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
