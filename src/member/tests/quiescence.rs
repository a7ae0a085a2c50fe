//! Quiescence and eviction of idle groups.

use super::cluster::{Cluster, carries, group_ids, url};
use crate::kv::types::{Command, GroupId, Incarnation, LeaseId, MessageBody, NodeId, Term};
use crate::kv::{Action, Request};
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::multiraft::wire::{NodeHeartbeat, NodeMessage};

const GROUPS: u64 = 12;
const SOME: GroupId = GroupId(5);

fn wait_until_quiesced(cluster: &mut Cluster) {
    cluster.run_until("rest everywhere", 10_000, |cluster| {
        let mut members = cluster.nodes.values().filter_map(|node| node.member.as_ref());
        members.all(|member| member.core.awake_groups() == 1)
    });
}

fn quiesced_cluster() -> Cluster {
    let mut cluster =
        Cluster::settled(3, GROUPS, |config| config.core.quiescence.woken_per_tick = 2);
    // Wait until leadership is balanced across the members.
    cluster.run(6_000);
    wait_until_quiesced(&mut cluster);
    cluster
}

fn follower(cluster: &Cluster) -> NodeId {
    cluster.ids().into_iter().find(|id| Some(*id) != cluster.leader(SOME)).expect("of three")
}

fn term(cluster: &Cluster, id: NodeId) -> Term {
    cluster.member(id).core.soft(SOME).expect("a known group").term
}

#[test]
fn quiesced_groups_send_nothing_and_serve_at_once() {
    let mut cluster = quiesced_cluster();
    let sent = |cluster: &Cluster| -> u64 {
        cluster.ids().into_iter().map(|id| cluster.member(id).core.counters().1).sum()
    };
    let (before, id) = (sent(&cluster), follower(&cluster));
    cluster.run(10_000);
    assert_eq!(sent(&cluster) - before, 100 * 4, "group 1's heartbeats and their answers");
    let (began, led) = (cluster.now_ms, term(&cluster, id));
    cluster.write(id, SOME, "a", "1").unwrap();
    assert!(cluster.now_ms - began < 50, "no timer is waited for");
    assert_eq!((term(&cluster, id), cluster.member(id).core.awake_groups()), (led, 2));
}

#[test]
fn quiesced_groups_survive_a_member_and_catch_it_up_without_requests() {
    let mut cluster = quiesced_cluster();
    let (gone, stays) = (cluster.leader(SOME).unwrap(), follower(&cluster));
    cluster.crash(gone);
    cluster.run_until("other leaders", 6_000, |cluster| {
        group_ids(GROUPS).iter().all(|group| cluster.leader(*group).is_some())
    });
    cluster.write(stays, SOME, "a", "1").unwrap();
    wait_until_quiesced(&mut cluster);
    cluster.start(gone).unwrap();
    wait_until_quiesced(&mut cluster);
    assert_eq!(cluster.value(gone, SOME, "a").unwrap(), "1");
    cluster.run_until("it leads again", 7_000, |cluster| cluster.leader(SOME) == Some(gone));
}

#[test]
fn a_follower_that_is_back_before_it_was_missed_causes_no_election() {
    let mut cluster = Cluster::settled(3, GROUPS, |config| config.core.pre_vote = false);
    wait_until_quiesced(&mut cluster);
    let id = follower(&cluster);
    let before = term(&cluster, id);
    cluster.crash(id);
    cluster.start(id).unwrap();
    wait_until_quiesced(&mut cluster);
    assert_eq!(term(&cluster, id), before);
}

#[test]
fn a_follower_that_expects_more_heartbeats_keeps_nobody_awake() {
    let mut cluster = quiesced_cluster();
    let (leader, from) = (cluster.leader(SOME).unwrap(), follower(&cluster));
    cluster.write(from, SOME, "a", "1").unwrap();
    for _ in 0..20 {
        cluster.run(300);
        if cluster.member(leader).core.is_quiesced(SOME) {
            return;
        }
        let message = NodeMessage::NodeHeartbeat(NodeHeartbeat {
            missed: vec![SOME],
            ..NodeHeartbeat::default()
        });
        cluster.tell(leader, Action::Frame { from, incarnation: Incarnation::default(), message });
    }
    panic!("it stays awake");
}

