//! What clients have in the air: requests that are under way, and messages that have not come whole.
//!
//! Both cost memory for as long as a client likes. Each serving thread bears a certain amount; beyond it
//! whoever has more than a small share of it is refused, and everybody else is served as before.

use super::rpcs::Counters;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::codegen::{Body, StdError};

/// Requests of one thread, streams included, and what a connection may have in any case.
const REQUESTS_MAX: u64 = 16_384;
const REQUESTS_SHARE: u64 = 128;
/// Bytes of unfinished messages that a connection may have in any case: the largest usual request fits.
const BYTES_SHARE: u64 = 4 << 20;

/// What one connection has in the air.
#[derive(Debug, Default)]
pub struct Load {
    requests: AtomicU64,
    bytes: AtomicU64,
}

pub fn refusal() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

/// A request under way, until it is dropped.
pub struct Begun {
    load: Arc<Load>,
    counters: Arc<Counters>,
}

impl Begun {
    pub fn new(load: &Arc<Load>, counters: &Arc<Counters>) -> Begun {
        load.requests.fetch_add(1, Relaxed);
        counters.requests_open.fetch_add(1, Relaxed);
        Begun { load: load.clone(), counters: counters.clone() }
    }
    pub fn is_too_many(&self) -> bool {
        self.counters.requests_open.load(Relaxed) > REQUESTS_MAX
            && self.load.requests.load(Relaxed) > REQUESTS_SHARE
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        self.load.requests.fetch_sub(1, Relaxed);
        self.counters.requests_open.fetch_sub(1, Relaxed);
    }
}

/// A request's body, whose unfinished message is counted.
pub struct Intake<B> {
    inner: B,
    load: Arc<Load>,
    counters: Arc<Counters>,
    message: Message,
    counted: u64,
}

impl<B> Intake<B> {
    /// gRPC puts several messages into a body; otherwise all of it is one.
    pub fn new(inner: B, is_grpc: bool, load: &Arc<Load>, counters: &Arc<Counters>) -> Intake<B> {
        let message = if is_grpc {
            Message::default()
        } else {
            Message { left: usize::MAX, ..Message::default() }
        };
        Intake { inner, load: load.clone(), counters: counters.clone(), message, counted: 0 }
    }

    fn count(&mut self, held: u64) {
        if held == self.counted {
            return;
        }
        // Wrapping: a smaller number is a difference below zero.
        let more = held.wrapping_sub(self.counted);
        self.load.bytes.fetch_add(more, Relaxed);
        self.counters.bytes_unfinished.fetch_add(more, Relaxed);
        self.counted = held;
    }

    fn is_too_much(&self) -> bool {
        self.counted > 0
            && self.counters.bytes_unfinished.load(Relaxed) > self.counters.buffer_bytes_max()
            && self.load.bytes.load(Relaxed) > BYTES_SHARE
    }
}

impl<B> Drop for Intake<B> {
    fn drop(&mut self) {
        self.count(0);
    }
}

impl<B> Body for Intake<B>
where
    B: Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = &mut *self;
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.message.take(data);
            this.count(this.message.held as u64);
            if this.is_too_much() {
                return Poll::Ready(Some(Err(refusal().into())));
            }
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }
    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// The message that is arriving: five bytes of head, whose last four are its length, then its body.
#[derive(Debug, Default)]
struct Message {
    head: [u8; 5],
    /// How much of the head has come.
    head_bytes: usize,
    /// What is still to come of its body.
    left: usize,
    /// What has come of it.
    held: usize,
}

impl Message {
    fn take(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            if self.left > 0 {
                let part = self.left.min(data.len());
                self.left -= part;
                self.held = if self.left == 0 { 0 } else { self.held + part };
                data = &data[part..];
                continue;
            }
            let part = data.len().min(5 - self.head_bytes);
            self.head[self.head_bytes..][..part].copy_from_slice(&data[..part]);
            self.head_bytes = (self.head_bytes + part) % 5;
            data = &data[part..];
            if self.head_bytes == 0 {
                let [_, length @ ..] = self.head;
                self.left = u32::from_be_bytes(length) as usize;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_overdoes_it_is_refused() {
        let counters = &Counters::shards(1)[0];
        let [greedy, modest] = [(), ()].map(|()| Arc::<Load>::default());
        let begun: Vec<Begun> = (0..=REQUESTS_MAX).map(|_| Begun::new(&greedy, counters)).collect();
        assert!(begun[0].is_too_many() && !Begun::new(&modest, counters).is_too_many());
        drop(begun);
        assert!(!Begun::new(&greedy, counters).is_too_many());

        let mut large = Intake::new((), true, &greedy, counters);
        let mut small = Intake::new((), true, &modest, counters);
        counters.limit_buffers(8 << 20);
        large.count(8 << 20);
        small.count(BYTES_SHARE);
        assert!(large.is_too_much() && !small.is_too_much());
        drop(large);
        assert_eq!(counters.bytes_unfinished.load(Relaxed), BYTES_SHARE);
    }

    #[test]
    fn only_what_is_unfinished_is_held() {
        let message =
            |length: u32| [&[0][..], &length.to_be_bytes(), &vec![7; length as usize]].concat();
        let all = [message(3), message(0), message(1000), message(20)].concat();
        for step in [1, 2, 7, 999, 2000] {
            let mut seen = Message::default();
            let mut most = 0;
            for part in all.chunks(step) {
                seen.take(part);
                most = most.max(seen.held);
            }
            assert_eq!((seen.held, seen.left, seen.head_bytes), (0, 0, 0), "steps of {step}");
            assert!(most < 1000, "{most} held in steps of {step}");
        }
        let mut cut = Message::default();
        cut.take(&all[..all.len() - 1]);
        assert_eq!(cut.held, 19);
    }
}
