//! An RPC's answer: gRPC frames and trailers to JSON and an HTTP status.

use super::super::front::CountedBody;
use super::super::naming::{LEFT_OUT_HEADER, MISSING_HEADER};
use super::super::unfold::unfold;
use super::writer::Writer;
use super::{METADATA_PREFIX, Once, Pieces, json};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost_reflect::MessageDescriptor;
use std::future::poll_fn;
use std::pin::Pin;
use tonic::body::Body as TonicBody;
use tonic::codegen::Body as _;
use tonic::codegen::http::{HeaderName, HeaderValue, Response, header};
use tonic::{Code, Status};

/// Longer messages are not held: they are written as they come.
const HELD_BYTES_MAX: usize = 1 << 20;

/// The answer of an RPC with one message.
pub async fn unary(
    response: Response<CountedBody>,
    kind: &MessageDescriptor,
) -> Result<Response<TonicBody>, Status> {
    let mut messages = Messages::new(response);
    if let Some(length) = messages.length().await?
        && length > HELD_BYTES_MAX
    {
        messages.waiting.advance(HEAD_BYTES);
        let state = Some((messages, Writer::new(kind.clone(), length, "")));
        return Ok(head(200, TonicBody::new(Pieces(unfold(state, long)))));
    }
    let message = messages.next().await?;
    let message =
        message.ok_or_else(|| Status::internal("the gRPC response contains no message"))?;
    // The status comes after the message.
    messages.next().await?;
    Ok(page(200, json::from_message(kind, message, "", "")?.into()))
}

type Long = Option<(Messages, Writer)>;

/// The next piece of a long message. What fails now can only end the connection: its status has been
/// sent.
async fn long(state: Long) -> Option<(Result<Bytes, Status>, Long)> {
    let (mut messages, mut writer) = state?;
    loop {
        if let Err(status) = writer.write(&mut messages.waiting) {
            return Some((Err(status), None));
        }
        let text = writer.take();
        if !text.is_empty() {
            return Some((Ok(text.into()), Some((messages, writer))));
        }
        match messages.ended.take() {
            Some(status) if status.code() == Code::Ok && writer.is_over() => return None,
            Some(status) => return Some((Err(status), None)),
            None => messages.read().await,
        }
    }
}

/// The answer of an RPC with as many messages as it likes: a line for each. It begins with the
/// first of them, whose absence may be an error with a status of its own.
pub async fn stream(
    response: Response<CountedBody>,
    kind: MessageDescriptor,
) -> Response<TonicBody> {
    let metadata = [LEFT_OUT_HEADER, MISSING_HEADER].map(|name| {
        let passed = HeaderName::try_from(format!("{METADATA_PREFIX}{name}")).ok()?;
        Some((passed, response.headers().get(name)?.clone()))
    });
    let mut messages = Messages::new(response);
    let first = match line(&mut messages, &kind).await {
        Ok(None) => return page(200, Bytes::new()),
        Ok(Some(first)) => first,
        Err(status) => return page(json::http_status(status.code()), error_line(&status)),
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
            Err(status) => Some((Ok(error_line(&status)), None)),
        }
    });
    let mut response = head(200, TonicBody::new(Pieces(lines)));
    response.headers_mut().extend(metadata.into_iter().flatten());
    response
}

async fn line(messages: &mut Messages, kind: &MessageDescriptor) -> Result<Option<Bytes>, Status> {
    let Some(message) = messages.next().await? else { return Ok(None) };
    json::from_message(kind, message, "{\"result\":", "}\n").map(|line| Some(line.into()))
}

fn error_line(status: &Status) -> Bytes {
    format!("{{\"error\":{}}}\n", json::from_status(status)).into()
}

/// What is answered instead of a message.
pub fn refusal(status: &Status) -> Response<TonicBody> {
    let mut response = page(json::http_status(status.code()), json::from_status(status).into());
    if status.code() == Code::Unauthenticated
        && let Ok(why) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, why);
    }
    response
}

fn page(status: u16, text: Bytes) -> Response<TonicBody> {
    head(status, TonicBody::new(Once(Some(text))))
}

fn head(status: u16, body: TonicBody) -> Response<TonicBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status.try_into().expect("a status of the table");
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // grpc-gateway hands the answer's metadata on.
    let name = HeaderName::from_static("grpc-metadata-content-type");
    headers.insert(name, HeaderValue::from_static("application/grpc"));
    response
}

/// What stands before a message: whether it is compressed, and how long it is.
const HEAD_BYTES: usize = 5;

/// The messages of an answer, in order.
struct Messages {
    body: CountedBody,
    /// Received and not yet a message.
    waiting: BytesMut,
    /// How the answer ended, where that was said before any message.
    ended: Option<Status>,
}

impl Messages {
    fn new(response: Response<CountedBody>) -> Messages {
        let ended = Status::from_header_map(response.headers());
        Messages { body: response.into_body(), waiting: BytesMut::new(), ended }
    }

    /// The next message; `None` after a good end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = self.length().await? else { return Ok(None) };
        while self.waiting.len() < HEAD_BYTES + length {
            if let Some(status) = self.ended.take() {
                return Err(status);
            }
            self.read().await;
        }
        self.waiting.advance(HEAD_BYTES);
        Ok(Some(self.waiting.split_to(length).freeze()))
    }

    /// How long the next message is, without taking its head; `None` after a good end.
    async fn length(&mut self) -> Result<Option<usize>, Status> {
        loop {
            if let Some((&[compressed, a, b, c, d], _)) =
                self.waiting.split_first_chunk::<HEAD_BYTES>()
            {
                if compressed != 0 {
                    let text = "the gRPC response is compressed, but compression was not requested";
                    return Err(Status::internal(text));
                }
                return Ok(Some(u32::from_be_bytes([a, b, c, d]) as usize));
            }
            match &self.ended {
                Some(status) if status.code() == Code::Ok => return Ok(None),
                Some(status) => return Err(status.clone()),
                None => self.read().await,
            }
        }
    }

    /// Waits for the next bytes, or for the end.
    async fn read(&mut self) {
        let body = &mut self.body;
        match poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => self.waiting.put(data),
                Err(frame) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    self.ended = Status::from_header_map(&trailers);
                }
            },
            Some(Err(status)) => self.ended = Some(status),
            // As gRPC clients see it.
            None => {
                self.ended =
                    Some(Status::internal("server closed the stream without sending trailers"));
            }
        }
    }
}
