//! A survivor that is forced to form a new cluster.

use super::*;
use quorate_dst::world::live_member::CLUSTER;
use quorate_engine::ClusterVersion;
use quorate_engine::boot::{boot, force_new_cluster};

fn with_history() -> Cluster {
    let (mut cluster, id) = Cluster::led(3, 2, |config| config.checkpoint.tail_entries = 40);
    cluster.write_many(id, ROOT, 60, |n| format!("k{}", n % 20), "v");
    cluster.write_many(id, GROUP, 60, |n| format!("other{n}"), &"x".repeat(300));
    cluster.converge(2);
    cluster
}

#[test]
fn a_member_stands_alone_whenever_the_power_fails() {
    let mut old = with_history();
    let id = old.leader(ROOT).unwrap();
    old.write(id, ROOT, "last", "words").unwrap();
    old.run(500);
    old.crash(id);
    let base = old.disk(id).fork();
    let config = old.nodes[&id].config.clone();
    for nth in 1..400 {
        let disk = base.fork();
        disk.set_crash_after(nth);
        let done = force_new_cluster::stand_alone(
            dyn_disk(&disk),
            config.clone(),
            Tail::Kept,
            0,
            &mut |_, _| {},
        )
        .is_ok();
        disk.clear_crash_after();
        disk.crash();
        let member = boot(dyn_disk(&disk), config.clone()).unwrap();
        let root = member.core.root().clone();
        let alone = root.members.len() == 1;
        assert!(alone || root.members.len() == 3);
        for group in group_ids(2) {
            let voters = member.state.applier.meta(group).unwrap().conf.voters.len();
            assert_eq!(voters, root.members.len(), "the groups agree with the membership");
        }
        drop(member);
        assert!(alone || !done);
        if done {
            let mut new = Cluster::on_disks(CLUSTER, [(id, disk)], |_| {});
            // The invariants have not seen the log of the old cluster.
            new.disable_invariants();
            new.settle(2);
            let last = new.value(id, ROOT, "last");
            assert_eq!(last, Some(Bytes::from_static(b"words")));
            new.write(id, ROOT, "alone", "again").unwrap();
            assert_eq!(new.member(id).core.root().removed.len(), 2);
            return;
        }
    }
    panic!("so many operations");
}

#[test]
fn a_survivor_has_all_of_a_group_that_no_checkpoint_holds_yet() {
    let mut old = Cluster::settled(3, 1, |_| {});
    let (id, group) = (old.ids()[0], GroupId(2));
    let command = ClusterCommand::CreateGroup { name: "young".to_string(), quota_bytes: 0 };
    let create = |token| Action::ProposeCluster { token, command };
    // Begin a checkpoint and never finish it. No other checkpoint can then start, so the new group
    // exists only in the WAL.
    let _checkpoint = old.applier_mut(id).begin_checkpoint().unwrap();
    old.call(id, create).expect("a second group");
    old.write(id, group, "young", "words").expect("it takes writes");
    let (had, _) = old.member(id).core.logged(group).unwrap();
    old.crash(id);
    let disk = old.disk(id).fork();
    let config = old.nodes[&id].config.clone();
    let held = force_new_cluster::caught_up(dyn_disk(&disk), config.clone(), Tail::Kept).unwrap();
    assert!(held.core.status(group).is_none(), "its creation is in the log only");
    drop(held);
    force_new_cluster::stand_alone(dyn_disk(&disk), config, Tail::Kept, 0, &mut |_, _| {}).unwrap();
    let mut new = Cluster::on_disks(CLUSTER, [(id, disk)], |_| {});
    // The invariants have not seen the log of the old cluster.
    new.disable_invariants();
    assert!(new.member(id).core.logged(group).unwrap().0.term >= had.term, "terms do not fall");
    new.settle(2);
    assert_eq!(new.value(id, group, "young"), Some(Bytes::from_static(b"words")));
}

#[test]
fn a_survivor_that_never_registered_can_still_be_rolled_back() {
    let mut old = Cluster::new(3, 1, |config| config.core.upgrade.supported = ClusterVersion::V1);
    let id = old.ids()[0];
    old.crash(id);
    let (disk, mut config) = (old.disk(id).fork(), old.nodes[&id].config.clone());
    force_new_cluster::stand_alone(dyn_disk(&disk), config.clone(), Tail::Kept, 0, &mut |_, _| {})
        .unwrap();
    config.core.upgrade.supported = ClusterVersion::LATEST;
    let member = boot(dyn_disk(&disk), config).unwrap();
    assert_eq!(member.state.applier.prepared_version(), ClusterVersion::V1);
}
