//! Responses that are too large to buffer. Their bytes are encoded as the client reads them, from a
//! read-only view of the store.
//!
//! ```text
//! 5-byte gRPC prefix │ header │ a range ......... │ more, count │ the next operation ...
//! ```
//!
//! tonic encodes each message as a whole. A service therefore returns an empty message and stores
//! the real body in the response's extensions, and `dispatch` substitutes that body. If a
//! client stops reading, its response keeps the view open and fills the stream's HTTP/2
//! flow-control window, until a timeout in `member::long_reads` expires.
//!
//! A damaged page may turn up after the message's length has been sent. Clients report a truncated
//! message as `Internal`, whatever status follows. The message is therefore completed with padding,
//! and the trailers carry the error, which makes the client discard the message.

use super::chunk_stream::{NextChunk, chunk_stream, suspendable_chunk_stream};
use super::range_reads::{Measured, Paused, STEP_BYTES};
use crate::member::NodeHandle;
use crate::member::long_reads::{ReadPermit, ResponseTimeouts, slice_steps};
use crate::migration::budget::Share;
use bytes::{BufMut, Bytes, BytesMut};
use http_body::{Body, Frame};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_etcd_api::convert::reply_op_to_proto;
use quorate_etcd_api::encoding::{DELETED_TAG, ENTRIES_TAG, put_entry};
use quorate_etcd_api::grpc::framing::{PREFIX_BYTES, Prefix, framed};
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_kv::mvcc::RangeRead;
use quorate_kv::types::ApiError;
use quorate_kv::types::reply::{PutReply, ReplyOp, TxnReply};
use quorate_raft::buggify;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use tonic::codegen::BoxStream;
use tonic::codegen::http::HeaderMap;
use tonic::{Response, Status};

/// Bytes encoded per chunk: enough to amortise the overhead, and few enough to afford many stalled
/// clients.
const CHUNK_BYTES: usize = 128 << 10;
/// A field number that no response with entries uses, and whose key takes one byte.
const PADDING_TAG: u32 = 15;

/// A response message of known length whose ranges have not been read yet.
#[derive(Debug, Default)]
pub struct ResponsePlan {
    parts: VecDeque<Part>,
    len: usize,
}

#[derive(Debug)]
enum Part {
    Bytes(Bytes),
    /// A range whose entries are encoded with the given field number, and their size in bytes.
    Entries(u32, Paused, usize),
    /// This many bytes that stand in for unreadable entries.
    Padding(usize),
}

impl ResponsePlan {
    pub fn range(header: Option<pb::ResponseHeader>, range: Measured) -> ResponsePlan {
        let mut plan = ResponsePlan::default();
        plan.put(&pb::RangeResponse { header, ..Default::default() });
        plan.entries(ENTRIES_TAG, range.read, range.bytes);
        let (more, count) = (range.totals.more, range.totals.count);
        plan.put(&pb::RangeResponse { more, count, ..Default::default() });
        plan
    }

