//! Whether this member can serve a keyspace's clients, who else can, and whether it counts towards the
//! quorum. These are separate questions: a member with a slow WAL serves, and one that is stuck in
//! applying still votes.
//!
//! The answers are hints. A wrong one can delay a request, but makes no response wrong.

use super::{GroupSlot, NodeHandle};
use quorate_engine::io::{Mono, until};
pub(crate) use quorate_engine::runtime::shared::routing::Outage;
use quorate_engine::types::health::{Resource, Symptom};
use quorate_kv::types::{ApiError, GroupId, NodeId};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// The newest state of a keyspace that this member has passed on from another. Its own replica must reach
/// that before it serves again, or a client would see the keyspace go back in time.
#[derive(Default)]
pub(super) struct Relayed {
    index: AtomicU64,
    revision: AtomicI64,
    /// The member that has applied `index`.
    source: AtomicU64,
}

/// The newest state of a keyspace that a member's clients may have seen. A member that serves them in its
/// place must have reached that.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Served {
    pub index: u64,
    pub revision: i64,
}

pub(super) fn is_behind_relayed(slot: &GroupSlot) -> bool {
    let Relayed { index, revision, .. } = &slot.frontend.relayed;
    if index.load(Ordering::Acquire) > slot.applied().0 {
        return true;
    }

    let relayed = revision.load(Ordering::Acquire);
    let is_behind = relayed > 0 && relayed > slot.view().revision();
    if relayed > 0 && !is_behind {
        // Later requests then need not take the view.
        _ = revision.compare_exchange(relayed, 0, Ordering::AcqRel, Ordering::Relaxed);
    }
    is_behind
}

impl NodeHandle {
    /// Returns why this member cannot serve the keyspace at this moment.
    pub(crate) fn outage(&self) -> Option<Outage> {
        let outage = self.shared.outage(self.group(), self.slot.leader());
        outage.or_else(|| (!self.is_current()).then_some(Outage::CatchingUp))
    }

    /// Like `outage`, but ignores what may be an ordinary election.
    pub(crate) fn lasting_outage(&self) -> Option<Outage> {
        self.outage().filter(|outage| *outage != Outage::NoLeader || !self.may_be_electing())
    }

    /// Waits for the end of an ordinary election or start.
    pub(crate) async fn outwait_brief_outage(&self) {
        match self.outage() {
            Some(Outage::NoLeader) => _ = self.finds_leader().await,
            Some(Outage::CatchingUp) => {
                let deadline = self.now() + self.election_timeout() / 10;
                until(&**self.clock(), deadline, self.wait_current()).await;
            }
            _ => {}
        }
    }

