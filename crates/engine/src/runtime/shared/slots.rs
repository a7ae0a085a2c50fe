//! The per-group state that a member publishes to its client tasks.
//!
//! Every group has a `RaftStatus`. A group that is not evicted from memory (`apply::eviction`) also
//! has a *slot*, a `GroupSlot`, which holds the frontend's state and a read-only view of the state
//! machine. Holding a slot prevents eviction. A task that needs the slot of an evicted group asks
//! the apply worker to load it, and waits.

use super::{Shared, lock};
use crate::cluster::state::ClusterState;
use crate::io::biased_select;
use crate::runtime::{Frontend, Observation, ViewOf};
use crate::types::{GroupId, LogIndex, NodeId, Phase, Term};
use crate::workers::apply::ApplyWorkerJob;
use quorate_raft::buggify;
use quorate_storage::types::map::Map;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Notify;

/// A group's published Raft status. It is kept while the group is evicted.
#[derive(Default)]
pub struct RaftStatus {
    /// The current term.
    pub term: AtomicU64,
    /// The leader's ID, or 0 if there is no leader.
    pub leader: AtomicU64,
    /// The commit index.
    pub commit: AtomicU64,
    /// Number of leader changes that this member has seen.
    pub leader_changes: AtomicU64,
    /// When the group last lost its leader, as a `Mono`.
    pub leader_lost_at: AtomicU64,
    /// Whether this member is the group's leader and only replica. If so, the member's published
    /// state includes every acknowledged write, and linearizable reads need no read index.
    pub alone: AtomicBool,
}

impl RaftStatus {
    /// Returns a copy of the status. The caller must hold the write lock of `Slots`, so that no
    /// other thread updates the status during the copy.
    fn copy(&self) -> RaftStatus {
        let copy = |number: &AtomicU64| AtomicU64::new(number.load(Ordering::Relaxed));
        RaftStatus {
            term: copy(&self.term),
            leader: copy(&self.leader),
            commit: copy(&self.commit),
            leader_changes: copy(&self.leader_changes),
            leader_lost_at: copy(&self.leader_lost_at),
            alone: self.alone.load(Ordering::Relaxed).into(),
        }
    }
}

/// One group's published state.
pub struct GroupSlot<F: Frontend> {
    /// The frontend's state for this group.
    pub frontend: F::Slot,
    /// The group's ID.
    pub group: GroupId,
    /// The group's Raft status.
    pub status: RaftStatus,
    /// Set while clients are not served, because the group is suspended, deleted or about to leave
    /// this member.
    is_closed: AtomicBool,
    /// The newest applied state: what serializable reads see.
    pub view: Mutex<ViewOf<F>>,
    applied: AtomicU64,
}

impl<F: Frontend> GroupSlot<F> {
    /// Returns a view of the newest applied state.
    pub fn view(&self) -> ViewOf<F> {
        lock(&self.view).clone()
    }
    /// Returns the group's leader, or `NodeId::NONE` if there is none.
    pub fn leader(&self) -> NodeId {
        NodeId(self.status.leader.load(Ordering::Acquire))
    }
    /// Returns the group's current term.
    pub fn term(&self) -> Term {
        Term(self.status.term.load(Ordering::Acquire))
    }
    /// Returns the published applied index.
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }
    /// Returns whether this member has stopped serving the group.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }
    /// Sets `is_closed`. If that changes it, wakes the group's waiting clients so that they notice.
    fn close(&self, is_closed: bool) {
        if self.is_closed.swap(is_closed, Ordering::AcqRel) != is_closed {
            F::interrupt(&self.frontend);
        }
    }

    fn follow(&self, root: &ClusterState, node: NodeId) {
        if let Some(listed) = root.catalogue.groups.get(&self.group) {
            F::on_settings(&self.frontend, &listed.keyspace);
            // If the group is moving away from this member, stop serving it now, while this replica
            // still receives entries. Clients then reopen their streams (such as watches) on the
            // new replicas. If the streams stayed open here, they would stall once the entries
            // stop.
            let is_leaving =
                listed.placement.as_ref().is_some_and(|placement| placement.is_left_by(node));
            self.close(listed.keyspace.phase != Phase::Serving || is_leaving);
        }
    }
}

/// What is kept of a group's slot while the group is evicted from memory.
struct Evicted<F: Frontend> {
    applied: LogIndex,
    status: RaftStatus,
    summary: F::Summary,
    is_wanted: AtomicBool,
    /// Notified when the group has been loaded or removed.
    loaded_or_removed: Notify,
}

enum SlotEntry<F: Frontend> {
    Slot(Arc<GroupSlot<F>>),
    Evicted(Arc<Evicted<F>>),
}

