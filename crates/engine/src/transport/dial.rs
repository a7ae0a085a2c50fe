//! The outbound stream to one peer: dials, runs the handshake, writes until the stream breaks, and
//! retries with backoff.

use super::event::{PeerEvent, RefusedBy};
use super::frame::{Greeting, PeerFrame, decode_peer_frame};
use super::handshake::{Refusal, Side, StreamKind, Verdict, check_reply};
use super::outbox::{Outbox, encode_items};
use super::state::{Context, Incumbent, Peer, lock};
use super::wire::{
    FrameReader, NO_GREETING, Stream, StreamError, dial, framing_for, greeting_bytes,
    put_peer_frame,
};
use crate::codec::frame::Framing;
use crate::identity::tags;
use crate::io::{LogPermit, LogThrottle, Mono, WriteHalf, biased_select, until};
use crate::types::limits;
use bytes::BytesMut;
use quorate_raft::types::prng::Prng;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The redial backoff is reset only after a stream has stayed connected for this long.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Only a failed attempt is logged, so a slow one causes no warning.
const WARN_UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// A learner is added before its process is started, and no quorum needs it.
const WARN_UNSTARTED_AFTER: Duration = Duration::from_secs(60);
/// The backoff begins once an attempt has ended, so it never cuts a slow one short.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Maximum backoff while nothing listens at a peer's address, in a cluster that was grown from one
/// member. If that member has lost its disk, only a call from a peer keeps it from bootstrapping
/// again (`first_contact`).
pub(super) const ABSENT_BACKOFF_MAX: Duration = BACKOFF_MIN;
/// Minimum delay between two dial attempts. An inbound connection from the peer shortens the
/// backoff, but only down to this delay. Otherwise anyone who claims to be the peer could make this
/// member dial without pause.
const REDIAL_DELAY_MIN: Duration = Duration::from_millis(10);
/// Interval between pings on an outbound stream. A ping does not wait for the previous pong, and
/// any pong counts.
pub const PING_EVERY: Duration = Duration::from_secs(1);

/// Exponential backoff between attempts, with jitter so that members do not retry in step.
struct Backoff {
    next: Duration,
    prng: Prng,
}

impl Backoff {
    fn reset(&mut self) {
        self.next = BACKOFF_MIN;
    }

    /// Returns the next delay, a random value between half of `self.next` and all of it. Then
    /// doubles `self.next`, up to `BACKOFF_MAX`.
    fn step(&mut self) -> Duration {
        let nanos = u64::try_from(self.next.as_nanos()).expect("back-off is seconds at most");
        self.next = (self.next * 2).min(BACKOFF_MAX);
        Duration::from_nanos(self.prng.between(nanos / 2, nanos))
    }
}

pub(super) enum DialError {
    Stream(StreamError),
    Refused,
}

/// Logs rate-limited warnings that say why a peer is unreachable, and for how long it has been.
/// Nothing is logged in the first second, because the peer may still be starting.
struct UnreachableWarning {
    since: Mono,
    throttle: LogThrottle,
}

impl UnreachableWarning {
    fn log(&self, ctx: &Context, peer: &Peer, addr: &str, error: &StreamError) {
        let now = ctx.io.clock.now();
        let down = now.since(self.since);
        let is_awaited = is_absent(error) && ctx.book().is_new_learner(peer.id);
        if down >= if is_awaited { WARN_UNSTARTED_AFTER } else { WARN_UNREACHABLE_AFTER }
            && let Some(LogPermit { left_out }) = self.throttle.record(now)
        {
            tracing::warn!(
                "remote-peer-id" = %peer.id,
                "remote-peer-addr" = addr,
                "unreachable-for" = ?down,
                %error,
                "left-out" = left_out,
                "prober detected unhealthy status"
            );
        }
    }
}

