//! Converts an RPC's response from gRPC frames and trailers to JSON and an HTTP status.

use super::json_writer::Writer;
use super::{METADATA_PREFIX, StreamBody, json};
use crate::api::responses::large_response::EarlyCheck;
use crate::api::step_stream::unfold;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::Full;
use prost_reflect::MessageDescriptor;
use quorate_etcd_api::grpc::framing::{PREFIX_BYTES, Prefix};
use quorate_etcd_api::{LEFT_OUT_HEADER, MISSING_HEADER, UNCONFIRMED_HEADER};
use std::future::poll_fn;
use std::pin::Pin;
use tonic::body::Body as TonicBody;
use tonic::codegen::Body as _;
use tonic::codegen::http::{HeaderName, HeaderValue, Response, header};
use tonic::{Code, Status};

/// Maximum size of a unary gRPC response that is received in full before it is converted to JSON. A
/// larger response is converted and sent as its bytes arrive.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
/// The same for one message of a stream. It is lower because many streams may get the same events.
const LINE_BYTES_MAX: usize = 128 << 10;

/// Converts the response of a unary RPC.
pub async fn unary(
    response: Response<TonicBody>,
    kind: &MessageDescriptor,
) -> Result<Response<TonicBody>, Status> {
    // The HTTP status precedes the message, so damage has to be found first.
    if let Some(check) = response.extensions().get::<EarlyCheck>() {
        check.enable();
    }
    let mut messages = Messages::new(response);
    if let Some(length) = messages.length().await?
        && length > BUFFERED_BYTES_MAX
    {
        messages.buffer.advance(PREFIX_BYTES);
        let state = Some((messages, Writer::new(kind.clone(), length, "")));
        return Ok(json_response(200, TonicBody::new(StreamBody(unfold(state, next_chunk)))));
    }
    let message = messages.next().await?;
    let message =
        message.ok_or_else(|| Status::internal("the gRPC response contains no message"))?;
    // Read the trailers too, because the status follows the message.
    messages.next().await?;
    Ok(buffered_response(200, json::from_message(kind, message, "", "")?.into()))
}

type LargeMessageState = Option<(Messages, Writer)>;

/// Returns the next JSON chunk of a large message. The HTTP status has already been sent, so an
/// error can only close the connection.
async fn next_chunk(
    state: LargeMessageState,
) -> Option<(Result<Bytes, Status>, LargeMessageState)> {
    let (mut messages, mut writer) = state?;
    loop {
        if let Err(status) = writer.write(&mut messages.buffer) {
            return Some((Err(status), None));
        }
        let text = writer.take();
        if !text.is_empty() {
            return Some((Ok(text.into()), Some((messages, writer))));
        }
        match messages.final_status.take() {
            Some(status) if status.code() == Code::Ok && writer.is_finished() => return None,
            Some(status) => return Some((Err(truncated(status)), None)),
            None => messages.read().await,
        }
    }
}

/// Converts the response of a streaming RPC to one line per message. It waits for the first
/// message, because an error before that message determines the HTTP status.
pub async fn stream(response: Response<TonicBody>, kind: MessageDescriptor) -> Response<TonicBody> {
    let metadata = [LEFT_OUT_HEADER, MISSING_HEADER, UNCONFIRMED_HEADER].map(|name| {
        let passed = HeaderName::try_from(format!("{METADATA_PREFIX}{name}")).ok()?;
        Some((passed, response.headers().get(name)?.clone()))
    });
    let mut messages = Messages::new(response);
    let first = match line(&mut messages, &kind).await {
        Ok(None) => return buffered_response(200, Bytes::new()),
        Ok(Some(first)) => first,
        Err(status) => {
            return buffered_response(json::http_status(status.code()), error_line(&status));
        }
    };
    let state = Some((Some(first), messages, kind));
    let lines = unfold(state, |state| async move {
        let (first, mut messages, kind) = state?;
        let next = match first {
            Some(first) => Ok(Some(first)),
            None => line(&mut messages, &kind).await,
        };
        match next {
            Ok(line) => line.map(|line| (Ok(line), Some((None, messages, kind)))),
            // Inside a line, an error can only close the connection.
            Err(status) if messages.line.is_some() => Some((Err(status), None)),
            Err(status) => Some((Ok(error_line(&status)), None)),
        }
    });
    let mut response = json_response(200, TonicBody::new(StreamBody(lines)));
    response.headers_mut().extend(metadata.into_iter().flatten());
    response
}

/// Returns the next line, or the next part of a long one.
async fn line(messages: &mut Messages, kind: &MessageDescriptor) -> Result<Option<Bytes>, Status> {
    let (before, after) = ("{\"result\":", "}\n");
    if messages.line.is_none()
        && let Some(length) = messages.length().await?
        && length > LINE_BYTES_MAX
    {
        messages.buffer.advance(PREFIX_BYTES);
        messages.line = Some(Writer::new(kind.clone(), length, before));
    }
    while let Some(writer) = &mut messages.line {
        writer.write(&mut messages.buffer)?;
        let mut text = writer.take();
        if writer.is_finished() {
            text.extend_from_slice(after.as_bytes());
            messages.line = None;
        }
        if !text.is_empty() {
            return Ok(Some(text.into()));
        }
        match messages.final_status.take() {
            Some(status) => return Err(truncated(status)),
            None => messages.read().await,
        }
    }
    let Some(message) = messages.next().await? else { return Ok(None) };
    json::from_message(kind, message, before, after).map(|line| Some(line.into()))
}

