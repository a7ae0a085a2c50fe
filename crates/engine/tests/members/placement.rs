//! What members report to the placement planner, and when it replaces a lost member's replicas.

use super::*;
use quorate_engine::types::placement::{Placement, Reason};

fn propose(cluster: &mut Cluster, id: NodeId, command: PlaceCommand) {
    let command = ClusterCommand::Place(command);
    cluster.administer(id, command).unwrap();
}

/// Creates `GROUP` with `copies` replicas, and returns the root group's leader.
fn create(cluster: &mut Cluster, copies: u64) -> NodeId {
    // A member gets replicas only after it has published the ID of its data directory.
    cluster.run(1_000);
    let leader = cluster.leader(ROOT).unwrap();
    let (name, away) = ("placed".to_string(), Members::new());
    let create = PlaceCommand::Create { name, quota_bytes: 0, load: None, copies, away };
    propose(cluster, leader, create);
    cluster.run(500);
    leader
}

fn placement(cluster: &Cluster, id: NodeId) -> &Placement {
    cluster.member(id).core.root().catalogue.placement(GROUP).unwrap()
}

#[test]
fn a_replica_is_replaced_only_after_its_member_counts_as_lost() {
    let mut cluster = Cluster::settled(4, 1, |config| config.core.lost_ms = 5_000);
    let leader = create(&mut cluster, 3);
    let homes = placement(&cluster, leader).homes.clone();
    let lost = *homes.iter().find(|id| **id != leader).unwrap();
    cluster.crash(lost);
    cluster.run(4_900);
    assert_eq!(placement(&cluster, leader).target, homes);
    cluster.run_until("a move", 5_000, |it| !placement(it, leader).target.contains(&lost));
    assert_eq!(placement(&cluster, leader).reason, Reason::Lost);
}

#[test]
fn a_member_near_its_quota_reports_that_it_is_full() {
    let mut cluster = Cluster::settled(1, 1, |config| config.core.quota_bytes = 4_000_000);
    let id = create(&mut cluster, 1);
    let is_full = |cluster: &Cluster| {
        cluster.member(id).core.root().catalogue.sites.get(&id).is_some_and(|site| site.is_full)
    };
    let (value, mut writes) = ("x".repeat(50_000), 0);
    while !is_full(&cluster) {
        cluster.write(id, GROUP, &format!("k{writes}"), &value).expect("there is room");
        writes += 1;
        cluster.run(600);
    }
    assert!((20..70).contains(&writes), "full after {writes} writes");
}

#[test]
fn writes_add_at_most_eight_to_the_weight() {
    let mut cluster = Cluster::settled(1, 1, |_| {});
    let id = create(&mut cluster, 1);
    // A leader derives its first estimate of the write rate from the recorded weight, so this has
    // the effect of 10,000 writes per second.
    propose(&mut cluster, id, PlaceCommand::Weigh { group: GROUP, weight: 100 });
    cluster.run_until("a new weight", 11_000, |cluster| placement(cluster, id).weight != 100);
    assert_eq!(placement(&cluster, id).weight, 8);
}

#[test]
fn leadership_is_not_transferred_to_a_member_without_a_replica() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    let leader = create(&mut cluster, 1);
    let host = *placement(&cluster, leader).homes.first().unwrap();
    let to = cluster.others(host)[0];
    let answer = cluster.call(host, |token| Action::Transfer { group: GROUP, token, to });
    assert_eq!(answer, Err(Error::BadLeaderTransferee));
}

#[test]
fn a_move_to_fewer_members_that_is_called_off_gives_the_votes_back() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    let (id, all) = (create(&mut cluster, 3), cluster.ids());
    let leader = cluster.leader(GROUP).unwrap();
    let voters = |it: &Cluster| it.member(leader).core.status(GROUP).unwrap().conf.voters;

    let pins = Members::from([leader]);
    propose(&mut cluster, id, PlaceCommand::Want { group: GROUP, copies: 1, pins });
    cluster.run_until("the demotions", 30_000, |it| voters(it) == [leader]);

    let (pins, moves) = (Members::from_iter(all.clone()), placement(&cluster, id).moves);
    let (target, reason) = (pins.clone(), Reason::Pinned);
    propose(&mut cluster, id, PlaceCommand::Move { group: GROUP, moves, target, reason });
    assert!(!placement(&cluster, id).is_moving());
    propose(&mut cluster, id, PlaceCommand::Want { group: GROUP, copies: 3, pins });

    cluster.run_until("the promotions", 30_000, |it| voters(it) == all);
    assert_eq!(placement(&cluster, id).moves, moves + 1);
}

#[test]
fn a_group_gets_its_preferred_leader_after_a_move_even_if_it_may_quiesce_at_once() {
    let mut cluster = Cluster::settled(3, 1, |config| {
        (config.core.quiescence.after_ticks, config.core.healthy_ms) = (0, 100);
    });
    let (id, all) = (create(&mut cluster, 1), cluster.ids());
    let preferred = cluster.member(id).core.root().catalogue.leader_among(GROUP, &all).unwrap();
    let other = cluster.others(preferred)[0];
    for (hosts, leader) in [(vec![other], other), (all, preferred)] {
        let (copies, pins) = (hosts.len() as u64, Members::from_iter(hosts));
        propose(&mut cluster, id, PlaceCommand::Want { group: GROUP, copies, pins: pins.clone() });
        cluster.run_until("the end of the move", 30_000, |it| {
            placement(it, id).homes == pins && !placement(it, id).is_moving()
        });
        cluster.wait_until_quiesced();
        assert_eq!(cluster.leader(GROUP), Some(leader));
    }
}
