//! How much of their logs members keep.

use super::*;
use quorate_engine::types::limits::TRIM_KEEP_ENTRIES;

const KEYS: usize = 400;
/// Scales the default limits down by a hundred.
const KEPT_ENTRIES: u64 = TRIM_KEEP_ENTRIES / 100;

fn scaled(config: &mut BootConfig) {
    config.checkpoint.tail_entries = 20;
    (config.core.trim.keep_entries, config.core.trim.step_entries) = (KEPT_ENTRIES, 1);
}

/// Writes 1 kB to each of the first `count` keys, in entries of their own.
fn write(cluster: &mut Cluster, at: NodeId, group: GroupId, count: usize) {
    for number in 0..count {
        cluster.write(at, group, &format!("k{}", number % KEYS), &"v".repeat(1_000)).unwrap();
    }
}

/// Returns how many snapshots the first leader needs after it has missed this many writes.
fn snapshots_after_outage(mut cluster: Cluster, missed: usize) -> u64 {
    let absent = cluster.leader(ROOT).unwrap();
    write(&mut cluster, absent, ROOT, KEYS);
    cluster.run(3_000);

    cluster.crash(absent);
    let other = cluster.others(absent)[0];
    cluster.settle_at(other, 1);
    write(&mut cluster, other, ROOT, missed);
    cluster.run(3_000);

    cluster.start(absent);
    cluster.converge(1);
    cluster.run(3_000);
    cluster.member(absent).core.counters().0.snapshots_fetched
}

#[test]
fn an_outage_costs_what_was_missed_unless_a_snapshot_is_smaller() {
    assert_eq!(snapshots_after_outage(Cluster::settled(3, 1, scaled), KEYS * 2 / 5), 0);
    assert_eq!(snapshots_after_outage(Cluster::settled(3, 1, scaled), 4 * KEYS), 1);
}

#[test]
fn a_log_is_not_kept_beyond_the_budget() {
    let cluster = Cluster::settled(3, 1, |config| {
        scaled(config);
        config.core.trim.budget_bytes = 64 << 10;
    });
    assert_eq!(snapshots_after_outage(cluster, KEYS * 2 / 5), 1);
}

#[test]
fn busy_groups_share_one_allowance_while_no_follower_lags() {
    const GROUPS: u64 = 8;
    let mut cluster = Cluster::settled(3, GROUPS, |config| {
        config.checkpoint.tail_entries = 20;
        config.core.trim.keep_bytes = 160 << 10;
        config.core.quiescence.after_ticks = u32::MAX / 1_000;
    });

    let member = cluster.leader(ROOT).unwrap();
    for _ in 0..150 {
        group_ids(GROUPS).into_iter().for_each(|group| write(&mut cluster, member, group, 1));
    }

    let kept = |group| cluster.member(member).core.status(group).map(|it| it.last.0 - it.start.0);
    let entries: u64 = group_ids(GROUPS).into_iter().filter_map(kept).sum();
    assert!(entries < 150 * GROUPS / 2, "the logs have {entries} entries of 1 kB");
}
