//! The client listeners and the threads that serve client connections. This is the only file in
//! `api` that uses tokio's sockets or starts threads.
//!
//! gRPC and HTTP/1.1 share each port, with or without TLS; the first bytes of a connection identify
//! the protocol. The first client thread accepts connections and assigns each to the thread with
//! the fewest. Every thread has its own single-threaded runtime, so a connection's requests never
//! change threads or wake another thread. Compared with one work-stealing runtime, this was
//! measured at 1.5 to 1.9 times the requests per second for half the CPU.
//!
//! The server does not interpret requests. It passes them to an implementation of `RequestHandler`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the listener is an edge: real sockets and threads are what it is for"
)]

use super::authority_rewriter::{AuthorityRewriter, OriginalAuthorities};
use super::counted_stream::CountedStream;
use super::half_close::{HalfClose, LatestRequest};
use super::lingering::Lingering;
use super::read_throttle::{ReadThrottle, UNANSWERED_FRAMES_MAX};
use super::scheduler::RunQueue;
use super::shedding::Shedding;
use super::unread_bodies::UnreadBodies;
use super::whole_lines::{LineBudget, LineJoiner, ResponseBody};
use crate::api::admission::authentication::CertificateName;
use crate::api::admission::in_flight_limits::ConnectionLoad;
use crate::api::hyper_runtime::{Spawner, sleep};
use crate::api::rpc_table::Counters;
use crate::member::clients::{OpenConnection, Source};
use bytes::Bytes;
use http_settings::{Waits, builder, tunnel_builder};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use quorate_engine::io::descriptors::CLIENTS;
use quorate_engine::io::sockets;
use quorate_engine::io::sockets::{
    AcceptedSocket, Acceptor, Bound, Origin, SocketAddress, SocketOptions,
};
use quorate_engine::io::threads::{self, essential};
use quorate_engine::io::tokio_backend::TokioClock;
use quorate_engine::io::{Clock, biased_select, until};
use quorate_engine::tls::stream::{CertificateSummary, Peekable, Stream};
use quorate_engine::tls::{AcceptedConnection, Port, PortAcceptor, TlsContext};
use quorate_engine::transport::Tunnel;
use quorate_engine::types::url::Url;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::{Semaphore, SetOnce, mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::codegen::{Body, Service, StdError, http};

/// The body of a request, whether it comes from a connection or from this member.
pub trait RequestBody:
    Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static
{
}

impl<B> RequestBody for B where
    B: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static
{
}

/// Handles the requests of one client thread. The server clones the handler for each request, so
/// cloning must be cheap.
pub trait RequestHandler: Clone + Send + Sync + 'static {
    type Body: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static;
    type Future: Future<Output = http::Response<Self::Body>> + Send + Unpin + 'static;

    /// Handles one request. `via` describes the connection that the request arrived on.
    fn answer<B: RequestBody>(
        &self,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> Self::Future;

    /// Lists a client's connection for as long as the result exists.
    fn connect(&self, _: Origin, _: Option<&CertificateSummary>) -> Option<OpenConnection> {
        None
    }

    /// Returns whether the response to `path` is a stream of lines.
    fn responds_in_lines(&self, _path: &str) -> bool {
        false
    }

    /// Returns the member's election timeout, from which the server derives its own waits.
    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// Returns whether this member gets less CPU time than it needs, unlike another one.
    fn is_starved(&self) -> bool {
        false
    }

    /// Takes the receiver of inbound tunnels, through which other members forward client requests.
    /// Returns `None` on later calls.
    fn tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        None
    }

    /// Returns a background task, which the client thread runs for as long as that thread serves
    /// requests.
    fn beside(&self) -> impl Future<Output = ()> + Send + 'static {
        std::future::ready(())
    }
}

/// The kinds of request that a port serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Serves {
    #[default]
    Everything,
    /// Only gRPC, because HTTP has separate ports (`--listen-client-http-urls`).
    Grpc,
    /// Everything except gRPC.
    Http,
    /// Only metrics and health checks (`--listen-metrics-urls`).
    Status,
    /// What a peer port tells callers other than this cluster's members: its health and the members.
    Strangers,
}

