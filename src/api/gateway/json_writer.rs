//! Converts a protobuf message to JSON incrementally, buffering no more than its longest string.
//!
//! The writer emits exactly the fields that are on the wire. It relies on three properties of the
//! server's protobuf encoder. The encoder omits fields that are zero, as grpc-gateway does. It
//! writes fields in the order of their numbers. And it keeps the elements of a repeated field
//! together.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, BytesMut};
use prost::encoding::decode_varint;
use prost_reflect::{Kind, MessageDescriptor};
use quorate_engine::codec::varint::VARINT_BYTES_MAX;
use std::io::Write as _;
use tonic::Status;

pub struct Writer {
    /// The stack of open messages, from the outermost to the one being written.
    open: Vec<Open>,
    text: Vec<u8>,
    /// Bytes that are still to come of the `bytes` field that is being written.
    value_left: Option<usize>,
    has_bare_numbers: bool,
}

struct Open {
    kind: MessageDescriptor,
    /// Bytes of the message that have not been consumed yet.
    left: usize,
    /// The number of the repeated field whose elements are being written.
    list: Option<u32>,
    is_empty: bool,
}

/// The value of a field that is not a message.
enum Value<'a> {
    Number(u64),
    Fixed(u64),
    Bytes(&'a [u8]),
}

impl Writer {
    /// Creates a writer for one protobuf message of type `kind` that is `length` bytes long. The
    /// text `before` is written ahead of the message's JSON.
    pub fn new(kind: MessageDescriptor, length: usize, before: &str) -> Writer {
        let mut text = before.as_bytes().to_vec();
        text.push(b'{');
        Writer {
            open: vec![Open { kind, left: length, list: None, is_empty: true }],
            text,
            value_left: None,
            has_bare_numbers: false,
        }
    }

    /// Writes 64-bit integers and enums as numbers, like Go's JSON encoder.
    pub fn with_bare_numbers(self) -> Writer {
        Writer { has_bare_numbers: true, ..self }
    }

    pub fn is_finished(&self) -> bool {
        self.open.is_empty()
    }
    /// Takes the JSON that has been written so far.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.text)
    }

    /// Converts as much of `bytes` as possible, and removes the converted bytes from it.
    pub fn write(&mut self, bytes: &mut BytesMut) -> Result<(), Status> {
        self.text.reserve(bytes.len() + bytes.len() / 2);
        while let Some(top) = self.open.last_mut() {
            if let Some(left) = self.value_left {
                // Base64 encodes three bytes at a time.
                let len = if bytes.len() >= left { left } else { bytes.len() / 3 * 3 };
                let start = self.text.len();
                self.text.resize(start + len.div_ceil(3) * 4, 0);
                let encoded = BASE64_STANDARD.encode_slice(&bytes[..len], &mut self.text[start..]);
                encoded.expect("there is room for it");
                bytes.advance(len);
                self.value_left = (len < left).then_some(left - len);
                if len < left {
                    return Ok(());
                }
                self.text.push(b'"');
            }
            if top.left == 0 {
                self.text.extend_from_slice(if top.list.is_some() { b"]}" } else { b"}" });
                self.open.pop();
                continue;
            }
            let Some((key, key_len)) = varint(bytes)? else { return Ok(()) };
            let first = match key & 7 {
                1 => bytes[key_len..].first_chunk().map(|bits| (u64::from_le_bytes(*bits), 8)),
                _ => varint(&bytes[key_len..])?,
            };
            let Some((first, first_len)) = first else { return Ok(()) };
            let (number, head) = ((key >> 3) as u32, key_len + first_len);
            let field = top.kind.get_field(number);
            let (value, len) = match (key & 7, field.as_ref().map(|field| field.kind())) {
                (0, _) => (Value::Number(first), head),
                (1, _) => (Value::Fixed(first), head),
                (2, Some(kind @ (Kind::Message(_) | Kind::Bytes))) => {
                    let inner = usize::try_from(first).map_err(|_| malformed())?;
                    top.left =
                        top.left.checked_sub(head.saturating_add(inner)).ok_or_else(malformed)?;
                    let field = field.expect("it has a kind");
                    top.name(number, field.name(), field.is_list(), &mut self.text);
                    if let Kind::Message(kind) = kind {
                        self.text.push(b'{');
                        self.open.push(Open { kind, left: inner, list: None, is_empty: true });
                    } else {
                        self.text.push(b'"');
                        self.value_left = Some(inner);
                    }
                    bytes.advance(head);
                    continue;
                }
                (2, _) => {
                    let end = usize::try_from(first).ok().and_then(|len| len.checked_add(head));
                    let end = end.filter(|end| *end <= top.left).ok_or_else(malformed)?;
                    let Some(value) = bytes.get(head..end) else { return Ok(()) };
                    (Value::Bytes(value), end)
                }
                _ => return Err(malformed()),
            };
            // Fields that the descriptors do not know are skipped.
            if let Some(field) = field {
                top.name(number, field.name(), field.is_list(), &mut self.text);
                put(&field.kind(), value, self.has_bare_numbers, &mut self.text)?;
            }
            top.left = top.left.checked_sub(len).ok_or_else(malformed)?;
            bytes.advance(len);
        }
        Ok(())
    }
}

