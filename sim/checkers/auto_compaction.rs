//! Checks that automatic compaction removes revisions neither too early nor too late, and picks a
//! run's random retention settings.

use super::invariants::control::control;
use crate::plan::{MS, Plan};
use quorate::kv::compactor::Retention;
use quorate::kv::types::keyspace::Limit;
use quorate::kv::types::{GroupId, Phase};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::cluster::state::ClusterState;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;

/// Returns the run's retention period for automatic compaction, in milliseconds. The period is
/// short enough for several compactions per run. Returns `None` in two thirds of the runs, which
/// have automatic compaction off.
pub fn retention_ms(plan: &Plan) -> Option<u64> {
    let mut draw = plan.stream("auto-compaction");
    (draw.below(3) == 0).then(|| draw_retention_ms(plan, &mut draw))
}

/// Returns the retention period of one process, which is at most the run's.
pub fn retention_ms_of(plan: &Plan, process: u64) -> Option<u64> {
    let divisor = plan.setting_of(process, "retention").map_or(1, |mut rng| rng.between(1, 3));
    retention_ms(plan).map(|ms| ms / divisor)
}

fn draw_retention_ms(plan: &Plan, draw: &mut Prng) -> u64 {
    draw.between(10, 60) * plan.tick_us / MS
}

/// Draws how much history one keyspace keeps, and returns it as keyspace limits. The keyspace gets
/// a retention period of its own, keeps everything, or uses the members' default retention.
pub fn draw_limits(plan: &Plan, draw: &mut Prng) -> Vec<(Limit, u64)> {
    let (ms, revisions) = match draw.below(4) {
        0 => (0, u64::MAX),
        1 => (0, 0),
        _ => (draw_retention_ms(plan, draw), 0),
    };
    vec![(Limit::HistoryMs, ms), (Limit::HistoryRevisions, revisions)]
}

/// Returns how many milliseconds of history `group` keeps, given the limits in the root group's
/// state `root`. `default_ms` is the member's own retention. `None` means forever.
pub fn kept_ms(default_ms: Option<u64>, root: &ClusterState, group: GroupId) -> Option<u64> {
    let Some(listed) = root.catalogue.groups.get(&group) else { return default_ms };
    let (limits, is_served) = (&listed.keyspace.limits, listed.keyspace.phase == Phase::Serving);
    let is_shortened = is_served && limits.of(Limit::HistoryRevisions).is_none();
    limits.of(Limit::HistoryMs).or(default_ms).filter(|_| is_shortened)
}

pub fn retention(plan: &Plan, process: u64) -> Option<Retention> {
    retention_ms_of(plan, process).map(|ms| Retention::Time { ms })
}

/// The simulated time at which each revision of each group was committed.
#[derive(Clone, Debug, Default)]
pub struct RevisionTimes {
    newest: BTreeMap<GroupId, Vec<(u64, i64)>>,
}

impl RevisionTimes {
    pub fn committed(&mut self, now_us: u64, group: GroupId, revision: i64) {
        let newest = self.newest.entry(group).or_default();
        if newest.last().is_none_or(|(_, last)| *last < revision) {
            newest.push((now_us, revision));
        }
    }

    /// Returns the revision that was current at time `us`.
    fn at(&self, group: GroupId, us: u64) -> i64 {
        let newest = self.newest.get(&group).map_or(&[][..], Vec::as_slice);
        let before = newest.partition_point(|(at, _)| *at <= us);
        before.checked_sub(1).map_or(1, |last| newest[last].1)
    }

    /// Checks that an automatic compaction at `revision` keeps every revision that was current
    /// during the last `keep_us`.
    pub fn compacts(&self, now_us: u64, keep_us: u64, group: GroupId, revision: i64) -> Checked {
        let current = self.at(group, now_us.saturating_sub(keep_us));
        ensure!(
            now_us >= keep_us && revision <= current,
            "history-kept",
            "group {group} compacts at revision {revision}, but revision {current} was still \
             current {keep_us} us ago"
        );
        Ok(())
    }

    /// Checks that the group's compact revision, `compacted`, has reached the revision that was
    /// current at `then_us`. `then_us` must be more than one retention period ago, and the cluster
    /// must have been healthy since.
    pub fn check_compacted(&self, then_us: u64, group: GroupId, compacted: i64) -> Checked {
        let then = self.at(group, then_us);
        ensure!(
            compacted >= then || then <= 1,
            "history-shortened",
            "group {group}: revision {then} is older than the retention period, but the compact \
             revision is only {compacted}"
        );
        Ok(())
    }
}

/// Runs the self-tests of the compaction checkers.
pub fn self_check() {
    let group = GroupId(1);
    let mut revision_times = RevisionTimes::default();
    for (at, revision) in [(10, 2), (20, 3), (30, 4)] {
        revision_times.committed(at, group, revision);
    }
    control("history-kept", |corrupt| {
        revision_times.compacts(40, 20, group, if corrupt { 4 } else { 3 })
    });
    control("history-kept", |corrupt| {
        revision_times.compacts(if corrupt { 19 } else { 20 }, 20, group, 1)
    });
    control("history-shortened", |corrupt| {
        revision_times.check_compacted(25, group, if corrupt { 2 } else { 3 })
    });
}
