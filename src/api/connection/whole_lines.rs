//! Sends each line of a JSON stream as one HTTP/1.1 chunk, as etcd does. Some clients, such as
//! OpenStack's etcd3gw, parse each chunk on its own.
//!
//! A long line arrives in parts, from the gateway or from another member. A chunk begins with its
//! length, so all parts must be in memory at once. The long lines of a thread share a budget, which
//! one line at a time may exceed. The others wait, and meanwhile disconnect the clients that do not
//! read theirs. A line that is longer than the budget, or has waited too long, is sent in parts.

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt as _, stream};
use http_body::{Body, Frame, SizeHint};
use quorate_engine::io::{Clock, Mono, until, yield_now};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tonic::codegen::StdError;

/// Enough for the deletion of 300,000 short keys.
const BUDGET_BYTES_MAX: u64 = 32 << 20;
/// Shorter lines do not count against the budget. hyper buffers more than this anyway.
const SHORT_LINE_BYTES: usize = 128 << 10;
/// The budget is reserved in steps that fit the largest value with its previous value. With small
/// steps, it would fill up with lines that cannot be completed.
const STEP_BYTES: u32 = 4 << 20;
/// The time that a client has to read each `STEP_BYTES` of its line, if other lines are waiting.
/// Like the two times below, it concerns clients, and includes no sync or round trip of the cluster.
const READ_TIME: Duration = Duration::from_secs(2);
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);
/// How long the beginning of a line waits for memory and for its other parts.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

type Items<T> = Pin<Box<dyn Stream<Item = Result<T, StdError>> + Send>>;

/// The memory for the long lines of one client thread.
pub(super) struct LineBudget {
    bytes_max: usize,
    bytes: Arc<Semaphore>,
    /// The right to exceed the budget, without which growing lines would wait for each other.
    overdraft: Arc<Semaphore>,
    /// The long lines that are being sent, and when each should have been read.
    sending: Mutex<Vec<(Weak<Reservation>, Mono)>>,
    clock: Arc<dyn Clock>,
}

/// A long line's share of the budget.
struct Reservation {
    bytes: OwnedSemaphorePermit,
    overdraft: Option<OwnedSemaphorePermit>,
    evict: Arc<Notify>,
}

impl LineBudget {
    /// `buffer_bytes` is the thread's limit on unread responses.
    pub fn new(buffer_bytes: u64, clock: Arc<dyn Clock>) -> LineBudget {
        let bytes_max = buffer_bytes.clamp(STEP_BYTES.into(), BUDGET_BYTES_MAX) as usize;
        let [bytes, overdraft] = [bytes_max, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        LineBudget { bytes_max, bytes, overdraft, sending: Mutex::default(), clock }
    }

    fn sending(&self) -> MutexGuard<'_, Vec<(Weak<Reservation>, Mono)>> {
        let mut sending = self.sending.lock().unwrap_or_else(PoisonError::into_inner);
        sending.retain(|(line, _)| line.strong_count() > 0);
        sending
    }

    /// Waits for permits, and meanwhile disconnects the clients that are late with their lines.
    async fn acquire(&self, from: &Arc<Semaphore>, permits: u32) -> OwnedSemaphorePermit {
        let mut acquired = pin!(from.clone().acquire_many_owned(permits));
        loop {
            let next_eviction = self.clock.now() + EVICTION_INTERVAL;
            if let Some(permit) = until(&*self.clock, next_eviction, &mut acquired).await {
                return permit.expect("the semaphore is never closed");
            }
            let now = self.clock.now();
            for (line, due) in self.sending().iter() {
                if *due <= now
                    && let Some(line) = line.upgrade()
                {
                    line.evict.notify_one();
                }
            }
        }
    }
}

/// Joins the lines of one connection.
#[derive(Clone)]
pub(super) struct LineJoiner {
    budget: Arc<LineBudget>,
    evict: Arc<Notify>,
}

