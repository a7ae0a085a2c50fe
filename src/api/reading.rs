//! Ranges on their way to a client: read at once where that takes a moment, else in the lane of long
//! reads, and never held whole where they are long.
//!
//! A message of gRPC says its length first. So a long range is gone through twice: once for the
//! length (mostly without a look at values), and once, as the client takes them, for the bytes
//! (`long`). The state that is read is the same both times.

use super::wire::entry_len;
use crate::mvcc::{RangeRead, ReadError, SuspendedRead, Totals, TxnRead};
use crate::node::NodeHandle;
use crate::node::lanes::{Place, TURN_STEPS};
use crate::types::reply::{KeyValue, RangeReply, TxnReply};
use crate::types::{ApiError, StorageError};

/// Bytes whose copying takes as long as a step.
const STEP_BYTES: usize = 512;
/// Answers up to this size are held and sent as one.
const WHOLE_BYTES_MAX: usize = 512 << 10;

/// A range that was gone through once.
#[derive(Debug)]
pub struct Measured {
    /// At its beginning again.
    pub read: RangeRead,
    pub totals: Totals,
    /// Of the entries as fields of a `RangeResponse`.
    pub bytes: usize,
}

/// A range between two chunks of its answer.
#[derive(Debug)]
pub enum Paused {
    Pinned(Box<RangeRead>),
    Suspended(Box<SuspendedRead>),
}

impl Paused {
    /// Releases the pages. `None` if the read could not continue without them.
    pub fn suspend(self) -> Option<Paused> {
        match self {
            Paused::Pinned(read) => Some(Paused::Suspended(Box::new(read.suspend()?))),
            suspended => Some(suspended),
        }
    }

    pub fn resume(self, node: &NodeHandle) -> Result<Box<RangeRead>, ApiError> {
        match self {
            Paused::Pinned(read) => Ok(read),
            Paused::Suspended(suspended) => suspended.resume(node.view()).map(Box::new),
        }
    }
}

/// What the ranges of a request have come to.
pub enum Ranges {
    Whole(Vec<RangeReply>),
    /// Too long to be held.
    Long(Vec<Measured>, Place),
}

fn collect(
    read: &mut RangeRead,
    steps: &mut usize,
    kvs: &mut Vec<KeyValue>,
) -> Result<Option<Totals>, StorageError> {
    read.turn(steps, &mut |found| {
        let kv = found.key_value()?;
        let cost = 1 + kv.value.len() / STEP_BYTES;
        kvs.push(kv);
        Ok(cost)
    })
}

fn reply(kvs: Vec<KeyValue>, totals: Totals) -> RangeReply {
    RangeReply { kvs, more: totals.more, count: totals.count }
}

/// The whole range, if the steps that are left are enough for it; else it is at its beginning again.
pub fn at_once(
    read: &mut RangeRead,
    steps: &mut usize,
) -> Result<Option<RangeReply>, StorageError> {
    let mut kvs = Vec::new();
    let totals = collect(read, steps, &mut kvs)?;
    if totals.is_none() {
        read.rewind();
    }
    Ok(totals.map(|totals| reply(kvs, totals)))
}

/// Reads ranges of one request.
pub async fn ranges(node: &NodeHandle, mut reads: Vec<RangeRead>) -> Result<Ranges, ApiError> {
    let failed = |error| node.read_failed(error);
    let mut steps = TURN_STEPS;
    let mut replies = Vec::with_capacity(reads.len());
    for read in &mut reads {
        match at_once(read, &mut steps).map_err(|error| failed(error.into()))? {
            Some(reply) => replies.push(reply),
            None => break,
        }
    }
    if replies.len() == reads.len() {
        return Ok(Ranges::Whole(replies));
    }
    drop(replies);
    let place = node.place().await?;
    let mut measuring = Some(Measuring::new(reads, place));
    let measured = node.in_turns(move || Measuring::turn(&mut measuring).transpose()).await?;
    let (measured, place) = measured.map_err(failed)?;
    if measured.iter().map(|range| range.bytes).sum::<usize>() > WHOLE_BYTES_MAX {
        return Ok(Ranges::Long(measured, place));
    }
    let mut collecting = Collecting { left: measured.into_iter(), now: None, replies: Vec::new() };
    let replies = node.in_turns(move || collecting.turn().transpose()).await?;
    replies.map(Ranges::Whole).map_err(|error| failed(error.into()))
}

/// The compares of a txn that only reads; then its answer but for the ranges, and these.
pub async fn txn(
    node: &NodeHandle,
    mut txn: TxnRead,
) -> Result<(TxnReply, Vec<RangeRead>), ApiError> {
    let failed = |error| node.read_failed(error);
    if let Some(read) = txn.turn(TURN_STEPS).map_err(failed)? {
        return Ok(read);
    }
    let _place = node.place().await?;
    node.in_turns(move || txn.turn(TURN_STEPS).transpose()).await?.map_err(failed)
}

/// As `ranges`, for those whose answers are known to be short.
pub async fn short(node: &NodeHandle, reads: Vec<RangeRead>) -> Result<Vec<RangeReply>, ApiError> {
    match ranges(node, reads).await? {
        Ranges::Whole(replies) => Ok(replies),
        Ranges::Long(..) => Err(ApiError::TooManyRequests),
    }
}

/// Finds out how long answers are.
struct Measuring {
    place: Place,
    left: std::vec::IntoIter<RangeRead>,
    /// With the bytes of what was found so far.
    now: Option<(RangeRead, usize)>,
    /// Bytes of the orders that are done.
    ordered: usize,
    done: Vec<Measured>,
}

impl Measuring {
    fn new(mut reads: Vec<RangeRead>, place: Place) -> Measuring {
        reads.iter_mut().for_each(RangeRead::rewind);
        Measuring { place, left: reads.into_iter(), now: None, ordered: 0, done: Vec::new() }
    }

    fn turn(slot: &mut Option<Measuring>) -> Result<Option<(Vec<Measured>, Place)>, ReadError> {
        let Some(this) = slot else { return Ok(None) };
        let next = || this.left.next().map(|read| (read, 0));
        let Some((mut read, mut bytes)) = this.now.take().or_else(next) else {
            return Ok(slot.take().map(|this| (this.done, this.place)));
        };
        let totals = read.turn(&mut { TURN_STEPS }, &mut |found| {
            let (kv, value_len) = found.outline()?;
            bytes += entry_len(&kv, value_len);
            Ok(1)
        })?;
        this.place.set_order_bytes(this.ordered + read.held_bytes())?;
        match totals {
            None => this.now = Some((read, bytes)),
            Some(totals) => {
                this.ordered += read.held_bytes();
                read.rewind();
                this.done.push(Measured { read, totals, bytes });
            }
        }
        Ok(None)
    }
}

/// Puts short answers together whose reading takes long.
struct Collecting {
    left: std::vec::IntoIter<Measured>,
    now: Option<(RangeRead, Vec<KeyValue>)>,
    replies: Vec<RangeReply>,
}

impl Collecting {
    fn turn(&mut self) -> Result<Option<Vec<RangeReply>>, StorageError> {
        let next = || self.left.next().map(|range| (range.read, Vec::new()));
        let Some((mut read, mut kvs)) = self.now.take().or_else(next) else {
            return Ok(Some(std::mem::take(&mut self.replies)));
        };
        match collect(&mut read, &mut { TURN_STEPS }, &mut kvs)? {
            None => self.now = Some((read, kvs)),
            Some(totals) => self.replies.push(reply(kvs, totals)),
        }
        Ok(None)
    }
}
