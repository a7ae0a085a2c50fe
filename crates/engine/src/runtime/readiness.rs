//! Tracks which replicas have caught up, so that a member never answers from a state older than one
//! it has served.
//!
//! After a crash the store is behind the WAL. Replaying the WAL is not enough either: the commit
//! index on disk lags, and an installed snapshot is visible before it is durable. A replica that
//! was just bootstrapped, restored or added has never been compared with its group at all. So a
//! replica serves clients only after one of these:
//!
//! - it has completed a read-index round and applied up to that index, which covers everything
//!   committed earlier;
//! - the previous process had caught it up and stopped gracefully at this very state
//!   (`clean_shutdown`);
//! - its group was created after the root group had caught up, so no earlier answer exists.
//!
//! The root group routes every request, so no group is served until the root group has caught up. A
//! replica that has caught up stays caught up: within one process the applied state only moves
//! forward.

use super::Frontend;
use super::shared::{Shared, lock};
use crate::core::action::Action;
use crate::io::{TaskKind, biased_select, until};
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::{Error, GroupId, LogIndex};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// A request waits for its replica to catch up for this long plus two election timeouts, which is 4
/// s by default. A typical client gives up after 5 s, so it still receives the error that explains
/// the wait.
const WAIT: Duration = Duration::from_secs(2);
/// Minimum and maximum backoff between failed read-index rounds. The minimum is short because the
/// core may learn of a new replica slightly after this module does, which fails the first round.
const RETRY_MIN: Duration = Duration::from_millis(2);
const RETRY_MAX: Duration = Duration::from_millis(200);
/// Interval between warnings about groups that are still catching up. Each lists at most
/// `REPORTED_NAMES_MAX` names.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const REPORTED_NAMES_MAX: usize = 10;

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
    pub keyspace: String,
    /// Why the replica has to catch up.
    pub cause: Cause,
    /// Whether this member knows a leader of the group.
    pub has_leader: bool,
}

impl fmt::Display for CatchingUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            Cause::UncleanShutdown => "its last shutdown was not clean",
            Cause::NewReplica => "its replica is new",
        };
        let waits = match self.has_leader {
            true => "it is applying the leader's log",
            false => {
                "it has no leader. Make sure that a quorum of members is running, and check the \
                 log for refused peer connections"
            }
        };
        write!(
            f,
            "member is catching up in keyspace \"{}\" because {cause}: {waits}",
            self.keyspace
        )
    }
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    cause: Cause,
    /// A unique number for this registration. If a replica leaves this member and comes back, this
    /// distinguishes the new replica from the earlier one.
    generation: u64,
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
    added: Notify,
    /// Notified when a replica has caught up or left this member.
    removed: Notify,
}

impl Readiness {
    /// Registers a replica before clients can see it, and records whether it has to catch up.
    /// `applied` is its first applied index in this process.
    pub fn add(&self, group: GroupId, applied: LogIndex) {
        let has_state = applied > LogIndex::ZERO;
        if group != GroupId::ROOT && has_state && self.is_current(GroupId::ROOT) {
            return;
        }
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
        lock(&self.state).pending.values_mut().for_each(|it| it.cause = Cause::NewReplica);
    }

    /// Stops tracking a replica that has caught up or left this member.
    pub fn remove(&self, group: GroupId) {
        self.remove_if(group, |_| true);
    }

