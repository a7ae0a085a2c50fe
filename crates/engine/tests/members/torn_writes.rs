//! Damaged log entries on the only member of a cluster, which has no peer to fetch them from.

use super::*;
use quorate_dst::world::cluster::applier::checkpoint;
use quorate_dst::world::cluster::erase_second_copy;
use quorate_engine::boot::BootError;
use quorate_engine::boot::force_new_cluster::caught_up;
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};

fn next_index(cluster: &Cluster, id: NodeId) -> LogIndex {
    cluster.applier(id).meta(GROUP).unwrap().applied.next()
}

/// Cuts the power. Everything that was written reaches the disk, but entry `index` is damaged in
/// every copy.
fn crash_and_damage(cluster: &mut Cluster, id: NodeId, group: GroupId, index: LogIndex) {
    let (path, data) = cluster.member(id).log.wal.location_of(group, index).unwrap();
    let plan = CrashPlan { mode: CrashMode::All, torn: false };
    let disk = cluster.disk_to_damage(id).fork_crashed(plan);
    erase_second_copy(&disk, &path, &data);
    disk.flip_bit(path, data.start * 8);
    cluster.crash(id);
    cluster.slot(id).disk = disk;
}

#[test]
fn a_sole_member_starts_without_an_unacknowledged_entry_that_was_torn() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    cluster.write(id, GROUP, "acknowledged", "value").unwrap();
    let (index, token) = (next_index(&cluster, id), cluster.put(id, GROUP, "torn", "value"));
    cluster.step_until("the write", |it| it.member(id).log.wal.location_of(GROUP, index).is_some());
    assert!(!cluster.answers.contains_key(&token));
    crash_and_damage(&mut cluster, id, GROUP, index);
    cluster.start(id);
    cluster.settle(2);
    cluster.write(id, GROUP, "later", "value").unwrap();
    let has = |key| cluster.value(id, GROUP, key).is_some();
    assert_eq!(["acknowledged", "torn", "later"].map(has), [true, false, true]);
}

#[test]
fn a_sole_member_refuses_to_start_without_an_entry_that_was_synced() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let index = next_index(&cluster, id);
    for key in ["damaged", "later"] {
        cluster.write(id, GROUP, key, "value").unwrap();
    }
    crash_and_damage(&mut cluster, id, GROUP, index);
    let error = cluster.refused_start(id);
    assert!(
        matches!(&error, BootError::EntryLost { entry, .. } if entry.index == index),
        "{error}"
    );
}

#[test]
fn a_member_that_was_removed_from_a_pair_starts_with_a_damaged_entry() {
    let mut cluster = Cluster::settled(2, 1, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    let leaves = cluster.leader(ROOT).unwrap();
    let stays = cluster.others(leaves)[0];

    // The other member does not learn that the removal is committed, and so still needs this one.
    let commit = |cluster: &Cluster| cluster.member(leaves).core.commit_index(ROOT);
    let (before, change) = (commit(&cluster), MembershipChange::Remove { id: leaves });
    cluster.ask(leaves, |token| Action::Membership { token, change });
    cluster.step_until("it is committed", |cluster| commit(cluster) > before);
    cluster.crash(stays);
    cluster.put(leaves, ROOT, "damaged", "value");
    cluster.run(90_000);

    let (_, last) = cluster.member(leaves).core.logged(ROOT).unwrap();
    assert!(last > cluster.applier(leaves).meta(ROOT).unwrap().applied);
    crash_and_damage(&mut cluster, leaves, ROOT, last);
    cluster.start(leaves);
    cluster.start(stays);
    cluster.settle_at(stays, 1);
    cluster.write(stays, ROOT, "k", "v").unwrap();
}

#[test]
fn a_damaged_entry_that_the_store_has_does_not_cost_a_backup_the_rest_of_the_last_batch() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let index = next_index(&cluster, id);
    cluster.put(id, GROUP, "first", "value");
    cluster.put(id, GROUP, "second", "value");
    cluster.step_until("the write", |it| it.member(id).log.wal.location_of(GROUP, index).is_some());
    let first = cluster.member(id).log.wal.read(GROUP, index, index, usize::MAX).unwrap();
    let applier = cluster.applier_mut(id);
    applier.apply(GROUP, &first).unwrap();
    checkpoint(applier);
    crash_and_damage(&mut cluster, id, GROUP, index);
    let member =
        caught_up(dyn_disk(&cluster.disk(id)), cluster.config(id).clone(), Tail::Kept).unwrap();
    assert_eq!(member.state.applier.view(GROUP).unwrap().keys, 2);
}
