//! Inbound streams: accepts connections, runs the handshake, and reads frames until the stream
//! ends.

use super::event::{PeerEvent, RefusedBy};
use super::frame::{Greeting, PeerFrame, Roster, decode_peer_frame};
use super::handshake::{
    Hello, HelloReply, Refusal, Side, StreamKind, Verdict, check_hello, precheck_hello,
};
use super::rate_limit;
use super::state::{Context, Inner};
use super::tunnel;
use super::wire::{
    FrameReader, HANDSHAKE_TIMEOUT, Stream, StreamError, greeting_bytes, put_peer_frame,
    silence_max, write,
};
use crate::codec::frame::FRAME_HEADER_BYTES;
use crate::io::{Connection, Listener, TaskKind, WriteHalf, biased_select, until};
use crate::types::{NodeId, limits};
use bytes::BytesMut;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;

/// Pause after a failed accept. The usual cause is a lack of file descriptors, so this gives other
/// connections time to close.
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

fn start(inner: &Arc<Inner>, connection: Connection) {
    let cancel = Arc::new(Notify::new());
    let Some(number) = inner.inbound().add(cancel.clone()) else {
        let (ctx, addr) = (&inner.ctx, connection.peer);
        if let Some(left_out) =
            ctx.rejection_log_limit.take(ctx.io.clock.now(), rate_limit::host(&addr))
        {
            tracing::warn!(
                "remote-peer-addr" = addr,
                "not-logged" = left_out,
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

async fn serve(inner: &Inner, number: u64, connection: Connection) {
    let ctx = &inner.ctx;
    let Connection { peer: addr, reader, mut writer } = connection;
    let mut reader = FrameReader::new(reader);
    let clock = &*ctx.io.clock;
    let deadline = clock.now() + HANDSHAKE_TIMEOUT;
    let outcome = match until(
        clock,
        deadline,
        run_handshake(inner, &addr, &mut reader, &mut *writer),
    )
    .await
    {
        None => Err(StreamError::Silent),
        Some(outcome) => outcome,
    };
    let hello = match outcome {
        Ok(Some(hello)) => hello,
        Ok(None) => return,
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
    let known = inner.peer(hello.from);
    let met = || PeerEvent::Met { peer: hello.from, peer_urls: hello.peer_urls.clone() };
    match &known {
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
    let why = read(inner, &hello, &mut reader, &mut *writer).await;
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

/// Runs the acceptor's side of the handshake. Returns `None` if the connection is finished, because
/// it only asked for the member list or because a refusal was sent.
async fn run_handshake(
    inner: &Inner,
    addr: &str,
    reader: &mut FrameReader,
    writer: &mut dyn WriteHalf,
) -> Result<Option<Hello>, StreamError> {
    let ctx = &*inner.ctx;
    let clock = &*ctx.io.clock;
    let nonce = ctx.io.entropy.u64();
    let mut hello = match reader.greeting(clock).await? {
        Greeting::Hello(hello) => hello,
        Greeting::Question { .. } => {
            if ctx.roster_limit.take(clock.now(), rate_limit::host(addr)).is_some() {
                send_roster(ctx, writer).await?;
            }
            return Ok(None);
        }
        _ => {
            return Err(StreamError::Ended(
                "unexpected message at the start of the peer handshake",
            ));
        }
    };
    if precheck_hello(&ctx.local, &hello) == Verdict::Accept {
        write(writer, greeting_bytes(&Greeting::Again { nonce }), clock, HANDSHAKE_TIMEOUT).await?;
        hello = match reader.greeting(clock).await? {
            Greeting::Hello(hello) => hello,
            _ => return Err(StreamError::Ended("the peer did not complete the handshake")),
        };
    }
    let (verdict, reply) = {
        let book = ctx.book();
        let verdict = check_hello(&ctx.local, &book, &hello, nonce);
        let answer = ctx.local.hello(hello.from, hello.kind, nonce);
        let answer = ctx.local.with_proofs(&book, Side::Acceptor, hello.nonce, answer);
        (verdict.clone(), HelloReply { hello: answer, verdict })
    };
    if let Verdict::Refuse(refusal) = verdict {
        if let Refusal::NotMet { id } = refusal {
            // A new member is accepted only after this member has dialed it. Its connection
            // suggests that it is running, so dial it now instead of waiting for the backoff.
            if let Some(peer) = inner.peer(id) {
                peer.dial_now();
            }
            write(writer, greeting_bytes(&Greeting::Reply(reply)), clock, HANDSHAKE_TIMEOUT)
                .await?;
            return Ok(None);
        }
        let message = match refusal {
            Refusal::ClusterIdMismatch { .. } => "request cluster ID mismatch",
            _ => "refused a remote peer",
        };
        let error = match refusal {
            Refusal::ClusterIdMismatch { .. } => "cluster ID mismatch".to_owned(),
            ref other => other.to_string(),
        };
        if let Some(left_out) = ctx.rejection_log_limit.take(clock.now(), rate_limit::host(addr)) {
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
        return Ok(None);
    }
    write(writer, greeting_bytes(&Greeting::Reply(reply)), clock, HANDSHAKE_TIMEOUT).await?;
    Ok(Some(hello))
}

/// Sends the member list to an unauthenticated caller.
async fn send_roster(ctx: &Context, writer: &mut dyn WriteHalf) -> Result<(), StreamError> {
    let protocol_version = ctx.book().cluster_version().0;
    let roster = Roster {
        protocol_version,
        server_version: ctx.local.server_version.clone(),
        cluster: ctx.local.cluster,
        members: ctx.book().roster().to_vec(),
    };
    let bytes = greeting_bytes(&Greeting::Roster(roster));
    if bytes.len() > limits::PEER_ROSTER_BYTES_MAX {
        return Err(StreamError::Ended("the member list is too large to send"));
    }
    write(writer, bytes, &*ctx.io.clock, HANDSHAKE_TIMEOUT).await?;
    Ok(writer.shutdown().await?)
}

async fn read(
    inner: &Inner,
    hello: &Hello,
    reader: &mut FrameReader,
    writer: &mut dyn WriteHalf,
) -> StreamError {
    let ctx = &inner.ctx;
    let silence = silence_max(hello.kind);
    loop {
        let payload = match reader.next(limits::FRAME_BYTES_MAX, &*ctx.io.clock, silence).await {
            Ok(payload) => payload,
            Err(error) => return error,
        };
        // Look the peer up again for each frame, because `set_peer` may have added it after this
        // stream was accepted.
        if let Some(peer) = inner.peer(hello.from) {
            let len = (payload.len() + FRAME_HEADER_BYTES) as u64;
            peer.counters.received_bytes.fetch_add(len, Relaxed);
        }
        match decode_peer_frame(&payload) {
            Err(error) => return error.into(),
            Ok(PeerFrame::Ping(at)) => {
                if let Err(error) = pong(ctx, hello.kind, at, writer).await {
                    return error;
                }
            }
            Ok(PeerFrame::Pong { .. }) => {
                return StreamError::Ended("received an unexpected ping response");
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
        PeerFrame::Node(_) | PeerFrame::Ping(_) | PeerFrame::Pong { .. } => true,
    }
}

/// Replies to a ping on an inbound stream.
async fn pong(
    ctx: &Context,
    kind: StreamKind,
    at: u64,
    writer: &mut dyn WriteHalf,
) -> Result<(), StreamError> {
    let mut out = BytesMut::new();
    let wall_ms = ctx.io.clock.wall_ms();
    put_peer_frame(&PeerFrame::Pong { at, wall_ms }, &mut out);
    write(writer, out.freeze(), &*ctx.io.clock, silence_max(kind)).await
}