/// The slots of all groups on this member. Lock order: this lock, then `Shared::root` or any lock
/// inside a slot.
pub(in crate::runtime) struct Slots<F: Frontend>(RwLock<Map<GroupId, SlotEntry<F>>>);

impl<F: Frontend> Default for Slots<F> {
    fn default() -> Slots<F> {
        Slots(RwLock::default())
    }
}

impl<F: Frontend> Slots<F> {
    fn read(&self) -> RwLockReadGuard<'_, Map<GroupId, SlotEntry<F>>> {
        buggify::before_lock(|| self.0.try_read());
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
    fn write(&self) -> RwLockWriteGuard<'_, Map<GroupId, SlotEntry<F>>> {
        buggify::before_lock(|| self.0.try_write());
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
    fn get(&self, group: GroupId) -> Option<SlotEntry<F>> {
        Some(match self.read().get(&group)? {
            SlotEntry::Slot(slot) => SlotEntry::Slot(slot.clone()),
            SlotEntry::Evicted(evicted) => SlotEntry::Evicted(evicted.clone()),
        })
    }
}

impl<F: Frontend> Shared<F> {
    /// Returns the group's slot, or `None` if the group is evicted or has no replica on this
    /// member.
    pub fn slot(&self, group: GroupId) -> Option<Arc<GroupSlot<F>>> {
        match self.slots.get(group)? {
            SlotEntry::Slot(slot) => Some(slot),
            SlotEntry::Evicted(_) => None,
        }
    }

    /// Returns the slots of all loaded groups, ordered by group.
    pub fn slots(&self) -> Vec<Arc<GroupSlot<F>>> {
        let slot = |held: &SlotEntry<F>| match held {
            SlotEntry::Slot(slot) => Some(slot.clone()),
            SlotEntry::Evicted(_) => None,
        };
        let mut slots: Vec<_> = self.slots.read().values().filter_map(slot).collect();
        slots.sort_unstable_by_key(|slot| slot.group);
        slots
    }

    /// For each `(group, item)`, calls `update` with the group's Raft status and the item. Groups
    /// that are not on this member are skipped. Takes the lock only once, because one iteration of
    /// the core may update thousands of groups.
    pub fn update_statuses<T>(
        &self,
        items: impl Iterator<Item = (GroupId, T)>,
        mut update: impl FnMut(&RaftStatus, T),
    ) {
        let slots = self.slots.read();
        for (group, item) in items {
            match slots.get(&group) {
                Some(SlotEntry::Slot(slot)) => update(&slot.status, item),
                Some(SlotEntry::Evicted(evicted)) => update(&evicted.status, item),
                None => {}
            }
        }
    }

    /// Returns what `Frontend::summarize` reports for a group, without loading the group if it is
    /// evicted.
    pub fn summary(&self, group: GroupId) -> Option<F::Summary> {
        Some(match self.slots.get(group)? {
            SlotEntry::Slot(slot) => F::summarize(&slot),
            SlotEntry::Evicted(evicted) => evicted.summary.clone(),
        })
    }

