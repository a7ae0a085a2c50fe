//! Offers the intact key ranges of a replica to members that combine a snapshot from several
//! replicas (`range_resync`).
//!
//! Ranges fit together only if they are taken at the same log index. A replica that is asked
//! therefore pauses applying, and offers a snapshot at the index that it has reached. The requester
//! then asks the replicas that are behind to advance to the highest offer. The pause ends when every
//! requester has released it, or after one election timeout.

use super::Core;
use crate::StateMachine;
use crate::repair::{ApplyRepairJob, RangeOffer, RepairMessage};
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Pauses(BTreeMap<GroupId, Pause>);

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
}

impl<M: StateMachine> Core<M> {
    pub(super) fn ranges_requested(&mut self, from: NodeId, group: GroupId, at_least: LogIndex) {
        let Some(replica) = self.host.replica(group) else { return };
        let index = at_least.max(replica.handed_out());
        let until_ms = self.now_ms + self.config.election_ms();
        let pauses = &mut self.repair.pauses.0;
        let pause = pauses.entry(group).or_insert(Pause { until_ms, ..Pause::default() });
        pause.owes_offer |= pause.requesters.insert(from) || index > pause.index;
        pause.index = pause.index.max(index);
        probe("repair/paused-for-ranges");
        let limit = Some(pause.index);
        self.host.with_replica(group, |replica, fx| replica.set_apply_limit(limit, fx));
        self.review_pause(group);
    }

    /// Pins a snapshot if the group has reached the index at which it pauses.
    pub(super) fn review_pause(&mut self, group: GroupId) {
        if let Some(pause) = self.repair.pauses.0.get_mut(&group)
            && self
                .groups
                .get(&group)
                .is_some_and(|group| group.applied >= pause.index.max(LogIndex(1)))
            && std::mem::take(&mut pause.owes_offer)
        {
            self.on_apply_worker(ApplyRepairJob::PinRanges(group));
        }
    }

    pub(super) fn ranges_pinned(&mut self, offer: &RangeOffer) {
        let Some(pause) = self.repair.pauses.0.get(&offer.group) else { return };
        for requester in pause.requesters.clone() {
            self.send_repair(requester, RepairMessage::RangeOffer(offer.clone()));
        }
    }

    pub(super) fn ranges_released(&mut self, from: NodeId, group: GroupId) {
        self.repair.pauses.0.entry(group).and_modify(|pause| _ = pause.requesters.remove(&from));
        self.end_pauses();
    }

    /// Resumes the replicas whose pauses have been released or have expired.
    pub(super) fn end_pauses(&mut self) {
        let (now, host) = (self.now_ms, &mut self.host);
        self.repair.pauses.0.retain(|group, pause| {
            let is_over = pause.requesters.is_empty() || now >= pause.until_ms;
            if is_over {
                if !pause.requesters.is_empty() {
                    probe("repair/pause-expired");
                }
                host.with_replica(*group, |replica, fx| replica.set_apply_limit(None, fx));
            }
            !is_over
        });
    }
}
