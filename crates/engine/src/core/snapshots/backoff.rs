//! Spaces out the Raft snapshots that a leader with a damaged store offers to a follower.
//!
//! Such a transfer usually ends at the damaged page, and Raft then asks for another snapshot at the
//! next heartbeat. The leader must still try now and then, because writes may have replaced the page.
//! A group also pauses after the application's store has failed in a transfer, on either side.

use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::effects::jobs::ApplyWorkerJob;
use crate::types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// The delay starts at one election timeout, and doubles this many times.
const DOUBLINGS_MAX: u32 = 3;

#[derive(Debug, Default)]
pub struct Backoffs {
    followers: BTreeMap<(GroupId, NodeId), Backoff>,
    /// The groups whose transfer has failed, each with the end of its pause.
    paused: BTreeMap<GroupId, u64>,
}

#[derive(Debug, Default)]
struct Backoff {
    doublings: u32,
    /// When to offer the snapshot that Raft is waiting for.
    offer_at_ms: Option<u64>,
}

impl Backoffs {
    pub fn pause(&mut self, facts: &Facts, group: GroupId) {
        self.paused.insert(group, facts.now_ms + facts.election_ms());
    }

    pub fn is_paused(&self, group: GroupId) -> bool {
        self.paused.contains_key(&group)
    }

    /// Ends the pauses that are over, and returns whether there were any.
    pub fn end_pauses(&mut self, now_ms: u64) -> bool {
        self.paused.extract_if(.., |_, until_ms| now_ms >= *until_ms).count() > 0
    }

    /// Prepares the snapshot that Raft wants for `to`, or postpones it if the group is damaged or paused.
    pub fn on_wanted(
        &mut self,
        facts: &Facts,
        group: GroupId,
        to: NodeId,
        is_damaged: bool,
        out: &mut Decisions,
    ) {
        if !is_damaged && !self.is_paused(group) {
            return out.push(Decision::Apply(ApplyWorkerJob::Pin { group, to }));
        }

        let backoff = self.followers.entry((group, to)).or_default();
        let delay_ms = facts.election_ms() << backoff.doublings;
        backoff.offer_at_ms.get_or_insert(facts.now_ms + delay_ms);
    }

    /// Prepares the postponed snapshots that are due, or whose groups are repaired.
    pub fn tick(
        &mut self,
        now_ms: u64,
        leads: impl Fn(GroupId) -> bool,
        is_damaged: impl Fn(GroupId) -> bool,
        out: &mut Decisions,
    ) {
        self.followers.retain(|&(group, to), backoff| {
            if !leads(group) {
                return false;
            }

            let may_fail = is_damaged(group) || self.paused.contains_key(&group);
            if backoff.offer_at_ms.take_if(|at_ms| !may_fail || now_ms >= *at_ms).is_some() {
                backoff.doublings = (backoff.doublings + 1).min(DOUBLINGS_MAX);
                out.push(Decision::Apply(ApplyWorkerJob::Pin { group, to }));
            }
            may_fail
        });
    }
}
