//! Shows a cluster that one of its members has lost its data directory.
//!
//! Such a member refuses to start before it has a transport, so its peers would see only that it is
//! unreachable. It therefore begins one handshake with each of them. They refuse it, and report the
//! reason in their log output and metrics.

use super::frame::Greeting;
use super::handshake::{LocalIdentity, StreamKind, Verdict};
use super::roster;
use super::timeouts::Timeouts;
use super::wire::{FrameReader, StreamError, dial, greeting_bytes, write};
use crate::io::Io;
use crate::types::url::address_of;
use crate::types::version::QUORATE_VERSION;
use crate::types::{ClusterId, Incarnation, Member, NodeId};

/// Presents a new data directory to `peer`, as member `node` of `cluster`.
pub async fn lost_directory(
    io: &Io,
    cluster: ClusterId,
    node: NodeId,
    peer: &Member,
) -> Result<(), StreamError> {
    let Some(addr) = peer.peer_urls.first().map(|url| address_of(url)) else { return Ok(()) };
    // A peer that does not know the registered directory yet might accept this one.
    let list = roster::ask(io, &addr, Timeouts::default()).await?;
    if !list.members.iter().any(|member| member.id == node && !member.client_urls.is_empty()) {
        return Ok(());
    }

    // The defaults suffice, because a peer that is too slow for them only misses a log line.
    let timeouts = Timeouts::default();
    present(io, &addr, timeouts, peer.id, cluster, node, Incarnation::default()).await.map(drop)
}

/// Returns the verdict of `peer` at `addr` on the data directory `incarnation` of member `node`. The
/// hello has no proofs, so even the registered directory is refused, but only as `Unproven`.
pub(crate) async fn present(
    io: &Io,
    addr: &str,
    timeouts: Timeouts,
    peer: NodeId,
    cluster: ClusterId,
    node: NodeId,
    incarnation: Incarnation,
) -> Result<Verdict, StreamError> {
    let local = LocalIdentity {
        cluster,
        node,
        incarnation,
        server_version: QUORATE_VERSION.to_string(),
        peer_urls: Vec::new(),
    };
    let hello = Greeting::Hello(local.hello(peer, StreamKind::Messages, 0));

    let mut connection = dial(io, addr, timeouts).await?;
    let mut reader = FrameReader::new(connection.reader);
    // The peer checks the directory in the second hello.
    for _ in 0..2 {
        write(&mut *connection.writer, greeting_bytes(&hello), &*io.clock, timeouts.handshake())
            .await?;
        if let Greeting::Reply(reply) = reader.greeting(&*io.clock, timeouts).await? {
            return Ok(reply.verdict);
        }
    }
    Err(StreamError::Ended("the peer did not complete the handshake"))
}
