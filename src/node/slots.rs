//! What clients' tasks see of each keyspace of this member.
//!
//! Every keyspace has a `Standing`, a few numbers. One that is not folded (`multiraft::unused`) has a `GroupSlot` as
//! well, with its view, watchers and tokens. Whoever holds a slot keeps its keyspace from being folded; whoever
//! needs the slot of a folded one asks the state's task and waits.

use super::lanes::state::StateJob;
use super::membership::keyspace_id;
use super::share::Share;
use super::shared::{Shared, lock};
use super::tokens::Tokens;
use super::watching::WatchRoom;
use crate::io::biased_select;
use crate::multiraft::root::RootState;
use crate::mvcc::KeyspaceView;
use crate::types::map::Map;
use crate::types::{ClusterId, GroupId, LogIndex, NodeId, Phase, Term};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, Semaphore};

/// Long computations for one keyspace: whoever sends wrong passwords there keeps nobody from signing in elsewhere.
const COMPUTING_IN_KEYSPACE_MAX: usize = 2;

/// What is known of a group, folded or not.
#[derive(Default)]
pub struct Standing {
    pub term: AtomicU64,
    /// 0 without a leader.
    pub leader: AtomicU64,
    pub commit: AtomicU64,
    pub leader_changes: AtomicU64,
    /// This member is the group's only voter and leads: what it has published is all there is,
    /// so a linearizable read needs no round.
    pub alone: AtomicBool,
}

impl Standing {
    /// For whoever has the slots locked for writing: nobody tells standings then.
    fn copy(&self) -> Standing {
        let copy = |number: &AtomicU64| AtomicU64::new(number.load(Ordering::Relaxed));
        Standing {
            term: copy(&self.term),
            leader: copy(&self.leader),
            commit: copy(&self.commit),
            leader_changes: copy(&self.leader_changes),
            alone: self.alone.load(Ordering::Relaxed).into(),
        }
    }
}

/// How a keyspace is on this member.
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    /// 0 until its state has come.
    pub applied: LogIndex,
    /// What it takes of the store.
    pub bytes: u64,
    pub keys: u64,
    pub revision: i64,
    pub watchers: u64,
    pub alarms: u64,
    /// Requests that were refused here for its limits or its share.
    pub refused: u64,
    pub leader: NodeId,
}

/// One group's published state.
pub struct GroupSlot {
    pub group: GroupId,
    /// What clients of the keyspace are told.
    pub cluster: ClusterId,
    pub standing: Standing,
    /// Clients are not served: the keyspace is suspended, gone, or about to leave this member.
    is_closed: AtomicBool,
    /// It has been found to have all of the backup that it was made for, or to need none. That stays so.
    pub is_whole: AtomicBool,
    /// The newest applied state: what serializable reads see.
    pub view: Mutex<KeyspaceView>,
    applied: AtomicU64,
    pub watches: Mutex<WatchRoom>,
    pub tokens: Mutex<Tokens>,
    /// See `Shared::computing`.
    pub computing: Semaphore,
    pub share: Option<Share>,
    /// Whether users count in this keyspace.
    pub auth_enabled: AtomicBool,
    /// Somebody sees to watchers that lag.
    pub is_catching_up: AtomicBool,
}

