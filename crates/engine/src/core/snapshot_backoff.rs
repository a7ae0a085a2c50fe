//! Spaces out the Raft snapshots that a leader with a damaged store offers to a follower.
//!
//! Such a transfer usually ends at the damaged page, and Raft then asks for another snapshot at the
//! next heartbeat. The leader must still try now and then, because writes may have replaced the page.
//! A group also pauses after the application's store has failed in a transfer, on either side.

use super::Core;
use super::effect::Effect;
use super::events::Event;
use crate::StateMachine;
use crate::types::{GroupId, LogIndex, NodeId};
use crate::workers::jobs::ApplyWorkerJob;
use std::collections::BTreeMap;

/// The delay starts at one election timeout, and doubles this many times.
const DOUBLINGS_MAX: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct SnapshotBackoffs {
    followers: BTreeMap<(GroupId, NodeId), Backoff>,
    /// The groups whose transfer has failed, each with the end of its pause.
    pub paused: BTreeMap<GroupId, u64>,
}

#[derive(Debug, Default)]
struct Backoff {
    doublings: u32,
    /// When to offer the snapshot that Raft is waiting for.
    offer_at_ms: Option<u64>,
}

impl<M: StateMachine> Core<M> {
    pub(super) fn transfer_failed(
        &mut self,
        group: GroupId,
        fetched: Option<LogIndex>,
        cause: String,
    ) {
        self.out.push(Effect::Report(Event::TransferFailed(group, cause)));
        self.repair.backoffs.paused.insert(group, self.now_ms + self.config.election_ms());
        if let Some(index) = fetched {
            self.refuse_fetch(group, index);
        }
    }

    /// Postpones the snapshot that Raft wants for `to` if the group is damaged or paused, and returns whether
    /// it has.
    pub(super) fn postpones_snapshot(&mut self, group: GroupId, to: NodeId) -> bool {
        if !self.repair.store.is_damaged(group) && !self.repair.backoffs.paused.contains_key(&group)
        {
            return false;
        }
        let backoff = self.repair.backoffs.followers.entry((group, to)).or_default();
        let delay_ms = self.config.election_ms() << backoff.doublings;
        backoff.offer_at_ms.get_or_insert(self.now_ms + delay_ms);
        true
    }

    /// Offers the postponed snapshots that are due, or whose groups are repaired.
    pub(super) fn offer_postponed_snapshots(&mut self) {
        let ended =
            self.repair.backoffs.paused.extract_if(.., |_, until_ms| self.now_ms >= *until_ms);
        if ended.count() > 0 {
            self.start_fetches();
        }
        self.repair.backoffs.followers.retain(|&(group, to), backoff| {
            let may_fail = self.repair.store.is_damaged(group)
                || self.repair.backoffs.paused.contains_key(&group);
            let leads = self.groups.get(&group).is_some_and(|group| group.leads());
            let is_due = |at_ms: &mut u64| !may_fail || self.now_ms >= *at_ms;
            if leads && backoff.offer_at_ms.take_if(is_due).is_some() {
                backoff.doublings = (backoff.doublings + 1).min(DOUBLINGS_MAX);
                self.out.push(Effect::State(ApplyWorkerJob::Pin { group, to }));
            }
            leads && may_fail
        });
    }
}
