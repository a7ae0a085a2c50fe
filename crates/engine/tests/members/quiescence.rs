//! Quiescence and eviction of idle groups.

use super::*;
use quorate_engine::multiraft::wire::NodeHeartbeat;
use quorate_engine::types::Term;

const GROUPS: u64 = 12;
const SOME: GroupId = GroupId(5);

fn term(cluster: &Cluster, id: NodeId) -> Term {
    cluster.member(id).core.soft(SOME).expect("a known group").term
}

#[test]
fn quiesced_groups_send_nothing_and_serve_at_once() {
    let mut cluster = Cluster::quiesced(GROUPS);
    let sent = |cluster: &Cluster| -> u64 {
        cluster.ids().into_iter().map(|id| cluster.member(id).core.counters().1).sum()
    };
    let (before, id) = (sent(&cluster), cluster.follower(SOME));
    cluster.run(10_000);
    assert_eq!(sent(&cluster) - before, 100 * 4, "group 1's heartbeats and their answers");
    let (began, led) = (cluster.now_ms(), term(&cluster, id));
    cluster.write(id, SOME, "a", "1").unwrap();
    assert!(cluster.now_ms() - began < 50, "no timer is waited for");
    assert_eq!((term(&cluster, id), cluster.member(id).core.awake_groups()), (led, 2));
}

#[test]
fn a_group_sends_only_what_its_commands_need_at_any_rate() {
    let sent = |cluster: &Cluster| -> u64 {
        cluster.ids().into_iter().map(|id| cluster.member(id).core.counters().1).sum()
    };
    for period_ms in [100, 200, 300, 400, 700, 2_000] {
        let mut cluster = Cluster::quiesced(GROUPS);
        let leader = cluster.leader(SOME).unwrap();
        let (before, began_ms) = (sent(&cluster), cluster.now_ms());
        for round in 1..=20 {
            cluster.write(leader, SOME, "a", "1").unwrap();
            cluster.run(began_ms + round * period_ms - cluster.now_ms());
        }

        let of_root = 20 * period_ms / 100 * 4;
        let each = "an append, its reply and a commit notice for each follower";
        assert_eq!(sent(&cluster) - before - of_root, 20 * 6, "every {period_ms} ms: {each}");
    }
}

#[test]
fn quiesced_groups_survive_a_member_and_catch_it_up_without_requests() {
    let mut cluster = Cluster::quiesced(GROUPS);
    let (gone, stays) = (cluster.leader(SOME).unwrap(), cluster.follower(SOME));
    cluster.crash(gone);
    cluster.run_until("other leaders", 6_000, |cluster| {
        group_ids(GROUPS).iter().all(|group| cluster.leader(*group).is_some())
    });
    cluster.write(stays, SOME, "a", "1").unwrap();
    cluster.wait_until_quiesced();
    cluster.start(gone);
    cluster.wait_until_quiesced();
    assert_eq!(cluster.value(gone, SOME, "a").unwrap(), "1");
    cluster.run_until("it leads again", 7_000, |cluster| cluster.leader(SOME) == Some(gone));
}

#[test]
fn a_follower_that_is_back_before_it_was_missed_causes_no_election() {
    let mut cluster = Cluster::settled(3, GROUPS, |config| config.core.pre_vote = false);
    cluster.wait_until_quiesced();
    let id = cluster.follower(SOME);
    let before = term(&cluster, id);
    cluster.restart(id);
    cluster.wait_until_quiesced();
    assert_eq!(term(&cluster, id), before);
}

#[test]
fn a_follower_that_expects_more_heartbeats_keeps_nobody_awake() {
    let mut cluster = Cluster::quiesced(GROUPS);
    let (leader, from) = (cluster.leader(SOME).unwrap(), cluster.follower(SOME));
    cluster.write(from, SOME, "a", "1").unwrap();
    for _ in 0..20 {
        cluster.run(300);
        if cluster.member(leader).core.is_quiesced(SOME) {
            return;
        }
        let heartbeat = NodeHeartbeat { missed: vec![SOME], ..NodeHeartbeat::default() };
        cluster.deliver(from, leader, NodeMessage::NodeHeartbeat(heartbeat));
    }
    panic!("it stays awake");
}

