//! The member's part in changes of leader, as its clients see it: elections, the loss of a leader,
//! and the settings for clusters on several sites.

use super::NodeHandle;
use super::stop::StopState;
use quorate_engine::core::action::Action;
use quorate_engine::io::Mono;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Failover {
    pub(super) stop: StopState,
    serves_as_learner: AtomicBool,
}

/// A stream that requires a leader ends after this many checks without one, an election timeout apart.
/// etcd makes three, but can take two election timeouts longer to notice that the leader is gone.
pub(crate) const LEADERLESS_ELECTIONS: u32 = 5;

impl NodeHandle {
    /// Applies `--leader-priority` and `--learner-serves-clients`.
    pub fn configure_site(&self, leader_priority: u8, serves_as_learner: bool) {
        self.shared.core.send(Action::SetLeaderPriority(leader_priority));
        self.shared.frontend.failover.serves_as_learner.store(serves_as_learner, Ordering::Relaxed);
    }

    /// Returns whether this member serves only what a learner of etcd does.
    pub(crate) fn is_restricted_learner(&self) -> bool {
        self.is_learner()
            && !(self.shared.frontend.failover.serves_as_learner.load(Ordering::Relaxed)
                && self.cluster_state().members.contains_key(&self.shared.node))
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.shared.election_ms.load(Ordering::Relaxed))
    }

    /// Returns whether the keyspace has a leader. If one was lost just now, this first waits for its
    /// successor, until half an election timeout after the loss.
    pub(crate) async fn finds_leader(&self) -> bool {
        let limit = self.election_timeout() / 2;
        while !self.has_leader() {
            let waited = self.leaderless_for();
            if waited >= limit {
                return false;
            }
            self.sleep_until(self.now() + Duration::from_millis(1) + waited / 4).await;
        }
        true
    }

    /// Returns whether the keyspace has a leader, or this member has begun to stop, by the `deadline`.
    pub(crate) async fn outwait_leaderlessness(&self, deadline: Mono) -> bool {
        while !self.has_leader() && !self.is_draining() {
            if self.now() >= deadline {
                return false;
            }

            let pause = self.leaderless_for().min(self.election_timeout()) / 20;
            self.sleep_until(deadline.min(self.now() + Duration::from_millis(1) + pause)).await;
        }
        true
    }

    /// Resolves once the keyspace has long been without a leader, here and at the members in reach.
    pub async fn leader_lost(&self) {
        let is_led = || self.has_leader() || self.substitute().is_some();

        // A stream that was sent away and has come back does not begin to wait anew.
        let elapsed = self.leaderless_for().div_duration_f32(self.election_timeout()) as u32;
        let mut leaderless = if is_led() { 0 } else { elapsed.min(LEADERLESS_ELECTIONS - 1) };

        while leaderless < LEADERLESS_ELECTIONS {
            self.sleep_until(self.now() + self.election_timeout()).await;
            leaderless = if is_led() { 0 } else { leaderless + 1 };
        }
    }
}
