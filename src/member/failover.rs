//! The member's part in changes of leader, as its clients see it: brief elections, longer outages,
//! and the settings for clusters on several sites.

use super::NodeHandle;
use super::stop::StopState;
use quorate_engine::core::action::Action;
use quorate_engine::io::Mono;
use quorate_kv::types::NodeId;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Failover {
    pub(super) stop: StopState,
    serves_as_learner: AtomicBool,
}

/// Why a member cannot serve a keyspace's writes and linearizable reads, although another may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    NoLeader,
    /// The leader, or the member to which the requests are forwarded, does not get them.
    CutOff,
    CatchingUp,
    Disk,
}

impl NodeHandle {
    pub(crate) fn outage(&self) -> Option<Outage> {
        let leader = self.slot.leader();
        let verdicts = self.shared.verdicts();

        if leader.is_none() {
            Some(Outage::NoLeader)
        } else if verdicts.silent_peers.contains(&leader) {
            Some(Outage::CutOff)
        } else if verdicts.blocking_disk.is_some() {
            Some(Outage::Disk)
        } else {
            (!self.is_current()).then_some(Outage::CatchingUp)
        }
    }

    /// The same for a keyspace whose requests are forwarded to `host`.
    pub(crate) fn outage_towards(&self, host: NodeId) -> Option<Outage> {
        let is_cut_off = !self.reaches(host) || self.shared.verdicts().silent_peers.contains(&host);
        is_cut_off.then_some(Outage::CutOff)
    }

    /// Returns whether the default keyspace has a leader, but its writes do not advance here.
    pub(crate) fn are_writes_stuck(&self) -> bool {
        self.is_default() && self.shared.verdicts().are_writes_stuck
    }

    /// Applies `--leader-priority` and `--learner-serves-clients`.
    #[doc(hidden)]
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
        let lost_at = Mono(self.shared.leader_lost_at.load(Ordering::Acquire));
        let limit = self.election_timeout() / 2;
        while !self.has_leader() {
            let waited = self.now().since(lost_at);
            if waited >= limit {
                return false;
            }
            self.sleep_until(self.now() + Duration::from_millis(1) + waited / 4).await;
        }
        true
    }
}
