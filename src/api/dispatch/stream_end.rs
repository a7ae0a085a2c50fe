//! Ends an open-ended call with an error in its client's protocol when its member stops or has an outage,
//! or when the administrator who acts in another keyspace loses that right.

use crate::api::admission::stream_rights::StreamRight;
use crate::api::gateway;
use crate::api::routing::refusal::refusal;
use crate::api::rpc_table::{Kind, Rpc};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use quorate_engine::io::{BoxFuture, biased_select};
use quorate_etcd_api::grpc::framing::PartialMessage;
use quorate_kv::types::ApiError;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxStream;

/// Resolves when a call is to end, with what its client is told.
pub(super) type Ending = BoxFuture<Status>;

pub(super) fn ending_with(
    error: ApiError,
    when: impl Future<Output = ()> + Send + 'static,
) -> Ending {
    Box::pin(async move {
        when.await;
        error.into()
    })
}

/// Returns the ending that comes first.
pub(super) fn either(first: Option<Ending>, second: Option<Ending>) -> Option<Ending> {
    match (first, second) {
        (Some(first), Some(second)) => Some(Box::pin(async move {
            biased_select! {
                status = first => status,
                status = second => status,
            }
        })),
        (first, second) => first.or(second),
    }
}

/// Returns `response`, but ends it once the ending is due and it has nothing more to send.
pub(super) async fn end_on(
    mut ending: Ending,
    is_grpc: bool,
    response: impl Future<Output = Response<Body>>,
) -> Response<Body> {
    let response = biased_select! {
        response = response => response,
        status = &mut ending => return refusal(is_grpc, &status),
    };

    let position = if is_grpc {
        Position::Grpc(PartialMessage::default())
    } else {
        // The gateway sends a response's head only once its first message has begun.
        Position::Json { is_in_line: true }
    };
    response.map(|body| Body::new(EndingBody { body, ending, position }))
}

/// Returns the `response` of another keyspace, but ends it with `right`. The response may come from
/// another member, so its messages are not known here, and the last one can be cut off.
pub(super) async fn end_with_right(
    mut right: StreamRight,
    rpc: Option<&Rpc>,
    is_grpc: bool,
    response: impl Future<Output = Response<Body>>,
) -> Response<Body> {
    // A unary call that has taken effect must report its outcome. It may be the change that ends the right.
    let Some(rpc) = rpc.filter(|rpc| rpc.kind != Kind::Unary || rpc.waits_for_turn()) else {
        return response.await;
    };
    let response = match right.during(response).await {
        Ok(response) if rpc.kind == Kind::Unary || response.body().is_end_stream() => {
            return response;
        }
        Ok(response) => response,
        Err(status) => return refusal(is_grpc, &status),
    };

    response.map(|mut body| {
        let frames = Box::pin(stream::poll_fn(move |cx| Pin::new(&mut body).poll_frame(cx)));
        let frames = if rpc.is_subscription() {
            right.guard_other_keyspace(frames)
        } else {
            right.guard(frames)
        };
        Body::new(GuardedFrames { frames, is_grpc })
    })
}

/// A body that reports an error of its stream as a gRPC call's status. A JSON stream is broken off.
struct GuardedFrames {
    frames: BoxStream<Frame<Bytes>>,
    is_grpc: bool,
}

impl http_body::Body for GuardedFrames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(self.frames.poll_next_unpin(cx));
        let end = |status| if self.is_grpc { trailers(&status) } else { Err(status) };
        Poll::Ready(frame.map(|frame| frame.or_else(end)))
    }
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// How far the current message has been sent. Clients report a truncated one as corrupt, and give up.
enum Position {
    Grpc(PartialMessage),
    Json { is_in_line: bool },
}

impl Position {
    fn advance(&mut self, data: &Bytes) {
        match self {
            Position::Grpc(message) => message.feed(data),
            Position::Json { is_in_line } => {
                if let Some(&last) = data.last() {
                    *is_in_line = last != b'\n';
                }
            }
        }
    }

    fn is_in_message(&self) -> bool {
        match self {
            Position::Grpc(message) => message.has_begun(),
            Position::Json { is_in_line } => *is_in_line,
        }
    }

    /// Returns the frame that ends the response with `status`.
    fn last_frame(&self, status: &Status) -> Result<Frame<Bytes>, Status> {
        match self {
            Position::Grpc(_) => trailers(status),
            Position::Json { .. } => Ok(Frame::data(gateway::error_line(status))),
        }
    }
}

struct EndingBody {
    body: Body,
    ending: Ending,
    position: Position,
}

impl http_body::Body for EndingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            if let Some(Ok(frame)) = &frame
                && let Some(data) = frame.data_ref()
            {
                self.position.advance(data);
            }
            return Poll::Ready(frame);
        }

        if self.position.is_in_message() {
            return Poll::Pending;
        }
        let status = ready!(self.ending.as_mut().poll(cx));

        // An empty body is never pending, so the ending is not polled again.
        self.body = Body::empty();
        Poll::Ready(Some(self.position.last_frame(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::task::Waker;
    use tokio::sync::mpsc;

    struct Chunks(mpsc::UnboundedReceiver<&'static [u8]>);

    impl http_body::Body for Chunks {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0.poll_recv(cx).map(|chunk| Some(Ok(Frame::data(chunk?.into()))))
        }
    }

    #[test]
    fn a_stream_ends_only_between_messages() {
        let (chunks, receiver) = mpsc::unbounded_channel();
        let response = async { Response::new(Body::new(Chunks(receiver))) };
        let ending = ending_with(ApiError::Stopped, async {});
        let mut body = end_on(ending, true, response).now_or_never().unwrap().into_body();
        let mut poll = || Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop()));

        for part in [&b"\0\0"[..], b"\0\0\x02a"] {
            chunks.send(part).unwrap();
            assert!(matches!(poll(), Poll::Ready(Some(Ok(frame))) if frame.is_data()));
            assert!(poll().is_pending(), "the message is incomplete");
        }

        chunks.send(b"b").unwrap();
        assert!(matches!(poll(), Poll::Ready(Some(Ok(frame))) if frame.is_data()));
        let Poll::Ready(Some(Ok(trailers))) = poll() else { panic!("the stream has not ended") };
        let status = Status::from_header_map(trailers.trailers_ref().unwrap()).unwrap();
        assert_eq!(status.message(), "etcdserver: server stopped");
        assert!(matches!(poll(), Poll::Ready(None)));
    }
}
