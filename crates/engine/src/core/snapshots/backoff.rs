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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{GROUP, MEMBERS, assert_decided, facts};

    const FOLLOWER: NodeId = MEMBERS[1];

    /// Lets Raft ask a damaged leader for a snapshot, and returns after how many milliseconds it is pinned.
    fn delay_ms(backoffs: &mut Backoffs, facts: &mut Facts) -> u64 {
        let wanted_ms = facts.now_ms;
        let mut out = Decisions::default();
        backoffs.on_wanted(facts, GROUP, FOLLOWER, true, &mut out);
        while out.is_empty() && facts.now_ms < wanted_ms + 60_000 {
            facts.now_ms += facts.config.tick_ms;
            backoffs.tick(facts.now_ms, |_| true, |_| true, &mut out);
        }
        facts.now_ms - wanted_ms
    }

    #[test]
    fn a_damaged_leader_doubles_the_delay_up_to_a_limit() {
        let mut facts = facts();
        let mut backoffs = Backoffs::default();
        let delays = [(); 5].map(|()| delay_ms(&mut backoffs, &mut facts) / facts.election_ms());
        assert_eq!(delays, [1, 2, 4, 8, 8]);
    }

    #[test]
    fn a_repair_ends_the_wait_and_resets_the_delay() {
        let mut facts = facts();
        let mut backoffs = Backoffs::default();
        let mut out = Decisions::default();
        delay_ms(&mut backoffs, &mut facts);
        backoffs.on_wanted(&facts, GROUP, FOLLOWER, true, &mut out);

        backoffs.tick(facts.now_ms, |_| true, |_| false, &mut out);
        assert_decided!(out, [Decision::Apply(ApplyWorkerJob::Pin { group: GROUP, to: FOLLOWER })]);
        assert_eq!(delay_ms(&mut backoffs, &mut facts), facts.election_ms());
    }

    #[test]
    fn a_deposed_leader_offers_nothing() {
        let facts = facts();
        let mut backoffs = Backoffs::default();
        let mut out = Decisions::default();
        backoffs.on_wanted(&facts, GROUP, FOLLOWER, true, &mut out);

        backoffs.tick(0, |_| false, |_| false, &mut out);
        backoffs.tick(60_000, |_| true, |_| false, &mut out);
        assert_decided!(out, []);
    }

    #[test]
    fn a_failed_transfer_pauses_only_its_group_for_an_election_timeout() {
        let facts = facts();
        let mut backoffs = Backoffs::default();
        let mut out = Decisions::default();
        backoffs.pause(&facts, GROUP);
        backoffs.on_wanted(&facts, GROUP, FOLLOWER, false, &mut out);
        backoffs.on_wanted(&facts, GroupId::ROOT, FOLLOWER, false, &mut out);
        assert_decided!(out, [Decision::Apply(ApplyWorkerJob::Pin { group: GroupId::ROOT, .. })]);

        assert!(!backoffs.end_pauses(facts.election_ms() - 1));
        assert!(backoffs.end_pauses(facts.election_ms()));
        backoffs.tick(facts.election_ms(), |_| true, |_| false, &mut out);
        assert_decided!(out, [Decision::Apply(ApplyWorkerJob::Pin { group: GROUP, .. })]);
    }
}
