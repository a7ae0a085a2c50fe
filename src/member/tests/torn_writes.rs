//! Damaged log entries on the only member of a cluster, which has no peer to fetch them from.

use super::applier::{GROUP, applier_of, checkpoint, idle_member};
use super::cluster::Cluster;
use super::restores::dyn_disk;
use crate::kv::types::{LogIndex, NodeId};
use quorate_engine::boot::BootError;
use quorate_engine::boot::force_new_cluster::{Tail, caught_up};
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use std::sync::Arc;

fn next_index(cluster: &Cluster, id: NodeId) -> LogIndex {
    cluster.member(id).state.applier.meta(GROUP).unwrap().applied.next()
}

/// Cuts the power. Everything that was written reaches the disk, but entry `index` is damaged.
fn crash_and_damage(cluster: &mut Cluster, id: NodeId, index: LogIndex) {
    let (path, data) = cluster.member(id).log.wal.location_of(GROUP, index).unwrap();
    let plan = CrashPlan { mode: CrashMode::All, torn: false };
    let disk = cluster.nodes[&id].disk.fork_crashed(plan);
    disk.flip_bit(path, data.start * 8);
    cluster.crash(id);
    cluster.nodes.get_mut(&id).unwrap().disk = Arc::new(disk);
}

#[test]
fn a_sole_member_starts_without_an_unacknowledged_entry_that_was_torn() {
    let (mut cluster, id) = idle_member(|_| {});
    cluster.write(id, GROUP, "acknowledged", "value").unwrap();
    let (index, token) = (next_index(&cluster, id), cluster.put(id, GROUP, "torn", "value"));
    cluster.turn_until("the write", |it| it.member(id).log.wal.location_of(GROUP, index).is_some());
    assert!(!cluster.answers.contains_key(&token));
    crash_and_damage(&mut cluster, id, index);
    cluster.start(id).expect("no acknowledged write is lost");
    cluster.settle(2);
    cluster.write(id, GROUP, "later", "value").unwrap();
    let has = |key| cluster.value(id, GROUP, key).is_some();
    assert_eq!(["acknowledged", "torn", "later"].map(has), [true, false, true]);
}

#[test]
fn a_sole_member_refuses_to_start_without_an_entry_that_was_synced() {
    let (mut cluster, id) = idle_member(|_| {});
    let index = next_index(&cluster, id);
    for key in ["damaged", "later"] {
        cluster.write(id, GROUP, key, "value").unwrap();
    }
    crash_and_damage(&mut cluster, id, index);
    let error = cluster.start(id).unwrap_err();
    assert!(
        matches!(&error, BootError::EntryLost { entry, .. } if entry.index == index),
        "{error}"
    );
}

#[test]
fn a_damaged_entry_that_the_store_has_does_not_cost_a_backup_the_rest_of_the_last_batch() {
    let (mut cluster, id) = idle_member(|_| {});
    let index = next_index(&cluster, id);
    cluster.put(id, GROUP, "first", "value");
    cluster.put(id, GROUP, "second", "value");
    cluster.turn_until("the write", |it| it.member(id).log.wal.location_of(GROUP, index).is_some());
    let first = cluster.member(id).log.wal.read(GROUP, index, index, usize::MAX).unwrap();
    let applier = applier_of(&mut cluster, id);
    applier.apply(GROUP, &first).unwrap();
    checkpoint(applier);
    crash_and_damage(&mut cluster, id, index);
    let node = &cluster.nodes[&id];
    let member = caught_up(dyn_disk(&node.disk), node.config.clone(), Tail::Kept).unwrap();
    assert_eq!(member.state.applier.view(GROUP).unwrap().live_keys(), 2);
}