    /// Returns for how long the keyspace has had no leader, if it has none now.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.now().since(Mono(self.slot.status.leader_lost_at.load(Ordering::Acquire)))
    }

    pub(crate) fn is_heard(&self, member: NodeId) -> bool {
        self.shared.is_heard(member)
    }

    pub(crate) fn is_served_by(&self, group: GroupId, peer: NodeId) -> bool {
        self.shared.is_served_by(group, peer)
    }

    /// Returns the best other member to serve this keyspace's clients.
    pub(crate) fn substitute(&self) -> Option<NodeId> {
        let substitute = self.shared.substitute(self.group(), self.slot.leader(), &[]);
        substitute.filter(|_| !self.is_restricted_learner())
    }

    /// Returns false if this member knows that no other can serve the group either: those that it hears say
    /// so, and the rest are no quorum.
    pub(crate) fn may_be_served_elsewhere(&self, group: GroupId) -> bool {
        let voters = self.shared.voters_of(group);
        voters.iter().any(|id| self.is_served_by(group, *id))
            || voters.iter().filter(|id| !self.is_heard(**id)).count() > voters.len() / 2
    }

    /// Returns whether messages to or from the keyspace's leader keep being late, unlike another voter's.
    pub(crate) fn has_lossy_link(&self) -> bool {
        let Some(verdicts) = self.shared.adverse_verdicts() else { return false };
        let is_better = |id: &NodeId| {
            !verdicts.impaired_peers.contains(id) && self.is_served_by(self.group(), *id)
        };

        verdicts.impairment == Some(Resource::Links)
            && verdicts.recurring.contains(&Symptom::LateMessage(self.slot.leader()))
            && self.shared.voters_of(self.group()).iter().any(is_better)
    }

    /// Returns whether this member keeps waiting for the CPU, unlike another one.
    pub(crate) fn is_starved(&self) -> bool {
        self.shared.adverse_verdicts().is_some_and(|it| it.impairment == Some(Resource::Cpu))
    }

    /// Returns whether `member` has lately synced what it should have, as far as this member has heard.
    pub(crate) fn counts_towards_quorum(&self, member: NodeId) -> bool {
        self.shared.adverse_verdicts().is_none_or(|verdicts| !verdicts.unsynced.contains(&member))
    }

    /// Returns whether `member` is connected, and counts towards the quorum.
    pub(crate) fn can_rely_on(&self, member: NodeId) -> bool {
        self.reaches(member) && self.counts_towards_quorum(member)
    }

    /// Returns why this member cannot serve the keyspace by itself, unless the load or a loss of the quorum
    /// is to blame, which show at all members.
    pub(crate) fn own_outage(&self) -> Option<Outage> {
        let outage = self.lasting_outage()?;
        (outage == Outage::Disk || self.may_be_served_elsewhere(self.group())).then_some(outage)
    }

    /// Fails if the cluster cannot rely on this member, although its reads may work.
    pub(crate) fn check_fitness(&self) -> Result<(), String> {
        if !self.counts_towards_quorum(self.member_id()) {
            return Err("this member does not count towards the quorum, because its WAL does not \
                        keep up"
                .to_string());
        }
        if let Some(outage) = self.own_outage() {
            return Err(format!("this member is out of service, because {}", outage.reason()));
        }

        let is_stuck = self.shared.adverse_verdicts().is_some_and(|it| it.are_writes_stuck);
        if is_stuck && self.is_default() {
            return Err("writes do not advance".to_string());
        }
        Ok(())
    }

    /// Records that a client gets a response from `source`, which has applied `index`.
    pub(crate) fn note_relayed_index(&self, source: NodeId, index: u64) {
        let relayed = &self.slot.frontend.relayed;
        if relayed.index.fetch_max(index, Ordering::AcqRel) < index {
            relayed.source.store(source.0, Ordering::Release);
        }
    }

    fn relayed_index(&self) -> u64 {
        self.slot.frontend.relayed.index.load(Ordering::Acquire)
    }

    /// Returns a member that has the state which this one has passed on and lacks. It can answer a
    /// serializable read even if it is out of service too.
    pub(crate) fn source_of_relayed(&self) -> Option<NodeId> {
        let source = NodeId(self.slot.frontend.relayed.source.load(Ordering::Acquire));
        (self.relayed_index() > self.applied_index() && self.is_heard(source)).then_some(source)
    }

    pub(crate) fn note_relayed_revision(&self, revision: i64) {
        self.slot.frontend.relayed.revision.fetch_max(revision, Ordering::AcqRel);
    }

    /// Returns whether this member has passed on a newer state than its replica has.
    pub(crate) fn is_behind_relayed(&self) -> bool {
        is_behind_relayed(&self.slot)
    }

    /// Waits while `is_behind_relayed` holds, for at most a request timeout.
    pub(crate) async fn reach_relayed(&self) -> Result<(), ApiError> {
        let has_reached = self.catch_up(self.request_timeout(), || self.is_behind_relayed()).await;
        has_reached.then_some(()).ok_or(ApiError::Timeout)
    }

    pub(crate) fn served(&self) -> Served {
        let revision = self.slot.frontend.relayed.revision.load(Ordering::Acquire);
        Served { index: self.applied_index().max(self.relayed_index()), revision }
    }

    /// Waits until this replica has what another member has `served`, and returns whether it has. The wait
    /// is short, because that member can also serve the call itself.
    pub(crate) async fn reach(&self, served: Served) -> bool {
        let is_behind =
            || self.applied_index() < served.index || self.slot.view().revision() < served.revision;
        self.catch_up(self.election_timeout() / 2, is_behind).await
    }

    /// Returns false if `is_behind` still holds after `limit`.
    async fn catch_up(&self, limit: Duration, is_behind: impl Fn() -> bool) -> bool {
        let began = self.now();
        while is_behind() && !self.is_closed() {
            let waited = self.now().since(began);
            if waited >= limit {
                return false;
            }
            self.sleep_until(self.now() + Duration::from_millis(1) + waited / 8).await;
        }
        true
    }

    pub(crate) fn is_only_replica(&self) -> bool {
        self.slot.status.alone.load(Ordering::Relaxed)
    }

    /// Returns the index that this member has applied.
    pub(crate) fn applied_index(&self) -> u64 {
        self.slot.applied().0
    }
}
