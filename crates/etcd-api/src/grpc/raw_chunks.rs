//! Lets a response stream send a message that it encodes by itself, in chunks. The body would hold the
//! whole message in memory.
//!
//! The stream leaves a chunk here and stays pending. The body then sends its earlier messages, and
//! once it is pending too, the chunk. Such messages are never compressed.

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use quorate_engine::runtime::shared::lock;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;

/// A request extension through which the response stream sends chunks.
#[derive(Clone, Default)]
pub struct RawChunks(Arc<Mutex<Option<Bytes>>>);

impl RawChunks {
    /// Sends a chunk. Only the response stream may await this. It needs no waker, because a body that
    /// has yielded a frame is polled again.
    pub async fn send(&self, chunk: Bytes) {
        *lock(&self.0) = Some(chunk);
        poll_fn(|_| if lock(&self.0).is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
    }

    /// Returns a body with both the chunks and the frames of `messages`.
    pub(super) fn merge(self, messages: Body) -> Body {
        Body::new(Merged { messages, chunks: self })
    }
}

struct Merged {
    messages: Body,
    chunks: RawChunks,
}

impl HttpBody for Merged {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.messages).poll_frame(cx);
        if frame.is_pending()
            && let Some(chunk) = lock(&self.chunks.0).take()
        {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_end_stream()
    }
}
