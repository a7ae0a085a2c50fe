//! `KV.RangeStream` from etcd 3.7: streams a range in chunks that all reflect one revision, so that
//! neither side has to hold the whole result.

use crate::api::admission::in_flight_limits::InFlight;
use crate::api::responses::chunk_stream::{NextChunk, suspendable_chunk_stream};
use crate::api::responses::range_reads::{Paused, STEP_BYTES, permit};
use crate::api::services::common::header;
use crate::member::NodeHandle;
use crate::member::long_reads::{ReadPermit, ResponseTimeouts, slice_steps};
use quorate_etcd_api::convert::{range_from_proto, range_reply_to_proto};
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_kv::mvcc::{RangeRead, Totals};
use quorate_kv::types::StorageError;
use quorate_kv::types::command::RangeRequest;
use quorate_kv::types::reply::{KeyValue, RangeReply};
use tonic::Status;
use tonic::codegen::BoxStream;

/// Number of keys in the first chunk. The number doubles with each chunk while chunks stay small.
const FIRST_CHUNK_KEYS: usize = 10;

/// Converts the request, rejecting the options that etcd does not support for streaming: revision
/// filters, and any explicit sort order other than ascending by key. A sort target without a sort
/// order is accepted, and sorts as in Range.
pub fn check(request: pb::RangeRequest) -> Result<RangeRequest, Status> {
    use pb::range_request::{SortOrder, SortTarget};

    let by_key = request.sort_target == SortTarget::Key as i32
        && request.sort_order == SortOrder::Ascend as i32;
    if request.sort_order != SortOrder::None as i32 && !by_key {
        // An invalid sort order is reported as invalid, not as unsupported.
        range_from_proto(request)?;
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }

    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters != [0; 4] {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(range_from_proto(request)?)
}

/// The state of a stream between two chunks.
struct Chunker {
    /// The response header, which is sent with the last chunk and is `None` afterwards.
    header: Option<pb::ResponseHeader>,
    /// The permit that counts this stream against the limit on concurrent long reads. It is
    /// released if the stream is suspended because the client has stopped reading.
    permit: Option<ReadPermit>,
    client: Option<InFlight>,
    /// The entries collected for the next chunk.
    kvs: Vec<KeyValue>,
    bytes: usize,
    /// The chunk is complete when it has this many keys, or `bytes_max` bytes.
    keys: usize,
    bytes_max: usize,
}

impl Chunker {
    /// Reads keys into `kvs` for one time slice. Returns:
    ///
    /// - `None` if the chunk is not complete yet.
    /// - `Some(None)` if the chunk is complete and another follows. `kvs` then also holds the first
    ///   entry of the next chunk.
    /// - `Some(Some(totals))` if this is the last chunk.
    fn advance(&mut self, read: &mut RangeRead) -> Result<Option<Option<Totals>>, StorageError> {
        let Chunker { kvs, bytes, keys, bytes_max, .. } = self;
        let totals = read.advance(&mut slice_steps(), &mut |found| {
            let is_enough = kvs.len() >= *keys || *bytes >= *bytes_max;
            let kv = found.key_value()?;
            *bytes += kv.key.len() + kv.value.len();
            let cost = 1 + kv.value.len() / STEP_BYTES;
            kvs.push(kv);
            Ok(if is_enough { usize::MAX } else { cost })
        })?;
        let is_enough = kvs.len() > *keys || (*bytes >= *bytes_max && kvs.len() > 1);
        Ok((totals.is_some() || is_enough).then_some(totals))
    }
}

/// Returns the stream of response messages for `read`.
pub fn stream(
    node: &NodeHandle,
    client: Option<InFlight>,
    read: RangeRead,
) -> BoxStream<pb::RangeStreamResponse> {
    let chunker = Chunker {
        header: Some(header(node, read.revision())),
        permit: None,
        client,
        kvs: Vec::new(),
        bytes: 0,
        keys: FIRST_CHUNK_KEYS,
        bytes_max: node.limits().request_bytes_max,
    };
    let read = Paused::Pinned(Box::new(read));
    suspendable_chunk_stream(node, (Some(read), chunker), ResponseTimeouts::ANSWER, suspend, next)
}

/// Everything that a range stream keeps between two chunks. The paused read is `None` after the
/// last chunk.
type State = (Option<Paused>, Chunker);

/// Suspends a stream that has made no progress, instead of ending it. A slow client may still be
/// working through chunks that it has buffered, so even a long pause does not prove that the client
/// has given up.
fn suspend((read, chunker): State) -> Option<State> {
    let read = match read {
        Some(read) => Some(read.suspend()?),
        None => None,
    };
    Some((read, Chunker { permit: None, ..chunker }))
}

async fn next(
    node: NodeHandle,
    (read, mut chunker): State,
) -> NextChunk<pb::RangeStreamResponse, State> {
    let Some(read) = read else { return Ok(None) };
    let read = read.resume(&node)?;
    let failed = |error: StorageError| node.read_failed(error.into());
    if chunker.permit.is_none() {
        chunker.permit = Some(permit(&node, chunker.client.as_ref()).await?);
    }

    let mut slot = Some((read, chunker));
    let chunk = node.run_in_slices(move || {
        let (read, chunker) = slot.as_mut()?;
        Some((chunker.advance(read).transpose()?, slot.take()?))
    });
    let (totals, (read, mut chunker)) = chunk.await?;
    let totals = totals.map_err(failed)?;

    let mut kvs = std::mem::take(&mut chunker.kvs);
    let range = match totals {
        Some(Totals { more, count }) => {
            range_reply_to_proto(chunker.header.take(), RangeReply { kvs, more, count })
        }
        None => {
            chunker.kvs.extend(kvs.pop());
            if chunker.bytes < chunker.bytes_max / 2 {
                chunker.keys = chunker.keys.saturating_mul(2);
            }
            chunker.bytes = 0;
            range_reply_to_proto(None, RangeReply { kvs, more: false, count: 0 })
        }
    };

    let read = totals.is_none().then_some(Paused::Pinned(read));
    Ok(Some((pb::RangeStreamResponse { range_response: Some(range) }, (read, chunker))))
}