/// Keeps one kind of stream to one peer connected. It never returns, and is aborted when the peer
/// is removed.
pub async fn run(ctx: Arc<Context>, peer: Arc<Peer>, kind: StreamKind) {
    let stream_queue = peer.stream_queue(kind);
    let mut backoff = Backoff { next: BACKOFF_MIN, prng: Prng::new(ctx.io.entropy.u64()) };
    let mut attempt = 0;
    let mut warning =
        UnreachableWarning { since: ctx.io.clock.now(), throttle: LogThrottle::new() };

    loop {
        stream_queue.outbox.open();
        if kind == StreamKind::Bulk {
            while stream_queue.outbox.is_empty() {
                stream_queue.outbox.wake.notified().await;
            }
        }

        let addrs = peer.addrs();
        let Some(addr) = addrs.get(attempt % addrs.len().max(1)) else {
            stream_queue.outbox.close();
            report_lost(&ctx, &peer, kind);
            stream_queue.changed.notified().await;
            continue;
        };
        attempt += 1;

        let connected = biased_select! {
            connected = connect(&ctx, &peer, kind, addr) => connected,
            () = stream_queue.changed.notified() => {
                backoff.reset();
                continue;
            },
        };
        match connected {
            Ok((stream, framing)) => {
                let since = ctx.io.clock.now();
                let why = run_stream(&ctx, &peer, kind, addr, framing, stream).await;
                tracing::info!(
                    "remote-peer-id" = %peer.id,
                    ?kind,
                    error = %why,
                    "lost TCP streaming connection with remote peer"
                );
                if ctx.io.clock.now().since(since) >= STABLE_AFTER {
                    backoff.reset();
                }
                warning =
                    UnreachableWarning { since: ctx.io.clock.now(), throttle: LogThrottle::new() };
                // Start the next attempt with the address that just worked, unless another process
                // has turned up at the first one (`duplicates`).
                attempt -= 1;
                if kind == StreamKind::Messages && lock(&peer.incumbent).take().is_none() {
                    attempt = 0;
                }
            }
            Err(DialError::Refused) => {}
            // Log only for the message stream, because the bulk stream would report the same error.
            Err(DialError::Stream(error)) if kind == StreamKind::Messages => {
                warning.log(&ctx, &peer, addr, &error);
                if is_absent(&error) && ctx.book().began_with_one_member(ctx.local.cluster) {
                    backoff.next = ABSENT_BACKOFF_MAX;
                }
            }
            Err(DialError::Stream(_)) => {}
        }

        peer.counters.send_failures.fetch_add(stream_queue.outbox.close(), Relaxed);
        report_lost(&ctx, &peer, kind);
        if kind == StreamKind::Messages {
            (ctx.sink)(PeerEvent::Unreachable { peer: peer.id });
        }

        let until = ctx.io.clock.now() + backoff.step();
        if wait(&ctx, &peer, kind, until).await {
            backoff.reset();
        }
    }
}

/// Waits until `at`, the time of the next dial attempt, and reports dropped messages in the
/// meantime. Returns true if the wait was cut short, because the peer's address changed or the peer
/// is known to be alive.
async fn wait(ctx: &Context, peer: &Peer, kind: StreamKind, at: Mono) -> bool {
    let stream_queue = peer.stream_queue(kind);
    let soonest = ctx.io.clock.now() + REDIAL_DELAY_MIN;
    loop {
        biased_select! {
            () = stream_queue.changed.notified() => return true,
            () = stream_queue.dial_now.notified() => {
                ctx.io.clock.sleep_until(soonest.min(at)).await;
                return true;
            },
            () = ctx.io.clock.sleep_until(at) => return false,
            () = stream_queue.outbox.wake.notified() => {
                report_lost(ctx, peer, kind);
            },
        }
    }
}

/// Emits one event if any messages were dropped since the last call, and returns whether it did.
fn report_lost(ctx: &Context, peer: &Peer, kind: StreamKind) -> bool {
    let lost = peer.stream_queue(kind).outbox.take_lost();
    if lost {
        (ctx.sink)(match kind {
            StreamKind::Messages => PeerEvent::Unreachable { peer: peer.id },
            StreamKind::Bulk | StreamKind::Tunnel => PeerEvent::BulkLost { peer: peer.id },
        });
    }
    lost
}

fn is_refused(error: &StreamError) -> bool {
    let kinds = [ErrorKind::ConnectionRefused, ErrorKind::NotFound];
    matches!(error, StreamError::Io(error) if kinds.contains(&error.kind()))
}

/// Returns whether `error` shows that no process answers at the dialed address.
fn is_absent(error: &StreamError) -> bool {
    is_refused(error)
        || matches!(error, StreamError::Silent)
        || matches!(error, StreamError::Io(error) if error.kind() == ErrorKind::HostUnreachable)
}