impl GroupSlot {
    pub fn view(&self) -> KeyspaceView {
        lock(&self.view).clone()
    }
    pub fn leader(&self) -> NodeId {
        NodeId(self.standing.leader.load(Ordering::Acquire))
    }
    pub fn term(&self) -> Term {
        Term(self.standing.term.load(Ordering::Acquire))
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

    fn follow(&self, root: &RootState, node: NodeId) {
        if let (Some(share), Some(listed)) = (&self.share, root.catalogue.groups.get(&self.group)) {
            share.set_limits(&listed.keyspace.limits);
            // Watchers go on at the new homes before this replica ceases to hear.
            let is_leaving = listed.placement.as_ref().is_some_and(|it| it.is_left_by(node));
            self.close(listed.keyspace.phase != Phase::Serving || is_leaving);
        }
    }

    fn figures(&self) -> Figures {
        let view = self.view();
        Figures {
            applied: self.applied(),
            bytes: view.bytes(),
            keys: view.live_keys(),
            revision: view.revision(),
            watchers: lock(&self.watches).watcher_count() as u64,
            alarms: view.alarms(None).len() as u64,
            refused: self.share.as_ref().map_or(0, Share::refused),
            leader: self.leader(),
        }
    }
}

/// What stays of a slot.
struct Folded {
    standing: Standing,
    figures: Figures,
    is_wanted: AtomicBool,
    /// It is unfolded, or gone.
    over: Notify,
}

#[derive(Clone)]
enum Held {
    Slot(Arc<GroupSlot>),
    Folded(Arc<Folded>),
}

/// Its lock is taken before that of the root, and before any of a slot.
#[derive(Default)]
pub(super) struct Slots(RwLock<Map<GroupId, Held>>);

impl Slots {
    fn read(&self) -> RwLockReadGuard<'_, Map<GroupId, Held>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
    fn write(&self) -> RwLockWriteGuard<'_, Map<GroupId, Held>> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
    fn get(&self, group: GroupId) -> Option<Held> {
        self.read().get(&group).cloned()
    }
}

impl Shared {
    /// `None` for a group that is folded, or that this member has no replica of.
    pub fn slot(&self, group: GroupId) -> Option<Arc<GroupSlot>> {
        match self.slots.get(group)? {
            Held::Slot(slot) => Some(slot),
            Held::Folded(_) => None,
        }
    }

    /// All there are, ascending.
    pub fn slots(&self) -> Vec<Arc<GroupSlot>> {
        let slot = |held: &Held| match held {
            Held::Slot(slot) => Some(slot.clone()),
            Held::Folded(_) => None,
        };
        let mut slots: Vec<_> = self.slots.read().values().filter_map(slot).collect();
        slots.sort_unstable_by_key(|slot| slot.group);
        slots
    }

    /// For each of the items whose group is here. One lock for all: a turn may be about thousands.
    pub fn tell_standings<T>(
        &self,
        items: impl Iterator<Item = (GroupId, T)>,
        mut tell: impl FnMut(&Standing, T),
    ) {
        let slots = self.slots.read();
        for (group, item) in items {
            match slots.get(&group) {
                Some(Held::Slot(slot)) => tell(&slot.standing, item),
                Some(Held::Folded(folded)) => tell(&folded.standing, item),
                None => {}
            }
        }
    }

    pub fn figures(&self, group: GroupId) -> Option<Figures> {
        Some(match self.slots.get(group)? {
            Held::Slot(slot) => slot.figures(),
            Held::Folded(folded) => {
                let leader = NodeId(folded.standing.leader.load(Ordering::Acquire));
                Figures { leader, ..folded.figures }
            }
        })
    }

    /// The group's slot, once it has one. `None` without a replica, and when the member stops.
    pub async fn unfold(&self, group: GroupId) -> Option<Arc<GroupSlot>> {
        loop {
            let folded = match self.slots.get(group)? {
                Held::Slot(slot) => return Some(slot),
                Held::Folded(folded) => folded,
            };
            // Created before the second look, so that no change falls between the two.
            let over = folded.over.notified();
            if !matches!(self.slots.get(group), Some(Held::Folded(now)) if Arc::ptr_eq(&now, &folded))
            {
                continue;
            }
            if !folded.is_wanted.swap(true, Ordering::AcqRel) {
                self.state.send(StateJob::Unfold(group));
            }
            biased_select! {
                () = over => {},
                () = self.stopping() => return None,
            }
        }
    }

