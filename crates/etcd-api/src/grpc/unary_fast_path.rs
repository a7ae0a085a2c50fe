//! The fast path for a typical unary call: one uncompressed message that arrives in a single frame.
//! It avoids the buffers and streams that tonic needs for the general case.

use super::codec::Outgoing;
use bytes::{BufMut as _, Bytes, BytesMut};
use http_body::{Body as _, Frame};
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderMap, HeaderValue, header::CONTENT_TYPE};
use tonic::{Response, Status};

/// Length of the gRPC message prefix: a compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;

type Next = Option<Result<Frame<Bytes>, Status>>;

/// Returns the request message if the call qualifies for the fast path. Otherwise `body` still
/// yields all of its frames.
pub async fn message(body: &mut Body, bytes_max: usize) -> Option<Bytes> {
    let first = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
    if let Some(Ok(frame)) = &first
        && let Some(([0, length @ ..], message)) =
            frame.data_ref().and_then(|data| data.split_first_chunk::<PREFIX_BYTES>())
        && u32::from_be_bytes(*length) as usize == message.len()
        && message.len() <= bytes_max
        && body.is_end_stream()
    {
        // Copy the message, so that the call does not pin the connection's read buffer while it
        // waits.
        return Some(Bytes::copy_from_slice(message));
    }
    *body = Body::new(Resumed { first: Some(first), rest: std::mem::take(body) });
    None
}

pub fn respond(reply: Response<Outgoing>) -> Result<http::Response<Body>, Status> {
    let (metadata, message, extensions) = reply.into_parts();
    let length = u32::try_from(message.length());
    let length = length.map_err(|_| Status::resource_exhausted("grpc: message too large"))?;
    let mut data = BytesMut::with_capacity(PREFIX_BYTES + length as usize);
    data.put_u8(0);
    data.put_u32(length);
    message.write(&mut data);
    let mut response = http::Response::new(Body::new(UnaryBody::Message(data.freeze())));
    (*response.headers_mut(), *response.extensions_mut()) = (metadata.into_headers(), extensions);
    response.headers_mut().insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    Ok(response)
}

/// A body whose first frame has been read and put back.
struct Resumed {
    first: Option<Next>,
    rest: Body,
}

impl http_body::Body for Resumed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Next> {
        self.first.take().map_or_else(|| Pin::new(&mut self.rest).poll_frame(cx), Poll::Ready)
    }
}

/// The body of a unary response. The variant is what the body yields next.
enum UnaryBody {
    Message(Bytes),
    Status,
    End,
}

impl http_body::Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Next> {
        Poll::Ready(match std::mem::replace(&mut *self, UnaryBody::End) {
            UnaryBody::Message(data) => {
                *self = UnaryBody::Status;
                Some(Ok(Frame::data(data)))
            }
            UnaryBody::Status => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                Some(Ok(Frame::trailers(trailers)))
            }
            UnaryBody::End => None,
        })
    }
    fn is_end_stream(&self) -> bool {
        matches!(self, UnaryBody::End)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    struct Chunks(VecDeque<&'static [u8]>);

    impl http_body::Body for Chunks {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Next> {
            Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk.into()))))
        }
        fn is_end_stream(&self) -> bool {
            self.0.is_empty()
        }
    }

    #[tokio::test]
    async fn what_is_not_one_whole_message_is_left_as_it_was() {
        let body = |chunks: &[&'static [u8]]| Body::new(Chunks(chunks.iter().copied().collect()));
        assert_eq!(message(&mut body(&[b"\0\0\0\0\x02ab"]), 2).await, Some("ab".into()));
        let others: [&[&[u8]]; 7] = [
            &[],
            &[b"\0\0"],
            &[b"\x01\0\0\0\x02ab"],
            &[b"\0\0\0\0\x01ab"],
            &[b"\0\0\0\0\x03abc"],
            &[b"\0\0\0\0\x02a", b"b"],
            &[b"\0\0\0\0\x02ab", b"\0\0\0\0\0"],
        ];
        for chunks in others {
            let (mut body, mut left) = (body(chunks), Vec::new());
            assert_eq!(message(&mut body, 2).await, None, "{chunks:?}");
            while let Some(frame) =
                std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
            {
                left.push(frame.unwrap().into_data().unwrap());
            }
            assert_eq!(left, chunks);
        }
    }
}
