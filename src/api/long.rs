//! Answers too long to be held: their bytes are made from the pinned state as the client takes them.
//!
//! ```text
//! Draft   5 bytes of gRPC │ header │ a range ......... │ more, count │ the next operation ...
//! ```
//!
//! tonic encodes a message whole. So a service answers with an empty one and leaves the draft in the
//! response's extensions, and the front puts the draft's body in the message's place. A client that
//! reads nothing costs a pin and what its stream's window holds, and that for a while only: see
//! `node::lanes`.

use super::convert::reply_op_to_proto;
use super::pieces::{Made, suspendable_pieces};
use super::proto::etcdserverpb as pb;
use super::reading::{Measured, Paused};
use super::wire::{DELETED_TAG, ENTRIES_TAG, put_entry};
use crate::mvcc::RangeRead;
use crate::node::NodeHandle;
use crate::node::lanes::{Patience, Place, TURN_STEPS};
use crate::types::reply::{ReplyOp, TxnReply};
use bytes::{BufMut, Bytes, BytesMut};
use http_body::{Body, Frame};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use tonic::codegen::BoxStream;
use tonic::codegen::http::HeaderMap;
use tonic::{Response, Status};

/// What is made at a time: enough to be cheap, little enough for many clients that do not read.
const PIECE_BYTES: usize = 128 << 10;

/// A message whose ranges are still to be read.
#[derive(Debug, Default)]
pub struct Draft {
    parts: VecDeque<Part>,
    len: usize,
}

#[derive(Debug)]
enum Part {
    Bytes(Bytes),
    /// With the tag that each has.
    Entries(u32, Paused),
}

impl Draft {
    pub fn range(header: Option<pb::ResponseHeader>, range: Measured) -> Draft {
        let mut draft = Draft::default();
        draft.put(&pb::RangeResponse { header, ..Default::default() });
        draft.entries(ENTRIES_TAG, range.read, range.bytes);
        let (more, count) = (range.totals.more, range.totals.count);
        draft.put(&pb::RangeResponse { more, count, ..Default::default() });
        draft
    }

    pub fn delete(header: Option<pb::ResponseHeader>, deleted: i64, range: Measured) -> Draft {
        let mut draft = Draft::default();
        draft.put(&pb::DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() });
        draft.entries(DELETED_TAG, range.read, range.bytes);
        draft
    }

    fn entries(&mut self, tag: u32, read: RangeRead, bytes: usize) {
        self.parts.push_back(Part::Entries(tag, Paused::Pinned(Box::new(read))));
        self.len += bytes;
    }

    /// `ranges` are those of the reply that are late, in their order.
    pub fn txn(
        header: pb::ResponseHeader,
        reply: TxnReply,
        ranges: &mut impl Iterator<Item = Measured>,
    ) -> Draft {
        let mut draft = Draft::default();
        let (header, succeeded) = (Some(header), reply.succeeded);
        draft.put(&pb::TxnResponse { header, succeeded, responses: Vec::new() });
        for op in reply.replies {
            let mut response = Draft::default();
            match op {
                ReplyOp::Late { revision } => {
                    let range = ranges.next().expect("an answer for each late range");
                    let header = pb::ResponseHeader { revision, ..Default::default() };
                    response.field(1, Draft::range(Some(header), range));
                }
                ReplyOp::LateDelete { revision, deleted } => {
                    let range = ranges.next().expect("an answer for each late range");
                    let header = pb::ResponseHeader { revision, ..Default::default() };
                    response.field(3, Draft::delete(Some(header), deleted, range));
                }
                // A nested txn's header is there and empty.
                ReplyOp::Txn(nested) => {
                    response.field(4, Draft::txn(Default::default(), nested, ranges));
                }
                op => response.put(&reply_op_to_proto(op)),
            }
            draft.field(3, response);
        }
        draft
    }

    fn put(&mut self, fields: &impl Message) {
        self.put_bytes(fields.encode_to_vec().into());
    }
    fn put_bytes(&mut self, bytes: Bytes) {
        self.len += bytes.len();
        self.parts.push_back(Part::Bytes(bytes));
    }
    /// A message as a field of this one.
    fn field(&mut self, tag: u32, mut message: Draft) {
        let mut head = BytesMut::new();
        encode_key(tag, WireType::LengthDelimited, &mut head);
        encode_varint(message.len as u64, &mut head);
        self.put_bytes(head.freeze());
        self.len += message.len;
        self.parts.append(&mut message.parts);
    }

    /// The draft in place of a message.
    pub fn respond<T: Default>(
        mut self,
        node: &NodeHandle,
        place: Place,
    ) -> Result<Response<T>, Status> {
        let Ok(len) = u32::try_from(self.len) else {
            return Err(Status::resource_exhausted(format!(
                "grpc: message too large ({} bytes)",
                self.len
            )));
        };
        let mut head = BytesMut::with_capacity(5);
        head.put_u8(0);
        head.put_u32(len);
        self.parts.push_front(Part::Bytes(head.freeze()));
        let rest = Rest { parts: self.parts, place: Some(place) };
        let pieces = suspendable_pieces(node, rest, Patience::ANSWER, Rest::suspend, piece);
        let body = LongBody { pieces, is_over: false };
        let mut response = Response::new(T::default());
        response.extensions_mut().insert(Long(Arc::new(Mutex::new(Some(body)))));
        Ok(response)
    }
}

