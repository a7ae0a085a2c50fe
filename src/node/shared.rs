//! State shared between a member's background tasks and its client tasks.
//!
//! Each item is either a queue that one task drains, or a small value that one task publishes and
//! many read. Locks are held only briefly. This module makes no decisions.

use super::action::{Action, Answer, Token};
use super::bell::{AnswerSender, WakeBatch, WakeQueue, Wakeup};
use super::handle::RequestLimits;
use super::lanes::LongReadQueue;
use super::lanes::state::StateJob;
use super::mailbox::Mailbox;
use super::metrics::Metrics;
use super::readiness::Readiness;
use super::slots::{GroupSlot, Slots};
use super::streams::Streams;
use super::telling::{EventLogger, SlowThresholds};
use crate::io::Io;
use crate::multiraft::apply::Pressure;
use crate::multiraft::checkpoint::CheckpointPolicy;
use crate::multiraft::root::ClusterState;
use crate::types::map::Map;
use crate::types::{ApiError, ClusterId, Entry, GroupId, LogIndex, NodeId, StorageError};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::{Notify, Semaphore, oneshot};

/// Locks the mutex and ignores poisoning. Use it only for data that a panic cannot leave
/// inconsistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Number of lock shards for the waiters, so that answering a batch rarely contends with
/// registering new requests.
const WAITER_SHARDS: usize = 16;

/// A request's response channel, and the wake-up queue of the thread that serves the request.
type Waiter = (AnswerSender, Option<Arc<WakeQueue>>);

/// The requests that are waiting for a response, by token.
pub struct Waiters {
    shards: [Mutex<Map<u64, Waiter>>; WAITER_SHARDS],
    next: AtomicU64,
    count: AtomicU64,
}

impl Default for Waiters {
    fn default() -> Waiters {
        Waiters {
            shards: std::array::from_fn(|_| Mutex::new(Map::default())),
            next: AtomicU64::new(1),
            count: AtomicU64::new(0),
        }
    }
}

