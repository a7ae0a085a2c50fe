//! Converts a request body, which is a sequence of JSON objects, to gRPC frames.
//!
//! A client may send several objects in one body, and may pause between them. No line break is
//! needed between objects, because the closing brace marks the end of each. The size of an
//! incomplete object is limited.

use super::{StreamBody, json};
use crate::api::step_stream::unfold;
use crate::member::NodeHandle;
use bytes::{BufMut, Bytes, BytesMut};
use prost_reflect::MessageDescriptor;
use quorate_etcd_api::grpc::framing::{PREFIX_BYTES, Prefix};
use std::future::poll_fn;
use std::pin::Pin;
use tonic::body::Body as TonicBody;
use tonic::codegen::Body as _;
use tonic::{Code, Status};

/// The size limit for a JSON request is this factor times the size limit for a protobuf message.
/// Base64 makes values a third larger, and escapes and field names add some more, so a factor of 2
/// leaves enough margin.
const JSON_TO_MESSAGE: usize = 2;

/// A parsed value takes up to hundreds of bytes, however short its text is. So a request may have one
/// for this many bytes of its size limit, and in any case enough for a txn with the most operations.
const BYTES_PER_VALUE: usize = 24;
const VALUES_ALLOWED: usize = 1 << 17;
/// A longer text may take more than a time slice to parse.
const SHORT_TEXT_BYTES: usize = 32 << 10;

/// Maximum number of bytes that are read and discarded from a rejected body.
const DISCARDED_BYTES_MAX: usize = 64 << 20;

/// Reads a client's request messages from a JSON body.
pub struct Requests {
    body: TonicBody,
    kind: MessageDescriptor,
    /// Received bytes that have not been converted to a message yet.
    buffer: BytesMut,
    scanner: ObjectScanner,
    text_bytes_max: usize,
    is_finished: bool,
    /// The member whose long-read worker parses long texts.
    pub(super) node: Option<NodeHandle>,
}

impl Requests {
    pub fn new(body: TonicBody, kind: MessageDescriptor, message_bytes_max: usize) -> Requests {
        Requests {
            body,
            kind,
            buffer: BytesMut::new(),
            scanner: ObjectScanner::default(),
            text_bytes_max: message_bytes_max.saturating_mul(JSON_TO_MESSAGE),
            is_finished: false,
            node: None,
        }
    }

    /// Returns the next message as a gRPC frame, or `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(length) = self.scanner.find(&self.buffer) {
                let text = self.buffer.split_to(length);
                return self.convert(text).await.map(Some);
            }
            if self.buffer.len() > self.text_bytes_max {
                return Err(self.too_large().await);
            }
            if !self.is_finished {
                match self.read().await? {
                    Some(data) => self.buffer.put(data),
                    None => self.is_finished = true,
                }
                continue;
            }
            let text = std::mem::take(&mut self.buffer);
            if text.trim_ascii().is_empty() {
                return Ok(None);
            }
            // The remaining bytes are not a complete object. Let the parser report the error.
            return self.convert(text).await.map(Some);
        }
    }

    async fn convert(&mut self, text: BytesMut) -> Result<Bytes, Status> {
        let values_max = (self.text_bytes_max / BYTES_PER_VALUE).max(VALUES_ALLOWED);
        let Some(node) = self.node.as_ref().filter(|_| text.len() > SHORT_TEXT_BYTES) else {
            return parse(&self.kind, &text, values_max);
        };
        let kind = self.kind.clone();
        node.run_anonymous(move || parse(&kind, &text, values_max)).await?
    }

    /// Returns the next bytes of the body, or `None` at its end.
    async fn read(&mut self) -> Result<Option<Bytes>, Status> {
        let body = &mut self.body;
        loop {
            match poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
                // Request trailers are ignored.
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => return Ok(Some(data)),
                    Err(_) => continue,
                },
                // The HTTP body was malformed or truncated.
                Some(Err(status)) if matches!(status.code(), Code::Unknown | Code::Internal) => {
                    return Err(Status::invalid_argument(status.message()));
                }
                Some(Err(status)) => return Err(status),
                None => return Ok(None),
            }
        }
    }

    /// Returns the error for an oversized request, after reading and discarding the remaining body.
    /// A client that is still sending when the connection closes would never see the error.
    async fn too_large(&mut self) -> Status {
        let mut size = std::mem::take(&mut self.buffer).len();
        while size < DISCARDED_BYTES_MAX
            && let Ok(Some(data)) = self.read().await
        {
            size += data.len();
        }
        Status::resource_exhausted(format!(
            "grpc: received message larger than max ({size} vs. {})",
            self.text_bytes_max
        ))
    }

    /// Returns a gRPC request body with `first`, which was already read, followed by the remaining
    /// messages. The body ends at the first invalid message.
    pub fn stream(self, first: Bytes) -> TonicBody {
        let chunks = unfold((Some(first), self), |(first, mut requests)| async move {
            let chunk = match first {
                Some(first) => first,
                None => requests.next().await.ok()??,
            };
            Some((Ok(chunk), (None, requests)))
        });
        TonicBody::new(StreamBody(chunks))
    }
}