    fn remove_if(&self, group: GroupId, matches: impl FnOnce(&Pending) -> bool) {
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
    fn blocker(&self, group: GroupId) -> Option<(GroupId, Cause)> {
        if !self.any_pending.load(Ordering::Acquire) {
            return None;
        }
        let state = lock(&self.state);
        let pending = |group| Some((group, state.pending.get(&group)?.cause));
        pending(GroupId::ROOT).or_else(|| pending(group))
    }

    fn pending(&self) -> Vec<(GroupId, Cause)> {
        lock(&self.state).pending.iter().map(|(group, it)| (*group, it.cause)).collect()
    }

    /// Returns the group and generation of each replica that has to catch up and has no task for
    /// that yet, and marks it as having one.
    fn take_unassigned(&self) -> Vec<(GroupId, u64)> {
        let mut state = lock(&self.state);
        let take = |(group, it): (&GroupId, &mut Pending)| {
            (!std::mem::replace(&mut it.has_task, true)).then_some((*group, it.generation))
        };
        state.pending.iter_mut().filter_map(take).collect()
    }

    fn is_pending(&self, group: GroupId, generation: u64) -> bool {
        lock(&self.state).pending.get(&group).is_some_and(|it| it.generation == generation)
    }
}

impl<F: Frontend> Shared<F> {
    fn describe(&self, group: GroupId, cause: Cause) -> CatchingUp {
        let root = lock(&self.root).clone();
        let listed = root.catalogue.groups.get(&group);
        CatchingUp {
            keyspace: listed.map_or(ROOT_GROUP_NAME, |it| &it.keyspace.name).to_string(),
            cause,
            has_leader: self.leader(group).is_some_and(|leader| !leader.is_none()),
        }
    }
}

/// Starts catching up each replica as soon as it is registered, without waiting for a client
/// request, because the quorum may be gone by the time a request arrives.
pub(super) async fn run<F: Frontend>(shared: Arc<Shared<F>>) {
    let (clock, readiness) = (&*shared.io.clock, &shared.readiness);
    if let Some((group, cause)) = readiness.blocker(GroupId::ROOT) {
        let reason = shared.describe(group, cause).cause.label();
        tracing::info!(reason, "clients are not served until this member has caught up");
    }
    let mut report_at = None;
    loop {
        for (group, generation) in readiness.take_unassigned() {
            let task = Box::pin(catch_up(shared.clone(), group, generation));
            shared.io.tasks.spawn("catch-up", TaskKind::Shared, task);
            report_at.get_or_insert(clock.now() + REPORT_INTERVAL);
        }
        biased_select! {
            () = shared.stopping() => return,
            () = readiness.added.notified() => {},
            () = clock.sleep_until(report_at.unwrap_or_default()), if report_at.is_some() => {
                report_at = report(&shared).then(|| clock.now() + REPORT_INTERVAL);
            },
        }
    }
}

/// Logs the replicas that are still catching up, and returns whether there are any.
fn report<F: Frontend>(shared: &Shared<F>) -> bool {
    let pending = shared.readiness.pending();
    let Some(&(group, cause)) = pending.first() else { return false };
    let name = |&(group, cause): &_| shared.describe(group, cause).keyspace;
    let names: Vec<String> = pending.iter().take(REPORTED_NAMES_MAX).map(name).collect();
    tracing::warn!(
        count = pending.len(),
        keyspaces = names.join(", "),
        reason = %shared.describe(group, cause),
        "keyspaces are not served until they have caught up with the rest of the cluster"
    );
    true
}

async fn catch_up<F: Frontend>(shared: Arc<Shared<F>>, group: GroupId, generation: u64) {
    let clock = &*shared.io.clock;
    let mut pause = RETRY_MIN;
    while shared.readiness.is_pending(group, generation) {
        let (token, answer) = shared.waiters.register(None);
        // Check after registering the waiter, so that a concurrent shutdown is either seen here or
        // fails the waiter.
        if shared.is_stopping() {
            shared.waiters.remove(token);
            return;
        }
        // Bypass the limit on queued client requests, because each group has at most one such read
        // pending.
        shared.core.send(Action::ReadInAnyPhase { group, token });
        match answer.await.unwrap_or_else(|_| Err(Error::Stopped.into())) {
            Ok(_) => {
                shared.readiness.remove_if(group, |it| it.generation == generation);
                if group == GroupId::ROOT {
                    tracing::info!("this member has caught up and serves clients");
                }
            }
            Err(error)
                if error == Error::LeaderChanged.into() || error == Error::Timeout.into() => {}
            Err(_) => {
                clock.sleep_until(clock.now() + pause).await;
                pause = (pause * 2).min(RETRY_MAX);
            }
        }
    }
}

impl<F: Frontend> Shared<F> {
    /// Returns whether both `group` and the root group have caught up. Does not load an evicted
    /// group.
    pub fn is_current(&self, group: GroupId) -> bool {
        self.readiness.is_current(group)
    }

    /// Returns why this member does not serve the group yet, or `None` once it has caught up.
    pub fn catching_up(&self, group: GroupId) -> Option<CatchingUp> {
        let (group, cause) = self.readiness.blocker(group)?;
        Some(self.describe(group, cause))
    }

    /// How many of this member's replicas are catching up for `cause`.
    pub fn replicas_catching_up(&self, cause: Cause) -> usize {
        self.readiness.pending().iter().filter(|it| it.1 == cause).count()
    }

    /// Waits, for a few seconds at most, until this group and the root group have caught up.
    pub async fn wait_current(&self, group: GroupId) -> Result<(), CatchingUp> {
        let clock = &*self.io.clock;
        let election = Duration::from_millis(self.election_ms.load(Ordering::Relaxed));
        let deadline = clock.now() + WAIT + 2 * election;
        loop {
            // Created before the check, so that a notification in between is not missed.
            let removed = self.readiness.removed.notified();
            if self.is_current(group) {
                return Ok(());
            }
            biased_select! {
                () = removed => {},
                _ = until(clock, deadline, self.stopping()) => {
                    return self.catching_up(group).map_or(Ok(()), Err);
                },
            }
        }
    }
}
