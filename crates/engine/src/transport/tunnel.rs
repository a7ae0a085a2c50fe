//! A tunnel is a stream between two members that carries unframed bytes in both directions after
//! the handshake. A member that has no replica of a group uses one to relay its clients to a member
//! that has. Only a member that has proved its identity can open a tunnel.
//!
//! A tunnel does not interpret the bytes, and ends when either side closes it.

use super::dial;
use super::handshake::StreamKind;
use super::state::{Context, Inner, Peer, Tunnel};
use super::wire::Stream;
use crate::io::{TaskKind, biased_select};
use crate::types::NodeId;
use bytes::BytesMut;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};
use tokio::sync::oneshot;

/// Size of the buffer between the socket and the tunnel's user, in each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// Returns a tunnel that connects in the background, and a receiver that learns whether it has.
pub(super) fn open(ctx: Arc<Context>, peer: Arc<Peer>) -> (Tunnel, oneshot::Receiver<()>) {
    let (near, far) = duplex(BUFFER_BYTES);
    let (on_connected, connected) = oneshot::channel();

    let tasks = ctx.io.tasks.clone();
    let task = async move {
        for addr in peer.addrs() {
            if let Ok((stream, _)) = dial::connect(&ctx, &peer, StreamKind::Tunnel, &addr).await {
                _ = on_connected.send(());
                return carry(stream, far).await;
            }
        }
    };
    tasks.spawn("peer-tunnel", TaskKind::Shared, Box::pin(task));
    (near, connected)
}

pub(super) async fn serve(inner: &Inner, from: NodeId, stream: Stream) {
    let (near, far) = duplex(BUFFER_BYTES);
    // This member will trust what the peer says about its clients' certificates, so the peer must
    // have proved its identity. The handshake demands that proof only from a peer that has
    // published its data directory's ID. So refuse the tunnel if the peer has not published one.
    let is_proven = inner.ctx.book().published(from).is_some();
    if is_proven && inner.opened.try_send(near).is_ok() {
        carry(stream, far).await;
    }
}

async fn carry(Stream { mut reader, mut writer }: Stream, end: Tunnel) {
    let (mut from_user, mut to_user) = split(end);
    let inward = async {
        while let Ok(bytes) = reader.bytes().await {
            if bytes.is_empty() || to_user.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    let outward = async {
        let mut bytes = BytesMut::with_capacity(BUFFER_BYTES);
        while let Ok(1..) = from_user.read_buf(&mut bytes).await {
            if writer.write_all(bytes.split().freeze()).await.is_err() {
                return;
            }
            bytes.reserve(BUFFER_BYTES);
        }
    };

    biased_select! {
        () = inward => {},
        () = outward => {},
    }
}
