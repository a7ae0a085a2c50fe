//! The clients' HTTP/2 and HTTP/1.1 connections, which the members serve with their real code.
//!
//! A connection is a pair of byte streams with a latency. Clients are not machines of `net`, so
//! partitions do not affect them. A connection ends when its member closes it or dies, or by a reset.

use super::failure::{Failure, Lost};
use super::select::{First, race};
use super::tasks;
use super::timer_wheel::Wheel;
use crate::isolation::lock;
use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioIo;
use madsim::task::AbortHandle;
use quorate::api::Spawner;
use quorate::api::routing::keyspace_selection::KEYSPACE_HEADER;
use quorate_engine::io::sockets::Origin;
use quorate_engine::tls::AcceptedConnection;
use quorate_engine::tls::stream::{Peekable, Stream};
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::error::Error as _;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::body::Body;

/// The size of the buffer at each end of a connection.
const BUFFER_BYTES: usize = 16 << 10;
/// The writes that can be on their way in one direction.
const WRITES_IN_FLIGHT_MAX: usize = 16;

/// The generator of one client's network delays. It also identifies the client, whose calls share
/// connections.
pub type Delays = Arc<Mutex<Prng>>;

/// Returns the one-way delay of a message between a client and a member.
pub fn delay_us(rng: &mut Prng) -> u64 {
    rng.between(20, 1_500)
}

/// Where a request goes.
pub struct Target<'a> {
    pub host: usize,
    /// The member's client port, if it is open.
    pub port: Option<mpsc::Sender<AcceptedConnection>>,
    /// Without it, the request gets a connection of its own, which has no latency.
    pub delays: Option<&'a Delays>,
}

type NumberedClient = (u16, Weak<Mutex<Prng>>);

/// The connections of all clients of one cluster.
pub struct Connections {
    wheel: Arc<Wheel>,
    pool: Mutex<Vec<Pooled>>,
    /// Each client's number, by the location of its identity. The reference keeps that location from being reused.
    numbers: Mutex<BTreeMap<usize, NumberedClient>>,
}

/// An open HTTP/2 connection. As in real programs, a client has one for each member and keyspace.
struct Pooled {
    client: Weak<Mutex<Prng>>,
    host: usize,
    keyspace: Option<HeaderValue>,
    sender: http2::SendRequest<Body>,
    network: AbortHandle,
}

impl Connections {
    pub fn new(wheel: Arc<Wheel>) -> Connections {
        Connections { wheel, pool: Mutex::default(), numbers: Mutex::default() }
    }

    /// Returns where a client's connections come from. Each client has a host of its own.
    pub fn origin_of(&self, client: Option<&Delays>) -> Origin {
        let Some(client) = client else { return Origin::Unix };
        let mut numbers = lock(&self.numbers);

        let next = numbers.len() as u16;
        let (number, _) =
            numbers.entry(Arc::as_ptr(client).addr()).or_insert((next, Arc::downgrade(client)));
        let [high, low] = number.to_be_bytes();
        Origin::Tcp(([10, 9, high, low], 1 + *number).into())
    }

    /// Resets a random connection. Returns false if there is none.
    pub fn reset(&self, draw: u64) -> bool {
        let pool = lock(&self.pool);
        let chosen = (draw as usize).checked_rem(pool.len());
        chosen.inspect(|at| pool[*at].network.abort()).is_some()
    }

    /// Sends a request over HTTP/2.
    pub async fn send(
        &self,
        target: Target<'_>,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let uri = format!("http://{}{}", authority(target.host), request.uri());
        *request.uri_mut() = uri.parse().expect("the request has a path");
        let keyspace = request.headers().get(KEYSPACE_HEADER).cloned();
        let mut sender = self.connect(target, keyspace).await?;

        let (request, call) = cancellable(request);
        let response = sender.try_send_request(request).await.map_err(|error| {
            let is_unprocessed = error.message().is_some() || is_refusal(error.error());
            if is_unprocessed { Failure::Unprocessed } else { Failure::Lost }
        })?;
        Ok(response.map(|body| Body::new(ResponseBody { body, _call: Some(call) })))
    }

    /// Sends a request over a new HTTP/1.1 connection.
    pub async fn send_http1(
        &self,
        target: Target<'_>,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let authority = authority(target.host).parse().expect("an address is ASCII");
        request.headers_mut().insert(http::header::HOST, authority);

        let (stream, _) = self.dial(target)?;
        let started = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = started.map_err(|_| Failure::Unprocessed)?;
        tasks::spawn(connection);

        let response = sender.send_request(request).await.map_err(|_| Failure::Lost)?;
        Ok(response.map(|body| Body::new(ResponseBody { body, _call: None })))
    }

    /// Returns the client's HTTP/2 connection, and opens it if there is none.
    async fn connect(
        &self,
        target: Target<'_>,
        keyspace: Option<HeaderValue>,
    ) -> Result<http2::SendRequest<Body>, Failure> {
        let host = target.host;
        let client = target.delays.map_or_else(Weak::new, Arc::downgrade);
        {
            let mut pool = lock(&self.pool);
            pool.retain(|it| it.client.strong_count() > 0 && !it.sender.is_closed());
            let fits = |it: &&Pooled| {
                it.client.ptr_eq(&client) && it.host == host && it.keyspace == keyspace
            };
            if let Some(open) = pool.iter().find(fits) {
                return Ok(open.sender.clone());
            }
        }

        let (stream, network) = self.dial(target)?;
        let sender = start_http2(stream).await?;
        lock(&self.pool).push(Pooled { client, host, keyspace, sender: sender.clone(), network });
        Ok(sender)
    }