    pub fn delete(
        header: Option<pb::ResponseHeader>,
        deleted: i64,
        range: Measured,
    ) -> ResponsePlan {
        let mut plan = ResponsePlan::default();
        plan.put(&pb::DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() });
        plan.entries(DELETED_TAG, range.read, range.bytes);
        plan
    }

    fn entries(&mut self, tag: u32, read: RangeRead, bytes: usize) {
        self.parts.push_back(Part::Entries(tag, Paused::Pinned(Box::new(read)), bytes));
        self.len += bytes;
    }

    /// Builds a transaction's response from two inputs. `reply` has the results of all operations
    /// except the ranges. `ranges` yields one pending read for each range operation, in the order
    /// of the operations.
    pub fn txn(
        header: pb::ResponseHeader,
        reply: TxnReply,
        ranges: &mut impl Iterator<Item = Measured>,
    ) -> ResponsePlan {
        let mut plan = ResponsePlan::default();
        let (header, succeeded) = (Some(header), reply.succeeded);
        plan.put(&pb::TxnResponse { header, succeeded, responses: Vec::new() });
        for op in reply.replies {
            let mut response = ResponsePlan::default();
            match op {
                ReplyOp::Late { revision } => {
                    let range = ranges.next().expect("an answer for each late range");
                    let header = pb::ResponseHeader { revision, ..Default::default() };
                    response.field(1, ResponsePlan::range(Some(header), range));
                }
                ReplyOp::LateDelete { revision, deleted } => {
                    let range = ranges.next().expect("an answer for each late range");
                    let header = pb::ResponseHeader { revision, ..Default::default() };
                    response.field(3, ResponsePlan::delete(Some(header), deleted, range));
                }
                ReplyOp::Put { revision, reply: PutReply { prev_kv: Some(kv) } }
                    if kv.is_placeholder() =>
                {
                    let range = ranges.next().expect("an answer for each late range");
                    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
                    let mut put = ResponsePlan::default();
                    put.put(&pb::PutResponse { header, prev_kv: None });
                    // `prev_kv` has the same field number as the entries of a range.
                    put.entries(ENTRIES_TAG, range.read, range.bytes);
                    response.field(2, put);
                }
                // A nested transaction's header is present but empty.
                ReplyOp::Txn(nested) => {
                    response.field(4, ResponsePlan::txn(Default::default(), nested, ranges));
                }
                op => response.put(&reply_op_to_proto(op)),
            }
            plan.field(3, response);
        }
        plan
    }

    fn put(&mut self, fields: &impl Message) {
        self.put_bytes(fields.encode_to_vec().into());
    }
    fn put_bytes(&mut self, bytes: Bytes) {
        self.len += bytes.len();
        self.parts.push_back(Part::Bytes(bytes));
    }
    /// Appends `message` as the nested field `tag`.
    fn field(&mut self, tag: u32, mut message: ResponsePlan) {
        let mut prefix = BytesMut::new();
        encode_key(tag, WireType::LengthDelimited, &mut prefix);
        encode_varint(message.len as u64, &mut prefix);
        self.put_bytes(prefix.freeze());
        self.len += message.len;
        self.parts.append(&mut message.parts);
    }

    /// Returns a response with an empty placeholder message, whose extensions carry the streamed
    /// body.
    pub fn respond<T: Default>(
        mut self,
        node: &NodeHandle,
        permit: ReadPermit,
    ) -> Result<Response<T>, Status> {
        let prefix = Prefix::encode(self.len)?;
        self.parts.push_front(Part::Bytes(Bytes::copy_from_slice(&prefix)));

        let check = EarlyCheck::default();
        let remaining = Remaining {
            parts: self.parts,
            permit: Some(permit),
            check: check.clone(),
            has_begun: false,
            is_damaged: false,
        };
        let chunks = suspendable_chunk_stream(
            node,
            remaining,
            ResponseTimeouts::ANSWER,
            Remaining::suspend,
            next_chunk,
        );
        let body = LargeBody { chunks, bytes_left: PREFIX_BYTES + self.len, is_finished: false };
        let mut response = Response::new(T::default());
        response.extensions_mut().insert(LargeBodySlot(Arc::new(Mutex::new(Some(body)))));
        response.extensions_mut().insert(check);
        Ok(response)
    }
}

/// Returns a response that may have come from a migration's source. A large one is sent in chunks, and
/// counts against the memory for forwarded responses until its client has read it, or has stalled.
pub(crate) fn forwarded<T: Message + Default>(
    node: &NodeHandle,
    message: T,
) -> Result<Response<T>, Status> {
    let len = if node.has_source() { message.encoded_len() } else { 0 };
    if len <= 8 * CHUNK_BYTES {
        return Ok(Response::new(message));
    }

    let encoded = framed(&message)?;
    let next = |_, (mut rest, share): (BytesMut, Share)| async move {
        // A slice would keep the whole message in memory.
        let chunk = Bytes::copy_from_slice(&rest.split_to(CHUNK_BYTES.min(rest.len())));
        Ok((!chunk.is_empty()).then_some((chunk, (rest, share))))
    };
    let state = (encoded, Share::of_unsent(node, len)?);
    let chunks = chunk_stream(node, state, ResponseTimeouts::ANSWER, next);
    let body = LargeBody { chunks, bytes_left: PREFIX_BYTES + len, is_finished: false };
    let mut response = Response::new(T::default());
    response.extensions_mut().insert(LargeBodySlot(Arc::new(Mutex::new(Some(body)))));
    Ok(response)
}

/// A response extension that holds the real body of a large response. `dispatch` takes the
/// body out, and sends it instead of the empty message that the service returned.
#[derive(Clone)]
pub struct LargeBodySlot(Arc<Mutex<Option<LargeBody>>>);