    /// Returns a group's leader, which is `NodeId::NONE` if none is known, without loading the group.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        Some(match self.slots.get(group)? {
            SlotEntry::Slot(slot) => slot.leader(),
            SlotEntry::Evicted(evicted) => NodeId(evicted.status.leader.load(Ordering::Acquire)),
        })
    }

    /// Returns a group's term, without loading the group.
    pub(crate) fn term(&self, group: GroupId) -> Option<Term> {
        Some(match self.slots.get(group)? {
            SlotEntry::Slot(slot) => slot.term(),
            SlotEntry::Evicted(evicted) => Term(evicted.status.term.load(Ordering::Acquire)),
        })
    }

    /// Returns a group's applied index, without loading the group.
    pub fn applied(&self, group: GroupId) -> Option<LogIndex> {
        Some(match self.slots.get(group)? {
            SlotEntry::Slot(slot) => slot.applied(),
            SlotEntry::Evicted(evicted) => evicted.applied,
        })
    }

    /// Returns the group's slot, loading the group if it is evicted. Returns `None` if this member
    /// has no replica or is stopping.
    pub async fn load(&self, group: GroupId) -> Option<Arc<GroupSlot<F>>> {
        loop {
            let evicted = match self.slots.get(group)? {
                SlotEntry::Slot(slot) => return Some(slot),
                SlotEntry::Evicted(evicted) => evicted,
            };
            // Create the future before looking the group up again. If the group is loaded between
            // that lookup and the wait, the notification is then not missed.
            let loaded_or_removed = evicted.loaded_or_removed.notified();
            if !matches!(self.slots.get(group), Some(SlotEntry::Evicted(now)) if Arc::ptr_eq(&now, &evicted))
            {
                continue;
            }
            if !evicted.is_wanted.swap(true, Ordering::AcqRel) {
                self.state.send(ApplyWorkerJob::Unfold(group));
            }
            biased_select! {
                () = loaded_or_removed => {},
                () = self.stopping() => return None,
            }
        }
    }

    /// Drops the group's published state (`GroupSlot`) from memory, unless a task holds it or
    /// the frontend needs it. Returns whether it was dropped.
    pub fn evict(&self, group: GroupId) -> bool {
        let (now, mut slots) = (self.io.clock.now(), self.slots.write());
        let Some(SlotEntry::Slot(slot)) = slots.get(&group) else { return false };
        let is_free = Arc::strong_count(slot) == 1
            && F::may_evict(&slot.frontend, now)
            && !F::is_behind_its_clients(slot);
        if is_free {
            let (status, summary) = (slot.status.copy(), F::summarize(slot));
            let evicted = Evicted {
                applied: slot.applied(),
                status,
                summary,
                is_wanted: false.into(),
                loaded_or_removed: Notify::new(),
            };
            slots.insert(group, SlotEntry::Evicted(Arc::new(evicted)));
            F::observe(self, Observation::Evicted);
        }
        is_free
    }

    /// Drops the views of a member that has stopped.
    pub(crate) fn drop_slots(&self) {
        let _slots = std::mem::take(&mut *self.slots.write());
    }

    /// Publishes a new view to the group's readers. The first view creates the group's slot.
    pub fn publish_view(&self, group: GroupId, applied: LogIndex, view: ViewOf<F>) {
        let Some(slot) = self.slot(group) else { return self.begin(group, applied, view) };
        let mut shown = lock(&slot.view);
        // Run `on_view` under the view's lock, so that a reader that sees the new view also sees
        // what `on_view` derived from it, such as a flag that auth is enabled.
        F::on_view(&slot.frontend, &view);
        // Drop the old view after unlocking, so that readers do not wait while its pages are freed.
        let _old = std::mem::replace(&mut *shown, view);
        drop(shown);
        buggify::preempt();
        slot.applied.store(applied.0, Ordering::Release);
    }

    fn begin(&self, group: GroupId, applied: LogIndex, view: ViewOf<F>) {
        let mut slots = self.slots.write();
        let (status, summary) = match slots.get(&group) {
            Some(SlotEntry::Evicted(evicted)) => {
                evicted.loaded_or_removed.notify_waiters();
                (evicted.status.copy(), Some(&evicted.summary))
            }
            _ => {
                self.readiness.add(group, applied);
                Default::default()
            }
        };
        let slot = GroupSlot {
            frontend: F::open_slot(self, group, &view, summary),
            group,
            status,
            is_closed: AtomicBool::new(false),
            view: Mutex::new(view),
            applied: AtomicU64::new(applied.0),
        };
        slot.follow(&lock(&self.root), self.node);
        slots.insert(group, SlotEntry::Slot(Arc::new(slot)));
    }

    /// Publishes a new membership and catalogue. Updates the published state (`GroupSlot`) of each
    /// group that has changed, and removes that of each group that has left this member.
    pub fn follow(&self, root: Arc<ClusterState>) {
        // Remove a group only if the previous list of groups placed it on this member and the new
        // list does not. A group that is in neither list must stay: the apply worker may be further
        // ahead in the log, and may already have created that group.
        let before = lock(&self.root).clone();
        let (was, now) = (&before.catalogue, &root.catalogue);
        let is_gone =
            |group: &GroupId| was.is_on(*group, self.node) && !now.is_on(*group, self.node);
        let gone: Vec<GroupId> = was.changed_since(now).filter(is_gone).collect();
        let changed: Vec<GroupId> = now.changed_since(was).collect();
        F::observe(self, Observation::ClusterChanged(&root));

        let mut slots = self.slots.write();
        for group in changed {
            if let Some(SlotEntry::Slot(slot)) = slots.get(&group) {
                slot.follow(&root, self.node);
            }
        }

        // Publish before the removal. A task that finds its replica removed asks the catalogue
        // whether the group has moved or was destroyed.
        *lock(&self.root) = root;

        for held in gone.iter().filter_map(|group| slots.remove(group)) {
            match held {
                SlotEntry::Evicted(evicted) => evicted.loaded_or_removed.notify_waiters(),
                SlotEntry::Slot(slot) => {
                    slot.applied.store(0, Ordering::Release);
                    slot.close(true);
                    // Empty the view, so that tasks that still hold this `GroupSlot` keep no store
                    // pages in use.
                    F::release_view(&mut lock(&slot.view));
                }
            }
        }
        gone.into_iter().for_each(|group| self.readiness.remove(group));
    }
}
