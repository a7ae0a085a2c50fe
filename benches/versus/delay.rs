//! A TCP relay that adds latency without limiting throughput. Unlike netem, it needs no privileges.

use bytes::Bytes;
use quorate_raft::types::prng::Prng;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_IN_FLIGHT_MAX: usize = 4_096;
/// The least time after which Linux sends a lost segment again.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// What happens to a connection's data, in each direction.
#[derive(Clone, Copy, Default)]
pub struct Condition {
    pub delay: Duration,
    /// The share of the chunks that are delayed as if TCP had to repeat them. At 100, none arrives.
    pub loss_percent: u64,
}

/// A condition that can change while connections use it.
pub type Link = Arc<Mutex<Condition>>;

/// Relays each connection of `listener` to `port` on 127.0.0.1, over the link for its source address.
pub async fn relay(listener: TcpListener, port: u16, link_from: impl Fn(SocketAddr) -> Link) {
    loop {
        let (near, source) = listener.accept().await.expect("a connection");
        let Ok(far) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
        let [(near_reader, near_writer), (far_reader, far_writer)] = [near, far].map(|socket| {
            socket.set_nodelay(true).expect("a TCP socket");
            socket.into_split()
        });

        let link = link_from(source);
        let seed = u64::from(source.port());
        tokio::spawn(copy(near_reader, far_writer, link.clone(), Prng::new(seed)));
        tokio::spawn(copy(far_reader, near_writer, link, Prng::new(!seed)));
    }
}

async fn copy(mut reader: OwnedReadHalf, mut writer: OwnedWriteHalf, link: Link, mut prng: Prng) {
    let (sender, mut in_flight) = tokio::sync::mpsc::channel(CHUNKS_IN_FLIGHT_MAX);
    tokio::spawn(async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            let chunk = Bytes::copy_from_slice(&buffer[..length]);
            if sender.send((Instant::now(), chunk)).await.is_err() {
                break;
            }
        }
    });

    let condition = || *link.lock().expect("no holder panics");
    while let Some((mut sent, chunk)) = in_flight.recv().await {
        while prng.below(100) < condition().loss_percent {
            sent += RETRANSMISSION;
            tokio::time::sleep_until(sent).await;
        }

        // Even a timer that is due would wait for the runtime's next millisecond.
        let delay = condition().delay;
        if !delay.is_zero() {
            tokio::time::sleep_until(sent + delay).await;
        }
        if writer.write_all(&chunk).await.is_err() {
            break;
        }
    }
}
