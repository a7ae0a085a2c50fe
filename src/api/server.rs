//! The listener, and the threads that serve clients. The one file of `api` that names tokio's
//! sockets and starts anything.
//!
//! gRPC and plain HTTP/1.1 share each port, with certificates or without; the first bytes of a
//! connection tell which it is. Connections are accepted on the first serving thread and handed to the one
//! with the fewest: each thread runs a runtime of its own, so a connection's requests never
//! change threads and wake nobody else's. (Measured: 1.5 to 1.9 times the requests per second of
//! one runtime that steals work, for half the CPU.)
//!
//! It knows nothing of what is asked: an `Answer` does.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the listener is an edge: real sockets and threads are what it is for"
)]

use super::authority::{Mended, Originals};
use super::caller::CertificateName;
use super::intake::Load;
use super::relay;
use super::rpcs::{Counters, add};
use crate::io::biased_select;
use crate::io::descriptors::CLIENTS;
use crate::io::sockets::{self, Acceptor, Bound, Loose, Place, SocketOptions};
use crate::tls::stream::{Ahead, Stream};
use crate::tls::{Door, Guest, Port, Side};
use crate::transport::Tunnel;
use crate::types::url::Url;
use bytes::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::codegen::{Body, Service, StdError, http};

/// What the server asks for each request. Cloned for each, so a clone must be cheap.
pub trait Answer: Clone + Send + Sync + 'static {
    type Body: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static;
    type Future: Future<Output = http::Response<Self::Body>> + Send + Unpin + 'static;

    /// `via` is how the request's connection came in.
    fn answer<B>(&self, request: http::Request<B>, via: &Via) -> Self::Future
    where
        B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static;

    /// Where other members pass their clients' requests on. For whoever asks first.
    fn tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        None
    }

    /// What a serving thread has to do besides, for as long as it serves.
    fn beside(&self) -> impl Future<Output = ()> + Send + 'static {
        std::future::ready(())
    }
}

/// What a port is there for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Serves {
    #[default]
    Everything,
    /// gRPC alone, where HTTP has ports of its own (`--listen-client-http-urls`).
    Grpc,
    /// All but gRPC.
    Http,
    /// Metrics and health (`--listen-metrics-urls`).
    Status,
    /// What members' ports answer to those who are no members.
    Strangers,
}

/// A URL to listen at. Two with the same address and another scheme share a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub url: Url,
    pub serves: Serves,
    /// The port is this keyspace's alone.
    pub keyspace: Option<String>,
}

/// A connection, as far as an answer may depend on it.
#[derive(Clone, Debug, Default)]
pub struct Via {
    pub serves: Serves,
    pub is_secure: bool,
    /// Of the certificate that was shown and verified.
    pub certificate: Option<CertificateName>,
    /// Whom the client wanted to reach, by its handshake.
    pub server_name: Option<String>,
    /// What it has said as `:authority` that was none.
    pub originals: Arc<Originals>,
    /// Whose port it is, if it is one keyspace's alone.
    pub keyspace: Option<String>,
    /// It is another member's tunnel: each request says how it came there (`relay`).
    pub is_relayed: bool,
    pub load: Arc<Load>,
}

/// What all ports have in common.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// For URLs with `https://` and `unixs://`.
    pub secure: Option<Arc<Side>>,
    pub socket: SocketOptions,
    /// Of one connection.
    pub streams_max: u32,
    /// A silent HTTP/2 client is asked after this (`None`: never), and dropped when it stays silent
    /// for so long.
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
}

impl Default for ServerOptions {
    fn default() -> ServerOptions {
        ServerOptions {
            secure: None,
            socket: SocketOptions::default(),
            streams_max: u32::MAX,
            keepalive_interval: Some(KEEPALIVE_INTERVAL),
            keepalive_timeout: KEEPALIVE_TIMEOUT,
        }
    }
}

/// Accepted connections on their way to a thread; beyond it they wait in the kernel.
const HANDOVER_MAX: usize = 256;
/// For the first byte, and for a whole handshake with certificates. Long, because there are
/// clients that connect well before they have something to ask (grpc-go's servers wait as long).
const PATIENCE: Duration = Duration::from_secs(120);
/// How long an HTTP/1.1 connection may wait for its next request. Clients' pools give up idle
/// connections sooner, so they do not send a request just as the server closes.
const HTTP1_IDLE_MAX: Duration = Duration::from_secs(30 * 60);
/// How long requests under way may take once the server is told to stop. Streams that never end
/// by themselves are cut off then.
const DRAIN: Duration = Duration::from_millis(500);
/// A pause after a failed accept: out of file descriptors is the usual reason, and trying again
/// at once would spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