    /// Connects to a client port. Returns the client's end, and the task that carries the bytes.
    fn dial(&self, target: Target<'_>) -> Result<(DuplexStream, AbortHandle), Failure> {
        let (client, near) = tokio::io::duplex(BUFFER_BYTES);
        let (far, member) = tokio::io::duplex(BUFFER_BYTES);
        let stream = Stream::Inside(Peekable::new(member));
        let from = self.origin_of(target.delays);
        let accepted = AcceptedConnection { stream, from, certificate: None, server_name: None };
        let port = target.port.ok_or(Failure::Unprocessed)?;
        port.try_send(accepted).map_err(|_| Failure::Unprocessed)?;

        let (from_client, to_client) = tokio::io::split(near);
        let (from_member, to_member) = tokio::io::split(far);
        let rng = || target.delays.map(|it| Prng::new(lock(it).next_u64()));
        let there = carry(self.wheel.clone(), rng(), from_client, to_member);
        let back = carry(self.wheel.clone(), rng(), from_member, to_client);
        Ok((client, tasks::spawn(both(there, back)).abort_handle()))
    }
}

/// Returns the address of the client port on `host`.
pub fn authority(host: usize) -> String {
    format!("10.0.0.{}:2379", host + 1)
}

/// Returns whether the member has refused the stream, or has sent a GOAWAY frame that excludes it.
fn is_refusal(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|it| it.downcast_ref::<h2::Error>());
    cause.filter(|it| it.is_remote()).is_some_and(|it| match it.reason() {
        Some(h2::Reason::NO_ERROR) => it.is_go_away(),
        reason => reason == Some(h2::Reason::REFUSED_STREAM),
    })
}

async fn start_http2(stream: DuplexStream) -> Result<http2::SendRequest<Body>, Failure> {
    let spawner = Spawner::new(|task| drop(tasks::spawn(task)));
    let mut builder = http2::Builder::new(spawner.clone());
    // Like gRPC's clients, open no more streams than the member's settings will allow.
    builder.initial_max_send_streams(1);

    let started = builder.handshake(TokioIo::new(stream)).await;
    let (sender, connection) = started.map_err(|_| Failure::Unprocessed)?;
    spawner.spawn(async move { drop(connection.await) });
    Ok(sender)
}

/// Carries the bytes of one direction, and then its end.
async fn carry(
    wheel: Arc<Wheel>,
    mut rng: Option<Prng>,
    mut from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
) {
    let (sent, mut in_flight) = mpsc::channel::<(u64, Bytes)>(WRITES_IN_FLIGHT_MAX);
    let send = async {
        let mut bytes = BytesMut::new();
        loop {
            bytes.reserve(BUFFER_BYTES / 4);
            _ = from.read_buf(&mut bytes).await;

            // An empty write stands for the end of the stream.
            let arrival = wheel.now() + 1_000 * rng.as_mut().map_or(0, delay_us);
            let is_end = bytes.is_empty();
            if sent.send((arrival, bytes.split().freeze())).await.is_err() || is_end {
                return std::future::pending::<()>().await;
            }
        }
    };
    let deliver = async {
        while let Some((arrival, bytes)) = in_flight.recv().await {
            wheel.sleep_until(arrival).await;
            if bytes.is_empty() {
                break;
            }
            // The receiver may have closed. The other direction then reports that.
            _ = to.write_all(&bytes).await;
        }
        _ = to.shutdown().await;
    };
    race(send, deliver).await;
}

/// Runs two futures until both have ended.
async fn both(first: impl Future<Output = ()>, second: impl Future<Output = ()>) {
    let mut first = std::pin::pin!(first);
    let mut second = std::pin::pin!(second);
    match race(&mut first, &mut second).await {
        First::A(()) => second.await,
        First::B(()) => first.await,
    }
}

/// Returns `request` with a body that fails once the returned sender is dropped.
pub fn cancellable(request: Request<Body>) -> (Request<Body>, oneshot::Sender<()>) {
    let (call, call_ended) = oneshot::channel();
    (request.map(|body| Body::new(RequestBody { body, call_ended })), call)
}

/// A request's body that cancels its stream once the caller has dropped the response. hyper would keep
/// the stream open for as long as the body lasts.
struct RequestBody {
    body: Body,
    call_ended: oneshot::Receiver<()>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.call_ended.is_terminated() || Pin::new(&mut self.call_ended).poll(cx).is_ready() {
            let mut status = Status::cancelled("the call has ended");
            status.set_source(Arc::new(h2::Error::from(h2::Reason::CANCEL)));
            return Poll::Ready(Some(Err(status)));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

struct ResponseBody {
    body: Incoming,
    /// Dropping it cancels the `RequestBody`.
    _call: Option<oneshot::Sender<()>>,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx).map_err(|_| Lost.into())
    }
}
