//! A TCP relay that adds latency without limiting throughput. Unlike netem, it needs no privileges.

use bytes::Bytes;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_IN_FLIGHT_MAX: usize = 4_096;

/// Relays each connection of `listener` to `port` on 127.0.0.1, with `delay` in each direction.
pub async fn relay(listener: TcpListener, port: u16, delay: Duration) {
    loop {
        let (near, _) = listener.accept().await.expect("a connection");
        let Ok(far) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
        let [(near_reader, near_writer), (far_reader, far_writer)] = [near, far].map(|socket| {
            socket.set_nodelay(true).expect("a TCP socket");
            socket.into_split()
        });
        tokio::spawn(copy(near_reader, far_writer, delay));
        tokio::spawn(copy(far_reader, near_writer, delay));
    }
}

async fn copy(mut reader: OwnedReadHalf, mut writer: OwnedWriteHalf, delay: Duration) {
    let (sender, mut in_flight) = tokio::sync::mpsc::channel(CHUNKS_IN_FLIGHT_MAX);
    tokio::spawn(async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            let chunk = Bytes::copy_from_slice(&buffer[..length]);
            if sender.send((Instant::now() + delay, chunk)).await.is_err() {
                break;
            }
        }
    });
    while let Some((due, chunk)) = in_flight.recv().await {
        tokio::time::sleep_until(due).await;
        if writer.write_all(&chunk).await.is_err() {
            break;
        }
    }
}