impl LineJoiner {
    pub fn new(budget: Arc<LineBudget>) -> LineJoiner {
        LineJoiner { budget, evict: Arc::default() }
    }

    /// Completes when the connection must be closed, to free the memory of its line.
    pub async fn evicted(&self) {
        self.evict.notified().await;
    }

    fn chunks(self, parts: Items<Bytes>) -> Items<Chunk> {
        let state = (self, parts, true);
        Box::pin(stream::try_unfold(state, |(joiner, mut parts, begins_line)| async move {
            let Some(first) = parts.next().await.transpose()? else { return Ok(None) };
            let mut chunk = Chunk::from(first);
            if begins_line && !chunk.ends_line() {
                let mut reserved = None;
                let joined = joiner.join(&mut chunk, &mut parts, &mut reserved);
                let clock = &*joiner.budget.clock;
                until(clock, clock.now() + JOIN_TIMEOUT, joined).await.unwrap_or(Ok(()))?;
                chunk.reservation =
                    reserved.map(|reserved| joiner.begin_sending(reserved, chunk.len));
            }
            let ends_line = chunk.ends_line();
            Ok(Some((chunk, (joiner, parts, ends_line))))
        }))
    }

    /// Appends the rest of the line to `chunk`. Dropping the future loses no part.
    async fn join(
        &self,
        chunk: &mut Chunk,
        parts: &mut Items<Bytes>,
        reserved: &mut Option<Reservation>,
    ) -> Result<(), StdError> {
        while !chunk.ends_line() && chunk.len < self.budget.bytes_max {
            if chunk.len > SHORT_LINE_BYTES {
                self.reserve(reserved, chunk.len).await;
                yield_now().await;
            }
            let Some(part) = parts.next().await.transpose()? else { break };
            chunk.len += part.len();
            chunk.rest.push_back(part);
        }
        Ok(())
    }

    async fn reserve(&self, reserved: &mut Option<Reservation>, len: usize) {
        let budget = &self.budget;
        let Some(reserved) = reserved else {
            let bytes = budget.acquire(&budget.bytes, STEP_BYTES).await;
            *reserved = Some(Reservation { bytes, overdraft: None, evict: self.evict.clone() });
            return;
        };
        if len > reserved.bytes.num_permits() && reserved.overdraft.is_none() {
            match budget.bytes.clone().try_acquire_many_owned(STEP_BYTES) {
                Ok(more) => reserved.bytes.merge(more),
                Err(_) => reserved.overdraft = Some(budget.acquire(&budget.overdraft, 1).await),
            }
        }
    }

    /// Gives back what a line of `len` bytes does not need, and starts its client's time to read.
    fn begin_sending(&self, mut reserved: Reservation, len: usize) -> Arc<Reservation> {
        let unused = reserved.bytes.num_permits().saturating_sub(len);
        drop(reserved.bytes.split(unused));
        let reserved = Arc::new(reserved);
        let due = self.budget.clock.now() + READ_TIME * (len as u32).div_ceil(STEP_BYTES);
        self.budget.sending().push((Arc::downgrade(&reserved), due));
        reserved
    }
}

/// The parts of one chunk, which are not copied. hyper drops it once it has written them all.
pub(super) struct Chunk {
    first: Bytes,
    rest: VecDeque<Bytes>,
    len: usize,
    reservation: Option<Arc<Reservation>>,
}

impl Chunk {
    fn ends_line(&self) -> bool {
        self.rest.back().unwrap_or(&self.first).ends_with(b"\n")
    }
}

impl From<Bytes> for Chunk {
    fn from(first: Bytes) -> Chunk {
        Chunk { len: first.len(), first, rest: VecDeque::new(), reservation: None }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.len
    }
    fn chunk(&self) -> &[u8] {
        &self.first
    }
    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let parts = std::iter::once(&self.first).chain(&self.rest).filter(|part| !part.is_empty());
        let mut filled = 0;
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
            filled += 1;
        }
        filled
    }
    fn advance(&mut self, mut count: usize) {
        self.len -= count;
        while count >= self.first.len()
            && let Some(next) = self.rest.pop_front()
        {
            count -= std::mem::replace(&mut self.first, next).len();
        }
        self.first.advance(count);
    }
}

