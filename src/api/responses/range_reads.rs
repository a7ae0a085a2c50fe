//! Executes range reads for clients. Short reads run on the client thread, and longer ones on a
//! separate thread, the long-read worker. A short read also moves to that worker if it has to wait
//! for the disk, so that it does not block the client thread's other connections. A large result is
//! never held in memory as a whole.
//!
//! A gRPC message starts with its length, so a large range is scanned twice: once to measure it,
//! mostly without loading values, and once to encode it as the client reads (`large_response`).
//! Both scans see the same state.

use crate::api::admission::in_flight_limits::InFlight;
use crate::member::NodeHandle;
use crate::member::long_reads::{ReadPermit, slice_steps};
use quorate_etcd_api::encoding::entry_len;
use quorate_kv::mvcc::{RangeRead, ReadError, SuspendedRead, Totals, TxnRead};
use quorate_kv::types::reply::{KeyValue, RangeReply, TxnReply};
use quorate_kv::types::{ApiError, StorageError};
use quorate_raft::buggify;
use quorate_storage::btree::without_disk_waits;

/// Number of value bytes that count as one step of work. A read may do a fixed number of steps per
/// time slice. Each key costs one step, and copying this many bytes takes about as long.
pub(crate) const STEP_BYTES: usize = 512;
/// Maximum size of a response that is buffered and sent as a whole.
const BUFFERED_BYTES_MAX: usize = 512 << 10;

/// A range that has been scanned once to measure its encoded size.
#[derive(Debug)]
pub struct Measured {
    /// The read, rewound to its start.
    pub read: RangeRead,
    pub totals: Totals,
    /// Encoded size of the entries as fields of a `RangeResponse`.
    pub bytes: usize,
}

/// A range read that is paused between two chunks of its response.
#[derive(Debug)]
pub enum Paused {
    Pinned(Box<RangeRead>),
    Suspended(Box<SuspendedRead>),
}

impl Paused {
    /// Releases the read's view of the store, so that the store can reuse that view's pages.
    /// Returns `None` if the read cannot be resumed without those pages, for example because it
    /// sorts its results.
    pub fn suspend(self) -> Option<Paused> {
        match self {
            Paused::Pinned(read) => Some(Paused::Suspended(Box::new(read.suspend()?))),
            suspended => Some(suspended),
        }
    }

    pub fn resume(self, node: &NodeHandle) -> Result<Box<RangeRead>, ApiError> {
        match self {
            Paused::Pinned(read) => Ok(read),
            Paused::Suspended(suspended) => suspended.resume(node.hosted_view()?).map(Box::new),
        }
    }
}

/// The result of reading a request's ranges.
pub enum Ranges {
    Buffered(Vec<RangeReply>),
    /// The ranges are too large to buffer, and must be streamed.
    Streamed(Vec<Measured>, ReadPermit),
}

fn reply(kvs: Vec<KeyValue>, totals: Totals) -> RangeReply {
    RangeReply { kvs, more: totals.more, count: totals.count }
}

/// Reads all ranges within one time slice, or returns `None` if that is not enough. It finds that out
/// before it reads a value.
fn read_short(reads: &mut [RangeRead]) -> Result<Option<Vec<RangeReply>>, StorageError> {
    let (mut steps, mut replies) = (slice_steps(), Vec::with_capacity(reads.len()));

    for read in reads {
        let mut entries = Vec::new();
        let totals = read.advance(&mut steps, &mut |found| {
            entries.push(found.keep()?);
            Ok(1 + found.fields()?.value_len / STEP_BYTES)
        })?;
        let Some(totals) = totals else { return Ok(None) };
        replies.push(reply(read.load(entries)?, totals));
    }
    Ok(Some(replies))
}

/// Waits for the permit for a long read, behind the earlier ones on the client's connection.
pub(crate) async fn permit(
    node: &NodeHandle,
    client: Option<&InFlight>,
) -> Result<ReadPermit, ApiError> {
    match client {
        Some(client) => node.acquire_read_permit_after(client.reading_turn(node)).await,
        None => node.acquire_read_permit().await,
    }
}

/// Reads the ranges of one request, moving to the long-read worker if they take too long.
pub async fn ranges(
    node: &NodeHandle,
    client: Option<&InFlight>,
    reads: Vec<RangeRead>,
) -> Result<Ranges, ApiError> {
    read_ranges(node, client, reads, Output::MayStream).await
}

/// What happens to a large result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    MayStream,
    Buffered,
}

