//! `Connections` as an application would supply them, on top of the simulated network.

use super::launch::peer_url;
use super::select::race;
use bytes::BytesMut;
use quorate_engine::Connections;
use quorate_engine::io::{Connection, Io, TaskKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

/// Takes the peer port of `host`, so that the member could not. A stream buffers `buffer_bytes`, and so
/// splits any larger write.
pub async fn listen(io: &Io, host: usize, buffer_bytes: usize) -> Connections {
    let address = peer_url(host).trim_start_matches("http://").to_owned();
    let mut listener = io.net.listen(address).await.expect("a new process has a free port");
    let dialer = io.clone();
    let connections = Connections::new(move |address| {
        let io = dialer.clone();
        async move { Ok(relay(&io, io.net.dial(address).await?, buffer_bytes)) }
    });
    let (acceptor, member) = (io.clone(), connections.clone());
    let accept = async move {
        while let Ok(connection) = listener.accept().await {
            let remote = connection.peer.clone();
            member.accept(relay(&acceptor, connection, buffer_bytes), remote);
        }
    };
    io.tasks.spawn("accept", TaskKind::Shared, Box::pin(accept));
    connections
}

/// Returns a stream that ends when either side closes.
fn relay(io: &Io, connection: Connection, buffer_bytes: usize) -> DuplexStream {
    let Connection { mut reader, mut writer, .. } = connection;
    let (stream, other_end) = tokio::io::duplex(buffer_bytes);
    let (mut from_member, mut to_member) = tokio::io::split(other_end);
    let send = async move {
        let mut bytes = BytesMut::with_capacity(buffer_bytes);
        while from_member.read_buf(&mut bytes).await.is_ok_and(|length| length > 0) {
            // After an error, the member may still read what has arrived.
            let _ = writer.write_all(bytes.split().freeze()).await;
            bytes.reserve(buffer_bytes);
        }
    };
    let receive = async move {
        let mut bytes = BytesMut::new();
        while reader.read(&mut bytes).await.is_ok_and(|length| length > 0) {
            let _ = to_member.write_all(&bytes.split()).await;
        }
    };
    io.tasks.spawn("relay", TaskKind::Shared, Box::pin(async { _ = race(send, receive).await }));
    stream
}
