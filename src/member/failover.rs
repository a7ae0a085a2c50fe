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

    /// Returns whether the leader was lost so recently that an ordinary election may be replacing it.
    pub(super) fn may_be_electing(&self) -> bool {
        self.leaderless_for() < self.election_timeout() / 2
    }

    /// Returns whether the keyspace has a leader. If one was lost just now, this first waits for its
    /// successor.
    pub(crate) async fn finds_leader(&self) -> bool {
        while !self.has_leader() {
            if !self.may_be_electing() {
                return false;
            }
            let pause = Duration::from_millis(1) + self.leaderless_for() / 4;
            self.sleep_until(self.now() + pause).await;
        }
        true
    }

    /// Returns whether the keyspace has a leader, or this member's stop ends the wait, by the `deadline`.
    pub(crate) async fn outwait_leaderlessness(&self, deadline: Mono) -> bool {
        // A member that stops hands its leadership over, which must fail no request.
        let must_stop = || self.is_draining() && !self.may_be_electing();
        while !self.has_leader() && !must_stop() {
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
