//! Checks that automatic compaction removes revisions neither too early nor too late, and picks a
//! run's random retention settings.

use super::invariants::control::control;
use crate::plan::{MS, Plan, pick};
use quorate::kv::compactor::Retention;
use quorate::kv::types::keyspace::Limit;
use quorate::kv::types::{GroupId, Phase};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::core::config::CoreConfig;
use quorate_raft::buggify;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;

/// Returns whether the members have a retention by default. In two thirds of the runs they do not.
pub fn is_on(plan: &Plan) -> bool {
    plan.stream("auto-compaction").chance(1, 3)
}

/// Returns the run's default retention. It is short enough for several compactions per run.
pub fn retention(plan: &Plan) -> Option<Retention> {
    is_on(plan).then(|| draw_retention(plan, &mut plan.stream("auto-compaction-retention")))
}

/// Returns the default retention of one member's process.
pub fn retention_of(plan: &Plan, core: &CoreConfig) -> Option<Retention> {
    let usual = retention(plan)?;
    if let Some(mut rng) = plan.member_setting(core.node, "retention") {
        return rng.chance(3, 4).then(|| draw_retention(plan, &mut rng));
    }

    let divisor = plan.setting_of(core.origin, "retention").map_or(1, |mut rng| rng.between(1, 3));
    match usual {
        Retention::Time { ms } => Some(Retention::Time { ms: ms / divisor }),
        Retention::Revisions(_) => Some(usual),
    }
}

fn draw_retention(plan: &Plan, draw: &mut Prng) -> Retention {
    if draw.chance(1, 3) {
        Retention::Revisions(pick(draw, &[1, 5, 100]))
    } else {
        Retention::Time { ms: draw.between(10, 60) * plan.tick_us / MS }
    }
}

/// Draws how much history one keyspace keeps, and returns it as keyspace limits. The keyspace gets
/// a retention of its own, keeps everything, or uses the members' default retention.
pub fn draw_limits(plan: &Plan, draw: &mut Prng) -> Vec<(Limit, u64)> {
    let (ms, revisions) = match (draw.below(4), draw_retention(plan, draw)) {
        (0, _) => (0, u64::MAX),
        (1, _) => (0, 0),
        (_, Retention::Time { ms }) => (ms, 0),
        (_, Retention::Revisions(count)) => (0, count as u64),
    };
    vec![(Limit::HistoryMs, ms), (Limit::HistoryRevisions, revisions)]
}

/// Returns how much history `group` keeps, given the limits in the root group's state `root`.
/// `default` is the member's own retention. `None` means all of it.
pub fn kept(default: Option<Retention>, root: &ClusterState, group: GroupId) -> Option<Retention> {
    let Some(listed) = root.catalogue.groups.get(&group) else { return default };
    if listed.keyspace.phase != Phase::Serving {
        return None;
    }

    let limits = &listed.keyspace.limits;
    match (limits.of(Limit::HistoryMs), limits.of(Limit::HistoryRevisions)) {
        (Some(ms), _) => Some(Retention::Time { ms }),
        (None, Some(count)) => count.try_into().ok().map(Retention::Revisions),
        (None, None) => default,
    }
}

/// Returns the interval between two compactions, or `None` if a run is too short to wait for one.
pub fn interval_ms(retention: Retention) -> Option<u64> {
    match retention {
        Retention::Time { ms } => Some(ms),
        Retention::Revisions(_) => buggify::limit("count-compaction", None, Some(1_000)),
    }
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

    /// Checks that an automatic compaction at `revision` keeps the newest `count` revisions.
    pub fn keeps_count(&self, count: i64, group: GroupId, revision: i64) -> Checked {
        let newest = self.at(group, u64::MAX);
        ensure!(
            revision <= newest - count,
            "history-kept",
            "group {group} compacts at revision {revision} of {newest}, but must keep {count}"
        );
        Ok(())
    }

    /// Checks that the group's compact revision, `compacted`, has reached the revision that was
    /// current at `then_us`, less `count`. `then_us` must be more than one interval ago, and the
    /// cluster must have been healthy since.
    pub fn check_compacted(
        &self,
        then_us: u64,
        count: i64,
        group: GroupId,
        compacted: i64,
    ) -> Checked {
        let then = self.at(group, then_us) - count;
        ensure!(
            compacted >= then || then <= 1,
            "history-shortened",
            "group {group}: revision {then} is beyond the retention, but the compact \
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
    control("history-kept", |corrupt| {
        revision_times.keeps_count(2, group, if corrupt { 3 } else { 2 })
    });
    control("history-shortened", |corrupt| {
        revision_times.check_compacted(25, 0, group, if corrupt { 2 } else { 3 })
    });
}