/// A URL to listen on. Endpoints that differ only in their scheme share a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub url: Url,
    pub serves: Serves,
    /// The keyspace that the port is dedicated to, if any.
    pub keyspace: Option<String>,
}

/// The properties of a connection that can affect how its requests are handled.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    pub serves: Serves,
    pub is_secure: bool,
    /// Common name of the verified client certificate.
    pub common_name: Option<String>,
    /// The same name, if it identifies a user (`--client-cert-auth`).
    pub certificate: Option<CertificateName>,
    /// Server name (SNI) from the TLS handshake.
    pub server_name: Option<String>,
    /// Invalid `:authority` values that the client sent, as they were before being rewritten.
    pub originals: Arc<OriginalAuthorities>,
    /// The keyspace that the port is dedicated to, if any.
    pub keyspace: Option<String>,
    /// Whether the connection is a tunnel from another member. If so, each request describes the
    /// client's original connection in its headers (see `routing::forwarding`).
    pub is_relayed: bool,
    /// Why the request was forwarded to this member, if it was.
    pub hop: Option<Hop>,
    /// The client's own connection, which may be to another member.
    pub source: Option<Source>,
    pub load: Arc<ConnectionLoad>,
}

/// Why a member has forwarded a request. The receiver can pass it on only for a later reason, so that no
/// request goes round in a circle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hop {
    /// The sender cannot find out where the keyspace is.
    Lookup,
    /// The sender has no replica of the keyspace.
    ToHost,
    /// The sender cannot serve the keyspace.
    Detour,
    /// The sender asks each member about its clients, and has checked the right to do so.
    Survey,
}

/// Options that apply to all client ports.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// TLS configuration for `https://` and `unixs://` URLs.
    pub secure: Option<Arc<TlsContext>>,
    pub socket: SocketOptions,
    /// Maximum number of concurrent HTTP/2 streams per connection.
    pub streams_max: u32,
    /// How long an HTTP/2 connection may be idle before the server pings it (`None`: never). The
    /// connection is closed if the ping is not answered within `keepalive_timeout`.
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

/// Maximum number of accepted connections queued for one thread. Later connections wait in the
/// kernel's backlog.
const HANDOVER_MAX: usize = 256;
/// Timeout for a connection's first byte, and for the whole TLS handshake. It is long because some
/// clients connect well before their first request. grpc-go's servers use the same value.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the connections stay open after `Server::stop`. The member has answered or failed every
/// request by then, so this only has to suffice for writing the last errors.
const CUT_DELAY: Duration = Duration::from_millis(500);
/// Delay after a failed accept. The usual cause is running out of file descriptors, and an
/// immediate retry would spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Default idle time before the server pings a client, as in etcd. A client that does not reply is
/// disconnected.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// A running server. Dropping this value stops the server.
#[derive(Debug)]
pub struct Server {
    /// Each client thread, with a receiver that resolves when the thread is about to exit. A simulated
    /// thread has no handle.
    threads: Vec<(Option<JoinHandle<()>>, oneshot::Receiver<()>)>,
    stops: Vec<Arc<Stop>>,
    addresses: Vec<SocketAddr>,
}

impl Server {
    /// Starts one client thread per entry of `shards` and serves `ports`. `make` builds each
    /// thread's handler. `peer_port_http` delivers the HTTP connections that arrive on peer ports.
    pub fn start<A: RequestHandler>(
        ports: Vec<OpenPort>,
        peer_port_http: Option<mpsc::Receiver<AcceptedConnection>>,
        options: &ServerOptions,
        shards: &Arc<[Arc<Counters>]>,
        make: impl Fn(Arc<Counters>) -> A,
    ) -> io::Result<Server> {
        assert!(!shards.is_empty(), "a server needs a thread");
        let addresses = ports.iter().filter_map(|port| port.bound.tcp_address()).collect();

        let (workers, inboxes) = Worker::for_each(shards);
        let mut server = Server { threads: Vec::new(), stops: Vec::new(), addresses };
        let mut accept = Some((ports, peer_port_http, workers.clone()));
        for (number, inbox) in inboxes.into_iter().enumerate() {
            let counters = &shards[number];
            let answer = make(counters.clone());
            let clock = Arc::new(TokioClock::start());
            let client_thread =
                ClientThread::new(answer, counters, &workers[number], options, clock);
            server.stops.push(client_thread.stop.clone());

            // Only the first thread accepts connections.
            let accept = accept.take();
            let (ending, ended) = oneshot::channel();
            let thread = threads::spawn(&format!("client-{number}"), move || {
                client_thread.run(inbox, accept);
                // The receiver may have been dropped already.
                let _ = ending.send(());
            })?;
            server.threads.push((Some(thread), ended));
        }
        Ok(server)
    }