impl LargeBodySlot {
    pub fn into_body(self) -> Option<LargeBody> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// A response extension for receivers that cannot pass on an error that follows the message.
#[derive(Clone, Default)]
pub(crate) struct EarlyCheck(Arc<AtomicBool>);

impl EarlyCheck {
    /// Makes the body read all of its values once before it yields its first byte, and never pad.
    pub(crate) fn enable(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
    fn is_enabled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The parts of a response that have not been sent yet.
struct Remaining {
    parts: VecDeque<Part>,
    /// The permit that counts this response against the limit on concurrent long reads. It is
    /// `None` while the response is suspended.
    permit: Option<ReadPermit>,
    check: EarlyCheck,
    has_begun: bool,
    is_damaged: bool,
}

impl Remaining {
    fn suspend(self) -> Option<Remaining> {
        let parts = self.parts.into_iter().map(|part| match part {
            Part::Entries(tag, read, len) => Some(Part::Entries(tag, read.suspend()?, len)),
            bytes => Some(bytes),
        });
        Some(Remaining { parts: parts.collect::<Option<_>>()?, permit: None, ..self })
    }

    /// Reads every value of the response, to find damaged pages.
    async fn check(&mut self, node: &NodeHandle) -> Result<(), ApiError> {
        for part in std::mem::take(&mut self.parts) {
            let Part::Entries(tag, Paused::Pinned(read), len) = part else {
                self.parts.push_back(part);
                continue;
            };
            let mut read = Some(read);
            let checked = node.run_in_slices(move || {
                let totals = read.as_mut()?.advance(&mut slice_steps(), &mut |found| {
                    found.check_value()?;
                    Ok(1 + found.fields()?.value_len / STEP_BYTES)
                });
                totals.map(|totals| read.take_if(|_| totals.is_some())).transpose()
            });
            let mut read = checked.await?.map_err(|error| node.read_failed(error.into()))?;
            read.rewind();
            self.parts.push_back(Part::Entries(tag, Paused::Pinned(read), len));
        }
        Ok(())
    }
}

/// Returns the first chunk of `len` bytes of fields that decoders skip. No field is shorter than two
/// bytes, so no single byte is left over.
fn padding(mut len: usize) -> Bytes {
    let mut out = BytesMut::new();
    while len >= 2 && out.len() < CHUNK_BYTES {
        let field = if len > 128 { 126 } else { len };
        encode_key(PADDING_TAG, WireType::LengthDelimited, &mut out);
        out.put_u8(field as u8 - 2);
        out.put_bytes(0, field - 2);
        len -= field;
    }
    out.freeze()
}

pub struct LargeBody {
    chunks: BoxStream<Bytes>,
    /// Bytes of the message and its prefix that have not been sent.
    bytes_left: usize,
    is_finished: bool,
}

async fn next_chunk(node: NodeHandle, mut remaining: Remaining) -> NextChunk<Bytes, Remaining> {
    if !std::mem::replace(&mut remaining.has_begun, true) && remaining.check.is_enabled() {
        remaining.check(&node).await?;
    }
    loop {
        let (tag, read, len) = match remaining.parts.pop_front() {
            None if remaining.is_damaged => return Err(ApiError::Damaged.into()),
            None => return Ok(None),
            Some(Part::Bytes(bytes)) => return Ok(Some((bytes, remaining))),
            Some(Part::Entries(tag, read, len)) if !remaining.is_damaged => (tag, read, len),
            Some(Part::Entries(_, _, len) | Part::Padding(len)) => {
                let bytes = padding(len);
                if bytes.is_empty() {
                    continue;
                }
                remaining.parts.push_front(Part::Padding(len - bytes.len()));
                return Ok(Some((bytes, remaining)));
            }
        };
        if remaining.permit.is_none() {
            remaining.permit = Some(node.acquire_read_permit().await?);
        }
        let read = read.resume(&node)?;
        let (mut read, mut out) =
            (Some(read), Vec::with_capacity(len.min(CHUNK_BYTES + CHUNK_BYTES / 8)));
        let chunk_bytes = buggify::limit("long-reads", CHUNK_BYTES, 256);
        let encoded = node.run_in_slices(move || {
            let totals = read.as_mut()?.advance(&mut slice_steps(), &mut |found| {
                put_entry(tag, found, &mut out)?;
                Ok(if out.len() < chunk_bytes { 1 } else { usize::MAX })
            });
            match totals {
                Err(error) => Some(Err(error)),
                Ok(None) if out.len() < chunk_bytes => None,
                Ok(totals) => {
                    let read = read.take().filter(|_| totals.is_none());
                    Some(Ok((Bytes::from(std::mem::take(&mut out)), read)))
                }
            }
        });
        let (bytes, read) = match encoded.await?.map_err(|error| node.read_failed(error.into())) {
            Err(ApiError::Damaged) if !remaining.check.is_enabled() => {
                remaining.is_damaged = true;
                remaining.parts.push_front(Part::Padding(len));
                continue;
            }
            encoded => encoded?,
        };
        if let Some(read) = read {
            let suspended = buggify::sometimes("long-reads", 4).then(|| read.suspend()).flatten();
            let paused =
                suspended.map_or(Paused::Pinned(read), |read| Paused::Suspended(read.into()));
            remaining.parts.push_front(Part::Entries(tag, paused, len.saturating_sub(bytes.len())));
        }
        // The chunk is empty if the range ended exactly at the end of the previous chunk.
        if !bytes.is_empty() {
            return Ok(Some((bytes, remaining)));
        }
    }
}

impl Body for LargeBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let chunk = ready!(self.chunks.as_mut().poll_next(cx));
        self.is_finished = !matches!(chunk, Some(Ok(_)));
        Poll::Ready(Some(match chunk {
            Some(Ok(chunk)) => {
                self.bytes_left = self.bytes_left.saturating_sub(chunk.len());
                Ok(Frame::data(chunk))
            }
            Some(Err(status)) if self.bytes_left > 0 => Err(status),
            Some(Err(status)) => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
            None => {
                let mut trailers = HeaderMap::new();
                trailers.insert(Status::GRPC_STATUS, tonic::codegen::http::HeaderValue::from(0));
                Ok(Frame::trailers(trailers))
            }
        }))
    }
}
