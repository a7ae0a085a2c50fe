//! The usual unary call: one message that is not compressed and has come in one piece. It needs none of the buffers
//! and streams with which tonic takes all the others.

use super::codec::Outgoing;
use bytes::{BufMut as _, Bytes, BytesMut};
use http_body::{Body as _, Frame};
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderMap, HeaderValue, header::CONTENT_TYPE};
use tonic::{Response, Status};

/// Whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;

type Next = Option<Result<Frame<Bytes>, Status>>;

/// The message of such a call. Any other body is left as it was.
pub async fn message(body: &mut Body, bytes_max: usize) -> Option<Bytes> {
    let first = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
    if let Some(Ok(frame)) = &first
        && let Some(([0, length @ ..], message)) =
            frame.data_ref().and_then(|data| data.split_first_chunk::<HEAD_BYTES>())
        && u32::from_be_bytes(*length) as usize == message.len()
        && message.len() <= bytes_max
        && body.is_end_stream()
    {
        // Or the connection's buffer would be held for as long as the call waits.
        return Some(Bytes::copy_from_slice(message));
    }
    *body = Body::new(Resumed { first: Some(first), rest: std::mem::take(body) });
    None
}

pub fn respond(answer: Response<Outgoing>) -> Result<http::Response<Body>, Status> {
    let (metadata, message, extensions) = answer.into_parts();
    let length = u32::try_from(message.length());
    let length = length.map_err(|_| Status::resource_exhausted("grpc: message too large"))?;
    let mut data = BytesMut::with_capacity(HEAD_BYTES + length as usize);
    data.put_u8(0);
    data.put_u32(length);
    message.write(&mut data);
    let mut response = http::Response::new(Body::new(Whole::Message(data.freeze())));
    (*response.headers_mut(), *response.extensions_mut()) = (metadata.into_headers(), extensions);
    response.headers_mut().insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    Ok(response)
}

/// A body whose beginning has been looked at.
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

/// An answer's body, by what comes next.
enum Whole {
    Message(Bytes),
    Status,
    End,
}

impl http_body::Body for Whole {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Next> {
        Poll::Ready(match std::mem::replace(&mut *self, Whole::End) {
            Whole::Message(data) => {
                *self = Whole::Status;
                Some(Ok(Frame::data(data)))
            }
            Whole::Status => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                Some(Ok(Frame::trailers(trailers)))
            }
            Whole::End => None,
        })
    }
    fn is_end_stream(&self) -> bool {
        matches!(self, Whole::End)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    struct Pieces(VecDeque<&'static [u8]>);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Next> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece.into()))))
        }
        fn is_end_stream(&self) -> bool {
            self.0.is_empty()
        }
    }

    #[tokio::test]
    async fn what_is_not_one_whole_message_is_left_as_it_was() {
        let body = |pieces: &[&'static [u8]]| Body::new(Pieces(pieces.iter().copied().collect()));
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
        for pieces in others {
            let (mut body, mut left) = (body(pieces), Vec::new());
            assert_eq!(message(&mut body, 2).await, None, "{pieces:?}");
            while let Some(frame) =
                std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
            {
                left.push(frame.unwrap().into_data().unwrap());
            }
            assert_eq!(left, pieces);
        }
    }
}