/// A long answer's body on its way to the front, among a response's extensions.
#[derive(Clone)]
pub struct Long(Arc<Mutex<Option<LongBody>>>);

impl Long {
    pub fn into_body(self) -> Option<LongBody> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// What is still to be sent.
struct Rest {
    parts: VecDeque<Part>,
    /// `None` after a suspension.
    place: Option<Place>,
}

impl Rest {
    fn suspend(self) -> Option<Rest> {
        let parts = self.parts.into_iter().map(|part| match part {
            Part::Entries(tag, read) => Some(Part::Entries(tag, read.suspend()?)),
            bytes => Some(bytes),
        });
        Some(Rest { parts: parts.collect::<Option<_>>()?, place: None })
    }
}

pub struct LongBody {
    pieces: BoxStream<Bytes>,
    is_over: bool,
}

async fn piece(node: NodeHandle, mut rest: Rest) -> Made<Bytes, Rest> {
    loop {
        let (tag, read) = match rest.parts.pop_front() {
            None => return Ok(None),
            Some(Part::Bytes(bytes)) => return Ok(Some((bytes, rest))),
            Some(Part::Entries(tag, read)) => (tag, read),
        };
        if rest.place.is_none() {
            rest.place = Some(node.place().await?);
        }
        let read = read.resume(&node)?;
        let (mut read, mut out) = (Some(read), BytesMut::with_capacity(PIECE_BYTES + 4096));
        let made = node.in_turns(move || {
            let totals = read.as_mut()?.turn(&mut { TURN_STEPS }, &mut |found| {
                put_entry(tag, &found.key_value()?, &mut out);
                Ok(if out.len() < PIECE_BYTES { 1 } else { usize::MAX })
            });
            match totals {
                Err(error) => Some(Err(error)),
                Ok(None) if out.len() < PIECE_BYTES => None,
                Ok(totals) => {
                    let read = read.take().filter(|_| totals.is_none());
                    Some(Ok((std::mem::take(&mut out).freeze(), read)))
                }
            }
        });
        let (bytes, read) = made.await?.map_err(|error| node.read_failed(error.into()))?;
        if let Some(read) = read {
            rest.parts.push_front(Part::Entries(tag, Paused::Pinned(read)));
        }
        // A range may have ended right where the piece before it did.
        if !bytes.is_empty() {
            return Ok(Some((bytes, rest)));
        }
    }
}

impl Body for LongBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let piece = ready!(self.pieces.as_mut().poll_next(cx));
        self.is_over = !matches!(piece, Some(Ok(_)));
        Poll::Ready(Some(match piece {
            Some(piece) => piece.map(Frame::data),
            None => {
                let mut trailers = HeaderMap::new();
                trailers.insert(Status::GRPC_STATUS, tonic::codegen::http::HeaderValue::from(0));
                Ok(Frame::trailers(trailers))
            }
        }))
    }
}
