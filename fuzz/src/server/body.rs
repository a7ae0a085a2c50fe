//! Delivers the fuzzer's bytes as an HTTP connection would.

use bytes::Bytes;
use http_body::Frame;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;

/// Returns an HTTP body that yields `data` in frames of `frame_bytes`.
pub fn body(data: &[u8], frame_bytes: usize) -> tonic::body::Body {
    tonic::body::Body::new(Frames(data.chunks(frame_bytes).map(Bytes::copy_from_slice).collect()))
}

struct Frames(VecDeque<Bytes>);

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop_front().map(|data| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }
}
