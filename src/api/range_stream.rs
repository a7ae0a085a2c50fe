//! KV.RangeStream: a range in pieces, all of one moment, so that neither side has to hold it
//! whole. (etcd 3.7.)

use super::convert::{range_from_proto, range_reply_to_proto};
use super::header::header;
use super::pieces::{Made, suspendable_pieces};
use super::proto::etcdserverpb as pb;
use super::reading::Paused;
use crate::mvcc::{RangeRead, Totals};
use crate::node::NodeHandle;
use crate::node::lanes::{Patience, Place, TURN_STEPS};
use crate::types::StorageError;
use crate::types::command::RangeRequest;
use crate::types::reply::{KeyValue, RangeReply};
use tonic::Status;
use tonic::codegen::BoxStream;

/// Keys of the first piece; each next one has twice as many, while it is short.
const KEYS_FIRST: usize = 10;

/// The request, if etcd answers such a one in pieces. Without an order but with another target than
/// the key, it is sorted as Range sorts it.
pub fn check(request: pb::RangeRequest) -> Result<RangeRequest, Status> {
    use pb::range_request::{SortOrder, SortTarget};
    let by_key = request.sort_target == SortTarget::Key as i32
        && request.sort_order == SortOrder::Ascend as i32;
    if request.sort_order != SortOrder::None as i32 && !by_key {
        // An order that does not exist is refused as such.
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

/// What is still to be sent.
struct Rest {
    /// Goes with the last piece; `None` after it.
    header: Option<pb::ResponseHeader>,
    /// From the second piece on, except after a suspension.
    place: Option<Place>,
    /// The next piece so far.
    kvs: Vec<KeyValue>,
    bytes: usize,
    /// Keys that it should have, and bytes at which it has enough.
    keys: usize,
    bytes_max: usize,
}

impl Rest {
    /// Goes on with the piece; whether it is complete, and then the totals with the last one. It has
    /// one entry too many otherwise: only who knows of a next one knows that this was not the last.
    fn turn(&mut self, read: &mut RangeRead) -> Result<Option<Option<Totals>>, StorageError> {
        let Rest { kvs, bytes, keys, bytes_max, .. } = self;
        let totals = read.turn(&mut { TURN_STEPS }, &mut |found| {
            let is_enough = kvs.len() >= *keys || *bytes >= *bytes_max;
            let kv = found.key_value()?;
            *bytes += kv.key.len() + kv.value.len();
            kvs.push(kv);
            Ok(if is_enough { usize::MAX } else { 1 })
        })?;
        let is_enough = kvs.len() > *keys || (*bytes >= *bytes_max && kvs.len() > 1);
        Ok((totals.is_some() || is_enough).then_some(totals))
    }
}

/// The answer's messages.
pub fn stream(node: &NodeHandle, read: RangeRead) -> BoxStream<pb::RangeStreamResponse> {
    let rest = Rest {
        header: Some(header(node, read.revision())),
        place: None,
        kvs: Vec::new(),
        bytes: 0,
        keys: KEYS_FIRST,
        bytes_max: node.limits().request_bytes_max,
    };
    let read = Paused::Pinned(Box::new(read));
    suspendable_pieces(node, (Some(read), rest), Patience::ANSWER, suspend, next)
}

/// The read is `None` after the last piece.
type State = (Option<Paused>, Rest);

/// A client decodes a whole piece, and may buffer many, before the server sees any progress. So no
/// length of silence shows that it has given up.
fn suspend((read, rest): State) -> Option<State> {
    let read = match read {
        Some(read) => Some(read.suspend()?),
        None => None,
    };
    Some((read, Rest { place: None, ..rest }))
}

async fn next(node: NodeHandle, (read, mut rest): State) -> Made<pb::RangeStreamResponse, State> {
    let Some(read) = read else { return Ok(None) };
    let mut read = read.resume(&node)?;
    let failed = |error: StorageError| node.read_failed(error.into());
    let at_once = if rest.place.is_none() { rest.turn(&mut read).map_err(failed)? } else { None };
    let totals = match at_once {
        Some(totals) => totals,
        None => {
            if rest.place.is_none() {
                rest.place = Some(node.place().await?);
            }
            let mut slot = Some((read, rest));
            let turned = node.in_turns(move || {
                let (read, rest) = slot.as_mut()?;
                let turned = rest.turn(read).transpose()?;
                Some(turned.map(|totals| (totals, slot.take())))
            });
            let turned = turned.await?.map_err(failed)?;
            (read, rest) = turned.1.expect("what was read is given back");
            turned.0
        }
    };
    let mut kvs = std::mem::take(&mut rest.kvs);
    let range = match totals {
        Some(Totals { more, count }) => {
            range_reply_to_proto(rest.header.take(), RangeReply { kvs, more, count })
        }
        None => {
            rest.kvs.extend(kvs.pop());
            if rest.bytes < rest.bytes_max / 2 {
                rest.keys = rest.keys.saturating_mul(2);
            }
            rest.bytes = 0;
            range_reply_to_proto(None, RangeReply { kvs, more: false, count: 0 })
        }
    };
    let read = totals.is_none().then_some(Paused::Pinned(read));
    Ok(Some((pb::RangeStreamResponse { range_response: Some(range) }, (read, rest))))
}
