//! State shared between a member's background tasks and its client tasks.
//!
//! Each item is either a queue that one task drains, or a small value that one task publishes and
//! many read. Locks are held only briefly. This module makes no decisions.

mod failures;
pub mod peers;
mod repair;
pub mod routing;
pub mod slots;

use super::Frontend;
pub use super::lock;
use super::mailbox::Mailbox;
use super::readiness::Readiness;
use super::wake_queue::{AnswerSender, WakeBatch, WakeQueue, Wakeup};
use crate::StateMachine;
use crate::apply::Pressure;
use crate::cluster::state::ClusterState;
use crate::effects::action::{Action, RequestResult, Token};
use crate::extension::ErrorOf;
use crate::io::Io;
use crate::types::health::Verdicts;
use crate::types::limits::PENDING_PROPOSALS_MAX;
use crate::types::sequence_map::SequenceMap;
use crate::types::{ClusterId, Error, LogIndex, NodeId, StorageError};
use crate::workers::apply::ApplyWorkerJob;
use peers::Streams;
use repair::Repairs;
use slots::Slots;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{Notify, oneshot};

/// Number of lock shards for the map of waiting requests, so that answering a batch rarely contends
/// with registering new requests.
const WAITER_SHARDS: usize = 16;
/// Number of consecutive tokens that share a shard, so that a batch touches little memory.
const TOKENS_PER_SHARD: u64 = 64;

/// A request's response channel, and the wake-up queue of the thread that serves the request.
pub type Waiter<M> = (AnswerSender<M>, Option<Arc<WakeQueue<M>>>);

/// The requests that are waiting for a response, by token.
pub struct Waiters<M: StateMachine> {
    shards: [Mutex<SequenceMap<Waiter<M>>>; WAITER_SHARDS],
    next: AtomicU64,
    count: AtomicU64,
}

impl<M: StateMachine> Default for Waiters<M> {
    fn default() -> Waiters<M> {
        Waiters {
            shards: std::array::from_fn(|_| Mutex::default()),
            next: AtomicU64::new(1),
            count: AtomicU64::new(0),
        }
    }
}