#[test]
fn a_leader_that_is_left_alone_steps_down() {
    let mut cluster = quiesced_cluster();
    let leader = cluster.leader(SOME).unwrap();
    cluster.ids().into_iter().filter(|id| *id != leader).for_each(|id| cluster.crash(id));
    cluster.run_until("no leader", 5_000, |cluster| cluster.leader(SOME).is_none());
}

#[test]
fn a_lease_ends_in_its_time() {
    let mut cluster = quiesced_cluster();
    let id = follower(&cluster);
    // Wait until the leader has evicted the group.
    cluster.run(3_000);
    let command = Command::LeaseGrant { id: LeaseId(5), ttl_seconds: 10 };
    cluster
        .call(id, |token| Action::Propose { group: SOME, token, command: Request::from(command) })
        .unwrap();
    let leases = |cluster: &Cluster| cluster.view(id, SOME).leases().unwrap().len();
    cluster.run(9_000);
    assert!(cluster.member(id).core.is_quiesced(SOME) && leases(&cluster) == 1);
    cluster.run_until("its end", 2_000, |cluster| leases(cluster) == 0);
}

#[test]
fn a_quiesced_follower_wakes_after_a_transfer_that_it_missed() {
    let mut cluster = quiesced_cluster();
    let (old, sleeper) = (cluster.leader(SOME).unwrap(), follower(&cluster));
    let to = cluster.ids().into_iter().find(|id| ![old, sleeper].contains(id)).unwrap();
    cluster.cut.extend([(old, sleeper), (to, sleeper)]);
    cluster.call(old, |token| Action::Transfer { group: SOME, token, to }).unwrap();
    cluster.run(300);
    cluster.wires.remove(&(old, sleeper));
    cluster.cut.remove(&(old, sleeper));
    cluster.run_until("it knows that it has no leader", 4_000, |cluster| {
        cluster.member(sleeper).core.soft(SOME).unwrap().leader.is_none()
    });
}

#[test]
fn quiesced_logs_are_kept_until_a_down_member_has_caught_up() {
    let mut cluster = Cluster::settled(3, GROUPS, |config| config.core.trim.keep_entries = 1_000);
    cluster.run(6_000);
    let (id, away) = (cluster.leader(SOME).unwrap(), follower(&cluster));
    let kept = |cluster: &Cluster| {
        let replica = cluster.member(id).core.replica(SOME).unwrap();
        replica.last().0 - replica.log_start().0.0
    };
    cluster.crash(away);
    cluster.run(4_000);
    (0..20).for_each(|_| drop(cluster.write(id, SOME, "a", "1").unwrap()));
    for _ in 0..20 {
        cluster.run(1_000);
        let member = cluster.nodes.get_mut(&id).unwrap().member.as_mut().unwrap();
        member.state.applier.request_checkpoint();
        member.state.applier.evict(cluster.now_ms, |_| true);
    }
    assert!(cluster.member(id).state.applier.is_evicted(SOME) && kept(&cluster) >= 20);
    cluster.start(away).unwrap();
    cluster.run(10_000);
    assert_eq!(cluster.member(id).core.loaded_groups(), 1, "group 1");
    assert_eq!((kept(&cluster), cluster.value(away, SOME, "a").unwrap()), (0, "1".into()));
}

#[test]
fn groups_that_wake_for_a_membership_change_do_not_campaign() {
    let mut cluster = quiesced_cluster();
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::PreVote { .. }));
    let id = follower(&cluster);
    let change = MembershipChange::Add { peer_urls: url(4), learner: true, unix_seconds: 1 };
    cluster.call(id, |token| Action::Membership { token, change }).unwrap();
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
    assert!(cluster.member(id).state.applier.unsaved_entries() < 50);
    let replica = cluster.member(id).core.replica(SOME).unwrap();
    assert!(replica.last().0 - replica.log_start().0.0 >= 100);
}
