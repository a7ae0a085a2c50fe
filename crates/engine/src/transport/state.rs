//! The state that the transport's tasks share: each peer's queues and counters, and the registry of
//! inbound streams.

use super::book::PeerBook;
use super::dial_back::DialBacks;
use super::direct::DirectWriter;
use super::event::Sink;
use super::handshake::{DirectoryMark, Hello, LocalIdentity, Refusal, StreamKind};
use super::outbox::Outbox;
use super::rate_limit::RateLimiter;
use super::timeouts::Timeouts;
use crate::io::readers::Readers;
use crate::io::{Io, Mono, TaskHandle};
use crate::types::{NodeId, limits};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::io::DuplexStream;
use tokio::sync::{Notify, mpsc};

/// One end of a byte stream between two members.
pub type Tunnel = DuplexStream;

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub sent_bytes: AtomicU64,
    pub received_bytes: AtomicU64,
    pub send_failures: AtomicU64,
    pub receive_failures: AtomicU64,
}

/// Sees the handshakes of a simulated process that are refused.
pub type RefusalWitness = Box<dyn Fn(&Refusal) + Send + Sync>;

/// State shared by all of the transport's tasks.
pub(super) struct Context {
    pub io: Io,
    pub local: LocalIdentity,
    pub book: Arc<Mutex<PeerBook>>,
    pub sink: Sink,
    pub timeouts: Timeouts,
    /// Rate limit for answering member list requests.
    pub roster_limit: RateLimiter,
    /// Rate limit for log lines about rejected connections. A `LogLimiter` would allow one line per host
    /// and interval. This allows several, because one host can be rejected for several reasons at once,
    /// and it also caps the lines of all hosts together.
    pub rejection_log_limit: RateLimiter,
    pub dial_backs: DialBacks,
    /// The requests of peers to be dialed: the peer's address, and the token to present.
    pub dial_back_requests: mpsc::Sender<(String, u64)>,
}

impl Context {
    pub fn book(&self) -> MutexGuard<'_, PeerBook> {
        lock(&self.book)
    }

    /// Shows a refused handshake, by either side, to the process's [`RefusalWitness`].
    pub fn show_refusal(&self, refusal: &Refusal) {
        if let Some(witness) = self.io.tasks.witness::<RefusalWitness>() {
            witness(refusal);
        }
    }
}

/// The send queue and signals of one kind of stream to one peer.
#[derive(Debug)]
pub(super) struct StreamQueue {
    pub outbox: Outbox,
    /// Notified to end the current stream or dial attempt, as when the peer's addresses change.
    pub changed: Notify,
    /// Notified when the peer is known to be alive, to cut the backoff short.
    pub dial_now: Notify,
}

impl StreamQueue {
    pub fn new(bytes_max: usize) -> StreamQueue {
        StreamQueue {
            outbox: Outbox::new(bytes_max),
            changed: Notify::new(),
            dial_now: Notify::new(),
        }
    }
}

/// The process at the other end of a peer's outbound message stream (see `duplicates`).
#[derive(Debug, Default)]
pub(super) struct Incumbent {
    pub process: u64,
    /// When the latest ping that it has answered was sent.
    pub alive_at: Mono,
    /// When each other process first called under the peer's ID.
    pub rivals: BTreeMap<u64, Mono>,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub id: NodeId,
    pub addrs: Mutex<Vec<String>>,
    pub messages: StreamQueue,
    pub bulk: StreamQueue,
    pub(super) direct: DirectWriter,
    pub counters: Counters,
    pub up: AtomicBool,
    pub incumbent: Mutex<Option<Incumbent>>,
    /// Whether the last attempt to dial the peer did not reach its host. A refused connection does
    /// not count, because it usually means that the peer is not running.
    pub is_undialable: AtomicBool,
    pub tasks: Mutex<Vec<TaskHandle>>,
}

impl Peer {
    pub fn stream_queue(&self, kind: StreamKind) -> &StreamQueue {
        match kind {
            StreamKind::Messages => &self.messages,
            StreamKind::Bulk => &self.bulk,
            StreamKind::Tunnel => unreachable!("nothing is queued for a tunnel"),
        }
    }

    /// Returns whether this member is connected to another process of the peer than `process`.
    pub fn is_rival(&self, process: Option<u64>) -> bool {
        let incumbent = lock(&self.incumbent).as_ref().map(|incumbent| incumbent.process);
        incumbent.zip(process).is_some_and(|(incumbent, process)| incumbent != process)
    }