/// Returns the last line of a stream that fails.
pub(crate) fn error_line(status: &Status) -> Bytes {
    format!("{{\"error\":{}}}\n", json::from_status(status)).into()
}

/// Builds the JSON error response for `status`.
pub fn refusal(status: &Status) -> Response<TonicBody> {
    let mut response =
        buffered_response(json::http_status(status.code()), json::from_status(status).into());
    if status.code() == Code::Unauthenticated
        && let Ok(why) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, why);
    }
    response
}

fn buffered_response(status: u16, text: Bytes) -> Response<TonicBody> {
    json_response(status, TonicBody::new(Full::new(text)))
}

fn json_response(status: u16, body: TonicBody) -> Response<TonicBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status.try_into().expect("a status of the table");
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // grpc-gateway passes the gRPC response's metadata on as headers.
    let name = HeaderName::from_static("grpc-metadata-content-type");
    headers.insert(name, HeaderValue::from_static("application/grpc"));
    response
}

/// Returns the error for a response that ended with `status` before its last message was complete.
/// The result is never `Code::Ok`, which the client would receive as HTTP status 200.
fn truncated(status: Status) -> Status {
    match status.code() {
        Code::Ok => Status::internal("the gRPC response ended in the middle of a message"),
        _ => status,
    }
}

/// Splits a gRPC response body into messages.
struct Messages {
    body: TonicBody,
    /// Received bytes that have not been returned as a message yet.
    buffer: BytesMut,
    /// The response's final status, once it has arrived in the headers or trailers.
    final_status: Option<Status>,
    /// The conversion of a stream's long message, while it is in progress.
    line: Option<Writer>,
}

impl Messages {
    fn new(response: Response<TonicBody>) -> Messages {
        let final_status = Status::from_header_map(response.headers());
        Messages { body: response.into_body(), buffer: BytesMut::new(), final_status, line: None }
    }

    /// Returns the next message, or `None` if the response ended successfully.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = self.length().await? else { return Ok(None) };
        while self.buffer.len() < PREFIX_BYTES + length {
            if let Some(status) = self.final_status.take() {
                return Err(truncated(status));
            }
            self.read().await;
        }
        self.buffer.advance(PREFIX_BYTES);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }

    /// Returns the next message's length without consuming its prefix, or `None` if the response
    /// ended successfully.
    async fn length(&mut self) -> Result<Option<usize>, Status> {
        loop {
            if let Some(prefix) = Prefix::decode(&self.buffer) {
                if prefix.is_compressed {
                    let text = "the gRPC response is compressed, but compression was not requested";
                    return Err(Status::internal(text));
                }
                return Ok(Some(prefix.message_bytes));
            }
            match &self.final_status {
                Some(status) if status.code() == Code::Ok && self.buffer.is_empty() => {
                    return Ok(None);
                }
                Some(status) => return Err(truncated(status.clone())),
                None => self.read().await,
            }
        }
    }

    /// Waits for more bytes or for the final status.
    async fn read(&mut self) {
        // An idle stream would otherwise keep the memory of its largest message.
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
        }

        let body = &mut self.body;
        match poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => self.buffer.put(data),
                Err(frame) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    self.final_status = Status::from_header_map(&trailers);
                }
            },
            Some(Err(status)) => self.final_status = Some(status),
            // The body ended without trailers. Use the error text that gRPC clients use for that
            // case.
            None => {
                self.final_status =
                    Some(Status::internal("server closed the stream without sending trailers"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::routes;
    use super::*;
    use http_body::Frame;
    use std::task::{Context, Poll};
    use tonic::codegen::http::HeaderMap;

    /// Returns the HTTP statuses of a unary and a streaming RPC whose gRPC response has the given
    /// body and final status.
    async fn http_statuses(body: &'static [u8], code: Code) -> [u16; 2] {
        let response = || Response::new(TonicBody::new(WithTrailers(Some(body.into()), code)));
        let kind = &routes::find("/v3/kv/put").expect("the route exists").output;
        let unary = unary(response(), kind).await.unwrap_or_else(|status| refusal(&status));
        [unary, stream(response(), kind.clone()).await].map(|it| it.status().as_u16())
    }

    /// A body of one data frame, followed by trailers with a status code.
    struct WithTrailers(Option<Bytes>, Code);

    impl http_body::Body for WithTrailers {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            let mut trailers = HeaderMap::new();
            Status::new(self.1, "").add_header(&mut trailers).expect("the status is ASCII");
            Poll::Ready(Some(Ok(self.0.take().map_or(Frame::trailers(trailers), Frame::data))))
        }
    }

    #[tokio::test]
    async fn a_truncated_response_is_an_error() {
        assert_eq!(http_statuses(&[0, 0, 0, 0, 2, 10, 0], Code::Ok).await, [200; 2]);
        assert_eq!(http_statuses(&[0, 0, 0, 0, 2, 10], Code::Ok).await, [500; 2], "in the message");
        assert_eq!(http_statuses(&[0, 0, 0], Code::Ok).await, [500; 2], "in the prefix");
        assert_eq!(http_statuses(&[0, 0, 0, 0, 2, 10], Code::Unavailable).await, [503; 2]);
    }
}