/// Dials the peer at `addr`, or else asks the peer to dial this member.
async fn open(ctx: &Context, peer: &Peer, addr: &str) -> Result<Stream, StreamError> {
    // Do not wait for another timeout if the last attempt has failed.
    if peer.is_undialable.load(Relaxed)
        && let Some(stream) = ctx.dial_backs.request(&ctx.io, peer.id, ctx.timeouts).await
    {
        return Ok(stream);
    }
    let dialed = dial(&ctx.io, addr, ctx.timeouts).await;
    peer.is_undialable.store(dialed.as_ref().is_err_and(|error| !is_refused(error)), Relaxed);
    match dialed {
        Ok(connection) => Ok(connection.into()),
        Err(error) => ctx.dial_backs.request(&ctx.io, peer.id, ctx.timeouts).await.ok_or(error),
    }
}

pub(super) async fn connect(
    ctx: &Context,
    peer: &Peer,
    kind: StreamKind,
    addr: &str,
) -> Result<(Stream, Framing), DialError> {
    let clock = &*ctx.io.clock;
    for _ in 0..2 {
        let mut stream = open(ctx, peer, addr).await.map_err(DialError::Stream)?;
        let deadline = clock.now() + ctx.timeouts.handshake();
        let framing = until(clock, deadline, run_handshake(ctx, peer, kind, &mut stream)).await;
        if let Some(framing) = framing.ok_or(DialError::Stream(StreamError::Silent))?? {
            return Ok((stream, framing));
        }
    }
    Err(DialError::Refused)
}

/// Runs the dialer's side of the handshake. Returns `None` if it must be repeated, because the peer
/// turns out to check the history that this member has left out.
async fn run_handshake(
    ctx: &Context,
    peer: &Peer,
    kind: StreamKind,
    stream: &mut Stream,
) -> Result<Option<Framing>, DialError> {
    let nonce = ctx.io.entropy.u64();
    let hello = ctx.local.hello(peer.id, kind, nonce);
    let mut answer = exchange(ctx, stream, Greeting::Hello(hello.clone())).await?;
    let supported = ctx.book().supported_by(peer.id);
    if let Greeting::Again { nonce: peer_nonce } = answer {
        let hello = ctx.local.with_proofs(&ctx.book(), Side::Dialer, peer_nonce, hello);
        let hello = ctx.book().with_history(hello, supported);
        answer = exchange(ctx, stream, Greeting::Hello(hello)).await?;
    }
    let Greeting::Reply(reply) = answer else {
        return Err(DialError::Stream(StreamError::Ended(
            "unexpected reply in the peer handshake",
        )));
    };

    let verdict = check_reply(&ctx.local, &ctx.book(), peer.id, nonce, &reply);
    let is_too_old = matches!(verdict, Verdict::Refuse(Refusal::Version { .. }));
    let is_proven = match &verdict {
        Verdict::Accept => true,
        Verdict::Refuse(refusal) => refusal.is_about_copies(),
    };
    if is_proven || is_too_old && reply.hello.from == peer.id {
        ctx.book().note_release(&reply.hello);
    }
    if verdict == Verdict::Accept {
        // The reply came from the peer's registered address, so it really is from that member.
        // Record its data directory, even if the peer refuses this member.
        ctx.book().pin(peer.id, reply.hello.directory);
    }
    if is_proven && supported < tags::SINCE && tags::process(&reply.hello.server_version).is_some()
    {
        return Ok(None);
    }

    let (by, refusal) = match (verdict, reply.verdict) {
        // Each side has refused the other. This member saw that the two started from different
        // data, and the peer says that this member was wiped or removed. In a restored cluster,
        // being wiped or removed also causes such a mismatch. So report the peer's refusal, which
        // names the real cause.
        (
            Verdict::Refuse(Refusal::InitialStateMismatch { .. }),
            Verdict::Refuse(
                refusal @ (Refusal::IncarnationMismatch { .. } | Refusal::RemovedMember { .. }),
            ),
        ) => (RefusedBy::Peer, refusal),
        // A clone of a busy member is also an older copy, but that is not what the operator needs
        // to know. The peer answers `NotMet` until it is sure.
        (Verdict::Refuse(Refusal::OlderCopy { .. }), Verdict::Refuse(Refusal::NotMet { .. })) => {
            return Err(DialError::Refused);
        }
        (
            Verdict::Refuse(Refusal::OlderCopy { .. }),
            Verdict::Refuse(refusal @ Refusal::Duplicate { .. }),
        )
        | (
            Verdict::Refuse(Refusal::Forked { .. }),
            Verdict::Refuse(refusal @ Refusal::OlderCopy { .. }),
        ) => (RefusedBy::Peer, refusal),
        (Verdict::Refuse(refusal), _) => (RefusedBy::Us, refusal),
        // This member is new, and the peer accepts it only after dialing it at its URL. Retry
        // later, without reporting a refusal.
        (Verdict::Accept, Verdict::Refuse(Refusal::NotMet { .. })) => {
            return Err(DialError::Refused);
        }
        (Verdict::Accept, Verdict::Refuse(refusal)) => (RefusedBy::Peer, refusal),
        (Verdict::Accept, Verdict::Accept) => {
            ctx.book().history.meet(peer.id, &reply.hello.server_version);
            let process = tags::process(&reply.hello.server_version);
            if kind == StreamKind::Messages {
                *lock(&peer.incumbent) =
                    process.map(|process| Incumbent { process, ..Incumbent::default() });
            } else if peer.is_rival(process) {
                return Err(DialError::Refused);
            }
            return Ok(Some(framing_for(&reply.hello)));
        }
    };

    ctx.show_refusal(&refusal);
    let message = match refusal {
        Refusal::ClusterIdMismatch { .. } => {
            "request sent was ignored by remote peer due to cluster ID mismatch"
        }
        _ if by == RefusedBy::Us => "refused a remote peer",
        _ => "request sent was ignored by remote peer",
    };
    let error = match refusal {
        Refusal::ClusterIdMismatch { .. } => "cluster ID mismatch".to_owned(),
        ref other => other.to_string(),
    };
    // A joining member knows no peers at first.
    if !(matches!(refusal, Refusal::UnknownMember { .. }) && ctx.book().is_new_learner(peer.id)) {
        tracing::warn!(
            "remote-peer-id" = %peer.id,
            "remote-peer-cluster-id" = %reply.hello.cluster,
            "local-member-id" = %ctx.local.node,
            "local-member-cluster-id" = %ctx.local.cluster,
            error,
            "{message}"
        );
    }

    (ctx.sink)(PeerEvent::Refused {
        peer: peer.id,
        remote_cluster: reply.hello.cluster,
        by,
        refusal,
    });
    Err(DialError::Refused)
}

