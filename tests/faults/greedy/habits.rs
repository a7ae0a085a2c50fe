//! Sends one burst. A member may refuse or disconnect a greedy client, which then connects again.

use super::plan::{BURST_DURATION, Burst, Habit, Protocol};
use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::SendRequest;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const PIPELINED: usize = 1_000;
/// The number of requests that a client cancels at once, or does not read.
const ABANDONED: usize = 150;
const REPEATERS: usize = 8;
/// Long enough for the member's buffers to fill.
const STALL_DURATION: Duration = Duration::from_secs(5);
/// A response that pauses for this long is taken for an endless stream, and requested again.
const REPEAT_PATIENCE: Duration = Duration::from_millis(300);
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);

type Attempt<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Default)]
pub struct Counts {
    pub sent: AtomicU64,
    /// Responses that began as a success.
    pub served: AtomicU64,
}

struct Client<'a> {
    burst: &'a Burst,
    body: Bytes,
    /// The number of requests that it has open at a time.
    requests: usize,
    counts: Counts,
}

pub async fn send(burst: &Burst) -> Counts {
    let (requests, messages) = match (burst.habit, burst.is_client_streaming) {
        (Habit::Pipeline, true) => (1, PIPELINED),
        (Habit::Pipeline, false) => (PIPELINED, 1),
        (Habit::Cancel | Habit::StopReading, true) => (ABANDONED, 10),
        (Habit::Cancel | Habit::StopReading, false) => (ABANDONED, 1),
        (Habit::Repeat, _) => (REPEATERS, 1),
    };
    let body = burst.request.body.repeat(messages).into();
    let client = Client { burst, body, requests, counts: Counts::default() };
    let duration = if burst.habit == Habit::StopReading { STALL_DURATION } else { BURST_DURATION };
    let sending = async {
        loop {
            let _ = client.run().await;
            sleep(RECONNECT_PAUSE).await;
        }
    };
    let _ = timeout(duration, sending).await;
    client.counts
}

impl Client<'_> {
    /// Returns when its connections have failed.
    async fn run(&self) -> Attempt {
        match (self.burst.protocol, self.burst.habit) {
            (Protocol::Http1, Habit::Pipeline) => self.http1(self.requests).await?,
            (Protocol::Http1, _) => self.keep_open(|| self.http1(1)).await,
            (Protocol::Grpc | Protocol::Http2, _) => {
                let mut settings = h2::client::Builder::new();
                settings.initial_connection_window_size(16 << 20);
                settings.max_concurrent_reset_streams(100 * ABANDONED);
                let (connection, driver) = settings.handshake(self.connect().await?).await?;
                // Dropping the set closes the connection.
                let mut tasks = JoinSet::new();
                tasks.spawn(driver);
                self.keep_open(|| self.http2(connection.clone())).await;
            }
        }
        Ok(())
    }

    /// Runs `self.requests` loops of requests, each until one fails.
    async fn keep_open<F: Future<Output = Attempt>>(&self, request: impl Fn() -> F) {
        let is_cancelled = self.burst.habit == Habit::Cancel;
        let repeat = || async {
            loop {
                let outcome = match is_cancelled {
                    true => timeout(self.burst.cancel_after, request()).await.unwrap_or(Ok(())),
                    false => request().await,
                };
                if outcome.is_err() {
                    break;
                }
            }
        };
        join_all((0..self.requests).map(|_| repeat())).await;
    }

    async fn connect(&self) -> Attempt<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        // The polite tenant is on another host.
        socket.bind(([127, 0, 0, 2], 0).into())?;
        let stream = socket.connect(self.burst.address.parse()?).await?;
        stream.set_nodelay(true)?;
        // Sockets in TIME_WAIT would use up the ports.
        stream.set_zero_linger()?;
        Ok(stream)
    }

    fn method(&self) -> &'static str {
        if self.body.is_empty() { "GET" } else { "POST" }
    }

    /// Waits for more of a response, if and for as long as the habit says.
    async fn read<T>(&self, more: impl Future<Output = T>) -> Option<T> {
        match self.burst.habit {
            Habit::Cancel | Habit::StopReading => pending().await,
            Habit::Pipeline => Some(more.await),
            Habit::Repeat => timeout(REPEAT_PATIENCE, more).await.ok(),
        }
    }

    async fn http2(&self, connection: SendRequest<Bytes>) -> Attempt {
        let Burst { address, request, headers, is_client_streaming, .. } = self.burst;
        let uri = format!("http://{address}{}", request.path);
        let mut head = http::Request::builder().method(self.method()).uri(uri);
        for (name, value) in headers {
            head = head.header(*name, value);
        }
        let head = head.body(()).expect("valid headers");
        let (response, mut upload) = connection.ready().await?.send_request(head, false)?;
        upload.send_data(self.body.clone(), !is_client_streaming)?;
        self.counts.sent.fetch_add(1, Ordering::Relaxed);

        let response = response.await?;
        if response.status().is_success() && !response.headers().contains_key("grpc-status") {
            self.counts.served.fetch_add(1, Ordering::Relaxed);
        }
        let mut download = response.into_body();
        while let Some(Some(chunk)) = self.read(download.data()).await {
            download.flow_control().release_capacity(chunk?.len())?;
        }
        Ok(())
    }

    /// Sends `count` requests on a new connection.
    async fn http1(&self, count: usize) -> Attempt {
        let Burst { address, request, headers, .. } = self.burst;
        let mut head =
            format!("{} {} HTTP/1.1\r\nhost: {address}\r\n", self.method(), request.path);
        for (name, value) in headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += &format!("content-length: {}\r\n", self.body.len());
        let mut stream = self.connect().await?;
        let (mut reader, mut writer) = stream.split();
        let upload = async {
            for number in 1..=count {
                let close = if number == count { "connection: close\r\n" } else { "" };
                writer.write_all(format!("{head}{close}\r\n").as_bytes()).await?;
                self.counts.sent.fetch_add(1, Ordering::Relaxed);
                writer.write_all(&self.body).await?;
            }
            Attempt::Ok(())
        };
        let download = async {
            let mut buffer = vec![0; 16 << 10];
            // Only a response that has begun can pause.
            reader.readable().await?;
            while let Some(Ok(length @ 1..)) = self.read(reader.read(&mut buffer)).await {
                if buffer[..length].starts_with(b"HTTP/1.1 200") {
                    self.counts.served.fetch_add(1, Ordering::Relaxed);
                }
            }
            Ok(())
        };
        futures_util::future::try_join(upload, download).await.map(drop)
    }
}
