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
