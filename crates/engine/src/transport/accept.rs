//! Inbound streams: accepts connections, runs the handshake, and reads frames until the stream
//! ends.

use super::duplicates;
use super::event::{PeerEvent, RefusedBy};
use super::frame::{Greeting, PeerFrame, Roster, decode_peer_frame};
use super::handshake::{
    Hello, HelloReply, Refusal, Side, StreamKind, Verdict, check_hello, precheck_hello,
};
use super::rate_limit;
use super::state::{Context, Inner, UnknownCaller};
use super::tunnel;
use super::wire::{
    FrameReader, Stream, StreamError, dial, framing_for, greeting_bytes, put_peer_frame, write,
};
use crate::codec::frame::FRAME_HEADER_BYTES;
use crate::identity::tags;
use crate::io::{Connection, Listener, TaskKind, WriteHalf, biased_select, until};
use crate::types::version::ClusterVersion;
use crate::types::{NodeId, limits};
use bytes::BytesMut;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

/// Pause after a failed accept. The usual cause is a lack of file descriptors, so this gives other
/// connections time to close. Callers wait in the listener's queue meanwhile.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until the task is aborted by `Peers::stop`.
pub async fn run(inner: Arc<Inner>, mut listener: Box<dyn Listener>) {
    loop {
        match listener.accept().await {
            Ok(connection) => start(&inner, connection),
            Err(error) => {
                tracing::warn!(%error, "could not accept a peer connection");
                let clock = &inner.ctx.io.clock;
                clock.sleep_until(clock.now() + ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Opens the connections that peers ask for (`dial_back`), and serves them like accepted ones.
pub async fn dial_back(inner: Arc<Inner>, mut requests: mpsc::Receiver<(String, u64)>) {
    while let Some((addr, token)) = requests.recv().await {
        let inner_of_task = inner.clone();
        let task = async move {
            let Context { io, timeouts, .. } = &*inner_of_task.ctx;
            let greeting = greeting_bytes(&Greeting::DialedBack(token));
            if let Ok(mut connection) = dial(io, &addr, *timeouts).await
                && write(&mut *connection.writer, greeting, &*io.clock, timeouts.handshake())
                    .await
                    .is_ok()
            {
                start(&inner_of_task, connection);
            }
        };
        inner.ctx.io.tasks.spawn("peer-dial-back", TaskKind::Shared, Box::pin(task));
    }
}

fn start(inner: &Arc<Inner>, connection: Connection) {
    let cancel = Arc::new(Notify::new());
    let Some(number) = inner.inbound().add(cancel.clone()) else {
        let (ctx, addr) = (&inner.ctx, connection.peer);
        if let Some(left_out) =
            ctx.rejection_log_limit.take(ctx.io.clock.now(), rate_limit::host(&addr))
        {
            tracing::warn!(
                "remote-peer-addr" = addr,
                "left-out" = left_out,
                "too many inbound peer connections; closed a new one"
            );
        }
        return;
    };

    let inner_of_task = inner.clone();
    let task = async move {
        biased_select! {
            () = cancel.notified() => {},
            () = serve(&inner_of_task, number, connection) => {},
        }
        inner_of_task.inbound().remove(number);
    };
    inner.ctx.io.tasks.spawn("peer-inbound", TaskKind::Shared, Box::pin(task));
}

async fn serve(inner: &Arc<Inner>, number: u64, connection: Connection) {
    let ctx = &inner.ctx;
    let Connection { peer: addr, reader, mut writer } = connection;
    let mut reader = FrameReader::new(reader);
    let clock = &*ctx.io.clock;
    let deadline = clock.now() + ctx.timeouts.handshake();
    let handshake = run_handshake(inner, &addr, &mut reader, &mut *writer);
    let outcome = until(clock, deadline, handshake).await.unwrap_or(Err(StreamError::Silent));
    let hello = match outcome {
        Ok(Opening::Accepted(hello)) => hello,
        Ok(Opening::DialedBack(token)) => {
            return ctx.dial_backs.deliver(token, Stream { reader, writer });
        }
        Ok(Opening::Finished) => return,
        // A connection closed without a handshake is just a port probe.
        Err(StreamError::Closed) => return,
        Err(error) => {
            if let Some(left_out) =
                ctx.rejection_log_limit.take(clock.now(), rate_limit::host(&addr))
            {
                tracing::warn!(
                    "remote-peer-addr" = addr,
                    %error,
                    "left-out" = left_out,
                    "rejected a peer connection"
                );
            }
            return;
        }
    };

    inner.inbound().claim(number, &hello);
    // Check the peer's data directory ID again, because the `PeerBook` may have changed since the
    // handshake. The stream is now registered, so `Peers::recheck_inbound` covers any later change.
    if ctx.book().expected(hello.from).is_some_and(|expected| expected != hello.directory) {
        return;
    }
    if hello.kind == StreamKind::Tunnel {
        return tunnel::serve(inner, hello.from, Stream { reader, writer }).await;
    }

    let met = || PeerEvent::Met { peer: hello.from, peer_urls: hello.peer_urls.clone() };
    match inner.peer(hello.from) {
        Some(peer) => {
            // If the outbound stream to the peer is down, the peer may have moved. Report the URLs
            // from its hello, but only if it has proved its identity.
            if !peer.up.load(Relaxed) && ctx.book().published(hello.from).is_some() {
                (ctx.sink)(met());
            }
            peer.dial_now();
        }
        None => (ctx.sink)(met()),
    }

    let readers = inner.readers.get().filter(|_| hello.kind == StreamKind::Messages);
    let receiving = receive(inner.clone(), hello, addr, Stream { reader, writer });
    match readers {
        Some(readers) => readers.lend(Box::pin(receiving)).await,
        None => receiving.await,
    }
}

/// Passes on the frames of a stream until it ends.
async fn receive(inner: Arc<Inner>, hello: Hello, addr: String, mut stream: Stream) {
    let known = inner.peer(hello.from);

    let why = read(&inner, &hello, &mut stream.reader, &mut *stream.writer).await;
    if !matches!(why, StreamError::Closed) {
        if let Some(peer) = known {
            peer.counters.receive_failures.fetch_add(1, Relaxed);
        }
        tracing::warn!(
            "remote-peer-id" = %hello.from,
            "remote-peer-addr" = addr,
            error = %why,
            "lost a stream from a remote peer"
        );
    }
}

/// What an inbound connection has turned out to be.
enum Opening {
    Accepted(Hello),
    DialedBack(u64),
    /// It only asked for the member list, or a refusal was sent.
    Finished,
}

/// Returns whether to accept the new member `id` although it has not answered at its peer URL, and
/// cannot prove its identity yet.
fn trusts_undialed(inner: &Inner, id: NodeId) -> bool {
    inner.ctx.io.net.authenticates_callers()
        || inner.peer(id).is_some_and(|peer| peer.is_undialable.load(Relaxed))
            && inner.is_open.get().is_some_and(|is_open| is_open())
}

/// Runs the acceptor's side of the handshake.
async fn run_handshake(
    inner: &Inner,
    addr: &str,
    reader: &mut FrameReader,
    writer: &mut dyn WriteHalf,
) -> Result<Opening, StreamError> {
    let ctx = &*inner.ctx;
    let clock = &*ctx.io.clock;
    let timeout = ctx.timeouts.handshake();
    let nonce = ctx.io.entropy.u64();
    let began = clock.now();

    let mut hello = match reader.greeting(clock, ctx.timeouts).await? {
        Greeting::Hello(hello) => hello,
        Greeting::DialedBack(token) => return Ok(Opening::DialedBack(token)),
        Greeting::Question { .. } => {
            if ctx.roster_limit.take(clock.now(), rate_limit::host(addr)).is_some() {
                send_roster(ctx, writer).await?;
            }
            return Ok(Opening::Finished);
        }
        _ => {
            return Err(StreamError::Ended(
                "unexpected message at the start of the peer handshake",
            ));
        }
    };

    // Send a nonce, which the peer's second hello must use in its proofs.
    if precheck_hello(&ctx.local, &hello) == Verdict::Accept {
        write(writer, greeting_bytes(&Greeting::Again { nonce }), clock, timeout).await?;
        hello = match reader.greeting(clock, ctx.timeouts).await? {
            Greeting::Hello(hello) => hello,
            _ => return Err(StreamError::Ended("the peer did not complete the handshake")),
        };
    }

    let is_trusted = trusts_undialed(inner, hello.from);
    let (mut verdict, answer) = {
        let mut book = ctx.book();
        let mut verdict = check_hello(&ctx.local, &book, &hello, nonce);
        if is_trusted && matches!(verdict, Verdict::Refuse(Refusal::NotMet { .. })) {
            book.pin(hello.from, hello.directory);
            verdict = check_hello(&ctx.local, &book, &hello, nonce);
        }
        if verdict == Verdict::Accept
            && !book.is_known(hello.from)
            && !book.admits_unknown()
            && let Some(callers) = inner.unknown_callers.get()
        {
            drop(callers.try_send(UnknownCaller { hello: hello.clone(), is_proven: true }));
        }
        let answer = ctx.local.hello(hello.from, hello.kind, nonce);
        let answer = book.with_history(answer, ClusterVersion(hello.protocol_version));
        (verdict, ctx.local.with_proofs(&book, Side::Acceptor, hello.nonce, answer))
    };
    if verdict == Verdict::Accept
        && let Some(refusal) = duplicates::check(inner, &hello, began).await
    {
        verdict = Verdict::Refuse(refusal);
    }

    let mut reply = HelloReply { hello: answer, verdict: verdict.clone() };
    if let Verdict::Refuse(refusal) = verdict {
        if refusal.is_about_copies() && hello.protocol_version < refusal.min_version().0 {
            reply.verdict = Verdict::Refuse(Refusal::NotMet { id: hello.from });
        }
        if let Refusal::NotMet { id } = refusal {
            // A new member is accepted only after this member has dialed it. Its connection
            // suggests that it is running, so dial it now instead of waiting for the backoff.
            if let Some(peer) = inner.peer(id) {
                peer.dial_now();
            }
            write(writer, greeting_bytes(&Greeting::Reply(reply)), clock, timeout).await?;
            return Ok(Opening::Finished);
        }

        let expects_another = match refusal {
            Refusal::WrongMember { .. } | Refusal::ClusterIdMismatch { .. } => true,
            Refusal::UnknownMember { .. } => hello.proofs.yours != 0,
            _ => false,
        };
        if expects_another && let Some(callers) = inner.unknown_callers.get() {
            drop(callers.try_send(UnknownCaller { hello: hello.clone(), is_proven: false }));
        }

        ctx.show_refusal(&refusal);
        let message = match refusal {
            Refusal::ClusterIdMismatch { .. } => "request cluster ID mismatch",
            _ => "refused a remote peer",
        };
        let error = match refusal {
            Refusal::ClusterIdMismatch { .. } => "cluster ID mismatch".to_owned(),
            ref other => other.to_string(),
        };
        let is_joining =
            matches!(refusal, Refusal::UnknownMember { .. }) && ctx.book().roster().is_empty();
        if !is_joining
            && let Some(left_out) =
                ctx.rejection_log_limit.take(clock.now(), rate_limit::host(addr))
        {
            tracing::warn!(
                "remote-peer-id" = %hello.from,
                "remote-peer-addr" = addr,
                "remote-peer-cluster-id" = %hello.cluster,
                "local-member-id" = %ctx.local.node,
                "local-member-cluster-id" = %ctx.local.cluster,
                "left-out" = left_out,
                error,
                "{message}"
            );
        }

        (ctx.sink)(PeerEvent::Refused {
            peer: hello.from,
            remote_cluster: hello.cluster,
            by: RefusedBy::Us,
            refusal,
        });
        writer.write_all(greeting_bytes(&Greeting::Reply(reply))).await?;
        writer.shutdown().await?;
        return Ok(Opening::Finished);
    }

    write(writer, greeting_bytes(&Greeting::Reply(reply)), clock, timeout).await?;
    Ok(Opening::Accepted(hello))
}

/// Sends the member list to an unauthenticated caller.
async fn send_roster(ctx: &Context, writer: &mut dyn WriteHalf) -> Result<(), StreamError> {
    let protocol_version = ctx.book().cluster_version().0;
    let roster = Roster {
        protocol_version,
        server_version: version_for_roster(ctx),
        cluster: ctx.local.cluster,
        members: ctx.book().roster().to_vec(),
    };
    let bytes = greeting_bytes(&Greeting::Roster(roster));
    if bytes.len() > limits::PEER_ROSTER_BYTES_MAX {
        return Err(StreamError::Ended("the member list is too large to send"));
    }
    write(writer, bytes, &*ctx.io.clock, ctx.timeouts.handshake()).await?;
    Ok(writer.shutdown().await?)
}

fn version_for_roster(ctx: &Context) -> String {
    let book = ctx.book();
    let mut version = ctx.local.server_version.clone();
    if book.cluster_version() < tags::SINCE {
        return version;
    }
    book.history.introduce(&mut version);
    for id in book.replaceable.iter().filter(|_| book.history.verdict.is_none()) {
        tags::add(&mut version, tags::REPLACEABLE, &[id.0]);
    }
    version
}

async fn read(
    inner: &Inner,
    hello: &Hello,
    reader: &mut FrameReader,
    writer: &mut dyn WriteHalf,
) -> StreamError {
    let ctx = &inner.ctx;
    let silence = ctx.timeouts.silence(hello.kind);
    let process = tags::process(&hello.server_version);
    let can_dial_back = hello.kind == StreamKind::Messages
        && hello.protocol_version >= PeerFrame::DialBack(0).min_version().0;
    let mut tokens = can_dial_back.then(|| ctx.dial_backs.tokens_for(hello.from));

    loop {
        // Keep the same read while sending tokens, so that they do not postpone its timeout.
        let mut next =
            std::pin::pin!(reader.next(limits::FRAME_BYTES_MAX, &*ctx.io.clock, silence));
        let next = loop {
            let token = biased_select! {
                token = next_token(&mut tokens) => token,
                next = &mut next => break next,
            };
            if let Err(error) = reply(ctx, hello, &PeerFrame::DialBack(token), writer).await {
                return error;
            }
        };
        let payload = match next {
            Ok(payload) => payload,
            Err(error) => return error,
        };

        // Look the peer up again for each frame, because `set_peer` may have added it after this
        // stream was accepted.
        if let Some(peer) = inner.peer(hello.from) {
            if peer.is_rival(process) {
                return StreamError::Ended(
                    "another process has connected under the same member ID",
                );
            }
            let len = (payload.len() + FRAME_HEADER_BYTES) as u64;
            peer.counters.received_bytes.fetch_add(len, Relaxed);
        }

        match decode_peer_frame(&payload) {
            Err(error) => return error.into(),
            Ok(PeerFrame::Ping(at)) => {
                let pong = PeerFrame::Pong { at, wall_ms: ctx.io.clock.wall_ms() };
                if let Err(error) = reply(ctx, hello, &pong, writer).await {
                    return error;
                }
            }
            Ok(PeerFrame::Pong { .. } | PeerFrame::DialBack(_)) => {
                return StreamError::Ended(
                    "received a frame that only the accepting side may send",
                );
            }
            Ok(frame) => {
                if !is_genuine(&frame, hello.from, ctx.local.node) {
                    return StreamError::Forged;
                }
                (ctx.sink)(PeerEvent::Frame { from: hello.from, frame });
            }
        }
    }
}

/// Returns whether all Raft messages in the frame are from the stream's peer and addressed to this
/// member.
fn is_genuine(frame: &PeerFrame, from: NodeId, local: NodeId) -> bool {
    match frame {
        PeerFrame::Raft(messages) => messages.iter().all(|m| m.from == from && m.to == local),
        PeerFrame::Node(_)
        | PeerFrame::Ping(_)
        | PeerFrame::Pong { .. }
        | PeerFrame::DialBack(_) => true,
    }
}

async fn next_token(tokens: &mut Option<mpsc::Receiver<u64>>) -> u64 {
    if let Some(tokens) = tokens
        && let Some(token) = tokens.recv().await
    {
        return token;
    }
    std::future::pending().await
}

/// Sends a frame back on the inbound stream that began with `hello`.
async fn reply(
    ctx: &Context,
    hello: &Hello,
    frame: &PeerFrame,
    writer: &mut dyn WriteHalf,
) -> Result<(), StreamError> {
    let mut out = BytesMut::new();
    put_peer_frame(frame, framing_for(hello), &mut out);
    write(writer, out.freeze(), &*ctx.io.clock, ctx.timeouts.silence(hello.kind)).await
}