/// Flow-control credit of a whole connection. h2 ends a connection on which too many small
/// frames wait unread, and counts them against half of this window.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Flow-control credit of one stream: the largest request fits without a round trip.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Answer bytes that h2 holds for one stream before it stops asking for more: what an answer costs
/// that nobody reads.
const STREAM_SEND_BYTES: usize = 256 << 10;
/// What a connection may read and write before those beside it get their turn. Headers of a request
/// are a few bytes once they have been sent before: this many are some hundred requests.
const TURN_BYTES: usize = 16 << 10;
/// Written bytes that wait for more or for the flush: the head of a frame, and the first KiB of what it
/// carries, which HTTP/2 writes ahead of the rest.
const HELD_BYTES_MAX: usize = 2 << 10;
/// Cancelled requests that a client may leave behind before it is taken for an attacker; the
/// default of 20 hits clients that cancel a lot.
const PENDING_RESETS_MAX: usize = 1024;
/// Metadata of one request: auth tokens are the largest part.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// etcd's: a silent client is asked after two hours, and dropped when it stays silent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// A running server. Dropping it stops it.
#[derive(Debug)]
pub struct Server {
    /// With what resolves when the thread is about to end.
    threads: Vec<(JoinHandle<()>, oneshot::Receiver<()>)>,
    stops: Vec<Arc<Stop>>,
    addresses: Vec<SocketAddr>,
}

impl Server {
    /// Serves at `ports` on one thread for each of `shards`; `make` builds what answers on a
    /// thread. `strangers` are those who speak HTTP to the peers' ports.
    pub fn start<A: Answer>(
        ports: Vec<OpenPort>,
        strangers: Option<mpsc::Receiver<Guest>>,
        options: &ServerOptions,
        shards: &Arc<[Arc<Counters>]>,
        make: impl Fn(Arc<Counters>) -> A,
    ) -> io::Result<Server> {
        assert!(!shards.is_empty(), "a server needs a thread");
        let addresses = ports.iter().filter_map(|port| port.bound.tcp_address()).collect();

        let mut workers = Vec::new();
        let mut inboxes = Vec::new();
        for _ in shards.iter() {
            let (sender, inbox) = mpsc::channel(HANDOVER_MAX);
            workers.push(Worker { sender, open: Arc::default() });
            inboxes.push(inbox);
        }
        let stops: Vec<Arc<Stop>> = shards.iter().map(|_| Arc::default()).collect();
        let mut server = Server { threads: Vec::new(), stops: stops.clone(), addresses };
        let mut accept = Some((ports, strangers, workers.clone()));
        for (number, inbox) in inboxes.into_iter().enumerate() {
            let serving = Serving {
                answer: make(shards[number].clone()),
                counters: shards[number].clone(),
                open: workers[number].open.clone(),
                stop: stops[number].clone(),
                options: options.clone(),
            };
            // The first thread also accepts.
            let accept = accept.take();
            let (ending, ended) = oneshot::channel();
            let thread =
                std::thread::Builder::new().name(format!("client-{number}")).spawn(move || {
                    serving.run(inbox, accept);
                    // Nobody may be waiting any more.
                    let _ = ending.send(());
                })?;
            server.threads.push((thread, ended));
        }
        Ok(server)
    }

    /// Where it listens, ports filled in that were given as 0.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Accepts nothing more, lets requests under way finish for a moment, and ends the threads.
    /// The caller's own runtime goes on meanwhile: those requests may need it.
    pub async fn stop(mut self) {
        self.tell();
        for (_, ended) in &mut self.threads {
            // An error says that the thread has panicked, which is an end as well.
            let _ = ended.await;
        }
    }