    /// Returns the bound TCP addresses, with the actual port where port 0 was requested.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Stops accepting connections, gives in-flight requests a short time to finish, and ends the
    /// threads. The caller's runtime keeps running meanwhile, because those requests may depend on
    /// it.
    pub async fn stop(mut self) {
        self.signal_stop();
        self.drain().await;
    }

    /// Stops accepting connections, and waits until the open ones have finished their requests. An
    /// HTTP/2 client gets a GOAWAY frame, and sends its next requests elsewhere. Cancel-safe.
    pub async fn drain(&mut self) {
        self.stops.iter().for_each(|stop| _ = stop.drain.set(()));
        for (_, ended) in self.threads.iter_mut().filter(|(_, ended)| !ended.is_terminated()) {
            let _ = ended.await;
        }
    }

    fn signal_stop(&self) {
        for stop in &self.stops {
            _ = (stop.drain.set(()), stop.cut.set(()));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.signal_stop();
        for thread in self.threads.drain(..).filter_map(|(thread, _)| thread) {
            // A panic would have aborted the process.
            let _ = thread.join();
        }
    }
}

/// A port that is bound but not served yet. Clients that connect wait in the kernel's backlog.
#[derive(Debug)]
pub struct OpenPort {
    bound: Bound,
    port_config: Arc<PortConfig>,
}

/// A port's TLS handling, and what the port serves.
#[derive(Debug)]
struct PortConfig {
    tls_acceptor: PortAcceptor,
    serves: Serves,
    keyspace: Option<String>,
}

/// Binds every endpoint. Error messages include the URL.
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
        let tls_config = options.secure.clone().filter(|_| !secure.is_empty());
        if tls_config.is_none() && !secure.is_empty() {
            return Err(fail(io::Error::other(
                "TLS key/cert (--cert-file, --key-file) must be provided for HTTPS",
            )));
        }
        let place = match endpoint.url.scheme().is_unix() {
            true => SocketAddress::Unix(endpoint.url.host().to_string()),
            false => SocketAddress::Tcp(address),
        };
        let bound = sockets::bind(&place, options.socket).map_err(fail)?;
        let tls_acceptor =
            PortAcceptor::new(Port::Clients, !plain.is_empty(), tls_config, HANDSHAKE_TIMEOUT);
        let port_config = Arc::new(PortConfig {
            tls_acceptor,
            serves: endpoint.serves,
            keyspace: endpoint.keyspace.clone(),
        });
        open.push(OpenPort { bound, port_config });
    }
    Ok(open)
}

/// The acceptor's handle to a client thread.
#[derive(Clone)]
struct Worker {
    sender: mpsc::Sender<Inbound>,
    open: Arc<AtomicUsize>,
}

impl Worker {
    /// Returns a handle and an inbox for the client thread of each shard.
    fn for_each(shards: &[Arc<Counters>]) -> (Vec<Worker>, Vec<mpsc::Receiver<Inbound>>) {
        let worker = |_| {
            let (sender, inbox) = mpsc::channel(HANDOVER_MAX);
            (Worker { sender, open: Arc::default() }, inbox)
        };
        shards.iter().map(worker).unzip()
    }
}

/// A connection that is being handed to a client thread.
enum Inbound {
    /// A newly accepted connection, from which nothing has been read.
    New(AcceptedSocket, Arc<PortConfig>),
    /// A connection that was accepted elsewhere, such as an HTTP connection on a peer port. A client
    /// thread serves it, but its socket stays registered with the tokio runtime that accepted it.
    Accepted(AcceptedConnection, Serves),
    Member(Tunnel),
}