    /// Cuts the dial backoff short, because the peer is known to be alive.
    pub fn dial_now(&self) {
        self.messages.dial_now.notify_one();
        self.bulk.dial_now.notify_one();
    }

    pub fn addrs(&self) -> Vec<String> {
        lock(&self.addrs).clone()
    }

    pub fn stop(&self) {
        for task in lock(&self.tasks).drain(..) {
            task.abort();
        }
        self.up.store(false, Relaxed);
        self.messages.outbox.close();
        self.bulk.outbox.close();
    }
}

/// The registry of inbound streams.
#[derive(Debug, Default)]
pub(super) struct Inbound {
    next: u64,
    streams: BTreeMap<u64, InboundStream>,
    /// Set when the transport stops, so that a stream accepted at the last moment is not served.
    closed: bool,
}

impl Inbound {
    /// Registers a new stream and returns its number, or `None` if the limit is reached or the
    /// transport has stopped.
    pub fn add(&mut self, cancel: Arc<Notify>) -> Option<u64> {
        // A peer opens one tunnel (a stream that relays client requests) for each of its threads.
        // So many tunnels could use up the limit on inbound streams and leave none for Raft. To
        // prevent that, the first `8 * PEER_INBOUND_MAX` tunnels do not count toward the limit.
        let is_tunnel =
            |stream: &&InboundStream| matches!(stream.from, Some((_, StreamKind::Tunnel, _)));
        let tunnels =
            self.streams.values().filter(is_tunnel).count().min(8 * limits::PEER_INBOUND_MAX);
        if self.closed || self.streams.len() - tunnels >= limits::PEER_INBOUND_MAX {
            return None;
        }
        self.next += 1;
        self.streams.insert(self.next, InboundStream { cancel, from: None });
        Some(self.next)
    }

    /// Records that the inbound stream `number` belongs to the peer that sent `hello`. Cancels that
    /// peer's older streams of the same kind, because a peer dials again only after giving up on
    /// them.
    pub fn claim(&mut self, number: u64, hello: &Hello) {
        let of = (hello.from, hello.kind);
        // Cancel the peer's older streams of the same kind, unless they are tunnels (streams that
        // relay client requests). A peer keeps several tunnels open, one for each of its threads.
        for (other, stream) in self.streams.iter().filter(|_| hello.kind != StreamKind::Tunnel) {
            if *other != number && stream.from.is_some_and(|(id, kind, _)| (id, kind) == of) {
                stream.cancel.notify_one();
            }
        }
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.from = Some((hello.from, hello.kind, hello.directory));
        }
    }

    pub fn remove(&mut self, number: u64) {
        self.streams.remove(&number);
    }

    /// Cancels the streams whose peer and data directory satisfy `should_cancel`.
    pub fn cancel(&self, should_cancel: impl Fn(NodeId, DirectoryMark) -> bool) {
        for stream in self.streams.values() {
            if stream.from.is_some_and(|(id, _, directory)| should_cancel(id, directory)) {
                stream.cancel.notify_one();
            }
        }
    }

    /// Cancels all streams and refuses new ones.
    pub fn close(&mut self) {
        self.closed = true;
        for stream in self.streams.values() {
            stream.cancel.notify_one();
        }
    }
}

#[derive(Debug)]
struct InboundStream {
    cancel: Arc<Notify>,
    /// The stream's peer, kind and data directory, once the handshake has succeeded.
    from: Option<(NodeId, StreamKind, DirectoryMark)>,
}

/// A caller that is not in this member's list, or that expects another member or cluster.
pub(crate) struct UnknownCaller {
    pub hello: Hello,
    /// Whether it knows this member's incarnation, and so has been in a cluster with this directory.
    pub is_proven: bool,
}

pub(super) struct Inner {
    pub ctx: Arc<Context>,
    pub peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    pub inbound: Mutex<Inbound>,
    pub opened: mpsc::Sender<Tunnel>,
    pub tunnels: Mutex<Option<mpsc::Receiver<Tunnel>>>,
    pub listeners: Mutex<Vec<TaskHandle>>,
    pub local_addrs: Mutex<Vec<String>>,
    pub stopped: AtomicBool,
    pub unknown_callers: OnceLock<mpsc::Sender<UnknownCaller>>,
    pub is_open: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    pub readers: OnceLock<Arc<Readers>>,
}

impl Inner {
    pub fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        lock(&self.peers).get(&id).cloned()
    }

    pub fn inbound(&self) -> MutexGuard<'_, Inbound> {
        lock(&self.inbound)
    }
}

/// Locks a mutex, ignoring poisoning. Each guarded value changes in a single step, so a panic
/// leaves it consistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