pin_project_lite::pin_project! {
    /// A response's body as hyper gets it.
    #[project = Projected]
    pub(super) enum ResponseBody<B> {
        Unchanged { #[pin] body: B },
        Lines { chunks: Items<Chunk> },
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static> ResponseBody<B> {
    /// `joiner` is set if the body consists of lines.
    pub fn new(body: B, joiner: Option<LineJoiner>) -> ResponseBody<B> {
        // A body of known length is not sent in chunks.
        let Some(joiner) = joiner.filter(|_| body.size_hint().exact().is_none()) else {
            return ResponseBody::Unchanged { body };
        };
        let mut body = Box::pin(body);
        let parts = stream::poll_fn(move |cx| {
            loop {
                let frame = body.as_mut().poll_frame(cx).map_err(Into::into);
                match frame.map_ok(|frame| frame.into_data().unwrap_or_default()) {
                    Poll::Ready(Some(Ok(part))) if part.is_empty() => {}
                    polled => return polled,
                }
            }
        });
        ResponseBody::Lines { chunks: joiner.chunks(Box::pin(parts.fuse())) }
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>>> Body for ResponseBody<B> {
    type Data = Chunk;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, StdError>>> {
        match self.project() {
            Projected::Unchanged { body } => {
                body.poll_frame(cx).map_ok(|frame| frame.map_data(Chunk::from)).map_err(Into::into)
            }
            Projected::Lines { chunks } => chunks.poll_next_unpin(cx).map_ok(Frame::data),
        }
    }
    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::Unchanged { body } if body.is_end_stream())
    }
    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Unchanged { body } => body.size_hint(),
            ResponseBody::Lines { .. } => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_engine::io::biased_select;
    use quorate_engine::io::tokio_backend::TokioClock;

    const MIB: usize = 1 << 20;

    /// Returns the chunks of lines with these lengths in MiB, plus their line feeds.
    fn chunks(joiner: &LineJoiner, lengths: &[usize]) -> Items<Chunk> {
        let part = Bytes::from(vec![b'x'; MIB]);
        let line = |mib: &usize| vec![part.clone(); *mib].into_iter().chain(["\n".into()]);
        let parts: Vec<_> = lengths.iter().flat_map(line).map(Ok).collect();
        joiner.clone().chunks(Box::pin(stream::iter(parts)))
    }

    async fn lengths(chunks: Items<Chunk>) -> Vec<usize> {
        chunks.map(|chunk| chunk.unwrap().remaining()).collect().await
    }

    #[tokio::test]
    async fn concurrent_lines_are_split_only_if_they_exceed_the_whole_budget() {
        let joiner =
            LineJoiner::new(Arc::new(LineBudget::new(8 << 20, Arc::new(TokioClock::start()))));
        let streams = (0..5).map(|_| lengths(chunks(&joiner, &[7, 9, 1])));
        for found in futures_util::future::join_all(streams).await {
            assert_eq!(found, [7 * MIB + 1, 8 * MIB, MIB, 1, MIB + 1]);
        }
    }

    #[tokio::test]
    async fn a_line_waits_until_a_client_that_does_not_read_is_evicted() {
        let budget = Arc::new(LineBudget::new(0, Arc::new(TokioClock::start())));
        let [stalled, reader] = [(); 2].map(|()| LineJoiner::new(budget.clone()));
        let unread = chunks(&stalled, &[3]).next().await;
        let mut read = pin!(lengths(chunks(&reader, &[3])));
        biased_select! {
            _ = &mut read => panic!("both lines are in memory"),
            () = stalled.evicted() => drop(unread),
        }
        assert_eq!(read.await, [3 * MIB + 1]);
    }
}
