//! Limits on in-flight requests and on partially received messages.
//!
//! Both occupy memory for as long as the client likes, so each client thread limits them. While a
//! thread is over a limit, it refuses requests only from connections that exceed a small
//! per-connection allowance. Other connections are served as usual.

use crate::api::routing::rpc_table::Counters;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::codegen::{Body, StdError};

/// Limit on the in-flight requests of one thread, including open streams.
const REQUESTS_MAX: u64 = 16_384;
/// In-flight requests that a connection may have even when its thread is over the limit.
const CONNECTION_REQUEST_ALLOWANCE: u64 = 128;
/// Bytes of partially received messages that a connection may have even when its thread is over the
/// limit. This is enough for one request of the default maximum size.
const CONNECTION_BYTE_ALLOWANCE: u64 = 4 << 20;

/// One connection's in-flight requests and bytes of partially received messages.
#[derive(Debug, Default)]
pub struct ConnectionLoad {
    requests: AtomicU64,
    bytes: AtomicU64,
}

pub fn too_many_requests() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

/// Counts a request as in flight until this guard is dropped.
pub struct InFlight {
    load: Arc<ConnectionLoad>,
    counters: Arc<Counters>,
}

impl InFlight {
    pub fn new(load: &Arc<ConnectionLoad>, counters: &Arc<Counters>) -> InFlight {
        load.requests.fetch_add(1, Relaxed);
        counters.requests_open.fetch_add(1, Relaxed);
        InFlight { load: load.clone(), counters: counters.clone() }
    }
    pub fn is_over_limit(&self) -> bool {
        self.counters.requests_open.load(Relaxed) > REQUESTS_MAX
            && self.load.requests.load(Relaxed) > CONNECTION_REQUEST_ALLOWANCE
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.load.requests.fetch_sub(1, Relaxed);
        self.counters.requests_open.fetch_sub(1, Relaxed);
    }
}

/// A request body that counts the bytes of its partially received message against the limits.
pub struct MeteredBody<B> {
    inner: B,
    load: Arc<ConnectionLoad>,
    counters: Arc<Counters>,
    message: PartialMessage,
    counted: u64,
}

impl<B> MeteredBody<B> {
    /// Wraps a request body. A gRPC body is a sequence of length-prefixed messages; any other body
    /// counts as one message.
    pub fn new(
        inner: B,
        is_grpc: bool,
        load: &Arc<ConnectionLoad>,
        counters: &Arc<Counters>,
    ) -> MeteredBody<B> {
        let message = if is_grpc {
            PartialMessage::default()
        } else {
            PartialMessage { remaining: usize::MAX, ..PartialMessage::default() }
        };
        MeteredBody { inner, load: load.clone(), counters: counters.clone(), message, counted: 0 }
    }

    fn count(&mut self, received: u64) {
        if received == self.counted {
            return;
        }
        // If the count shrinks, `more` wraps around, so `fetch_add` in effect subtracts.
        let more = received.wrapping_sub(self.counted);
        self.load.bytes.fetch_add(more, Relaxed);
        self.counters.bytes_unfinished.fetch_add(more, Relaxed);
        self.counted = received;
    }

    fn is_over_byte_limit(&self) -> bool {
        self.counted > 0
            && self.counters.bytes_unfinished.load(Relaxed) > self.counters.buffer_bytes_max()
            && self.load.bytes.load(Relaxed) > CONNECTION_BYTE_ALLOWANCE
    }
}

impl<B> Drop for MeteredBody<B> {
    fn drop(&mut self) {
        self.count(0);
    }
}

impl<B> Body for MeteredBody<B>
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
            this.message.feed(data);
            this.count(this.message.received as u64);
            if this.is_over_byte_limit() {
                return Poll::Ready(Some(Err(too_many_requests().into())));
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

/// Tracks the gRPC message being received: a five-byte prefix, whose last four bytes are the
/// length, followed by the payload.
#[derive(Debug, Default)]
struct PartialMessage {
    prefix: [u8; 5],
    /// How many of the five bytes of `prefix` have been received.
    prefix_bytes: usize,
    /// Payload bytes still to be received.
    remaining: usize,
    /// Payload bytes received so far.
    received: usize,
}

impl PartialMessage {
    fn feed(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            if self.remaining > 0 {
                let part = self.remaining.min(data.len());
                self.remaining -= part;
                self.received = if self.remaining == 0 { 0 } else { self.received + part };
                data = &data[part..];
                continue;
            }
            let part = data.len().min(5 - self.prefix_bytes);
            self.prefix[self.prefix_bytes..][..part].copy_from_slice(&data[..part]);
            self.prefix_bytes = (self.prefix_bytes + part) % 5;
            data = &data[part..];
            if self.prefix_bytes == 0 {
                let [_, length @ ..] = self.prefix;
                self.remaining = u32::from_be_bytes(length) as usize;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_over_their_allowance_are_refused() {
        let counters = &Counters::shards(1)[0];
        let [greedy, modest] = [(), ()].map(|()| Arc::<ConnectionLoad>::default());
        let in_flight: Vec<InFlight> =
            (0..=REQUESTS_MAX).map(|_| InFlight::new(&greedy, counters)).collect();
        assert!(in_flight[0].is_over_limit() && !InFlight::new(&modest, counters).is_over_limit());
        drop(in_flight);
        assert!(!InFlight::new(&greedy, counters).is_over_limit());

        let mut large = MeteredBody::new((), true, &greedy, counters);
        let mut small = MeteredBody::new((), true, &modest, counters);
        counters.limit_buffers(8 << 20);
        large.count(8 << 20);
        small.count(CONNECTION_BYTE_ALLOWANCE);
        assert!(large.is_over_byte_limit() && !small.is_over_byte_limit());
        drop(large);
        assert_eq!(counters.bytes_unfinished.load(Relaxed), CONNECTION_BYTE_ALLOWANCE);
    }

    #[test]
    fn only_partial_messages_are_counted() {
        let message =
            |length: u32| [&[0][..], &length.to_be_bytes(), &vec![7; length as usize]].concat();
        let all = [message(3), message(0), message(1000), message(20)].concat();
        for step in [1, 2, 7, 999, 2000] {
            let mut seen = PartialMessage::default();
            let mut most = 0;
            for part in all.chunks(step) {
                seen.feed(part);
                most = most.max(seen.received);
            }
            assert_eq!(
                (seen.received, seen.remaining, seen.prefix_bytes),
                (0, 0, 0),
                "steps of {step}"
            );
            assert!(most < 1000, "{most} held in steps of {step}");
        }
        let mut cut = PartialMessage::default();
        cut.feed(&all[..all.len() - 1]);
        assert_eq!(cut.received, 19);
    }
}
