//! Makes replicas catch up before they serve clients, and lets requests wait until they have. A
//! replica catches up by getting a read index from its leader and applying the log up to that
//! index. The module `readiness` tracks which replicas have to catch up, and why.

use super::readiness::{CatchingUp, Cause};
use super::shared::{Shared, lock};
use super::{Frontend, Observation};
use crate::effects::action::Action;
use crate::io::{TaskKind, biased_select, until};
use crate::types::group::ROOT_GROUP_NAME;
use crate::types::{Error, GroupId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A request waits for its replica to catch up for this long plus two election timeouts: 4 s in
/// total by default. That is less than a typical client timeout of 5 s, so the client receives an
/// error that explains the wait.
const WAIT: Duration = Duration::from_secs(2);

/// Minimum and maximum time between the starts of two read-index rounds. The minimum is short
/// because the first round of a new replica can fail merely because it started just before the core
/// learned of that replica. A round is repeated only after it has failed.
const RETRY_MIN: Duration = Duration::from_millis(2);
const RETRY_MAX: Duration = Duration::from_millis(200);

/// Interval between warnings about groups that are still catching up. Each lists at most
/// `REPORTED_NAMES_MAX` names.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const REPORTED_NAMES_MAX: usize = 10;

/// Spawns a catch-up task for each replica that needs one, and periodically reports those that are
/// still catching up. Catching up needs a quorum, so it starts at once: by the time a client
/// request arrives, the quorum may be gone.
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

/// Reports the replicas that are still catching up, and returns whether there are any.
fn report<F: Frontend>(shared: &Shared<F>) -> bool {
    let pending = shared.readiness.pending();
    let Some(&(group, cause)) = pending.first() else { return false };
    let name = |&(group, cause): &_| shared.describe(group, cause).group;
    let names: Vec<String> = pending.iter().take(REPORTED_NAMES_MAX).map(name).collect();
    let first = &shared.describe(group, cause);
    F::observe(shared, Observation::CatchingUp { count: pending.len(), names: &names, first });
    true
}

async fn catch_up<F: Frontend>(shared: Arc<Shared<F>>, group: GroupId, generation: u64) {
    let clock = &*shared.io.clock;
    let mut pause = RETRY_MIN;
    let mut command = None;
    while shared.readiness.is_pending(group, generation) {
        let retry_at = clock.now() + pause;
        let (token, answer) = shared.waiters.register(None);
        // Check for a shutdown only after registering the waiter. A shutdown fails the waiters that
        // are registered at that moment, so this order cannot miss one.
        if shared.is_stopping() {
            shared.waiters.remove(token);
            return;
        }
        // Use `send`, which ignores the limit on queued client requests. The queue stays bounded,
        // because each group has at most one catch-up request pending.
        let proposes = command.is_some();
        shared.core.send(match command.take() {
            Some(command) => Action::Propose { group, token, command },
            None => Action::ReadInAnyPhase { group, token },
        });
        match answer.await.unwrap_or_else(|_| Err(Error::Stopped.into())) {
            Ok(_) if proposes => F::on_command_before_serving(&shared, group),
            Ok(_) => {
                command = F::command_before_serving(&shared, group);
                if command.is_some() {
                    continue;
                }

                shared.readiness.remove_if(group, |pending| pending.generation == generation);
                if group == GroupId::ROOT {
                    tracing::info!("this member has caught up and serves clients");
                }
            }
            // Even a timeout can come at once, if the disk is full.
            Err(_) => {
                clock.sleep_until(retry_at).await;
                pause = (pause * 2).min(RETRY_MAX);
            }
        }
    }
}

impl<F: Frontend> Shared<F> {
    fn describe(&self, group: GroupId, cause: Cause) -> CatchingUp {
        let root = lock(&self.root).clone();
        let listed = root.catalogue.groups.get(&group);
        CatchingUp {
            group: listed.map_or(ROOT_GROUP_NAME, |entry| &entry.keyspace.name).to_string(),
            cause,
            has_leader: self.leader(group).is_some_and(|leader| !leader.is_none()),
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

    /// Returns the number of this member's replicas that are catching up for the reason `cause`.
    pub fn replicas_catching_up(&self, cause: Cause) -> usize {
        self.readiness.pending().iter().filter(|it| it.1 == cause).count()
    }

    /// Waits until this member's replicas of `group` and of the root group have caught up. Gives up
    /// after `WAIT` plus two election timeouts, and returns the reason.
    pub async fn wait_current(&self, group: GroupId) -> Result<(), CatchingUp> {
        let clock = &*self.io.clock;
        let election = Duration::from_millis(self.election_ms.load(Ordering::Relaxed));
        let deadline = clock.now() + WAIT + 2 * election;
        loop {
            // Create the future before checking `is_current`, so that a notification between the
            // check and the wait is not missed.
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