impl Open {
    /// Writes what precedes a value: a separator and, unless a list continues, the field's name.
    fn name(&mut self, number: u32, name: &str, is_list: bool, text: &mut Vec<u8>) {
        if self.list == Some(number) {
            text.push(b',');
            return;
        }
        if self.list.take().is_some() {
            text.push(b']');
        }
        if !std::mem::replace(&mut self.is_empty, false) {
            text.push(b',');
        }
        text.push(b'"');
        text.extend_from_slice(name.as_bytes());
        text.extend_from_slice(if is_list { b"\":[" } else { b"\":" });
        self.list = is_list.then_some(number);
    }
}

fn put(
    kind: &Kind,
    value: Value<'_>,
    has_bare_numbers: bool,
    text: &mut Vec<u8>,
) -> Result<(), Status> {
    // Writing to a `Vec` cannot fail.
    let _ = match (kind, value) {
        (Kind::Uint64, Value::Number(n)) if has_bare_numbers => write!(text, "{n}"),
        (Kind::Int64 | Kind::Enum(_), Value::Number(n)) if has_bare_numbers => {
            write!(text, "{}", n as i64)
        }
        (Kind::Int64, Value::Number(n)) => write!(text, "\"{}\"", n as i64),
        (Kind::Uint64, Value::Number(n)) => write!(text, "\"{n}\""),
        (Kind::Int32, Value::Number(n)) => write!(text, "{}", n as i32),
        (Kind::Uint32, Value::Number(n)) => write!(text, "{}", n as u32),
        (Kind::Double, Value::Fixed(bits)) => {
            write!(text, "{}", serde_json::Value::from(f64::from_bits(bits)))
        }
        (Kind::Bool, Value::Number(n)) => write!(text, "{}", n != 0),
        (Kind::Enum(kind), Value::Number(n)) => match kind.get_value(n as i32) {
            Some(value) => write!(text, "\"{}\"", value.name()),
            None => write!(text, "{}", n as i32),
        },
        (Kind::String, Value::Bytes(bytes)) => {
            let string = std::str::from_utf8(bytes).map_err(|_| malformed())?;
            write!(text, "{}", serde_json::Value::from(string))
        }
        // No response has a field of any other type, which a test checks.
        _ => return Err(malformed()),
    };
    Ok(())
}

fn malformed() -> Status {
    Status::internal("the gRPC response does not match its protobuf descriptor")
}

