//! The body of a streaming response. tonic's own keeps a buffer as large as its largest message for as long
//! as the stream is open. This one holds no memory while the stream is idle.

use super::framing::{PREFIX_BYTES, Prefix};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body::{Body, Frame};
use prost::Message;
use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::codegen::BoxStream;
use tonic::codegen::http::HeaderMap;

/// Messages that are ready share a frame until it has this many bytes.
const BATCH_BYTES: usize = 32 << 10;

pub(super) struct StreamBody<M> {
    state: State<M>,
    is_gzipped: bool,
}

enum State<M> {
    Messages(BoxStream<M>),
    Trailers(Status),
    End,
}

impl<M: Message> StreamBody<M> {
    pub fn new(messages: BoxStream<M>, is_gzipped: bool) -> StreamBody<M> {
        StreamBody { state: State::Messages(messages), is_gzipped }
    }
}

impl<M: Message> Body for StreamBody<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let StreamBody { state, is_gzipped } = self.get_mut();

        let mut batch = Vec::new();
        while batch.len() < BATCH_BYTES
            && let State::Messages(messages) = state
        {
            let Poll::Ready(next) = messages.as_mut().poll_next(cx) else { break };
            let next = next.unwrap_or_else(|| Err(Status::ok("")));
            if let Err(status) = next.and_then(|it| put_message(&it, *is_gzipped, &mut batch)) {
                *state = State::Trailers(status);
            }
        }
        if !batch.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(batch.into()))));
        }

        match state {
            State::Messages(_) => Poll::Pending,
            State::Trailers(status) => {
                let mut trailers = HeaderMap::new();
                let added = status.add_header(&mut trailers);
                *state = State::End;
                Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
            }
            State::End => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.state, State::End)
    }
}

/// Appends a message with its prefix. It appends nothing if it fails.
fn put_message(message: &impl Message, is_gzipped: bool, out: &mut Vec<u8>) -> Result<(), Status> {
    if is_gzipped {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&message.encode_to_vec())?;
        let compressed = encoder.finish()?;

        let [_, length @ ..] = Prefix::encode(compressed.len())?;
        out.extend([&[1], &length[..], &compressed].concat());
    } else {
        let len = message.encoded_len();
        let prefix = Prefix::encode(len)?;

        out.reserve(PREFIX_BYTES + len);
        out.extend_from_slice(&prefix);
        message.encode_raw(out);
    }
    Ok(())
}