/// The state of one client thread.
struct ClientThread<A> {
    answer: A,
    counters: Arc<Counters>,
    lines: Arc<LineBudget>,
    shedding: Arc<Shedding>,
    /// Number of connections that this thread serves or that are queued for it.
    open: Arc<AtomicUsize>,
    stop: Arc<Stop>,
    options: ServerOptions,
    clock: Arc<dyn Clock>,
}

type Accepting = (Vec<OpenPort>, Option<mpsc::Receiver<AcceptedConnection>>, Vec<Worker>);

impl<A: RequestHandler> ClientThread<A> {
    fn new(
        answer: A,
        counters: &Arc<Counters>,
        worker: &Worker,
        options: &ServerOptions,
        clock: Arc<dyn Clock>,
    ) -> Self {
        ClientThread {
            answer,
            counters: counters.clone(),
            lines: Arc::new(LineBudget::new(counters.buffer_bytes_max(), clock.clone())),
            shedding: Arc::new(Shedding::new(clock.clone())),
            open: worker.open.clone(),
            stop: Arc::default(),
            options: options.clone(),
            clock,
        }
    }

    fn run(self, inbox: mpsc::Receiver<Inbound>, accept: Option<Accepting>) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .on_thread_park(quorate_engine::io::memory::release_freed)
            .build()
            .expect("cannot create the client thread's runtime");
        runtime.block_on(async {
            // The handler's background task runs until the runtime is dropped, because responses
            // that are sent during shutdown still depend on it.
            tokio::spawn(essential("client-wakeups", self.answer.beside()));
            let mut accepting = JoinSet::new();
            if let Some((ports, peer_port_http, workers)) = accept {
                for OpenPort { bound, port_config } in ports {
                    let acceptor = bound
                        .watch(&CLIENTS)
                        .expect("cannot register the listener with the runtime");
                    let task = accept_all(acceptor, port_config, workers.clone());
                    accepting.spawn(essential("client-listener", task));
                }
                if let Some(tunnels) = self.answer.tunnels() {
                    let task = accept_from(tunnels, Inbound::Member, workers.clone());
                    accepting.spawn(essential("tunnel-listener", task));
                }
                if let Some(peer_port_http) = peer_port_http {
                    let to_inbound = |accepted| Inbound::Accepted(accepted, Serves::Strangers);
                    let task = accept_from(peer_port_http, to_inbound, workers);
                    accepting.spawn(essential("peer-http-listener", task));
                }
            }
            self.serve_until_stopped(inbox, accepting, Spawner::on_current_runtime()).await;
        });
    }

    /// Serves the connections from `inbox` until a stop, and then waits until they have closed or must
    /// be cut. Dropping `listeners` must close the ports.
    async fn serve_until_stopped<L>(
        &self,
        inbox: mpsc::Receiver<Inbound>,
        listeners: L,
        spawner: Spawner,
    ) {
        // Nothing is sent on this channel. It closes when the last connection has dropped its sender.
        let (open, mut all_closed) = mpsc::channel(1);
        biased_select! {
            () = self.serve(inbox, spawner, open) => {},
            () = self.shedding.notice_pauses(|| self.answer.is_starved()) => {},
        }
        drop(listeners);

        let mut drained = pin!(all_closed.recv());
        biased_select! {
            _ = &mut drained => {},
            _ = self.stop.cut.wait() => {
                until(&*self.clock, self.clock.now() + CUT_DELAY, drained).await;
            },
        }
    }

    /// Starts a task for each incoming connection, until shutdown. Each task holds a clone of `open`.
    async fn serve(
        &self,
        mut inbox: mpsc::Receiver<Inbound>,
        spawner: Spawner,
        open: mpsc::Sender<()>,
    ) {
        let line = Arc::new(Semaphore::new(1));
        let mut stopped = pin!(self.stop.drain.wait());
        let mut is_stopped = false;

        loop {
            let arrived = biased_select! {
                // The connections that have been accepted already are still served.
                _ = &mut stopped, if !is_stopped => {
                    is_stopped = true;
                    inbox.close();
                    continue;
                },
                arrived = inbox.recv() => arrived,
            };
            let Some(inbound) = arrived else {
                // Nothing accepts connections any more, so only wait for the shutdown.
                self.stop.drain.wait().await;
                return;
            };

            let queue = RunQueue::default();
            let connection = Box::pin(self.connection(inbound, queue.clone()));
            let line = line.clone();
            let clock = self.clock.clone();
            let open = open.clone();
            spawner.spawn(async move {
                queue.run(connection, &line, &*clock).await;
                drop(open);
            });
        }
    }

    fn connection(
        &self,
        inbound: Inbound,
        queue: RunQueue,
    ) -> impl Future<Output = ()> + Send + 'static {
        let (answer, counters, stop) =
            (self.answer.clone(), self.counters.clone(), self.stop.clone());
        let guard = ConnectionGuard(self.open.clone());
        let lines = LineJoiner::new(self.lines.clone());
        let is_relayed = matches!(inbound, Inbound::Member(_));
        let shedding = self.shedding.clone();
        let names_users = self.options.secure.as_ref().is_some_and(|tls| tls.names_users());
        let waits = Waits::of(answer.election_timeout());
        let clock = self.clock.clone();
        let builder = if is_relayed {
            tunnel_builder(&waits, queue, &clock)
        } else {
            builder(&self.options, queue, &clock)
        };

        async move {
            let _guard = guard;
            if matches!(inbound, Inbound::New(..)) {
                shedding.hold().await;
            }

            // A stop leaves a new connection the time to send its first request.
            let first_request_due = clock.now() + waits.round_trips;
            let is_too_late = async {
                stop.drain.wait().await;
                clock.sleep_until(first_request_due).await;
            };
            let (accepted, serves, keyspace) = match inbound {
                Inbound::Member(tunnel) => {
                    let accepted = AcceptedConnection {
                        stream: Stream::Inside(Peekable::new(tunnel)),
                        from: Origin::Unix,
                        certificate: None,
                        server_name: None,
                    };
                    (Some(accepted), Serves::Everything, None)
                }
                Inbound::Accepted(accepted, serves) => (Some(accepted), serves, None),
                Inbound::New(socket, port_config) => biased_select! {
                    accepted = port_config.tls_acceptor.receive(socket) => {
                        (accepted, port_config.serves, port_config.keyspace.clone())
                    },
                    () = is_too_late => return,
                },
            };
            let Some(AcceptedConnection { stream, from, certificate, server_name }) = accepted
            else {
                return;
            };

            let listed =
                (!is_relayed).then(|| answer.connect(from, certificate.as_deref())).flatten();
            let disconnected = async {
                match &listed {
                    Some(listed) => listed.connection.closed().await,
                    None => std::future::pending().await,
                }
            };
            let source = listed
                .as_ref()
                .map(|it| Source { connection: it.connection.clone(), administrator: None });
            let common_name = certificate.map(|certificate| certificate.common_name);

            let is_secure = matches!(stream, Stream::Secure(_));
            let certificate = common_name.clone().filter(|_| names_users).map(CertificateName);
            let (load, originals) = Default::default();
            let via = ConnectionInfo {
                serves,
                is_secure,
                common_name,
                certificate,
                server_name,
                originals,
                keyspace,
                is_relayed,
                hop: None,
                source,
                load,
            };

            let latest = Arc::<LatestRequest>::default();
            let lingers = Arc::<AtomicBool>::default();
            let unread = UnreadBodies::new(&via.load, &counters);
            let io = CountedStream::new(stream, counters);
            let io = Lingering::new(io, lingers.clone(), waits.silence, clock.clone());
            let io = HalfClose::new(io, latest.clone(), waits.response, clock.clone());
            let io = AuthorityRewriter::new(io, via.originals.clone());
            let frames_max = if is_relayed { usize::MAX } else { UNANSWERED_FRAMES_MAX };
            let io = ReadThrottle::new(io, frames_max, unread.clone());

            // A connection without a request is likely to be that of a client with other endpoints.
            let originals = via.originals.clone();
            let may_leave =
                || originals.is_http2() && (latest.is_from_go_client() || !latest.has_arrived());
            let mut shed = pin!(shedding.until_due(may_leave));
            let mut may_shed = !is_relayed;

            let service = TowerToHyperService::new(HyperService {
                answer,
                connection: Arc::new((via, latest.clone(), lines.clone(), unread.clone())),
            });
            let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
            let served = std::future::poll_fn(|cx| {
                if may_shed && shed.as_mut().poll(cx).is_ready() {
                    may_shed = false;
                    connection.as_mut().graceful_shutdown();
                }

                unread.enforce_limit();
                connection.as_mut().poll(cx)
            });

            let draining = async {
                stop.drain.wait().await;
                if is_relayed {
                    // The other member retries nothing, so it must first learn to forward elsewhere.
                    sleep(&*clock, waits.round_trips).await;
                } else if !latest.has_arrived() {
                    clock.sleep_until(first_request_due).await;
                }
            };
            biased_select! {
                // Connection errors are ignored, because the client sees them itself.
                _ = served => return,
                () = lines.evicted() => return,
                () = disconnected => return,
                () = draining => connection.as_mut().graceful_shutdown(),
            }

            // An HTTP/1 client sends nothing while it reads.
            lingers.store(!latest.is_http1(), Ordering::Relaxed);
            let _ = connection.await;
        }
    }
}