fn parse(kind: &MessageDescriptor, text: &[u8], values_max: usize) -> Result<Bytes, Status> {
    let values = || text.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).count();
    if text.len() > values_max && values() > values_max {
        return Err(Status::resource_exhausted(format!("json: more than {values_max} values")));
    }

    let message = json::to_message(kind, text)?;
    Ok([&Prefix::encode(message.len())?[..], &message[..]].concat().into())
}

/// The frame of an empty message, which is only the prefix.
pub const EMPTY: Bytes = Bytes::from_static(&[0; PREFIX_BYTES]);

/// Finds the end of the first JSON object in a growing buffer. Each byte is scanned once, however
/// the input is chunked.
#[derive(Debug, Default)]
struct ObjectScanner {
    seen: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl ObjectScanner {
    /// Returns the length of the first JSON object in `text`, or `None` if that object is
    /// incomplete. After `None`, the next call must pass the same bytes with more appended. After
    /// an object is found, the next call must pass only the bytes that follow it.
    fn find(&mut self, text: &[u8]) -> Option<usize> {
        for (at, &byte) in text.iter().enumerate().skip(self.seen) {
            self.seen = at + 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth <= 1 => {
                    *self = ObjectScanner::default();
                    return Some(at + 1);
                }
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::gateway::routes;
    use prost::Message as _;
    use tonic::Code;

    fn poll<F: Future>(future: F) -> F::Output {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(future)
    }

    /// Returns all messages of a body that arrives in chunks of `size` bytes.
    fn read(text: &str, size: usize) -> Result<Vec<Bytes>, Status> {
        let chunks: Vec<Result<Bytes, Status>> =
            text.as_bytes().chunks(size).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
        let body = TonicBody::new(StreamBody(tonic::codegen::tokio_stream::iter(chunks)));
        let kind = routes::find("/v3/lease/keepalive").expect("a route").input.clone();
        let mut requests = Requests::new(body, kind, 1000);
        let mut found = Vec::new();
        poll(async {
            while let Some(message) = requests.next().await? {
                found.push(message);
            }
            Ok(found)
        })
    }

    fn ids(text: &str) -> Result<Vec<i64>, Code> {
        let whole = read(text, text.len().max(1)).map_err(|status| status.code());
        let bytewise = read(text, 1).map_err(|status| status.code());
        assert_eq!(whole, bytewise, "{text}");
        let id = |frame: Bytes| {
            assert_eq!(
                (frame[0], frame[1..5].to_vec()),
                (0, vec![0, 0, 0, (frame.len() - 5) as u8])
            );
            type Message = super::super::super::proto::etcdserverpb::LeaseKeepAliveRequest;
            Message::decode(&frame[5..]).expect("a message").id
        };
        whole.map(|frames| frames.into_iter().map(id).collect())
    }

    #[test]
    fn texts_end_where_their_braces_do() {
        assert_eq!(ids(""), Ok(vec![]));
        assert_eq!(ids(" \r\n"), Ok(vec![]));
        assert_eq!(ids("{\"ID\":\"1\"}\n{\"ID\":2}{}\n"), Ok(vec![1, 2, 0]));
        let tricky = r#"{"x":"}\"}{","y":[{"z":"\\"}]}{"ID":3}"#;
        assert_eq!(ids(tricky), Ok(vec![0, 3]));
        for wrong in ["{", "nonsense", "{\"ID\":1}}", "{\"ID\":1} x", "[{\"ID\":1}]", "\"", "}"] {
            assert_eq!(ids(wrong), Err(Code::InvalidArgument), "{wrong}");
        }
    }

    #[test]
    fn what_never_ends_is_not_kept() {
        let long = format!("{{\"x\":\"{}", "x".repeat(3000));
        let status = read(&long, 1000).expect_err("too long");
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().starts_with("grpc: received message larger than max (3006 vs."));
        // A body above the size limit is accepted if it consists of many small messages.
        let many = "{\"ID\":7}".repeat(1000);
        assert_eq!(ids(&many).expect("fine").len(), 1000);
    }

    #[test]
    fn a_stream_goes_on_to_the_first_text_that_is_no_message() {
        let body = TonicBody::new("{\"ID\":2} {\"ID\":[]} {\"ID\":3}".to_string());
        let kind = routes::find("/v3/lease/keepalive").expect("a route").input.clone();
        let mut stream = Requests::new(body, kind, 1000).stream(EMPTY);
        let mut data = Vec::new();
        poll(async {
            while let Some(frame) = poll_fn(|cx| Pin::new(&mut stream).poll_frame(cx)).await {
                data.extend(frame.expect("no error").into_data().expect("data"));
            }
        });
        assert_eq!(data, [0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 8, 2]);
    }
}