/// Decodes a varint. Returns its value and its length in bytes, or `None` if it is incomplete.
fn varint(bytes: &[u8]) -> Result<Option<(u64, usize)>, Status> {
    let mut rest = bytes;
    match decode_varint(&mut rest) {
        Ok(value) => Ok(Some((value, bytes.len() - rest.len()))),
        Err(_) if bytes.len() < VARINT_BYTES_MAX => Ok(None),
        Err(_) => Err(malformed()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::proto::etcdserverpb as pb;
    use super::*;
    use crate::api::gateway::routes;
    use prost::Message as _;

    #[test]
    fn bytes_may_come_in_any_pieces() {
        let kv = |n: u8| super::super::super::proto::mvccpb::KeyValue {
            key: vec![b'k'; usize::from(n)].into(),
            value: vec![n; 300].into(),
            mod_revision: -5,
            ..Default::default()
        };
        let range = |count| pb::RangeResponse {
            header: Some(pb::ResponseHeader { revision: 7, ..Default::default() }),
            kvs: (0..3).map(kv).collect(),
            more: count > 3,
            count,
        };
        let op = |response| pb::ResponseOp { response: Some(response) };
        use pb::response_op::Response;
        let message = pb::TxnResponse {
            header: Some(Default::default()),
            succeeded: true,
            responses: vec![
                op(Response::ResponseRange(range(3))),
                op(Response::ResponsePut(Default::default())),
                op(Response::ResponseRange(range(9))),
            ],
        };
        let encoded = message.encode_to_vec();
        let kind = routes::find("/v3/kv/txn").expect("a route").output.clone();
        let write = |size: usize| {
            let mut writer = Writer::new(kind.clone(), encoded.len(), "");
            let (mut buffer, mut text) = (BytesMut::new(), Vec::new());
            for chunk in encoded.chunks(size) {
                assert!(!writer.is_finished());
                buffer.extend_from_slice(chunk);
                writer.write(&mut buffer).expect("our own");
                text.extend(writer.take());
            }
            assert!(writer.is_finished() && buffer.is_empty());
            String::from_utf8(text).expect("text")
        };
        let whole = write(encoded.len());
        for size in [1, 7, 100] {
            assert_eq!(write(size), whole);
        }
        let found: serde_json::Value = serde_json::from_str(&whole).expect("JSON");
        assert_eq!(found["responses"][2]["response_range"]["count"], "9");
        assert_eq!(found["responses"][0]["response_range"]["kvs"][2]["key"], "a2s=");
        assert_eq!(found["responses"][0]["response_range"]["kvs"][2]["mod_revision"], "-5");
    }

    /// Checks that the writer supports every field of every response type.
    #[test]
    fn writer_supports_every_response_field() {
        let mut left: Vec<_> = routes::all().map(|route| route.output.clone()).collect();
        let mut seen = std::collections::BTreeSet::new();
        while let Some(kind) = left.pop() {
            if !seen.insert(kind.full_name().to_string()) {
                continue;
            }
            for field in kind.fields() {
                assert!(!field.is_packed() && !field.is_map(), "{}", field.full_name());
                match field.kind() {
                    Kind::Message(kind) => left.push(kind),
                    Kind::Int64 | Kind::Uint64 | Kind::Int32 | Kind::Uint32 | Kind::Double => {}
                    Kind::Bool | Kind::Enum(_) | Kind::String | Kind::Bytes => {}
                    other => panic!("{}: {other:?}", field.full_name()),
                }
            }
        }
        assert!(seen.len() > 40, "{}", seen.len());
    }

    #[test]
    fn what_is_no_message_is_no_json() {
        let kind = || routes::find("/v3/kv/range").expect("a route").output.clone();
        for bytes in [&[0x0a, 0x7f][..], &[0x0b, 0x01], &[0xff; 11], &[0x09, 0x01]] {
            let mut writer = Writer::new(kind(), bytes.len(), "");
            let mut bytes = BytesMut::from(bytes);
            assert!(writer.write(&mut bytes).is_err() || !writer.is_finished(), "{bytes:?}");
        }
    }
}