    fn tell(&self) {
        for stop in &self.stops {
            stop.set();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.tell();
        for (thread, _) in self.threads.drain(..) {
            // A panic of the thread has been reported already.
            let _ = thread.join();
        }
    }
}

/// A port that is listened at and not served yet: who connects waits.
#[derive(Debug)]
pub struct OpenPort {
    bound: Bound,
    entrance: Arc<Entrance>,
}

/// How one gets in at a port, and what for.
#[derive(Debug)]
struct Entrance {
    door: Door,
    serves: Serves,
    keyspace: Option<String>,
}

/// Listens at every endpoint. Errors name the URL.
pub fn open(endpoints: &[Endpoint], options: &ServerOptions) -> io::Result<Vec<OpenPort>> {
    let mut open: Vec<OpenPort> = Vec::new();
    for (at, endpoint) in endpoints.iter().enumerate() {
        let address = endpoint.url.authority();
        let is_same = |other: &&Endpoint| other.url.authority() == address;
        if let Some(other) = endpoints[..at].iter().find(is_same) {
            if other.keyspace != endpoint.keyspace {
                let text = format!(
                    "{} is already used by another keyspace; give each keyspace its own port",
                    endpoint.url
                );
                return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
            }
            continue;
        }
        let together = endpoints.iter().filter(is_same).map(|other| other.url.scheme().is_secure());
        let (secure, plain): (Vec<bool>, Vec<bool>) = together.partition(|secure| *secure);
        let fail = |error: io::Error| {
            let text = format!("cannot listen at {}: {error}", endpoint.url);
            io::Error::new(error.kind(), text)
        };
        let side = options.secure.clone().filter(|_| !secure.is_empty());
        if side.is_none() && !secure.is_empty() {
            return Err(fail(io::Error::other(
                "TLS key/cert (--cert-file, --key-file) must be provided for HTTPS",
            )));
        }
        let place = match endpoint.url.scheme().is_unix() {
            true => Place::Unix(endpoint.url.host().to_string()),
            false => Place::Tcp(address),
        };
        let bound = sockets::bind(&place, options.socket).map_err(fail)?;
        let door = Door::new(Port::Clients, !plain.is_empty(), side, PATIENCE);
        let entrance = Arc::new(Entrance {
            door,
            serves: endpoint.serves,
            keyspace: endpoint.keyspace.clone(),
        });
        open.push(OpenPort { bound, entrance });
    }
    Ok(open)
}

/// One serving thread as the acceptor sees it.
#[derive(Clone)]
struct Worker {
    sender: mpsc::Sender<Arrival>,
    open: Arc<AtomicUsize>,
}

/// A connection on its way to a thread.
enum Arrival {
    /// Nothing of it has been read.
    New(Loose, Arc<Entrance>),
    /// From a peers' port, whose runtime goes on watching it.
    Stranger(Guest),
    Member(Tunnel),
}

/// One serving thread.
struct Serving<A> {
    answer: A,
    counters: Arc<Counters>,
    /// Connections this thread has or is about to get.
    open: Arc<AtomicUsize>,
    stop: Arc<Stop>,
    options: ServerOptions,
}

type Accepting = (Vec<OpenPort>, Option<mpsc::Receiver<Guest>>, Vec<Worker>);

impl<A: Answer> Serving<A> {
    fn run(self, inbox: mpsc::Receiver<Arrival>, accept: Option<Accepting>) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .on_thread_park(crate::io::memory::tidy)
            .build()
            .expect("the kernel has room for one more epoll");
        runtime.block_on(async {
            // Ends with the runtime: the last answers need it.
            tokio::spawn(self.answer.beside());
            let mut accepting = JoinSet::new();
            if let Some((ports, strangers, workers)) = accept {
                for OpenPort { bound, entrance } in ports {
                    let acceptor =
                        bound.watch(&CLIENTS).expect("a listening socket can be watched");
                    accepting.spawn(accept_all(acceptor, entrance, workers.clone()));
                }
                if let Some(tunnels) = self.answer.tunnels() {
                    accepting.spawn(accept_from(tunnels, Arrival::Member, workers.clone()));
                }
                if let Some(strangers) = strangers {
                    accepting.spawn(accept_from(strangers, Arrival::Stranger, workers));
                }
            }
            let connections = self.serve(inbox).await;
            // Closes the listeners: whoever connects from now on is refused.
            drop(accepting);
            let drained = async {
                let mut connections = connections;
                while connections.join_next().await.is_some() {}
            };
            let _ = tokio::time::timeout(DRAIN, drained).await;
        });
    }