async fn accept_all(acceptor: Acceptor, port_config: Arc<PortConfig>, workers: Vec<Worker>) {
    loop {
        match acceptor.accept().await {
            Ok(socket) => {
                if !hand_over(Inbound::New(socket, port_config.clone()), &workers).await {
                    return;
                }
            }
            Err(error) => {
                port_config.tls_acceptor.cannot_accept(&error);
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn accept_from<T>(
    mut from: mpsc::Receiver<T>,
    to_inbound: fn(T) -> Inbound,
    workers: Vec<Worker>,
) {
    while let Some(accepted) = from.recv().await {
        if !hand_over(to_inbound(accepted), &workers).await {
            return;
        }
    }
}

/// Sends a connection to the thread with the fewest connections. Returns false if that thread has
/// exited.
async fn hand_over(inbound: Inbound, workers: &[Worker]) -> bool {
    let least = workers.iter().min_by_key(|worker| worker.open.load(Ordering::Relaxed));
    let worker = least.expect("a server has a thread");
    worker.open.fetch_add(1, Ordering::Relaxed);
    worker.sender.send(inbound).await.is_ok()
}

/// Decrements a thread's connection count when dropped, however the connection ended.
struct ConnectionGuard(Arc<AtomicUsize>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The two steps of a shutdown. Each thread has its own, so waiting on them causes no contention
/// between threads.
#[derive(Debug, Default)]
struct Stop {
    /// Closes the listeners, and tells the clients to send no more requests.
    drain: SetOnce<()>,
    /// Starts `CUT_DELAY`.
    cut: SetOnce<()>,
}

/// Adapts a `RequestHandler` to the service trait that hyper calls.
#[derive(Clone)]
struct HyperService<A> {
    answer: A,
    connection: Arc<(ConnectionInfo, Arc<LatestRequest>, LineJoiner, Arc<UnreadBodies>)>,
}

impl<A: RequestHandler> Service<http::Request<Incoming>> for HyperService<A> {
    type Response = http::Response<ResponseBody<A::Body>>;
    type Error = std::convert::Infallible;
    type Future = Responding<A::Future>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: http::Request<Incoming>) -> Self::Future {
        let (via, latest, lines, unread) = &*self.connection;
        latest.set(&request);
        let is_chunked = request.version() == http::Version::HTTP_11;
        let has_lines = is_chunked && self.answer.responds_in_lines(request.uri().path());
        Responding {
            response: self.answer.answer(request.map(|body| unread.track(body)), via),
            lines: has_lines.then(|| lines.clone()),
        }
    }
}

struct Responding<F> {
    response: F,
    lines: Option<LineJoiner>,
}

impl<F, B> Future for Responding<F>
where
    F: Future<Output = http::Response<B>> + Unpin,
    B: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    type Output = Result<http::Response<ResponseBody<B>>, std::convert::Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let response = std::task::ready!(Pin::new(&mut self.response).poll(cx));
        Poll::Ready(Ok(response.map(|body| ResponseBody::new(body, self.lines.take()))))
    }
}

mod http_settings;
#[cfg(feature = "inside")]
mod on_io;
#[cfg(test)]
mod tests;