impl<M: StateMachine> Waiters<M> {
    /// Returns the token's shard, and its position among the tokens of that shard.
    #[inline]
    fn shard(&self, token: Token) -> (&Mutex<SequenceMap<Waiter<M>>>, u64) {
        let (run, shards) = (token.0 / TOKENS_PER_SHARD, WAITER_SHARDS as u64);
        let position = run / shards * TOKENS_PER_SHARD + token.0 % TOKENS_PER_SHARD;
        (&self.shards[(run % shards) as usize], position)
    }
    /// Registers a new request, and returns its token and the receiver for its response.
    pub fn register(
        &self,
        wake_queue: Option<Arc<WakeQueue<M>>>,
    ) -> (Token, oneshot::Receiver<RequestResult<M>>) {
        let token = Token(self.next.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        let (shard, position) = self.shard(token);
        lock(shard).insert(position, (sender, wake_queue));
        self.count.fetch_add(1, Ordering::Relaxed);
        (token, receiver)
    }
    /// Adds the response for `token` to `woken`, a batch that the caller delivers later. Does
    /// nothing if the request was already answered or cancelled.
    pub fn answer(&self, token: Token, answer: RequestResult<M>, woken: &mut WakeBatch<M>) {
        if let Some((sender, wake_queue)) = self.remove(token) {
            woken.add(wake_queue.as_ref(), Wakeup::Answer(sender, answer));
        }
    }
    /// Removes and returns the waiter for `token`, if it is still registered.
    pub fn remove(&self, token: Token) -> Option<Waiter<M>> {
        let (shard, position) = self.shard(token);
        let sender = lock(shard).remove(&position);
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
    pub fn fail_all(&self, error: &ErrorOf<M>) {
        for shard in &self.shards {
            let waiters = std::mem::take(&mut *lock(shard));
            self.count.fetch_sub(waiters.len() as u64, Ordering::Relaxed);
            for (_, (sender, _)) in waiters.into_entries() {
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
    /// The data directory is an outdated copy (see `StopReason::OlderCopy`).
    OlderCopy {
        /// The position that this member had earlier reported to a peer: an index of a Raft log, or
        /// a number of WAL batches.
        acked: LogIndex,
        /// The position at which the data directory ends.
        last: LogIndex,
    },
    /// The peers are connected to another process with this member's ID.
    Duplicate,
    /// A disk operation failed, or a file is damaged beyond repair. Failed writes are never retried.
    Storage(StorageError),
}

/// The queues, published state and waiters that a member's tasks share with its client tasks.
pub struct Shared<F: Frontend> {
    /// The application's own shared state.
    pub frontend: F,
    /// The member's access to the operating system.
    pub io: Io,
    /// The ID of the member's cluster.
    pub cluster: ClusterId,
    /// The member's ID.
    pub node: NodeId,
    /// The core's input queue.
    pub core: Mailbox<Action<F::Machine>>,
    /// The apply worker's input queue.
    pub state: Mailbox<ApplyWorkerJob>,
    /// The requests that are waiting for a response.
    pub waiters: Waiters<F::Machine>,
    pub(super) slots: Slots<F>,
    pub(super) readiness: Readiness,
    pub(super) repairs: Repairs,
    pub(crate) failed: failures::FailedReplicas,
    verdicts: Mutex<Arc<Verdicts>>,
    /// Whether `verdicts` says anything. It spares the requests of a healthy cluster that lock.
    has_verdicts: AtomicBool,
    /// The cluster's membership and its list of groups, as last published to client tasks.
    pub root: Mutex<Arc<ClusterState>>,
    /// The store's space usage, as last published.
    pub pressure: Mutex<Pressure>,
    /// The peer connections; set once the member listens for peers.
    pub streams: OnceLock<Arc<Streams<F>>>,
    /// The configured election timeout; set when the tasks start.
    pub election_ms: AtomicU64,
    /// The `RequestId::origin` of this process; set when the tasks start.
    pub origin: AtomicU64,
    /// Number of iterations of the core's loop. It grows at least once per tick unless the core is
    /// stuck.
    pub iterations: AtomicU64,
    /// The reason why the member is stopping. The first reason wins.
    ended: Mutex<Option<ExitReason>>,
    stopping: AtomicBool,
    on_stop: Notify,
}

impl<F: Frontend> Shared<F> {
    /// Creates the shared state of a member that hosts no groups yet.
    pub fn new(
        io: Io,
        cluster: ClusterId,
        node: NodeId,
        root: Arc<ClusterState>,
        pressure: Pressure,
        frontend: F,
    ) -> Shared<F> {
        Shared {
            frontend,
            io,
            cluster,
            node,
            core: Mailbox::default(),
            waiters: Waiters::default(),
            state: Mailbox::default(),
            slots: Slots::default(),
            readiness: Readiness::default(),
            repairs: Repairs::default(),
            failed: Default::default(),
            verdicts: Mutex::default(),
            has_verdicts: AtomicBool::new(false),
            root: Mutex::new(root),
            pressure: Mutex::new(pressure),
            streams: OnceLock::new(),
            election_ms: AtomicU64::new(crate::types::limits::ELECTION_MS_DEFAULT),
            origin: AtomicU64::new(0),
            iterations: AtomicU64::new(0),
            ended: Mutex::new(None),
            stopping: AtomicBool::new(false),
            on_stop: Notify::new(),
        }
    }

    /// Sends a request to the core and waits for its answer. If `wake_queue` is given, the answer
    /// is delivered through that queue. Dropping the future cancels the request, although a
    /// proposal may still be applied.
    pub async fn request(
        &self,
        wake_queue: Option<Arc<WakeQueue<F::Machine>>>,
        action: impl FnOnce(Token) -> Action<F::Machine>,
    ) -> RequestResult<F::Machine> {
        let (token, answer) = self.waiters.register(wake_queue);
        let mut guard = CancelGuard { shared: self, token, answered: false };
        // Check after registering the waiter, because a concurrent shutdown (`end`) fails only the
        // waiters that are already registered.
        if self.is_stopping() {
            return Err(Error::Stopped.into());
        }
        if self.core.try_send(action(token), PENDING_PROPOSALS_MAX).is_err() {
            self.waiters.remove(token);
            return Err(Error::TooManyRequests.into());
        }
        let answer = answer.await.unwrap_or_else(|_| Err(Error::Stopped.into()));
        guard.answered = true;
        answer
    }

    /// Stops the member: fails all waiting requests and signals every task and response stream to
    /// exit.
    pub fn end(&self, why: ExitReason) {
        lock(&self.ended).get_or_insert(why);
        self.stopping.store(true, Ordering::Release);
        self.on_stop.notify_waiters();
        self.waiters.fail_all(&Error::Stopped.into());
        // Wake the clients' response streams (such as watches), which then see `is_stopping` and
        // end.
        for slot in self.slots() {
            F::interrupt(&slot.frontend);
        }
    }

    /// Returns what the core has last concluded about the health of this member and its peers.
    pub fn verdicts(&self) -> Arc<Verdicts> {
        lock(&self.verdicts).clone()
    }

    /// Like `verdicts`, but takes no lock and returns `None` while nothing is wrong.
    pub fn adverse_verdicts(&self) -> Option<Arc<Verdicts>> {
        self.has_verdicts.load(Ordering::Acquire).then(|| self.verdicts())
    }

    pub(super) fn set_verdicts(&self, verdicts: Verdicts) {
        let has_verdicts = verdicts != Verdicts::default();
        *lock(&self.verdicts) = Arc::new(verdicts);
        self.has_verdicts.store(has_verdicts, Ordering::Release);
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

/// A guard that cancels its request if it is dropped before the response arrives.
struct CancelGuard<'a, F: Frontend> {
    shared: &'a Shared<F>,
    token: Token,
    answered: bool,
}

impl<F: Frontend> Drop for CancelGuard<'_, F> {
    fn drop(&mut self) {
        if !self.answered && self.shared.waiters.remove(self.token).is_some() {
            self.shared.core.send(Action::Cancel { token: self.token });
        }
    }
}