    /// Serves what arrives until told to stop; what is still open then comes back.
    async fn serve(&self, mut inbox: mpsc::Receiver<Arrival>) -> JoinSet<()> {
        let builder = Arc::new(builder(&self.options));
        let mut connections = JoinSet::new();
        let mut stopped = pin!(self.stop.wait());
        loop {
            let arrived = biased_select! {
                () = &mut stopped => return connections,
                _ = connections.join_next(), if !connections.is_empty() => continue,
                arrived = inbox.recv() => arrived,
            };
            let Some(arrival) = arrived else {
                // Nobody accepts any more.
                stopped.await;
                return connections;
            };
            connections.spawn(self.connection(arrival, builder.clone()));
        }
    }

    fn connection(
        &self,
        arrival: Arrival,
        builder: Arc<auto::Builder<TokioExecutor>>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let (answer, counters, stop) =
            (self.answer.clone(), self.counters.clone(), self.stop.clone());
        let leave = Leave(self.open.clone());
        async move {
            let _leave = leave;
            let is_relayed = matches!(arrival, Arrival::Member(_));
            let builder = if is_relayed { Arc::new(tunnel_builder()) } else { builder };
            let (guest, serves, keyspace) = match arrival {
                Arrival::Member(tunnel) => {
                    let guest = Guest {
                        stream: Stream::Inside(Ahead::new(tunnel)),
                        common_name: None,
                        server_name: None,
                    };
                    (Some(guest), Serves::Everything, None)
                }
                Arrival::Stranger(guest) => (Some(guest), Serves::Strangers, None),
                Arrival::New(loose, entrance) => biased_select! {
                    () = stop.wait() => return,
                    guest = entrance.door.receive(loose) => {
                        (guest, entrance.serves, entrance.keyspace.clone())
                    },
                },
            };
            let Some(Guest { stream, common_name, server_name }) = guest else { return };
            let is_secure = matches!(stream, Stream::Secure(_));
            let certificate = common_name.map(CertificateName);
            let (load, originals) = Default::default();
            let via = Via {
                serves,
                is_secure,
                certificate,
                server_name,
                originals,
                keyspace,
                is_relayed,
                load,
            };
            let io = Mended::new(Counted::new(stream, counters), via.originals.clone());
            let service = TowerToHyperService::new(Answering { answer, via: Arc::new(via) });
            let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
            biased_select! {
                // How a connection ends is the client's affair: it hears of it itself.
                _ = connection.as_mut() => return,
                () = stop.wait() => connection.as_mut().graceful_shutdown(),
            }
            let _ = connection.await;
        }
    }
}

fn builder(options: &ServerOptions) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HTTP1_IDLE_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .max_send_buf_size(STREAM_SEND_BYTES)
        .max_concurrent_streams(options.streams_max)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        // gRPC has no use for it.
        .auto_date_header(false);
    builder
}

