//! One member is neither well nor down, and the cluster is as fast as its best majority.

use super::*;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::types::health::Resource;

const FOREVER_US: u64 = u64::MAX;

fn hang_wal(cluster: &mut Cluster, id: NodeId) {
    cluster.slot(id).log_stalled_until_us = FOREVER_US;
}

/// Writes at each member in turn for `ms`, and returns the duration of the slowest write.
fn write_everywhere(cluster: &mut Cluster, ms: u64) -> u64 {
    let end_ms = cluster.now_ms() + ms;
    let mut slowest_ms = 0;

    while cluster.now_ms() < end_ms {
        for id in cluster.ids() {
            let began_ms = cluster.now_ms();
            cluster.write(id, ROOT, "k", &began_ms.to_string()).unwrap();
            slowest_ms = slowest_ms.max(cluster.now_ms() - began_ms);
        }
        cluster.run(100);
    }
    slowest_ms
}

fn is_impaired_by(cluster: &Cluster, id: NodeId, cause: Resource) -> bool {
    let is_report = |event: &Event| matches!(event, Event::Impaired(it) if *it == Some(cause));
    cluster.nodes[&id].events.iter().any(is_report)
}

#[test]
fn a_follower_with_a_hung_wal_answers_its_clients_at_once() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let follower = cluster.follower(ROOT);
    hang_wal(&mut cluster, follower);

    assert!(write_everywhere(&mut cluster, 5_000) <= 20);
    assert_eq!(cluster.leader(ROOT), Some(leader));
    assert!(is_impaired_by(&cluster, follower, Resource::Wal));
}

#[test]
fn a_leader_with_a_hung_wal_hands_over_and_goes_on_serving() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    hang_wal(&mut cluster, leader);

    // The new leader streams to it from its first heartbeat on.
    assert!(write_everywhere(&mut cluster, 4_000) <= 150);
    assert_ne!(cluster.leader(ROOT), Some(leader));
    assert!(write_everywhere(&mut cluster, 4_000) <= 20);
}

#[test]
fn a_leader_with_a_hung_store_hands_over() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    cluster.slot(leader).checkpoint_stalled_until_us = FOREVER_US;

    write_everywhere(&mut cluster, 5_000);
    assert_ne!(cluster.leader(ROOT), Some(leader));
    assert!(is_impaired_by(&cluster, leader, Resource::Store));
}

#[test]
fn a_leader_whose_applying_is_stuck_hands_over_unless_all_are_stuck() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let follower = cluster.follower(ROOT);
    for id in cluster.ids() {
        cluster.hold_applies(id);
    }
    cluster.put(follower, ROOT, "k", "v");

    cluster.run(5_000);
    assert_eq!(cluster.leader(ROOT), Some(leader));

    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let follower = cluster.follower(ROOT);
    cluster.run(6_000);
    cluster.hold_applies(leader);
    cluster.write(follower, ROOT, "k", "v").unwrap();

    cluster.run(5_000);
    assert!(cluster.leader(ROOT).is_some_and(|it| it != leader));
}

#[test]
fn a_leader_that_is_cut_off_from_one_follower_hands_over_to_the_other() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let [cut_off, connected] = cluster.others(leader).try_into().unwrap();
    cluster.run(3_000);
    cluster.cut(leader, cut_off);
    cluster.cut(cut_off, leader);

    cluster.run(5_000);
    assert_eq!(cluster.leader(ROOT), Some(connected));
    assert!(write_everywhere(&mut cluster, 10_000) <= 20);
    assert_eq!(cluster.leader(ROOT), Some(connected));
}

#[test]
fn a_leader_stays_if_its_successor_would_need_its_hung_wal() {
    let (mut cluster, leader) = Cluster::led(2, 4, |_| {});
    cluster.run(10_000);
    let leaders =
        |cluster: &Cluster| Vec::from_iter(group_ids(4).iter().map(|it| cluster.leader(*it)));
    let before = leaders(&cluster);

    hang_wal(&mut cluster, leader);
    assert!(cluster.write(leader, ROOT, "k", "stuck").is_err());

    cluster.run(5_000);
    assert!(is_impaired_by(&cluster, leader, Resource::Wal));
    assert_eq!(leaders(&cluster), before);
}

#[test]
fn a_slow_leader_stays_while_its_successors_other_voter_is_silent() {
    let (mut cluster, slow) = Cluster::led(3, 1, |_| {});
    let [successor, silent] = cluster.others(slow).try_into().unwrap();
    cluster.run(3_000);
    hang_wal(&mut cluster, slow);
    cluster.put(slow, ROOT, "k", "v");

    // The leader finds its WAL slow before the silence has lasted for an election timeout.
    cluster.run(800);
    for other in [slow, successor] {
        cluster.cut(silent, other);
        cluster.cut(other, silent);
    }

    cluster.run(5_000);
    assert_eq!(cluster.leader(ROOT), Some(slow));
}

#[test]
fn writes_resume_at_once_if_the_target_of_a_transfer_crashes() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let target = cluster.follower(ROOT);
    cluster.delay(leader, target, 50);
    cluster.ask(leader, |token| Action::Transfer { group: ROOT, token, to: target });
    cluster.run(10);
    cluster.crash(target);

    let began_ms = cluster.now_ms();
    cluster.write(leader, ROOT, "k", "v").unwrap();
    assert!(cluster.now_ms() - began_ms < 200);
}

