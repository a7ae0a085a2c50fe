//! Offers the intact key ranges of a replica to members that combine a snapshot from several
//! replicas (`range_resync`).
//!
//! Ranges fit together only if they are taken at the same log index. A replica that is asked
//! therefore pauses applying, and offers a snapshot at the index that it has reached. The requester
//! then asks the replicas that are behind to advance to the highest offer. The pause ends when every
//! requester has released it, or after one election timeout.

use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::repair::{ApplyRepairJob, RangeOffer, RepairMessage};
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub struct Pauses(BTreeMap<GroupId, Pause>);

#[derive(Debug, Default)]
struct Pause {
    /// The last entry that the replica may apply.
    index: LogIndex,
    until_ms: u64,
    requesters: BTreeSet<NodeId>,
    /// Whether a snapshot is to be offered once `index` is applied.
    owes_offer: bool,
}

impl Pauses {
    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    pub fn on_request(
        &mut self,
        facts: &Facts,
        state: &GroupState,
        from: NodeId,
        at_least: LogIndex,
        out: &mut Decisions,
    ) {
        let group = state.id();
        let index = at_least.max(facts.replica(group).handed_out());
        let until_ms = facts.now_ms + facts.election_ms();

        let pause = self.0.entry(group).or_insert(Pause { until_ms, ..Pause::default() });
        pause.owes_offer |= pause.requesters.insert(from) || index > pause.index;
        pause.index = pause.index.max(index);

        probe("repair/paused-for-ranges");
        out.push(Decision::LimitApplying { group, limit: Some(pause.index) });
        self.on_applied(state, out);
    }

    /// Pins a snapshot if the group has reached the index at which it pauses.
    pub fn on_applied(&mut self, group: &GroupState, out: &mut Decisions) {
        if let Some(pause) = self.0.get_mut(&group.id())
            && pause.owes_offer
            && group.applied >= pause.index.max(LogIndex(1))
        {
            pause.owes_offer = false;
            out.on_apply_worker(ApplyRepairJob::PinRanges(group.id()));
        }
    }

    pub fn on_pinned(&self, offer: &RangeOffer, out: &mut Decisions) {
        let Some(pause) = self.0.get(&offer.group) else { return };
        for &requester in &pause.requesters {
            out.send_repair(requester, RepairMessage::RangeOffer(offer.clone()));
        }
    }

    pub fn on_release(&mut self, now_ms: u64, from: NodeId, group: GroupId, out: &mut Decisions) {
        if let Some(pause) = self.0.get_mut(&group) {
            pause.requesters.remove(&from);
        }
        self.end_due(now_ms, out);
    }

    /// Resumes the replicas whose pauses have been released or have expired.
    pub fn end_due(&mut self, now_ms: u64, out: &mut Decisions) {
        let is_over = |_: &GroupId, pause: &mut Pause| {
            pause.requesters.is_empty() || now_ms >= pause.until_ms
        };
        for (group, pause) in self.0.extract_if(.., is_over) {
            if !pause.requesters.is_empty() {
                probe("repair/pause-expired");
            }
            out.push(Decision::LimitApplying { group, limit: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{GROUP, MEMBERS, add_follower, assert_decided, facts, group_led_by};
    use crate::effects::jobs::ApplyWorkerJob;

    const FIRST: NodeId = MEMBERS[1];
    const SECOND: NodeId = MEMBERS[2];

    /// Returns a replica that has applied all that it has handed out, which is up to index 10.
    fn replica() -> (Facts, GroupState) {
        let mut facts = facts();
        add_follower(&mut facts, GROUP, 10);
        (facts, GroupState { applied: LogIndex(10), ..group_led_by(FIRST) })
    }

    #[test]
    fn a_replica_that_is_ahead_pauses_where_it_is_and_offers_once() {
        let (facts, state) = replica();
        let mut pauses = Pauses::default();
        let mut out = Decisions::default();
        pauses.on_request(&facts, &state, FIRST, LogIndex(4), &mut out);
        assert_decided!(
            out,
            [
                Decision::LimitApplying { group: GROUP, limit: Some(LogIndex(10)) },
                Decision::Apply(ApplyWorkerJob::Repair(ApplyRepairJob::PinRanges(GROUP)))
            ]
        );

        pauses.on_request(&facts, &state, FIRST, LogIndex(10), &mut out);
        assert_decided!(out, [Decision::LimitApplying { limit: Some(LogIndex(10)), .. }]);
    }

    #[test]
    fn a_replica_that_is_behind_offers_when_it_reaches_the_requested_index() {
        let (facts, mut state) = replica();
        let mut pauses = Pauses::default();
        let mut out = Decisions::default();
        pauses.on_request(&facts, &state, FIRST, LogIndex(12), &mut out);
        state.applied = LogIndex(11);
        pauses.on_applied(&state, &mut out);
        assert_decided!(out, [Decision::LimitApplying { limit: Some(LogIndex(12)), .. }]);

        state.applied = LogIndex(12);
        pauses.on_applied(&state, &mut out);
        assert_decided!(
            out,
            [Decision::Apply(ApplyWorkerJob::Repair(ApplyRepairJob::PinRanges(_)))]
        );
    }

    #[test]
    fn a_pause_ends_when_every_requester_has_released_it() {
        let (facts, state) = replica();
        let mut pauses = Pauses::default();
        for requester in [FIRST, SECOND] {
            pauses.on_request(&facts, &state, requester, LogIndex(4), &mut Decisions::default());
        }

        let mut out = Decisions::default();
        pauses.on_release(0, FIRST, GROUP, &mut out);
        assert_decided!(out, []);
        pauses.on_release(0, SECOND, GROUP, &mut out);
        assert_decided!(out, [Decision::LimitApplying { group: GROUP, limit: None }]);
    }

    #[test]
    fn further_requests_do_not_prolong_a_pause_beyond_an_election_timeout() {
        let (mut facts, state) = replica();
        let mut pauses = Pauses::default();
        pauses.on_request(&facts, &state, FIRST, LogIndex(4), &mut Decisions::default());
        facts.now_ms = facts.election_ms() - 1;
        pauses.on_request(&facts, &state, SECOND, LogIndex(12), &mut Decisions::default());

        let mut out = Decisions::default();
        pauses.end_due(facts.now_ms, &mut out);
        assert_decided!(out, []);
        pauses.end_due(facts.election_ms(), &mut out);
        assert_decided!(out, [Decision::LimitApplying { group: GROUP, limit: None }]);
    }
}
