//! Limits on in-flight requests, and on the bytes of their messages and responses.
//!
//! These occupy memory for as long as the client likes, so each client thread limits them. While a
//! thread is over a limit, it refuses requests only from connections that exceed a small
//! per-connection allowance. Other connections are served as usual. A client can open many
//! connections, so the allowance shrinks when the thread has twice its limit.

use super::redirect::Refusals;
use crate::api::rpc_table::Counters;
use crate::member::NodeHandle;
use crate::member::clients::{Client, Source};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use quorate_etcd_api::grpc::framing::PartialMessage;
use quorate_kv::types::limits::LONG_READS_MAX;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::{Body, StdError};

/// Limit on the in-flight requests of one thread, including open streams.
const REQUESTS_MAX: u64 = 16_384;
/// In-flight requests that a connection may have when its thread is over the limit, and over twice
/// the limit.
const REQUEST_ALLOWANCES: [u64; 2] = [128, 8];
/// The same for each kind of `Buffer`. The first is enough for a request of the default maximum size.
const BYTE_ALLOWANCES: [u64; 2] = [4 << 20, 64 << 10];
/// A request or its headers of up to this size are limited only by their number.
const UNCOUNTED_BYTES: usize = 2 << 10;
/// Maximum number of a connection's requests in the queue for hashing passwords. The others wait
/// behind them, so that the connections take turns.
const HASHING_MAX: usize = 2;
/// The same for long reads, of which one connection gets a quarter.
const READING_MAX: usize = LONG_READS_MAX / 4;
/// A connection's next long read waits while its client has more than this to read, unless the client has
/// read nothing for `STALL`. It may be waiting for just that response.
const UNSENT_BYTES_MAX: u64 = BYTE_ALLOWANCES[0] / 2;
const STALL: Duration = Duration::from_secs(2);
/// How often a waiting read checks whether its client has read enough. It limits no wait.
const UNSENT_PAUSE: Duration = Duration::from_millis(2);

fn is_over(thread: u64, limit: u64, connection: u64, [ample, least]: [u64; 2]) -> bool {
    thread > limit && connection > ample || thread / 2 > limit && connection > least
}

/// What a connection's bytes are in memory for.
#[derive(Clone, Copy)]
pub(crate) enum Buffer {
    /// Received by h2, and not yet read by a handler.
    Unread,
    PartlyReceived,
    /// A request that has been received, and is in flight.
    Received,
    Unsent,
}

/// What one connection has in flight.
#[derive(Debug)]
pub struct ConnectionLoad {
    requests: AtomicU64,
    /// Indexed by `Buffer`.
    bytes: [AtomicU64; 4],
    hashing: Semaphore,
    /// Created for the first long read, because most connections have none.
    reading: OnceLock<Arc<Semaphore>>,
    /// Whether the client had stopped reading when a long read last waited for it.
    is_stalled: AtomicBool,
    /// `None` for a request that another member has forwarded. Only that one can send its client away.
    refusals: Option<Refusals>,
}

impl Default for ConnectionLoad {
    fn default() -> ConnectionLoad {
        ConnectionLoad {
            requests: 0.into(),
            bytes: Default::default(),
            hashing: Semaphore::new(HASHING_MAX),
            reading: OnceLock::new(),
            is_stalled: false.into(),
            refusals: Some(Refusals::default()),
        }
    }
}

impl ConnectionLoad {
    pub(crate) fn of_forwarded_request() -> ConnectionLoad {
        ConnectionLoad { refusals: None, ..ConnectionLoad::default() }
    }
}

pub fn too_many_requests() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

/// Counts bytes against a connection and its thread until it is dropped.
pub(crate) struct Charge {
    load: Arc<ConnectionLoad>,
    counters: Arc<Counters>,
    buffer: Buffer,
    bytes: AtomicU64,
}

impl Charge {
    pub fn new(load: &Arc<ConnectionLoad>, counters: &Arc<Counters>, buffer: Buffer) -> Charge {
        Charge { load: load.clone(), counters: counters.clone(), buffer, bytes: 0.into() }
    }

    /// Returns the thread's counter for `buffer`, and its limit.
    fn of_thread(&self, buffer: Buffer) -> (&AtomicU64, u64) {
        let limit = self.counters.buffer_bytes_max();
        match buffer {
            Buffer::Unread => (&self.counters.bytes_unread, limit),
            Buffer::PartlyReceived => (&self.counters.bytes_unfinished, limit),
            // These include the writes that an overloaded member delays.
            Buffer::Received => (&self.counters.bytes_held, 2 * limit),
            Buffer::Unsent => (&self.counters.bytes_unsent, limit),
        }
    }

