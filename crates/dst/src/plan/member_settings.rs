//! Settings that change a member's behaviour, and that it keeps for a whole run (`Fault::Settings`).
//! Each differs between the members in half of the runs with that fault.
//!
//! The checkers derive their limits from the plan. So a member's election timeout and quota are at
//! most the plan's, and its grace period is at least the plan's.

use super::{MS, Plan, pick};
use crate::faults::Fault;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::types::NodeId;
use quorate_engine::types::limits::LEADER_PRIORITY_DEFAULT;
use quorate_raft::types::prng::Prng;

impl Plan {
    /// Returns the stream from which a member draws its own value of a setting, or `None` if all
    /// members of this run have the same.
    pub fn member_setting(&self, node: NodeId, setting: &str) -> Option<Prng> {
        let differs =
            self.on(Fault::Settings) && self.stream(&format!("differs-{setting}")).chance(1, 2);
        differs.then(|| self.stream(&format!("member-{setting}-{node}")))
    }

    /// Picks a member's value from `values`, or returns `usual` if all members have the same.
    pub fn member_value<T: Copy>(&self, node: NodeId, setting: &str, usual: T, values: &[T]) -> T {
        self.member_setting(node, setting).map_or(usual, |mut rng| pick(&mut rng, values))
    }

    /// Returns a member's heartbeat interval in microseconds, and its election timeout in ticks.
    pub fn timeouts_of(&self, node: NodeId) -> (u64, u32) {
        let usual @ (tick_us, ticks) = (self.tick_us, self.election_ticks);
        if self.is_timed {
            return usual;
        }

        let values = [
            usual,
            (tick_us, ticks * 3 / 4),
            (tick_us, ticks / 2),
            (tick_us * 2, ticks / 2),
            // The core's clock counts whole milliseconds.
            ((tick_us / MS).div_ceil(2) * MS, ticks),
        ];
        self.member_value(node, "timeouts", usual, &values)
    }

    /// Returns a member's priority for leadership. One with priority 0 is a tiebreaker.
    pub fn member_priority(&self, core: &CoreConfig) -> u8 {
        let values = [0, 10, LEADER_PRIORITY_DEFAULT, 100];
        self.member_value(core.node, "priority", self.leader_priority(core.origin), &values)
    }

    /// Replaces the run's settings in `core` with the member's own.
    pub fn apply_member_settings(&self, core: &mut CoreConfig) {
        let node = core.node;

        let (tick_us, election_ticks) = self.timeouts_of(node);
        core.tick_ms = tick_us / MS;
        core.election_ticks = election_ticks;
        // A plan with pre-vote promises that no member disrupts a leader.
        core.pre_vote = self.member_value(node, "pre-vote", core.pre_vote, &[self.pre_vote, true]);

        core.quota_bytes = core.quota_bytes / 4 * self.member_value(node, "quota", 4, &[2, 3, 4]);
        let usual = core.request_bytes_max;
        core.request_bytes_max = self.member_value(node, "requests", usual, &[usual, 64 << 10]);

        core.learners_max = self.member_value(node, "learners", core.learners_max, &[1, 2, 3]);
        core.strict_reconfig = self.member_value(node, "strict", true, &[true, false]);
        core.lost_ms /= self.member_value(node, "replace-after", 1, &[1, 2]);
        core.deleted_grace_ms *= self.member_value(node, "grace", 1, &[1, 2]);
    }
}
