//! Spaces out the Raft snapshots that a leader with a damaged store offers to a follower.
//!
//! Such a transfer usually ends at the damaged page, and Raft then asks for another snapshot at the
//! next heartbeat. The leader must still try now and then, because writes may have replaced the page.

use super::Core;
use super::effect::Effect;
use crate::StateMachine;
use crate::types::{GroupId, NodeId};
use crate::workers::jobs::ApplyWorkerJob;
use std::collections::BTreeMap;

/// The delay starts at one election timeout, and doubles this many times.
const DOUBLINGS_MAX: u32 = 3;

/// The backoff for each follower of each damaged group.
#[derive(Debug, Default)]
pub(super) struct SnapshotBackoffs(BTreeMap<(GroupId, NodeId), Backoff>);

#[derive(Debug, Default)]
struct Backoff {
    doublings: u32,
    /// When to offer the snapshot that Raft is waiting for.
    offer_at_ms: Option<u64>,
}

impl<M: StateMachine> Core<M> {
    /// Postpones the snapshot that Raft wants for `to` if the group is damaged, and returns whether
    /// it has.
    pub(super) fn postpones_snapshot(&mut self, group: GroupId, to: NodeId) -> bool {
        if !self.repair.store.is_damaged(group) {
            return false;
        }
        let backoff = self.repair.backoffs.0.entry((group, to)).or_default();
        let delay_ms = self.config.election_ms() << backoff.doublings;
        backoff.offer_at_ms.get_or_insert(self.now_ms + delay_ms);
        true
    }

    /// Offers the postponed snapshots that are due, or whose groups are repaired.
    pub(super) fn offer_postponed_snapshots(&mut self) {
        self.repair.backoffs.0.retain(|&(group, to), backoff| {
            let is_damaged = self.repair.store.is_damaged(group);
            let leads = self.groups.get(&group).is_some_and(|group| group.leads());
            let is_due = |at_ms: &mut u64| !is_damaged || self.now_ms >= *at_ms;
            if leads && backoff.offer_at_ms.take_if(is_due).is_some() {
                backoff.doublings = (backoff.doublings + 1).min(DOUBLINGS_MAX);
                self.out.push(Effect::State(ApplyWorkerJob::Pin { group, to }));
            }
            leads && is_damaged
        });
    }
}
