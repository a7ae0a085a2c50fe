//! Tests of how far the store file lags behind the applied entries, in virtual time, and of copies
//! of the file taken during writes.

use super::*;
use quorate_dst::world::cluster::STEP_MS;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::io::OpenMode;
use quorate_storage::btree::{Store, StoreOptions};
use std::collections::VecDeque;
use std::sync::Arc;

/// Runs for `ms` milliseconds and writes `per_step` keys every `STEP_MS`. Returns the longest delay
/// in milliseconds between applying an entry and checkpointing it to the store file.
fn greatest_age(cluster: &mut Cluster, id: NodeId, groups: u64, per_step: u64, ms: u64) -> u64 {
    let mut missing: VecDeque<(u64, GroupId, LogIndex)> = VecDeque::new();
    let (mut greatest, mut n) = (0, 0);
    for _ in 0..ms / STEP_MS {
        for _ in 0..per_step {
            n += 1;
            cluster.put(id, GroupId(1 + n % groups), &format!("k{}", n * 7_919 % 3_000), "value");
        }
        cluster.run(STEP_MS);
        let applier = cluster.applier(id);
        for group in group_ids(groups) {
            missing.push_back((cluster.now_ms(), group, applier.meta(group).unwrap().applied));
        }
        while let Some(&(at_ms, group, index)) = missing.front() {
            let stored = applier.store().metas_of(group).0.unwrap();
            if GroupMeta::decode(&stored, Path::new(STORE)).unwrap().applied < index {
                greatest = greatest.max(cluster.now_ms() - at_ms);
                break;
            }
            missing.pop_front();
        }
    }
    assert!(cluster.answers.values().all(Result::is_ok));
    greatest
}

#[test]
fn the_file_is_less_than_a_second_behind_at_1000_writes_a_second() {
    for groups in [1, 20] {
        let (mut cluster, id) = Cluster::led(1, groups, |_| {});
        let age = greatest_age(&mut cluster, id, groups, 10, 4_000);
        assert!((1..1_000).contains(&age), "{age} ms with {groups} keyspaces");
    }
}

#[test]
fn under_heavy_load_checkpoints_are_rarer_and_the_file_is_less_than_5_seconds_behind() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    cluster.member_mut(id).state.bounds.save_entries = u64::MAX;
    let age = greatest_age(&mut cluster, id, 1, 30, 6_000);
    assert!((3_000..5_000).contains(&age), "{age} ms");
}

#[test]
fn a_lasting_trickle_gets_few_checkpoints_and_a_lone_write_a_prompt_one() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    // The checkpoints of a tiny store write too little to count as sparse.
    greatest_age(&mut cluster, id, 1, 10, 3_000);

    let mut trickle = |seconds| {
        let before = cluster.applier(id).checkpoints();
        for _ in 0..seconds {
            cluster.put(id, GroupId(1), "heartbeat", "value");
            cluster.run(1_000);
            let since_ms = cluster.member(id).state.behind_since_ms();
            assert!(since_ms.is_none_or(|since_ms| cluster.now_ms() - since_ms < 5_000));
        }
        cluster.applier(id).checkpoints() - before
    };
    trickle(10);
    let checkpoints = trickle(30);
    assert!((6..=8).contains(&checkpoints), "{checkpoints}");

    cluster.run(15_000);
    cluster.put(id, GroupId(1), "lone", "value");
    cluster.run(1_000);
    assert_eq!(cluster.member(id).state.behind_since_ms(), None);
}

#[test]
fn an_idle_member_does_not_write_to_the_store() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    greatest_age(&mut cluster, id, 1, 1, 700);
    cluster.run(3_000);
    let before = cluster.applier(id).checkpoints();
    cluster.run(20_000);
    assert_eq!(cluster.applier(id).checkpoints(), before);
    assert_eq!(cluster.member(id).state.behind_since_ms(), None);
}

#[test]
fn a_copy_that_takes_four_seconds_is_complete() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    greatest_age(&mut cluster, id, 1, 2, 7_000);
    let file = cluster.disk(id).open(Path::new(STORE), OpenMode::Read).unwrap();
    let mut metas = vec![0; 8_192];
    file.read_exact_at(&mut metas, 0).unwrap();
    let checkpoint = cluster.applier(id).store().checkpoint();
    greatest_age(&mut cluster, id, 1, 2, 4_000);
    assert!(cluster.applier(id).store().checkpoint() >= checkpoint + 5);
    let mut pages = vec![0; file.len().unwrap() as usize - metas.len()];
    file.read_exact_at(&mut pages, metas.len() as u64).unwrap();

    let (disk, path) = (Arc::new(MemDisk::new(0)), Path::new("/copy"));
    disk.open(path, OpenMode::CreateNew).unwrap().write_at(&[&metas, &pages], 0).unwrap();
    let copy = Store::open_to_read(disk, path, StoreOptions::default()).unwrap();
    let report = copy.verify().unwrap();
    assert!(report.is_clean(), "{report:?}");
    assert_eq!(copy.checkpoint(), checkpoint);
}
