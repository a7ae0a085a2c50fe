//! Checks that a deleted keyspace is kept for the grace period, whichever members lead meanwhile.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use crate::plan::{MS, SECOND};
use quorate_engine::types::GroupId;
use std::collections::BTreeMap;

pub struct GracePeriods {
    drift_ppm: u64,
    /// The shortest grace period of any member, in true time as the fastest clock measures it.
    shortest_us: u64,
    /// When each keyspace's first deletion was committed. No leader can have seen it earlier.
    deleted_us: BTreeMap<GroupId, u64>,
}

impl GracePeriods {
    pub fn new(drift_ppm: u64) -> GracePeriods {
        GracePeriods { drift_ppm, shortest_us: u64::MAX, deleted_us: BTreeMap::new() }
    }

    /// Records the grace period with which a member has started.
    pub fn on_setting(&mut self, grace_ms: u64) {
        // The period and the members' clocks are in whole milliseconds.
        let grace_us = grace_ms.saturating_sub(2).saturating_mul(MS);
        let true_us = u128::from(grace_us) * 1_000_000 / u128::from(1_000_000 + self.drift_ppm);
        self.shortest_us = self.shortest_us.min(true_us as u64);
    }

    pub fn on_deleted(&mut self, at_us: u64, group: GroupId) {
        self.deleted_us.entry(group).or_insert(at_us);
    }

    /// Checks a committed entry with which a leader ends the keyspace's grace period.
    pub fn on_ended(&self, now_us: u64, group: GroupId) -> Checked {
        let Some(deleted_us) = self.deleted_us.get(&group) else { return Ok(()) };
        let (kept_us, shortest_us) = (now_us - deleted_us, self.shortest_us);
        ensure!(
            kept_us >= shortest_us,
            "destroyed-early",
            "group {group} is destroyed {kept_us} us after its deletion, but the grace period is \
             at least {shortest_us} us"
        );
        Ok(())
    }
}

pub fn self_check() {
    control("destroyed-early", |corrupt| {
        let mut checker = GracePeriods::new(10_000);
        checker.on_setting(1_000);
        checker.on_deleted(SECOND, GroupId(2));
        // A repeated deletion does not restart the period.
        checker.on_deleted(SECOND + 500 * MS, GroupId(2));
        checker.on_ended(SECOND + if corrupt { 980 * MS } else { 990 * MS }, GroupId(2))
    });
}
