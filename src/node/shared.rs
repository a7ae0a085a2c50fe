//! What the loops of a member and its clients' tasks share: queues, published state, waiters.
//!
//! Everything here is either a queue drained by one loop or a small value published by one loop
//! and read by many; every lock is held for a few instructions. Nothing here decides anything.

use super::action::{Action, Answer, Token};
use super::bell::{AnswerSender, Bell, Ring, Woken};
use super::handle::RequestLimits;
use super::lanes::Lanes;
use super::mailbox::Mailbox;
use super::membership::keyspace_id;
use super::metrics::Metrics;
use super::share::Share;
use super::streams::Streams;
use super::telling::{Expected, Teller};
use super::tokens::Tokens;
use super::watching::WatchRoom;
use crate::io::Io;
use crate::multiraft::apply::Pressure;
use crate::multiraft::root::RootState;
use crate::mvcc::KeyspaceView;
use crate::types::map::Map;
use crate::types::{
    ApiError, ClusterId, Entry, GroupId, LogIndex, NodeId, Phase, StorageError, Term,
};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use tokio::sync::{Notify, Semaphore, oneshot};

/// A lock whose data is never half-changed: a panic elsewhere does not matter here.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One group's published state.
pub struct GroupSlot {
    pub group: GroupId,
    /// What clients of the keyspace are told.
    pub cluster: ClusterId,
    /// Clients are not served: the keyspace is suspended, gone, or about to leave this member.
    is_closed: AtomicBool,
    /// It has been found to have all of the backup that it was made for, or to need none. That stays so.
    pub is_whole: AtomicBool,
    /// The newest applied state: what serializable reads see.
    pub view: Mutex<KeyspaceView>,
    pub watches: Mutex<WatchRoom>,
    pub tokens: Mutex<Tokens>,
    /// See `Shared::computing`.
    pub computing: Semaphore,
    pub share: Option<Share>,
    pub term: AtomicU64,
    /// 0 without a leader.
    pub leader: AtomicU64,
    pub commit: AtomicU64,
    pub applied: AtomicU64,
    pub leader_changes: AtomicU64,
    /// Whether users count in this keyspace.
    pub auth_enabled: AtomicBool,
    /// Somebody sees to watchers that lag.
    pub is_catching_up: AtomicBool,
    /// This member is the group's only voter and leads: what it has published is all there is,
    /// so a linearizable read needs no round.
    pub alone: AtomicBool,
}

impl GroupSlot {
    fn new(shared: &Shared, group: GroupId, view: KeyspaceView) -> GroupSlot {
        let auth_enabled = view.auth().is_enabled();
        GroupSlot {
            group,
            cluster: keyspace_id(shared.cluster, group),
            is_closed: AtomicBool::new(false),
            is_whole: AtomicBool::new(group == GroupId::ROOT),
            tokens: Mutex::new(Tokens::new(shared.limits.token_ttl_ms)),
            computing: Semaphore::new(COMPUTING_IN_KEYSPACE_MAX),
            watches: Mutex::new(WatchRoom::new(view.revision(), shared.progress_interval_ms)),
            view: Mutex::new(view),
            share: (group != GroupId::ROOT).then(Share::default),
            term: AtomicU64::new(0),
            leader: AtomicU64::new(0),
            commit: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            leader_changes: AtomicU64::new(0),
            auth_enabled: AtomicBool::new(auth_enabled),
            is_catching_up: AtomicBool::new(false),
            alone: AtomicBool::new(false),
        }
    }
    pub fn view(&self) -> KeyspaceView {
        lock(&self.view).clone()
    }
    pub fn leader(&self) -> NodeId {
        NodeId(self.leader.load(Ordering::Acquire))
    }
    pub fn term(&self) -> Term {
        Term(self.term.load(Ordering::Acquire))
    }
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }
    /// Streams look at it when they are woken.
    fn close(&self, is_closed: bool) {
        if self.is_closed.swap(is_closed, Ordering::AcqRel) != is_closed {
            lock(&self.watches).wake_all();
        }
    }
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
/// Of these, for one keyspace: whoever sends wrong passwords there keeps nobody from signing in elsewhere.
const COMPUTING_IN_KEYSPACE_MAX: usize = 2;

/// See the module's documentation.
pub struct Shared {
    pub io: Io,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub limits: RequestLimits,
    pub quota_bytes: u64,
    pub core: Mailbox<Action>,
    pub waiters: Waiters,
    groups: RwLock<BTreeMap<GroupId, Arc<GroupSlot>>>,
    /// How often watchers that asked for it are told of progress.
    progress_interval_ms: u64,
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
            groups: RwLock::default(),
            progress_interval_ms,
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

    /// `None` for a group that this member has no replica of.
    pub fn slot(&self, group: GroupId) -> Option<Arc<GroupSlot>> {
        self.groups.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }
    /// Every group's, ascending.
    pub fn slots(&self) -> Vec<Arc<GroupSlot>> {
        self.groups.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }
    fn change_slots<T>(&self, act: impl FnOnce(&mut BTreeMap<GroupId, Arc<GroupSlot>>) -> T) -> T {
        act(&mut self.groups.write().unwrap_or_else(PoisonError::into_inner))
    }

    /// What readers of the group see from now on. Its first view is where it begins for them.
    pub fn show(&self, group: GroupId, applied: LogIndex, view: KeyspaceView) {
        let slot = self.slot(group).unwrap_or_else(|| {
            let slot = Arc::new(GroupSlot::new(self, group, view.clone()));
            self.change_slots(|slots| slots.insert(group, slot.clone()));
            slot
        });
        let mut shown = lock(&slot.view);
        // Under the lock: whoever has seen a view with users finds that they count.
        slot.auth_enabled.store(view.auth().is_enabled(), Ordering::Release);
        // Readers do not wait for the pages of the old one to be freed.
        let _old = std::mem::replace(&mut *shown, view);
        drop(shown);
        slot.applied.store(applied.0, Ordering::Release);
    }

    /// The membership, and which keyspaces are served, as they are from now on.
    pub fn follow(&self, root: Arc<RootState>) {
        // The state's task may be ahead, and have shown a group that this root does not place here yet.
        let before = lock(&self.root).clone();
        let is_on = |root: &RootState, group: &GroupId| root.catalogue.is_on(*group, self.node);
        let gone = |group: &GroupId| is_on(&before, group) && !is_on(&root, group);
        let gone = self
            .change_slots(|slots| slots.extract_if(.., |group, _| gone(group)).collect::<Vec<_>>());
        for (_, slot) in gone {
            slot.applied.store(0, Ordering::Release);
            slot.close(true);
            // Who still has the slot holds on to no page.
            let mut view = lock(&slot.view);
            *view = view.emptied();
        }
        for slot in self.slots() {
            if let (Some(share), Some(listed)) =
                (&slot.share, root.catalogue.groups.get(&slot.group))
            {
                share.set_limits(&listed.keyspace.limits);
                // Watchers go on at the new homes before this replica ceases to hear.
                let is_leaving =
                    listed.placement.as_ref().is_some_and(|it| it.is_left_by(self.node));
                slot.close(listed.keyspace.phase != Phase::Serving || is_leaving);
            }
        }
        *lock(&self.root) = root;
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
