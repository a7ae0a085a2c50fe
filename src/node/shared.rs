//! What the loops of a member and its clients' tasks share: queues, published state, waiters.
//!
//! Everything here is either a queue drained by one loop or a small value published by one loop
//! and read by many; every lock is held for a few instructions. Nothing here decides anything.

use super::action::{Action, Answer, Token};
use super::bell::{AnswerSender, Bell, Ring, Woken};
use super::handle::RequestLimits;
use super::lanes::Lanes;
use super::lanes::state::StateJob;
use super::mailbox::Mailbox;
use super::metrics::Metrics;
use super::readiness::Readiness;
use super::slots::{GroupSlot, Slots};
use super::streams::Streams;
use super::telling::{Expected, Teller};
use crate::io::Io;
use crate::multiraft::apply::Pressure;
use crate::multiraft::checkpoint::CheckpointPolicy;
use crate::multiraft::root::RootState;
use crate::types::map::Map;
use crate::types::{ApiError, ClusterId, Entry, GroupId, LogIndex, NodeId, StorageError};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::{Notify, Semaphore, oneshot};

/// A lock whose data is never half-changed: a panic elsewhere does not matter here.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How many locks the waiters are spread over: answering a batch and registering new requests
/// then rarely meet.
const WAITER_SHARDS: usize = 16;

/// With the bell of its thread.
type Waiter = (AnswerSender, Option<Arc<Bell>>);

/// Requests that wait for an answer, by token.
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
    pub fn register(
        &self,
        bell: Option<Arc<Bell>>,
    ) -> (Token, oneshot::Receiver<Result<Answer, ApiError>>) {
        let token = Token(self.next.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        lock(self.shard(token)).insert(token.0, (sender, bell));
        self.count.fetch_add(1, Ordering::Relaxed);
        (token, receiver)
    }
    /// Unless nobody waits (any more): answered already, or gone.
    pub fn answer(&self, token: Token, answer: Result<Answer, ApiError>, woken: &mut Woken) {
        if let Some((sender, bell)) = self.remove(token) {
            woken.add(bell.as_ref(), Ring::Answer(sender, answer));
        }
    }
    pub fn remove(&self, token: Token) -> Option<Waiter> {
        let sender = lock(self.shard(token)).remove(&token.0);
        if sender.is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
        sender
    }
    pub fn waiting(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
    /// Ends every wait: the member stops.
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

/// Why a member's loops have ended.
#[derive(Debug)]
pub enum Ended {
    /// It was asked to.
    Asked,
    /// The cluster has removed it.
    Removed,
    /// The cluster knows this member id with another data directory.
    IncarnationRefused,
    /// The data directory is an older copy of this member's: its log ends at `last`, but it had
    /// acknowledged `acked`.
    OlderCopy { acked: LogIndex, last: LogIndex },
    /// The disk or a file failed. Nothing is retried.
    Storage(StorageError),
}

/// Looks on while a member works. It must not block.
pub trait Observer: Send + Sync {
    /// Committed entries, before anything comes of them: no client has an answer yet, and no
    /// reader sees them.
    fn applying(&self, group: GroupId, entries: &[Entry]);
}

/// Long computations at once: passwords are slow to compare on purpose, and whoever sends many
/// should not take the processors from everybody else.
const COMPUTING_MAX: usize = 4;

/// See the module's documentation.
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
    /// How often watchers that asked for it are told of progress.
    pub progress_interval_ms: u64,
    pub(super) watch_bytes_max: usize,
    /// See `CheckpointPolicy::fold_ms`.
    pub fold_ms: u64,
    pub root: Mutex<Arc<RootState>>,
    pub pressure: Mutex<Pressure>,
    pub lanes: Lanes,
    /// There are watchers or kept answers again: the task that looks after them may sleep.
    pub upkeep: Notify,
    /// The groups that have watch streams, or had them at the last look.
    pub watched: Mutex<BTreeMap<GroupId, Arc<GroupSlot>>>,
    /// Bounds how many long computations run at once (`NodeHandle::compute`).
    pub computing: Semaphore,
    pub metrics: Metrics,
    pub telling: Teller,
    /// Set once peers are listened for.
    pub streams: OnceLock<Arc<Streams>>,
    /// The configured election timeout; set when the loops start.
    pub election_ms: AtomicU64,
    /// How often the core has turned: it does so at least with every tick, unless it hangs.
    pub turns: AtomicU64,
    pub observer: Option<Arc<dyn Observer>>,
    /// Set once: why the member ends. The first reason wins.
    ended: Mutex<Option<Ended>>,
    stopping: AtomicBool,
    on_stop: Notify,
}

impl Shared {
    #[expect(clippy::too_many_arguments, reason = "built in one place, field by field")]
    pub fn new(
        io: Io,
        cluster: ClusterId,
        node: NodeId,
        limits: RequestLimits,
        quota_bytes: u64,
        progress_interval_ms: u64,
        root: Arc<RootState>,
        pressure: Pressure,
        expected: Expected,
    ) -> Shared {
        Shared {
            telling: Teller::new(io.clock.clone(), expected, cluster, node),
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
            lanes: Lanes::default(),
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

    /// Ends the member: every loop and stream sees it at its next turn.
    pub fn end(&self, why: Ended) {
        lock(&self.ended).get_or_insert(why);
        self.stopping.store(true, Ordering::Release);
        self.on_stop.notify_waiters();
        self.waiters.fail_all(&ApiError::Stopped);
        // Streams look at `is_stopping` when they are woken.
        for slot in self.slots() {
            lock(&slot.watches).wake_all();
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
    pub async fn stopping(&self) {
        loop {
            let notified = self.on_stop.notified();
            // Created before the check, so that no end falls between the two.
            if self.is_stopping() {
                return;
            }
            notified.await;
        }
    }
    /// Why it ended, once.
    pub fn take_end(&self) -> Option<Ended> {
        lock(&self.ended).take()
    }
}