async fn read_ranges(
    node: &NodeHandle,
    client: Option<&InFlight>,
    mut reads: Vec<RangeRead>,
    output: Output,
) -> Result<Ranges, ApiError> {
    let failed = |error| node.read_failed(error);
    let short = match without_disk_waits(|| read_short(&mut reads)) {
        Some(short) => short,
        // The read has to wait for the disk, so retry it on the long-read worker. Do not take a
        // long-read permit for this retry: permits are limited, so small gets could otherwise be
        // refused just because the cache is cold.
        None => {
            let mut cold: Vec<_> = reads.drain(..).map(|read| read.restarted()).collect();
            let retry = move || Some((read_short(&mut cold), std::mem::take(&mut cold)));
            let short;
            (short, reads) = node.run_in_slices(retry).await?;
            short
        }
    };
    if let Some(replies) = short.map_err(|error| failed(error.into()))? {
        return Ok(Ranges::Buffered(replies));
    }

    // Many reads may wait for a permit, so drop the values that this one has loaded.
    let reads = reads.into_iter().map(|read| read.restarted()).collect();
    let permit = Box::pin(permit(node, client)).await?;
    let mut measuring = Some(Measuring::new(reads, permit));
    let measured =
        node.run_in_slices(move || Measuring::advance(&mut measuring).transpose()).await?;
    let (measured, permit) = measured.map_err(failed)?;

    let bytes: usize = measured.iter().map(|range| range.bytes).sum();
    if output == Output::MayStream && bytes > buggify::limit("long-reads", BUFFERED_BYTES_MAX, 256)
    {
        return Ok(Ranges::Streamed(measured, permit));
    }

    let mut collecting =
        Collecting { remaining: measured.into_iter(), current: None, replies: Vec::new() };
    let replies = node.run_in_slices(move || collecting.advance().transpose()).await?;
    replies.map(Ranges::Buffered).map_err(|error| failed(error.into()))
}

/// Evaluates the compares of a read-only transaction. Returns its reply with the ranges left out,
/// and the reads for those ranges.
pub async fn txn(
    node: &NodeHandle,
    client: Option<&InFlight>,
    mut txn: TxnRead,
) -> Result<(TxnReply, Vec<RangeRead>), ApiError> {
    let failed = |error| node.read_failed(error);
    let short = match without_disk_waits(|| txn.advance(slice_steps())) {
        Some(short) => short,
        None => {
            txn.restart();
            let mut cold = Some(txn);
            let retry = move || cold.take().map(|mut txn| (txn.advance(slice_steps()), txn));
            let short;
            (short, txn) = node.run_in_slices(retry).await?;
            short
        }
    };
    if let Some(read) = short.map_err(failed)? {
        return Ok(read);
    }
    let _place = Box::pin(permit(node, client)).await?;
    node.run_in_slices(move || txn.advance(slice_steps()).transpose()).await?.map_err(failed)
}

/// Like `ranges`, for callers that read at most one key with each range.
pub async fn small_ranges(
    node: &NodeHandle,
    reads: Vec<RangeRead>,
) -> Result<Vec<RangeReply>, ApiError> {
    match read_ranges(node, None, reads, Output::Buffered).await? {
        Ranges::Buffered(replies) => Ok(replies),
        Ranges::Streamed(..) => unreachable!("a buffered result was requested"),
    }
}

/// Measures the encoded size of ranges, one time slice at a time.
struct Measuring {
    permit: ReadPermit,
    remaining: std::vec::IntoIter<RangeRead>,
    /// The range being measured, and its encoded size so far.
    current: Option<(RangeRead, usize)>,
    /// Memory in bytes that the sorted results of the finished ranges occupy.
    sorted_bytes: usize,
    done: Vec<Measured>,
}

impl Measuring {
    fn new(mut reads: Vec<RangeRead>, permit: ReadPermit) -> Measuring {
        reads.iter_mut().for_each(RangeRead::rewind);
        Measuring {
            permit,
            remaining: reads.into_iter(),
            current: None,
            sorted_bytes: 0,
            done: Vec::new(),
        }
    }

    fn advance(
        slot: &mut Option<Measuring>,
    ) -> Result<Option<(Vec<Measured>, ReadPermit)>, ReadError> {
        let Some(this) = slot else { return Ok(None) };
        let mut steps = slice_steps();

        while steps > 0 {
            let next = || this.remaining.next().map(|read| (read, 0));
            let Some((mut read, mut bytes)) = this.current.take().or_else(next) else {
                return Ok(slot.take().map(|this| (this.done, this.permit)));
            };
            let totals = read.advance(&mut steps, &mut |found| {
                bytes += entry_len(&found.fields()?);
                Ok(0)
            })?;
            this.permit.set_order_bytes(this.sorted_bytes + read.held_bytes())?;

            match totals {
                None => this.current = Some((read, bytes)),
                Some(totals) => {
                    this.sorted_bytes += read.held_bytes();
                    read.rewind();
                    this.done.push(Measured { read, totals, bytes });
                }
            }
        }
        Ok(None)
    }
}

/// Collects the results of ranges that are small but slow to read, one time slice at a time.
struct Collecting {
    remaining: std::vec::IntoIter<Measured>,
    current: Option<(RangeRead, Vec<KeyValue>)>,
    replies: Vec<RangeReply>,
}

impl Collecting {
    fn advance(&mut self) -> Result<Option<Vec<RangeReply>>, StorageError> {
        let mut steps = slice_steps();

        while steps > 0 {
            let next = || self.remaining.next().map(|range| (range.read, Vec::new()));
            let Some((mut read, mut kvs)) = self.current.take().or_else(next) else {
                return Ok(Some(std::mem::take(&mut self.replies)));
            };
            let totals = read.advance(&mut steps, &mut |found| {
                let kv = found.key_value()?;
                let cost = 1 + kv.value.len() / STEP_BYTES;
                kvs.push(kv);
                Ok(cost)
            })?;

            match totals {
                None => self.current = Some((read, kvs)),
                Some(totals) => self.replies.push(reply(kvs, totals)),
            }
        }
        Ok(None)
    }
}