async fn exchange(
    ctx: &Context,
    stream: &mut Stream,
    greeting: Greeting,
) -> Result<Greeting, DialError> {
    let sent = stream.writer.write_all(greeting_bytes(&greeting)).await;
    sent.map_err(|error| DialError::Stream(error.into()))?;
    stream.reader.greeting(&*ctx.io.clock, ctx.timeouts).await.map_err(|error| match error {
        StreamError::Closed => DialError::Stream(StreamError::Ended(NO_GREETING)),
        error => DialError::Stream(error),
    })
}

/// Writes queued messages and reads pongs until the stream fails. Returns the cause.
async fn run_stream(
    ctx: &Context,
    peer: &Peer,
    kind: StreamKind,
    addr: &str,
    framing: Framing,
    mut stream: Stream,
) -> StreamError {
    let stream_queue = peer.stream_queue(kind);
    if kind == StreamKind::Messages {
        tracing::info!(
            "local-member-id" = %ctx.local.node,
            "remote-peer-id" = %peer.id,
            "established TCP streaming connection with remote peer"
        );
        peer.up.store(true, Relaxed);
        (ctx.sink)(PeerEvent::Up { peer: peer.id });
    }

    let why = biased_select! {
        why = read_pongs(ctx, peer, kind, addr, &mut stream.reader) => why,
        why = write_messages(ctx, peer, kind, framing, stream.writer) => why,
        () = stream_queue.changed.notified() => {
            StreamError::Ended("the peer's address has changed, or its message stream has ended")
        },
    };

    if kind == StreamKind::Messages {
        peer.up.store(false, Relaxed);
        // The bulk stream is probably dead too, but would take much longer to notice.
        peer.bulk.changed.notify_waiters();
        (ctx.sink)(PeerEvent::Down { peer: peer.id });
    }
    why
}