/// Many clients share a tunnel: none of them may use up what the connection has.
fn tunnel_builder() -> auto::Builder<TokioExecutor> {
    let keepalive_interval = Some(KEEPALIVE_TIMEOUT);
    let mut builder = builder(&ServerOptions { keepalive_interval, ..ServerOptions::default() });
    builder
        .http2()
        .initial_connection_window_size(relay::CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(relay::STREAM_WINDOW_BYTES)
        .max_header_list_size(8 * HEADER_BYTES_MAX)
        .max_local_error_reset_streams(None)
        .max_pending_accept_reset_streams(64 * PENDING_RESETS_MAX);
    builder
}

async fn accept_all(acceptor: Acceptor, entrance: Arc<Entrance>, workers: Vec<Worker>) {
    loop {
        match acceptor.accept().await {
            Ok(loose) => {
                if !hand_over(Arrival::New(loose, entrance.clone()), &workers).await {
                    return;
                }
            }
            Err(error) => {
                entrance.door.cannot_accept(&error);
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn accept_from<T>(
    mut from: mpsc::Receiver<T>,
    arrive: fn(T) -> Arrival,
    workers: Vec<Worker>,
) {
    while let Some(guest) = from.recv().await {
        if !hand_over(arrive(guest), &workers).await {
            return;
        }
    }
}

/// To the thread with the fewest connections. False when the threads end.
async fn hand_over(arrival: Arrival, workers: &[Worker]) -> bool {
    let least = workers.iter().min_by_key(|worker| worker.open.load(Ordering::Relaxed));
    let worker = least.expect("a server has a thread");
    worker.open.fetch_add(1, Ordering::Relaxed);
    worker.sender.send(arrival).await.is_ok()
}

/// Lets the thread look for what has come from others, and serve them.
pub async fn others_first() {
    tokio::task::yield_now().await;
}

/// Tells the acceptor that a connection is gone, however it went.
struct Leave(Arc<AtomicUsize>);

impl Drop for Leave {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A switch that goes one way. Each thread has its own, so that waiting for it touches nothing
/// that other threads touch.
#[derive(Debug, Default)]
struct Stop {
    is_set: AtomicBool,
    changed: Notify,
}

impl Stop {
    fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.changed.notify_waiters();
    }
    async fn wait(&self) {
        let mut changed = pin!(self.changed.notified());
        // Listening before looking: a switch thrown in between is not missed.
        changed.as_mut().enable();
        if !self.is_set.load(Ordering::Acquire) {
            changed.await;
        }
    }
}

/// An `Answer` as the service that hyper calls.
#[derive(Clone)]
struct Answering<A> {
    answer: A,
    via: Arc<Via>,
}

impl<A, B> Service<http::Request<B>> for Answering<A>
where
    A: Answer,
    B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static,
{
    type Response = http::Response<A::Body>;
    type Error = std::convert::Infallible;
    type Future = Infallibly<A::Future>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        Infallibly(self.answer.answer(request, &self.via))
    }
}

struct Infallibly<F>(F);

impl<F: Future + Unpin> Future for Infallibly<F> {
    type Output = Result<F::Output, std::convert::Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(Ok)
    }
}

/// A stream that counts what goes through it, and makes way for the other connections of its thread
/// now and then: who has much to say would otherwise be listened to until there is no more.
struct Counted {
    stream: Stream,
    counters: Arc<Counters>,
    /// Written and not sent: short pieces wait for the next or for the flush.
    held: Vec<u8>,
    /// What it has read and written since it last had to wait.
    turn_bytes: usize,
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_turn(cx));
        let before = buf.filled().len();
        let outcome = Pin::new(&mut self.stream).poll_read(cx, buf);
        let read = buf.filled().len() - before;
        add(&self.counters.bytes_received, read as u64);
        self.turn_bytes = if outcome.is_pending() { 0 } else { self.turn_bytes + read };
        outcome
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_turn(cx));
        if self.held.len() + buf.len() <= HELD_BYTES_MAX {
            self.held.extend_from_slice(buf);
            return Poll::Ready(Ok(buf.len()));
        }
        loop {
            let sent = ready!(self.poll_send(cx, buf))?;
            if sent > 0 {
                return Poll::Ready(Ok(sent));
            }
        }
    }
    /// With it, HTTP/2 would send each frame of more than 256 bytes by itself, and a page of small answers
    /// or events would be as many calls of the kernel. Instead it collects what is below 1 KiB, and the
    /// head of what is longer waits here for the rest.
    fn is_write_vectored(&self) -> bool {
        false
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            ready!(self.poll_send(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            ready!(self.poll_send(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Counted {
    fn new(stream: Stream, counters: Arc<Counters>) -> Counted {
        Counted { stream, counters, held: Vec::new(), turn_bytes: 0 }
    }

    /// Not ready once when a turn is over; the task comes again after those that wait.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.turn_bytes < TURN_BYTES {
            return Poll::Ready(());
        }
        self.turn_bytes = 0;
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Sends what is held and as much of `more` as the socket takes: how much that was of `more`, which
    /// is not in vain only if something was sent.
    fn poll_send(&mut self, cx: &mut Context<'_>, more: &[u8]) -> Poll<io::Result<usize>> {
        let held = std::mem::take(&mut self.held);
        let pieces = [io::IoSlice::new(&held), io::IoSlice::new(more)];
        let stream = Pin::new(&mut self.stream);
        let outcome = match held.is_empty() {
            true => stream.poll_write(cx, more),
            false => stream.poll_write_vectored(cx, &pieces),
        };
        let sent = match &outcome {
            Poll::Ready(Ok(sent)) => *sent,
            _ => 0,
        };
        add(&self.counters.bytes_sent, sent as u64);
        self.turn_bytes += sent;
        if sent < held.len() {
            self.held = held[sent..].to_vec();
        }
        match ready!(outcome)? {
            0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            _ => Poll::Ready(Ok(sent.saturating_sub(held.len()))),
        }
    }
}

#[cfg(test)]
mod tests;
