//! Ends an open-ended gRPC call with `server stopped` when its member stops.

use crate::api::admission::in_flight_limits::PartialMessage;
use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Frame;
use quorate_engine::io::{BoxFuture, biased_select};
use quorate_kv::types::ApiError;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;

/// Returns `response`, but ends it once `stop` has resolved and it has nothing more to send.
pub(super) async fn end_on(
    mut stop: BoxFuture<()>,
    response: impl Future<Output = Response<Body>>,
) -> Response<Body> {
    let response = biased_select! {
        response = response => response,
        () = &mut stop => return Status::from(ApiError::Stopped).into_http(),
    };
    response.map(|body| Body::new(EndingBody { body, stop, message: PartialMessage::default() }))
}

struct EndingBody {
    body: Body,
    stop: BoxFuture<()>,
    /// The message that is being sent. Clients report a truncated one as `Internal`, and give up.
    message: PartialMessage,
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
                self.message.feed(data);
            }
            return Poll::Ready(frame);
        }

        if self.message.has_begun() {
            return Poll::Pending;
        }
        ready!(self.stop.as_mut().poll(cx));

        // An empty body is never pending, so `stop` is not polled again.
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        Status::from(ApiError::Stopped).add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use http_body::Body as _;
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
        let mut body = end_on(Box::pin(async {}), response).now_or_never().unwrap().into_body();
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