    /// Gives the group's slot up, unless somebody holds it or it remembers anything.
    pub fn fold(&self, group: GroupId) -> bool {
        let (now, mut slots) = (self.io.clock.now(), self.slots.write());
        let Some(Held::Slot(slot)) = slots.get(&group) else { return false };
        let is_free = Arc::strong_count(slot) == 1
            && !lock(&slot.tokens).holds_any(now.0 / 1_000_000)
            && slot.share.as_ref().is_some_and(|share| share.is_paid(now));
        if is_free {
            let (standing, figures) = (slot.standing.copy(), slot.figures());
            let folded = Folded { standing, figures, is_wanted: false.into(), over: Notify::new() };
            slots.insert(group, Held::Folded(Arc::new(folded)));
            self.metrics.folds.fetch_add(1, Ordering::Relaxed);
        }
        is_free
    }

    /// What readers of the group see from now on. Its first view is where it begins for them.
    pub fn show(&self, group: GroupId, applied: LogIndex, view: KeyspaceView) {
        let Some(slot) = self.slot(group) else { return self.begin(group, applied, view) };
        let mut shown = lock(&slot.view);
        // Under the lock: whoever has seen a view with users finds that they count.
        slot.auth_enabled.store(view.auth().is_enabled(), Ordering::Release);
        // Readers do not wait for the pages of the old one to be freed.
        let _old = std::mem::replace(&mut *shown, view);
        drop(shown);
        slot.applied.store(applied.0, Ordering::Release);
    }

    fn begin(&self, group: GroupId, applied: LogIndex, view: KeyspaceView) {
        let mut slots = self.slots.write();
        let (standing, refused) = match slots.get(&group) {
            Some(Held::Folded(folded)) => {
                folded.over.notify_waiters();
                (folded.standing.copy(), folded.figures.refused)
            }
            _ => {
                self.readiness.add(group, applied);
                Default::default()
            }
        };
        let slot = GroupSlot {
            group,
            cluster: keyspace_id(self.cluster, group),
            standing,
            is_closed: AtomicBool::new(false),
            is_whole: AtomicBool::new(group == GroupId::ROOT),
            tokens: Mutex::new(Tokens::new(self.limits.token_ttl_ms)),
            computing: Semaphore::new(COMPUTING_IN_KEYSPACE_MAX),
            watches: Mutex::new(
                WatchRoom::new(view.revision(), self.progress_interval_ms)
                    .with_total_bytes_max(self.watch_bytes_max),
            ),
            auth_enabled: AtomicBool::new(view.auth().is_enabled()),
            view: Mutex::new(view),
            applied: AtomicU64::new(applied.0),
            share: (group != GroupId::ROOT).then(|| Share::new(refused)),
            is_catching_up: AtomicBool::new(false),
        };
        slot.follow(&lock(&self.root), self.node);
        slots.insert(group, Held::Slot(Arc::new(slot)));
    }

    /// The membership, and which keyspaces are served, as they are from now on.
    pub fn follow(&self, root: Arc<RootState>) {
        // The state's task may be ahead, and have shown a group that this root does not place here yet.
        let before = lock(&self.root).clone();
        let (was, now) = (&before.catalogue, &root.catalogue);
        let is_gone =
            |group: &GroupId| was.is_on(*group, self.node) && !now.is_on(*group, self.node);
        let gone: Vec<GroupId> = was.changed_since(now).filter(is_gone).collect();
        let changed: Vec<GroupId> = now.changed_since(was).collect();
        self.telling.follow(root.clone());
        let mut slots = self.slots.write();
        for held in gone.iter().filter_map(|group| slots.remove(group)) {
            match held {
                Held::Folded(folded) => folded.over.notify_waiters(),
                Held::Slot(slot) => {
                    slot.applied.store(0, Ordering::Release);
                    slot.close(true);
                    // Who still has the slot holds on to no page.
                    let mut view = lock(&slot.view);
                    *view = view.emptied();
                }
            }
        }
        gone.into_iter().for_each(|group| self.readiness.remove(group));
        for group in changed {
            if let Some(Held::Slot(slot)) = slots.get(&group) {
                slot.follow(&root, self.node);
            }
        }
        *lock(&self.root) = root;
    }
}
