//! Checks that the reads from one running replica never go back in time.

use crate::checkers::invariants::control::control;
use quorate::kv::types::GroupId;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeMap;

/// The revision at which one process last began a read in each group.
#[derive(Default)]
pub struct MonotonicReads(BTreeMap<GroupId, i64>);

impl MonotonicReads {
    /// Checks a read that member `m` begins on a state with this `revision`.
    pub fn on_read(&mut self, m: usize, group: GroupId, revision: i64) -> Checked {
        let before = self.0.insert(group, revision).unwrap_or(0);
        ensure!(
            revision >= before,
            "served-stale",
            "member {m} group {group} reads at revision {revision} after it has read at {before}"
        );
        Ok(())
    }

    /// Forgets a replica that has moved away, because a later replica of the group starts empty.
    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }
}

pub fn self_check() {
    control("served-stale", |corrupt| {
        let mut checker = MonotonicReads::default();
        checker.on_read(0, GroupId(2), 7)?;
        checker.on_read(0, GroupId(2), 7)?;
        checker.forget(GroupId(if corrupt { 3 } else { 2 }));
        checker.on_read(0, GroupId(2), 6)
    });
}