#[test]
fn a_member_with_a_hung_wal_promises_no_vote() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let [hung, healthy] = cluster.others(leader).try_into().unwrap();
    hang_wal(&mut cluster, hung);
    write_everywhere(&mut cluster, 3_000);

    let term = |cluster: &Cluster| cluster.member(healthy).core.soft(ROOT).unwrap().term;
    let before = term(&cluster);
    cluster.crash(leader);
    cluster.run(10_000);
    assert_eq!(term(&cluster), before);
}

#[test]
fn a_member_with_a_hung_store_does_not_get_the_leadership_back() {
    let (mut cluster, hung) = Cluster::led(3, 1, |_| {});
    let [one, other] = cluster.others(hung).try_into().unwrap();
    cluster.slot(hung).checkpoint_stalled_until_us = FOREVER_US;
    write_everywhere(&mut cluster, 5_000);

    // Only the hung member now reaches both others.
    let leader = cluster.leader(ROOT).unwrap();
    let term = |cluster: &Cluster| cluster.member(leader).core.soft(ROOT).unwrap().term;
    let before = term(&cluster);
    cluster.cut(one, other);
    cluster.cut(other, one);

    cluster.run(10_000);
    assert_eq!(term(&cluster), before);
}

#[test]
fn a_follower_with_a_hung_wal_catches_up_after_a_gap() {
    let (mut cluster, leader) =
        Cluster::led(3, 1, |config| config.core.bounds.append_entries_max = 2);
    let follower = cluster.follower(ROOT);
    hang_wal(&mut cluster, follower);

    cluster.cut(leader, follower);
    for value in 0..10 {
        cluster.write(leader, ROOT, "k", &value.to_string()).unwrap();
    }
    cluster.heal();

    cluster.run(1_000);
    assert_eq!(cluster.value(follower, ROOT, "k"), Some(Bytes::from("9")));
}

#[test]
fn a_cluster_that_is_equally_slow_keeps_its_leader() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let term = |cluster: &Cluster| cluster.member(leader).core.soft(ROOT).unwrap().term;
    let before = term(&cluster);
    cluster.plan().sync_us = 300_000;
    cluster.set_latency(60);

    write_everywhere(&mut cluster, 60_000);
    assert_eq!(term(&cluster), before);
}

#[test]
fn a_checkpoint_waits_for_the_entries_that_were_applied_early() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let follower = cluster.follower(ROOT);
    cluster.run(3_000);
    let checkpoint = |cluster: &Cluster| cluster.applier(follower).store().checkpoint();
    let before = checkpoint(&cluster);

    hang_wal(&mut cluster, follower);
    cluster.write(follower, ROOT, "k", "early").unwrap();
    cluster.run(3_000);
    assert_eq!(checkpoint(&cluster), before);

    cluster.slot(follower).log_stalled_until_us = 0;
    cluster.run(1_000);
    assert!(checkpoint(&cluster) > before);
    assert_eq!(cluster.leader(ROOT), Some(leader));
}

#[test]
fn a_member_that_has_lost_what_it_applied_early_gets_it_again() {
    let (mut cluster, _) = Cluster::led(3, 1, |_| {});
    let follower = cluster.follower(ROOT);
    hang_wal(&mut cluster, follower);
    cluster.write(follower, ROOT, "k", "first").unwrap();
    cluster.write(follower, ROOT, "k", "second").unwrap();
    cluster.run(3_000);

    cluster.restart(follower);
    assert_eq!(cluster.value(follower, ROOT, "k"), None);
    cluster.converge(1);
    assert_eq!(cluster.value(follower, ROOT, "k"), Some(Bytes::from("second")));
}

#[test]
fn a_follower_with_a_hung_wal_is_out_of_service_and_protects_the_other_voters_from_removal() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let [hung, healthy] = cluster.others(leader)[..] else { unreachable!() };
    cluster.run(6_000);

    hang_wal(&mut cluster, hung);
    cluster.write(hung, ROOT, "k", "v").unwrap();
    cluster.run(2_500);
    assert!(cluster.nodes[&hung].events.iter().any(|it| matches!(it, Event::Blocked(Some(_)))));
    assert_eq!(cluster.leader(ROOT), Some(leader));

    let remove = |id| MembershipChange::Remove { id };
    assert_eq!(cluster.reconfigure(leader, remove(healthy)).map(drop), Err(Error::Unhealthy));
    cluster.reconfigure(leader, remove(hung)).unwrap();
}

#[test]
fn the_entries_that_wait_for_a_hung_wal_are_bounded() {
    let (mut cluster, leader) = Cluster::led(3, 4, |config| {
        config.core.bounds.inflight_bytes_max = 32 << 10;
        config.core.waiting_bytes_max = 256 << 10;
    });
    let hung = cluster.others(leader)[0];
    let entries = |cluster: &Cluster| -> u64 {
        let core = &cluster.member(hung).core;
        group_ids(4).into_iter().map(|group| core.status(group).unwrap().last.0).sum()
    };
    hang_wal(&mut cluster, hung);
    cluster.run(10_000);
    let before = entries(&cluster);

    // The four windows would take 128 of these.
    for group in group_ids(4).into_iter().cycle().take(400) {
        cluster.write(leader, group, "k", &"v".repeat(1 << 10)).unwrap();
    }
    assert!((32..=64).contains(&(entries(&cluster) - before)));
}
