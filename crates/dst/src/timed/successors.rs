//! Says when a slow leader is no excuse for a slow request: when a sound member could lead instead.
//!
//! The standard is what clients get, so it knows nothing of how the members compare their waits.

use super::checker::Tenure;
use super::paths::Paths;
use super::{LastingFault, TimeChecker, Timing};
use crate::faults::Fault;
use quorate_engine::types::GroupId;

/// The manual lets the members hold a fault against one of them for this many election timeouts.
pub const MEMORY_ELECTIONS: u64 = 13;
/// A disk counts as hung after this many election timeouts.
pub(super) const HUNG_ELECTIONS: u64 = 2;

impl TimeChecker {
    /// Returns by how much a leader may delay a request before it should have handed over.
    pub(super) fn tolerance_us(&self, paths: &Paths<'_>) -> u64 {
        // A stall that comes seldom is worth a transfer only if the disk then counts as hung.
        let stutters =
            |it: &&LastingFault| matches!(it.fault, Fault::StutteringWal | Fault::StutteringStore);
        let stall_elections = if paths.faults.iter().any(stutters) { HUNG_ELECTIONS } else { 0 };
        self.timing.election_us / 2 + stall_elections * self.timing.election_us
    }

    /// Returns the members to which `leader` has every reason to hand `group` over at `now_us`.
    pub(super) fn successors(
        &self,
        paths: &Paths<'_>,
        (group, leader): (GroupId, usize),
        now_us: u64,
    ) -> Vec<usize> {
        let Timing { members, election_us, .. } = self.timing;
        let remembered_us = now_us.saturating_sub(MEMORY_ELECTIONS * election_us);
        let is_sound = |member: usize| {
            let mut faults = self.faults.between(remembered_us, u64::MAX);
            let is_own = |it: &LastingFault| it.affects(member) && !it.is_everywhere(members);
            let has_fault = faults.any(|it| it.from_us <= now_us + election_us && is_own(it));

            // A frozen member has waited for the CPU and for every message.
            !has_fault && !self.was_frozen(member, remembered_us, now_us)
        };

        // A transfer is aborted after an election timeout, and takes a round trip and the order to campaign.
        let is_in_reach =
            |member: usize| 3 * paths.delay_us(|it| it.joins(leader, member)) < election_us;
        let is_successor = |member: &usize| {
            *member != leader
                && is_sound(*member)
                && is_in_reach(*member)
                && paths.without(leader).is_steady(*member)
                && !self.tiebreakers.contains(member)
                && !self.may_be_waiting(group, *member, now_us)
        };
        paths.present.iter().copied().filter(is_successor).collect()
    }

    /// Returns whether `member` may still have to wait for the leadership of `group`, because it has lost
    /// that more than once.
    fn may_be_waiting(&self, group: GroupId, member: usize, now_us: u64) -> bool {
        let tenures = self.tenures.get(&group).into_iter().flatten();
        let tenures = Vec::from_iter(tenures.filter(|it| it.from_us <= now_us));
        let changes = || tenures.windows(2).filter(|pair| pair[0].term != pair[1].term);
        let led_since_us = changes().next_back().map_or(0, |pair| pair[1].from_us);

        let is_loser = |it: &&[&Tenure]| it[0].member == member && it[1].member != member;
        let losses = changes().filter(is_loser).count();
        let wait_us = self.timing.healthy_us << losses.saturating_sub(1).min(16);

        let returns_us = self.absences(member, 0, now_us).map(|it| it.until_us);
        let since_us = returns_us.fold(led_since_us, u64::max);
        losses > 1 && now_us < since_us + wait_us + self.timing.election_us
    }
}