#[test]
fn a_leader_that_is_left_alone_steps_down() {
    let mut cluster = Cluster::quiesced(GROUPS);
    let leader = cluster.leader(SOME).unwrap();
    cluster.ids().into_iter().filter(|id| *id != leader).for_each(|id| cluster.crash(id));
    cluster.run_until("no leader", 5_000, |cluster| cluster.leader(SOME).is_none());
}

#[test]
fn a_quiesced_follower_wakes_after_a_transfer_that_it_missed() {
    let mut cluster = Cluster::quiesced(GROUPS);
    let (old, sleeper) = (cluster.leader(SOME).unwrap(), cluster.follower(SOME));
    let to = cluster.ids().into_iter().find(|id| ![old, sleeper].contains(id)).unwrap();
    cluster.cut(old, sleeper);
    cluster.cut(to, sleeper);
    cluster.call(old, |token| Action::Transfer { group: SOME, token, to }).unwrap();
    cluster.run(300);
    cluster.heal();
    cluster.cut(to, sleeper);
    cluster.run_until("it knows that it has no leader", 4_000, |cluster| {
        cluster.member(sleeper).core.soft(SOME).unwrap().leader.is_none()
    });
}

#[test]
fn quiesced_logs_are_kept_until_a_down_member_has_caught_up() {
    let mut cluster = Cluster::settled(3, GROUPS, |config| config.core.trim.keep_entries = 1_000);
    cluster.run(6_000);
    let (id, away) = (cluster.leader(SOME).unwrap(), cluster.follower(SOME));
    let kept = |cluster: &Cluster| {
        let replica = cluster.member(id).core.replica(SOME).unwrap();
        replica.last().0 - replica.log_start().0.0
    };
    cluster.crash(away);
    cluster.run(4_000);
    (0..20).for_each(|_| drop(cluster.write(id, SOME, "a", "1").unwrap()));
    for _ in 0..20 {
        cluster.run(1_000);
        cluster.applier_mut(id).request_checkpoint();
    }
    assert!(cluster.applier(id).is_evicted(SOME) && kept(&cluster) >= 20);
    cluster.start(away);
    cluster.run(10_000);
    // The invariants load the replicas that they inspect, so look right after the next eviction.
    let end_ms = cluster.now_ms() + quorate_engine::core::SCAN_MS;
    cluster.step_until("only group 1 is loaded", |it| it.member(id).core.loaded_groups() == 1);
    assert!(cluster.now_ms() <= end_ms);
    assert_eq!((kept(&cluster), cluster.value(away, SOME, "a").unwrap()), (0, "1".into()));
}

#[test]
fn groups_that_wake_for_a_membership_change_do_not_campaign() {
    let mut cluster = Cluster::quiesced(GROUPS);
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::PreVote { .. }));
    let id = cluster.follower(SOME);
    let change = MembershipChange::Add { peer_urls: url(4), learner: true, unix_seconds: 1 };
    cluster.reconfigure(id, change).unwrap();
    cluster.run(2_000);
    assert_eq!(cluster.member(id).core.status(SOME).unwrap().conf.learners.len(), 1);
    assert!(cluster.intercepted.is_empty(), "{:?}", cluster.intercepted);
}

#[test]
fn a_busy_group_keeps_checkpointed_entries_for_slow_followers() {
    let mut cluster = Cluster::settled(3, SOME.0, |config| config.checkpoint.tail_entries = 10);
    cluster.run(6_000);
    let id = cluster.leader(SOME).unwrap();
    (0..100).for_each(|_| drop(cluster.write(id, SOME, "a", "1").unwrap()));
    assert!(cluster.applier(id).unsaved_entries() < 50);
    let replica = cluster.member(id).core.replica(SOME).unwrap();
    assert!(replica.last().0 - replica.log_start().0.0 >= 100);
}
