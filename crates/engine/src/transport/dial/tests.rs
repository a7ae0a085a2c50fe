//! Tests of outbound streams, with a manual clock.

use super::*;
use crate::io::{BoxFuture, BoxFutureRef, Clock, Io, tokio_backend};
use crate::transport::rate_limit::RateLimiter;
use crate::transport::state::{Counters, StreamQueue, lock};
use crate::transport::{LocalIdentity, Timeouts};
use crate::types::{ClusterId, Incarnation, NodeId};
use bytes::Bytes;
use futures_util::FutureExt as _;
use std::future::{poll_fn, ready};
use std::io;
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;

/// A clock that the test sets. Its timers wake nothing, so the test must poll them.
#[derive(Clone, Default)]
struct ManualClock(Arc<Mutex<Mono>>);

impl Clock for ManualClock {
    fn now(&self) -> Mono {
        *lock(&self.0)
    }
    fn wall_ms(&self) -> u64 {
        0
    }
    fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        let clock = self.clone();
        Box::pin(poll_fn(move |_| if clock.now() >= at { Poll::Ready(()) } else { Poll::Pending }))
    }
}

/// A stream that keeps the buffer of each write. Writes stay incomplete while the flag is set.
#[derive(Clone, Default)]
struct Writes(Arc<Mutex<Vec<Bytes>>>, Arc<Mutex<bool>>);

impl WriteHalf for Writes {
    fn write_all(&mut self, bytes: Bytes) -> BoxFutureRef<'_, io::Result<()>> {
        lock(&self.0).push(bytes);
        Box::pin(poll_fn(|_| if *lock(&self.1) { Poll::Pending } else { Poll::Ready(Ok(())) }))
    }
    fn shutdown(&mut self) -> BoxFutureRef<'_, io::Result<()>> {
        Box::pin(ready(Ok(())))
    }
}

fn context(clock: ManualClock) -> Context {
    Context {
        io: Io { clock: Arc::new(clock), ..tokio_backend::io(tokio::runtime::Handle::current()) },
        local: LocalIdentity {
            cluster: ClusterId(1),
            node: NodeId(1),
            incarnation: Incarnation(1),
            server_version: String::new(),
            peer_urls: Vec::new(),
        },
        book: Arc::default(),
        sink: Arc::new(|_| {}),
        timeouts: Timeouts::default(),
        roster_limit: RateLimiter::new(PING_EVERY, 1, 1),
        rejection_log_limit: RateLimiter::new(PING_EVERY, 1, 1),
        dial_backs: Default::default(),
        dial_back_requests: tokio::sync::mpsc::channel(1).0,
    }
}

fn peer() -> Peer {
    Peer {
        incumbent: Default::default(),
        id: NodeId(2),
        addrs: Mutex::default(),
        messages: StreamQueue::new(1 << 20),
        bulk: StreamQueue::new(1 << 20),
        direct: Default::default(),
        counters: Counters::default(),
        up: true.into(),
        is_undialable: false.into(),
        tasks: Mutex::default(),
    }
}

#[tokio::test]
async fn a_silent_bulk_stream_ends_with_the_message_stream() {
    let clock = ManualClock::default();
    let (ctx, peer) = (context(clock.clone()), peer());
    let silent = ctx.io.net.listen("127.0.0.1:0".into()).await.unwrap();
    let (addr, mut streams) = (silent.local_addr(), Vec::new());
    for kind in [StreamKind::Messages, StreamKind::Bulk] {
        let stream = open(&ctx, &peer, &addr).await.unwrap();
        streams.push(Box::pin(run_stream(&ctx, &peer, kind, &addr, Framing::Guarded, stream)));
    }
    assert!(streams.iter_mut().all(|it| it.now_or_never().is_none()));
    *lock(&clock.0) = Mono(0) + ctx.timeouts.silence(StreamKind::Messages);
    assert!(streams.iter_mut().all(|it| it.now_or_never().is_some()));
}

#[tokio::test]
async fn a_silent_stream_outlasts_a_long_election_timeout() {
    let clock = ManualClock::default();
    let ctx = Context { timeouts: Timeouts::new(20_000), ..context(clock.clone()) };
    let peer = peer();
    let silent = ctx.io.net.listen("127.0.0.1:0".into()).await.unwrap();
    let addr = silent.local_addr();
    let mut streams = Vec::new();
    for kind in [StreamKind::Messages, StreamKind::Bulk] {
        let stream = open(&ctx, &peer, &addr).await.unwrap();
        streams.push(Box::pin(run_stream(&ctx, &peer, kind, &addr, Framing::Guarded, stream)));
    }

    for (seconds, has_ended) in [(0, false), (39, false), (40, true)] {
        *lock(&clock.0) = Mono(0) + Duration::from_secs(seconds);
        for stream in &mut streams {
            assert_eq!(stream.now_or_never().is_some(), has_ended, "after {seconds} s");
        }
    }
}

#[tokio::test]
async fn the_memory_of_a_burst_is_released_at_the_next_ping() {
    let (clock, writes) = (ManualClock::default(), Writes::default());
    let peer = peer();
    peer.messages.outbox.open();
    let (ctx, writer) = (context(clock.clone()), Box::new(writes.clone()));
    let mut writing =
        pin!(write_messages(&ctx, &peer, StreamKind::Messages, Framing::Guarded, writer));
    let mut next_write = || {
        assert!(writing.as_mut().now_or_never().is_none(), "the stream stays open");
        lock(&writes.0).pop()
    };
    let ping = next_write().expect("a new stream starts with a ping");

    // The second frame doubles the buffer, which leaves it with spare capacity.
    for len in [100_000, 1_000] {
        peer.messages.outbox.push(PeerFrame::Node(vec![7; len].into()));
    }
    assert_eq!(peer.direct.write(&peer.messages.outbox), 0, "that much is left to the task");
    let burst = next_write().expect("the frames are written");
    assert!(burst.len() > 101_000);
    assert_eq!(next_write(), None);

    *lock(&clock.0) = Mono(0) + PING_EVERY;
    assert_eq!(next_write().map(|bytes| bytes.len() < 2 * ping.len()), Some(true), "a ping");
    assert!(burst.is_unique(), "the idle stream still holds the buffer of the burst");
}

#[tokio::test]
async fn a_sender_writes_to_an_idle_stream_and_leaves_a_full_one_to_the_task() {
    let (ctx, peer, writes) = (context(ManualClock::default()), peer(), Writes::default());
    let (outbox, writer) = (&peer.messages.outbox, Box::new(writes.clone()));
    outbox.open();
    let mut task =
        Box::pin(write_messages(&ctx, &peer, StreamKind::Messages, Framing::Guarded, writer));
    let mut poll = || assert!(task.as_mut().now_or_never().is_none());
    let is_direct = |len| {
        outbox.push(PeerFrame::Node(vec![7; len].into()));
        peer.direct.write(outbox) > 0
    };
    let hundreds = || Vec::from_iter(lock(&writes.0).iter().map(|bytes| bytes.len() / 100));
    poll();
    assert!(is_direct(100));
    *lock(&writes.1) = true;
    assert!(is_direct(200) && !is_direct(300));
    poll();
    assert_eq!(hundreds(), [0, 1, 2], "nothing overtakes the incomplete write");
    *lock(&writes.1) = false;
    poll();
    assert!(is_direct(400));
    assert_eq!(hundreds(), [0, 1, 2, 3, 4]);
    drop(task);
    assert_eq!(Arc::strong_count(&writes.0), 1, "the stream is closed with its task");
}
