//! The runtime's `Frontend` for a `Node`. It logs, counts, wakes the tasks that wait for changes, and
//! gives the core the wall clock.

use super::counters::Counters;
use super::diverged::DivergedGroups;
use super::identity;
use super::log::Log;
use crate::GroupId;
use crate::effects::action::Action;
use crate::io::Clock;
use crate::managed::{AnyView, Diverged, Indexed, Managed, Request};
use crate::multiraft::output::ApplyJob;
use crate::runtime::shared::{Shared, lock};
use crate::runtime::slots::GroupSlot;
use crate::runtime::{Frontend, Observation};
use crate::transport::Roster;
use quorate_storage::types::map::Map;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::Notify;

/// The wall clock must move this far against the monotonic clock before the core is told. Both are
/// local, so no link or disk affects that.
const CLOCK_STEP_MS: u64 = 5;

pub(super) struct NodeFrontend {
    pub counters: Counters,
    pub diverged: DivergedGroups,
    /// The cluster's token (`identity::token`).
    pub token: String,
    log: Log,
    clock_offset_ms: AtomicI64,
    /// The active application version, for the log.
    version: AtomicU32,
    /// What wakes the watches of each group. They outlive its eviction, so they are not in its slot.
    watched: Mutex<Map<GroupId, Weak<Notify>>>,
    is_watched: AtomicBool,
}

/// Returns the wall clock minus the core's clock.
pub(super) fn clock_offset_ms(clock: &dyn Clock) -> i64 {
    clock.wall_ms().wrapping_sub(clock.now().0 / 1_000_000) as i64
}

impl NodeFrontend {
    /// Creates the frontend of a core that starts with this `clock_offset_ms`.
    pub fn new(clock_offset_ms: i64, diverged: DivergedGroups) -> NodeFrontend {
        NodeFrontend {
            counters: Counters::new(),
            diverged,
            token: String::new(),
            log: Log::default(),
            clock_offset_ms: clock_offset_ms.into(),
            version: 1.into(),
            watched: Mutex::default(),
            is_watched: false.into(),
        }
    }

    /// Returns what is notified when the group's state, leader or placement may have changed.
    pub fn watch(&self, group: GroupId) -> Arc<Notify> {
        let mut watched = lock(&self.watched);
        self.is_watched.store(true, Ordering::SeqCst);
        let notify = watched.get(&group).and_then(Weak::upgrade).unwrap_or_default();
        watched.insert(group, Arc::downgrade(&notify));
        notify
    }

    fn wake(&self, group: Option<GroupId>) {
        // A watch that this misses is created later, and so reads the change itself.
        std::sync::atomic::fence(Ordering::SeqCst);
        if !self.is_watched.load(Ordering::SeqCst) {
            return;
        }

        let mut watched = lock(&self.watched);
        let woken: Vec<Arc<Notify>> = match group {
            Some(group) => watched.get(&group).and_then(Weak::upgrade).into_iter().collect(),
            None => {
                watched.retain(|_, notify| notify.strong_count() > 0);
                watched.values().filter_map(Weak::upgrade).collect()
            }
        };
        drop(watched);

        woken.iter().for_each(|notify| notify.notify_waiters());
    }
}

impl Frontend for NodeFrontend {
    type Machine = Managed;
    type Slot = ();
    type Summary = ();

    fn open_slot(shared: &Shared<Self>, group: GroupId, view: &Indexed<AnyView>, _: Option<&()>) {
        if group == GroupId::ROOT {
            shared.frontend.version.store(view.version(), Ordering::Relaxed);
        }
    }

    fn missed_restore(shared: &Shared<Self>, roster: &Roster) -> bool {
        identity::missed_restore(&shared.frontend.token, shared.cluster, roster)
    }

    fn summarize(_: &GroupSlot<Self>) {}

    fn inspect(shared: &Shared<Self>, job: &ApplyJob) {
        shared.frontend.log.begin_apply(job, shared.io.clock.now());
    }

    fn observe(shared: &Shared<Self>, observation: Observation<'_, Managed>) {
        let frontend = &shared.frontend;
        let clock = &*shared.io.clock;
        let name = |group| lock(&shared.root).catalogue.name_of(group);
        frontend.counters.observe(&observation);

        match observation {
            Observation::Ticked(_) => {
                frontend.log.check_apply(clock.now(), &name);
                let offset_ms = clock_offset_ms(clock);
                let known_ms = frontend.clock_offset_ms.load(Ordering::Relaxed);
                if offset_ms.abs_diff(known_ms) >= CLOCK_STEP_MS {
                    frontend.clock_offset_ms.store(offset_ms, Ordering::Relaxed);
                    shared.core.send(Action::Extension(Request::SetClock(offset_ms)));
                }
            }
            Observation::Applied(batch, _) if batch.group == GroupId::ROOT => {
                let version = batch.view.version();
                let index = batch.index.0;
                if frontend.version.swap(version, Ordering::Relaxed) < version {
                    tracing::info!(version, index, "activated an application version");
                }
            }
            Observation::ApplyEnded(group) => frontend.log.end_apply(group),
            Observation::GroupChanged(group) => frontend.wake(group),
            other => frontend.log.observe(other, clock, &name),
        }
    }

    fn execute(shared: &Shared<Self>, diverged: Diverged) {
        let before = shared.frontend.diverged.all();
        let name = |group: &GroupId| lock(&shared.root).catalogue.name_of(*group);
        for group in diverged.keys().filter(|group| !before.contains_key(group)).map(name) {
            tracing::error!(
                group,
                "this member's replica differs from the majority's, and refuses requests"
            );
        }
        for group in before.keys().filter(|group| !diverged.contains_key(group)).map(name) {
            tracing::info!(group, "this member's replica matches the majority's again");
        }
        if let Err(error) = shared.frontend.diverged.save(&*shared.io.disk, diverged) {
            tracing::error!(%error, "cannot record which replicas differ; after a restart, they serve until they are \
                 compared again");
        }
    }

    fn after_publish(shared: &Shared<Self>, group: GroupId) {
        shared.frontend.wake(Some(group));
    }
}