    pub fn get(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub fn set(&self, bytes: u64) {
        // If the count shrinks, `more` wraps around, so `fetch_add` in effect subtracts.
        let more = bytes.wrapping_sub(self.bytes.load(Relaxed));
        if more != 0 {
            self.bytes.store(bytes, Relaxed);
            self.load.bytes[self.buffer as usize].fetch_add(more, Relaxed);
            self.of_thread(self.buffer).0.fetch_add(more, Relaxed);
        }
    }

    pub fn is_over_limit(&self, buffer: Buffer) -> bool {
        let (thread, limit) = self.of_thread(buffer);
        let connection = self.load.bytes[buffer as usize].load(Relaxed);
        is_over(thread.load(Relaxed), limit, connection, BYTE_ALLOWANCES)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Counts a request as in flight until this guard and its clones are dropped.
#[derive(Clone)]
pub struct InFlight(Arc<Request>);

struct Request {
    charge: Charge,
    source: Option<Source>,
    /// Set once the request's user is known.
    client: OnceLock<Arc<Client>>,
    /// The request's first key, for the log line of a slow request.
    key: OnceLock<Bytes>,
}

impl InFlight {
    pub fn new(load: &Arc<ConnectionLoad>, counters: &Arc<Counters>) -> InFlight {
        InFlight::from_source(None, load, counters)
    }

    pub(crate) fn from_source(
        source: Option<Source>,
        load: &Arc<ConnectionLoad>,
        counters: &Arc<Counters>,
    ) -> InFlight {
        load.requests.fetch_add(1, Relaxed);
        counters.requests_open.fetch_add(1, Relaxed);

        let charge = Charge::new(load, counters, Buffer::Received);
        InFlight(Arc::new(Request {
            charge,
            source,
            client: OnceLock::new(),
            key: OnceLock::new(),
        }))
    }

    pub(crate) fn source(&self) -> Option<&Source> {
        self.0.source.as_ref()
    }

    pub(crate) fn client(&self) -> Option<&Arc<Client>> {
        self.0.client.get()
    }

    /// Counts the request as one of `user` in the keyspace of `node`, and returns that client.
    pub(crate) fn attribute(&self, node: &NodeHandle, user: &str) -> Option<&Arc<Client>> {
        let source = self.source()?;
        Some(self.0.client.get_or_init(|| {
            let client = source.client(node.group(), user);
            client.begin_request();
            client.count(node.now(), 1, 0);
            client
        }))
    }

    pub(crate) fn key(&self) -> Option<&Bytes> {
        self.0.key.get()
    }

    pub(crate) fn note_key(&self, key: &Bytes) {
        // A long key might keep a large request in memory until its response is sent.
        self.0.key.get_or_init(|| Bytes::copy_from_slice(&key[..key.len().min(256)]));
    }

    fn charge(&self) -> &Charge {
        &self.0.charge
    }

    /// Returns the recent refusals on the request's connection, if that is the client's own.
    pub(crate) fn refusals(&self) -> Option<&Refusals> {
        self.charge().load.refusals.as_ref()
    }

    /// Counts the request's headers too.
    pub(crate) fn with_headers(self, headers: &HeaderMap) -> InFlight {
        // Even an empty header takes its place in the map.
        self.hold(
            headers.iter().map(|(name, value)| 100 + name.as_str().len() + value.len()).sum(),
        );
        self
    }

    /// Counts `bytes` for as long as the request is in flight.
    pub(crate) fn hold(&self, bytes: usize) {
        if bytes > UNCOUNTED_BYTES {
            self.charge().set(self.charge().get() + bytes as u64);
        }
    }

    /// Counts the request's message, and refuses it if that exceeds a limit.
    pub(crate) fn admit_message(&self, bytes: usize) -> Result<(), Status> {
        self.hold(bytes);
        if self.is_over_limit() { Err(too_many_requests()) } else { Ok(()) }
    }

    pub fn is_over_limit(&self) -> bool {
        let charge = self.charge();
        let thread = charge.counters.requests_open.load(Relaxed);
        let connection = charge.load.requests.load(Relaxed);
        is_over(thread, REQUESTS_MAX, connection, REQUEST_ALLOWANCES)
            || charge.get() > 0 && charge.is_over_limit(Buffer::Received)
    }

    /// Returns a part of the response that counts as unsent until it is dropped.
    pub(crate) fn unsent(&self, bytes: Bytes) -> Bytes {
        struct Unsent {
            bytes: Bytes,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Unsent {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        let charge = Charge::new(&self.charge().load, &self.charge().counters, Buffer::Unsent);
        charge.set(bytes.len() as u64);
        Bytes::from_owner(Unsent { bytes, _charge: charge })
    }

    pub(crate) fn has_too_much_unsent(&self) -> bool {
        self.charge().is_over_limit(Buffer::Unsent)
    }

    /// Waits until the connection may queue another password for hashing.
    pub(crate) async fn hashing_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.charge().load.hashing.acquire().await.ok()
    }

    /// Waits until the connection may begin another long read. A burst is thus answered as fast as its
    /// client reads, instead of piling up until it is refused.
    pub(crate) async fn reading_turn(&self, node: &NodeHandle) -> Option<OwnedSemaphorePermit> {
        let load = &self.charge().load;
        let turns = load.reading.get_or_init(|| Semaphore::new(READING_MAX).into());
        let turn = turns.clone().acquire_owned().await.ok();

        let (mut before, mut changed_at) = (0, node.now());
        while let unsent @ UNSENT_BYTES_MAX.. = load.bytes[Buffer::Unsent as usize].load(Relaxed) {
            if std::mem::replace(&mut before, unsent) != unsent {
                changed_at = node.now();
            }
            if load.is_stalled.load(Relaxed) || node.now() - changed_at > STALL {
                load.is_stalled.store(true, Relaxed);
                return turn;
            }
            node.sleep_until(node.now() + UNSENT_PAUSE).await;
        }

        load.is_stalled.store(false, Relaxed);
        turn
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.charge.load.requests.fetch_sub(1, Relaxed);
        self.charge.counters.requests_open.fetch_sub(1, Relaxed);
        self.client.get().inspect(|client| client.end_request());
    }
}

/// A request body that counts the bytes of its partially received message against the limits.
pub struct MeteredBody<B> {
    inner: B,
    message: PartialMessage,
    charge: Charge,
}

impl<B> MeteredBody<B> {
    /// Wraps a request body. A gRPC body is a sequence of length-prefixed messages; any other body
    /// counts as one message.
    pub fn new(
        inner: B,
        is_grpc: bool,
        load: &Arc<ConnectionLoad>,
        counters: &Arc<Counters>,
    ) -> MeteredBody<B> {
        let message = if is_grpc { PartialMessage::default() } else { PartialMessage::endless() };
        MeteredBody { inner, message, charge: Charge::new(load, counters, Buffer::PartlyReceived) }
    }
}

impl<B> Body for MeteredBody<B>
where
    B: Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = &mut *self;
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.message.feed(data);
            this.charge.set(this.message.received() as u64);
            if this.message.received() > 0 && this.charge.is_over_limit(Buffer::PartlyReceived) {
                return Poll::Ready(Some(Err(too_many_requests().into())));
            }
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }
    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_over_their_allowance_are_refused() {
        let counters = &Counters::shards(1)[0];
        let [greedy, modest] = [(), ()].map(|()| Arc::<ConnectionLoad>::default());
        let in_flight: Vec<InFlight> =
            (0..=REQUESTS_MAX).map(|_| InFlight::new(&greedy, counters)).collect();
        assert!(in_flight[0].is_over_limit() && !InFlight::new(&modest, counters).is_over_limit());
        drop(in_flight);
        assert!(!InFlight::new(&greedy, counters).is_over_limit());

        counters.limit_buffers(4 << 20);
        let holding = |load, bytes| {
            let request = InFlight::new(load, counters);
            request.hold(bytes);
            request
        };
        let (large, small) = (holding(&greedy, 8 << 20), holding(&modest, 4 << 20));
        assert!(large.is_over_limit() && !small.is_over_limit());
        assert!(!holding(&greedy, 100).is_over_limit());
        // Further connections get no further allowances.
        let many = [(); 2].map(|()| Arc::<ConnectionLoad>::default());
        let many = [holding(&many[0], 4 << 20), holding(&many[1], 4 << 20)];
        assert!(many[1].is_over_limit());

        let unread = large.unsent(vec![0; 5 << 20].into());
        assert!(large.has_too_much_unsent() && !small.has_too_much_unsent());
        drop((large, small, many, unread));
        assert_eq!(counters.bytes_held.load(Relaxed) + counters.bytes_unsent.load(Relaxed), 0);
    }
}
