//! Shows a cluster that one of its members has lost its data directory.
//!
//! Such a member refuses to start before it has a transport, so its peers would see only that it is
//! unreachable. It therefore begins one handshake with each of them. They refuse it, and report the
//! reason in their log output and metrics.

use super::frame::Greeting;
use super::handshake::{LocalIdentity, StreamKind};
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
    let list = roster::ask(io, &addr).await?;
    if !list.members.iter().any(|member| member.id == node && !member.client_urls.is_empty()) {
        return Ok(());
    }
    let local = LocalIdentity {
        cluster,
        node,
        incarnation: Incarnation::default(),
        server_version: QUORATE_VERSION.to_string(),
        peer_urls: Vec::new(),
    };
    let hello = Greeting::Hello(local.hello(peer.id, StreamKind::Messages, 0));

    // The defaults suffice, because a peer that is too slow for them only misses a log line.
    let timeouts = Timeouts::default();
    let mut connection = dial(io, &addr, timeouts).await?;
    let mut reader = FrameReader::new(connection.reader);
    // The peer checks the directory in the second hello.
    for _ in 0..2 {
        write(&mut *connection.writer, greeting_bytes(&hello), &*io.clock, timeouts.handshake())
            .await?;
        reader.greeting(&*io.clock, timeouts).await?;
    }
    Ok(())
}