async fn read_pongs(
    ctx: &Context,
    peer: &Peer,
    kind: StreamKind,
    addr: &str,
    reader: &mut FrameReader,
) -> StreamError {
    let clock = &*ctx.io.clock;
    loop {
        // Only pongs and requests to be dialed come back on a stream that was dialed.
        let payload =
            reader.next(limits::PEER_HELLO_BYTES_MAX, clock, ctx.timeouts.silence(kind)).await;
        match payload.and_then(|payload| Ok(decode_peer_frame(&payload)?)) {
            Ok(PeerFrame::Pong { at, wall_ms }) if kind == StreamKind::Messages => {
                if let Some(incumbent) = &mut *lock(&peer.incumbent) {
                    incumbent.alive_at = Mono(at);
                }
                let rtt = clock.now().since(Mono(at));
                // The peer read its clock about half a round trip ago.
                let there = Duration::from_millis(wall_ms) + rtt / 2;
                let clock_apart = there.abs_diff(Duration::from_millis(clock.wall_ms()));
                (ctx.sink)(PeerEvent::RoundTrip { peer: peer.id, took: rtt, clock_apart });
            }
            Ok(PeerFrame::Pong { .. }) => {}
            // If the queue is full, the peer asks again.
            Ok(PeerFrame::DialBack(token)) => {
                drop(ctx.dial_back_requests.try_send((addr.to_owned(), token)))
            }
            Ok(_) => {
                return StreamError::Ended(
                    "a peer sent an unexpected message: on a connection that this member opened, \
                     the peer may send only ping responses",
                );
            }
            Err(error) => return error,
        }
    }
}

async fn write_messages(
    ctx: &Context,
    peer: &Peer,
    kind: StreamKind,
    framing: Framing,
    mut writer: Box<dyn WriteHalf>,
) -> StreamError {
    let clock = &*ctx.io.clock;
    let outbox: &Outbox = &peer.stream_queue(kind).outbox;
    let mut items = Vec::new();
    let mut buf = BytesMut::new();
    let mut next_ping = clock.now();
    let mut last_used = next_ping;
    // Report the messages that were dropped before this stream connected. Otherwise the loop below
    // would find them and log a false warning that the stream is overloaded.
    report_lost(ctx, peer, kind);
    let overloaded = LogThrottle::new();

    loop {
        if report_lost(ctx, peer, kind)
            && let Some(LogPermit { left_out }) = overloaded.record(clock.now())
        {
            tracing::warn!(
                "remote-peer-id" = %peer.id,
                "left-out" = left_out,
                "dropped internal Raft message since sending buffer is full (overloaded network)"
            );
        }

        outbox.take(limits::PEER_WRITE_BYTES, &mut items);
        let now = clock.now();
        if !items.is_empty() {
            last_used = now;
            let too_large = encode_items(&mut items, framing, &mut buf);
            if too_large > 0 {
                tracing::error!(
                    "remote-peer-id" = %peer.id,
                    "dropped a peer message that exceeds the maximum frame size"
                );
                peer.counters.send_failures.fetch_add(too_large, Relaxed);
            }
        } else if kind == StreamKind::Bulk && now.since(last_used) >= ctx.timeouts.silence(kind) {
            // Any sooner, the last chunk might still be in the socket's buffer.
            return StreamError::Ended("closed an idle bulk transfer stream");
        }

        if now >= next_ping {
            // Free the capacity that a burst added to the buffer.
            buf = BytesMut::from(&buf[..]);
            put_peer_frame(&PeerFrame::Ping(now.0), framing, &mut buf);
            next_ping = now + PING_EVERY;
        }

        if buf.is_empty() {
            let woken = until(clock, next_ping, outbox.wake.notified());
            if kind == StreamKind::Bulk {
                woken.await;
                continue;
            }
            let lent = peer.direct.lend(writer, framing);
            woken.await;
            match lent.take_back().await {
                Ok(returned) => writer = returned,
                Err(error) => return error.into(),
            }
            continue;
        }

        let bytes = buf.split().freeze();
        let len = bytes.len() as u64;
        // No deadline is needed: a peer that stops reading answers no pings, so `read_pongs` times out.
        if let Err(error) = writer.write_all(bytes).await {
            return error.into();
        }
        peer.counters.sent_bytes.fetch_add(len, Relaxed);
    }
}

#[cfg(test)]
mod tests;
