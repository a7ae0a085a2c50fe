//! Tracks which replicas have caught up, so that a member never serves an older state than it has
//! served before, even across a restart.
//!
//! After a crash the store is behind the WAL. Even replaying the WAL may not restore all that
//! clients have seen: the commit index on disk lags, and an installed snapshot is visible before it
//! is durable. A replica that was just bootstrapped, restored or added has never been compared with
//! its group at all. So a replica serves clients only after one of these:
//!
//! - it has completed a read-index round and applied up to that index, which covers everything
//!   committed earlier;
//! - it had caught up before a graceful shutdown, and its state has not changed since
//!   (`clean_shutdown`);
//! - its group was created after the root group had caught up, so no earlier process can have
//!   served it.
//!
//! The root group routes every request, so no group is served until the root group has caught up. A
//! replica that has caught up stays caught up: within one process the applied state only moves
//! forward.

use super::lock;
use crate::types::{GroupId, LogIndex};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// Why a replica has to catch up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// No graceful shutdown was recorded, so the store may lack writes that the previous process
    /// served.
    UncleanShutdown,
    /// The replica was just bootstrapped, restored, joined or moved here.
    NewReplica,
}

impl Cause {
    /// All causes.
    pub const ALL: [Cause; 2] = [Cause::UncleanShutdown, Cause::NewReplica];

    /// The value of the `cause` label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Cause::UncleanShutdown => "unclean_shutdown",
            Cause::NewReplica => "new_replica",
        }
    }
}

/// Why this member does not serve a group yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatchingUp {
    /// The group's name.
    pub group: String,
    /// Why the replica has to catch up.
    pub cause: Cause,
    /// Whether this member knows a leader of the group.
    pub has_leader: bool,
}

impl CatchingUp {
    /// Returns a message that explains why this member does not serve the group yet. `noun` is the
    /// word to use for "group" in it, such as "keyspace".
    pub fn describe(&self, noun: &str) -> String {
        let cause = match self.cause {
            Cause::UncleanShutdown => "its last shutdown was not clean",
            Cause::NewReplica => "its replica is new or is being repaired",
        };
        let waits = match self.has_leader {
            true => "it is applying the leader's log",
            false => {
                "it has no leader to catch up from. Make sure that a quorum of members is running, \
                 and check this member's log output for refused peer connections"
            }
        };
        format!("member is catching up in {noun} \"{}\" because {cause}: {waits}", self.group)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    cause: Cause,
    /// A unique number for this registration. If a replica leaves this member and comes back, this
    /// distinguishes the new replica from the earlier one.
    pub generation: u64,
    has_task: bool,
}

#[derive(Default)]
struct State {
    pending: BTreeMap<GroupId, Pending>,
    generations: u64,
}

#[derive(Default)]
pub(super) struct Readiness {
    state: Mutex<State>,
    /// Whether any replica is still catching up. Usually none is, and requests can then skip the
    /// lock.
    any_pending: AtomicBool,
    /// Notified when a replica is added that has to catch up.
    pub added: Notify,
    /// Notified when a replica is removed from the set of those that are catching up with their
    /// leader. It has then either caught up, or is no longer on this member.
    pub removed: Notify,
}

impl Readiness {
    /// Records whether a replica has to catch up. Call it before clients can see the replica.
    /// `applied` is the replica's applied index when this process opened or created it.
    pub fn add(&self, group: GroupId, applied: LogIndex) {
        let has_state = applied > LogIndex::ZERO;
        if group != GroupId::ROOT && has_state && self.is_current(GroupId::ROOT) {
            return;
        }
        probe("startup/replica-waits-to-catch-up");
        let cause = if has_state { Cause::UncleanShutdown } else { Cause::NewReplica };
        let mut state = lock(&self.state);
        state.generations += 1;
        let pending = Pending { cause, generation: state.generations, has_task: false };
        state.pending.insert(group, pending);
        self.any_pending.store(true, Ordering::Release);
        self.added.notify_one();
    }

    /// Sets the cause to `Cause::NewReplica` for every replica that is catching up. The first start
    /// on a data directory calls this, so that its replicas are not reported as recovering from an
    /// unclean shutdown.
    pub fn mark_all_new(&self) {
        lock(&self.state)
            .pending
            .values_mut()
            .for_each(|pending| pending.cause = Cause::NewReplica);
    }

    /// Stops tracking a replica that has caught up or left this member.
    pub fn remove(&self, group: GroupId) {
        self.remove_if(group, |_| true);
    }

    pub fn remove_if(&self, group: GroupId, matches: impl FnOnce(&Pending) -> bool) {
        let mut state = lock(&self.state);
        if state.pending.get(&group).is_some_and(matches) {
            state.pending.remove(&group);
            self.any_pending.store(!state.pending.is_empty(), Ordering::Release);
            self.removed.notify_waiters();
        }
    }

    /// Returns whether both `group` and the root group have caught up.
    pub fn is_current(&self, group: GroupId) -> bool {
        self.blocker(group).is_none()
    }

    /// Returns the group that must catch up before `group` is served, and why. It is either the
    /// root group or `group` itself.
    pub fn blocker(&self, group: GroupId) -> Option<(GroupId, Cause)> {
        if !self.any_pending.load(Ordering::Acquire) {
            return None;
        }
        let state = lock(&self.state);
        let pending = |group| Some((group, state.pending.get(&group)?.cause));
        pending(GroupId::ROOT).or_else(|| pending(group))
    }

    pub fn pending(&self) -> Vec<(GroupId, Cause)> {
        lock(&self.state).pending.iter().map(|(group, it)| (*group, it.cause)).collect()
    }

    /// Returns the replicas that need a catch-up task and have none yet, as (group,
    /// `Pending::generation`). Each replica is returned only once, so the caller must spawn its
    /// task.
    pub fn take_unassigned(&self) -> Vec<(GroupId, u64)> {
        let mut state = lock(&self.state);
        let take = |(group, it): (&GroupId, &mut Pending)| {
            (!std::mem::replace(&mut it.has_task, true)).then_some((*group, it.generation))
        };
        state.pending.iter_mut().filter_map(take).collect()
    }

    pub fn is_pending(&self, group: GroupId, generation: u64) -> bool {
        lock(&self.state)
            .pending
            .get(&group)
            .is_some_and(|pending| pending.generation == generation)
    }
}