impl Waiters {
    fn shard(&self, token: Token) -> &Mutex<Map<u64, Waiter>> {
        &self.shards[token.0 as usize % WAITER_SHARDS]
    }
    /// Registers a new request, and returns its token and the receiver for its response.
    pub fn register(
        &self,
        wake_queue: Option<Arc<WakeQueue>>,
    ) -> (Token, oneshot::Receiver<Result<Answer, ApiError>>) {
        let token = Token(self.next.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        lock(self.shard(token)).insert(token.0, (sender, wake_queue));
        self.count.fetch_add(1, Ordering::Relaxed);
        (token, receiver)
    }
    /// Adds the response to `woken` for delivery. Does nothing if the request was already answered
    /// or cancelled.
    pub fn answer(&self, token: Token, answer: Result<Answer, ApiError>, woken: &mut WakeBatch) {
        if let Some((sender, wake_queue)) = self.remove(token) {
            woken.add(wake_queue.as_ref(), Wakeup::Answer(sender, answer));
        }
    }
    /// Removes and returns the waiter for `token`, if it is still registered.
    pub fn remove(&self, token: Token) -> Option<Waiter> {
        let sender = lock(self.shard(token)).remove(&token.0);
        if sender.is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
        sender
    }
    /// Returns the number of waiting requests.
    pub fn waiting(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
    /// Fails every waiting request with `error`. Called when the member stops.
    pub fn fail_all(&self, error: &ApiError) {
        for shard in &self.shards {
            let senders: Vec<AnswerSender> =
                lock(shard).drain().map(|(_, (sender, _))| sender).collect();
            self.count.fetch_sub(senders.len() as u64, Ordering::Relaxed);
            for sender in senders {
                let _ = sender.send(Err(error.clone()));
            }
        }
    }
}

/// The reason why a member's tasks have exited.
#[derive(Debug)]
pub enum ExitReason {
    /// A graceful shutdown was requested.
    Asked,
    /// The cluster has removed this member.
    Removed,
    /// The cluster has a different data directory registered for this member's ID.
    IncarnationRefused,
    /// The data directory is an outdated copy: its Raft log ends at `last`, but this member had
    /// acknowledged `acked`.
    OlderCopy { acked: LogIndex, last: LogIndex },
    /// A disk operation failed or a file is damaged. Such failures are never retried.
    Storage(StorageError),
}

/// A hook that observes a running member. Its methods must not block.
pub trait Observer: Send + Sync {
    /// Called with committed entries just before they are applied, so before any client or reader
    /// can see their results.
    fn applying(&self, group: GroupId, entries: &[Entry]);
}

/// Maximum number of concurrent CPU-heavy computations. Password checks are slow by design, and a
/// flood of them must not starve other requests.
const COMPUTING_MAX: usize = 4;

/// The queues, published state and waiters that a member's tasks share with its client tasks.
pub struct Shared {
    pub io: Io,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub limits: RequestLimits,
    pub quota_bytes: u64,
    pub core: Mailbox<Action>,
    pub state: Mailbox<StateJob>,
    pub waiters: Waiters,
    pub(super) slots: Slots,
    pub(super) readiness: Readiness,
    /// Interval between progress notifications for watchers that requested them.
    pub progress_interval_ms: u64,
    pub(super) watch_bytes_max: usize,
    /// Idle time after which a keyspace is evicted; a copy of `CheckpointPolicy::fold_ms`.
    pub fold_ms: u64,
    pub root: Mutex<Arc<ClusterState>>,
    pub pressure: Mutex<Pressure>,
    pub lanes: LongReadQueue,
    /// Wakes the watch maintenance task, which sleeps while there are no watch streams and no
    /// pinned responses.
    pub upkeep: Notify,
    /// The groups that have watch streams, or had them at the last maintenance pass.
    pub watched: Mutex<BTreeMap<GroupId, Arc<GroupSlot>>>,
    /// Limits the number of concurrent CPU-heavy computations (`NodeHandle::compute`).
    pub computing: Semaphore,
    pub metrics: Metrics,
    pub telling: EventLogger,
    /// The peer connections; set once the member listens for peers.
    pub streams: OnceLock<Arc<Streams>>,
    /// The configured election timeout; set when the tasks start.
    pub election_ms: AtomicU64,
    /// Number of iterations of the core's loop. It grows at least once per tick unless the core is
    /// stuck.
    pub turns: AtomicU64,
    pub observer: Option<Arc<dyn Observer>>,
    /// The reason why the member is stopping. The first reason wins.
    ended: Mutex<Option<ExitReason>>,
    stopping: AtomicBool,
    on_stop: Notify,
}

impl Shared {
    /// Creates the shared state of a member whose tasks have not started yet.
    #[expect(clippy::too_many_arguments, reason = "built in one place, field by field")]
    pub fn new(
        io: Io,
        cluster: ClusterId,
        node: NodeId,
        limits: RequestLimits,
        quota_bytes: u64,
        progress_interval_ms: u64,
        root: Arc<ClusterState>,
        pressure: Pressure,
        expected: SlowThresholds,
    ) -> Shared {
        Shared {
            telling: EventLogger::new(io.clock.clone(), expected, cluster, node),
            io,
            cluster,
            node,
            limits,
            quota_bytes,
            core: Mailbox::default(),
            waiters: Waiters::default(),
            state: Mailbox::default(),
            slots: Slots::default(),
            readiness: Readiness::default(),
            fold_ms: CheckpointPolicy::default().fold_ms,
            progress_interval_ms,
            watch_bytes_max: crate::types::limits::WATCH_BUFFERS_BYTES_MAX,
            root: Mutex::new(root),
            pressure: Mutex::new(pressure),
            lanes: LongReadQueue::default(),
            upkeep: Notify::new(),
            watched: Mutex::default(),
            computing: Semaphore::new(COMPUTING_MAX),
            metrics: Metrics::default(),
            streams: OnceLock::new(),
            election_ms: AtomicU64::new(1_000),
            turns: AtomicU64::new(0),
            observer: None,
            ended: Mutex::new(None),
            stopping: AtomicBool::new(false),
            on_stop: Notify::new(),
        }
    }

    /// Stops the member: fails all waiting requests and signals every task and watch stream to
    /// exit.
    pub fn end(&self, why: ExitReason) {
        lock(&self.ended).get_or_insert(why);
        self.stopping.store(true, Ordering::Release);
        self.on_stop.notify_waiters();
        self.waiters.fail_all(&ApiError::Stopped);
        // Watch streams check `is_stopping` when they are woken.
        for slot in self.slots() {
            lock(&slot.watches).wake_all();
        }
    }

    /// Returns whether the member has begun to stop.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
    /// Resolves when the member begins to stop.
    pub async fn stopping(&self) {
        loop {
            let notified = self.on_stop.notified();
            // `notified` is created before the check, so that a stop in between is not missed.
            if self.is_stopping() {
                return;
            }
            notified.await;
        }
    }
    /// Takes the reason why the member stopped. Later calls return `None`.
    pub fn take_end(&self) -> Option<ExitReason> {
        lock(&self.ended).take()
    }
}
