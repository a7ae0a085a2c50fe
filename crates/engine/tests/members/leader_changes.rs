//! What happens to requests, and what a member reports, while a group changes or lacks a leader.

use super::*;
use quorate_dst::world::cluster::Intercepted;

const OTHER: GroupId = GroupId(2);

/// Returns a cluster with two groups whose leaders are balanced.
fn balanced(members: usize) -> Cluster {
    let mut cluster = Cluster::settled(members, 2, |_| {});
    cluster.run(6_000);
    cluster
}

/// Puts the key `k` through `follower`, and returns the message that forwards the write.
fn forwarded_write(cluster: &mut Cluster, follower: NodeId) -> Intercepted {
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::Propose { .. }));
    cluster.put(follower, OTHER, "k", "v");
    cluster.step_until("the forwarded write", |cluster| !cluster.intercepted.is_empty());
    cluster.intercepts = |_| false;
    cluster.intercepted.remove(0)
}

#[test]
fn a_write_that_is_forwarded_during_a_failing_transfer_is_applied_afterwards() {
    let mut cluster = balanced(3);
    let leader = cluster.leader(OTHER).unwrap();
    let [follower, to] = cluster.others(leader)[..] else { panic!("three members") };
    cluster.cut(leader, to);
    cluster.ask(leader, |token| Action::Transfer { group: OTHER, token, to });
    cluster.step_until("the transfer", |it| {
        it.member(leader).core.status(OTHER).unwrap().transferee == to
    });
    let token = cluster.put(follower, OTHER, "k", "v");
    cluster.run(500);
    assert!(!cluster.answers.contains_key(&token));
    cluster.wait(token).unwrap();
}

#[test]
fn a_forwarded_write_is_not_appended_in_a_later_term() {
    let mut cluster = balanced(3);
    let leader = cluster.leader(OTHER).unwrap();
    let others = cluster.others(leader);
    let Intercepted { from, to, message, .. } = forwarded_write(&mut cluster, others[0]);
    others.iter().for_each(|id| cluster.crash(*id));
    cluster.run_until("no leader", 5_000, |cluster| cluster.leader(OTHER).is_none());
    cluster.deliver(from, to, message);
    others.iter().for_each(|id| cluster.start(*id));
    cluster.settle_at(leader, 2);
    cluster.write(leader, OTHER, "later", "v").unwrap();
    assert_eq!(cluster.value(leader, OTHER, "k"), None);
}

#[test]
fn a_read_that_coincides_with_a_leader_change_succeeds() {
    for group in [ROOT, OTHER] {
        let mut cluster = balanced(3);
        let leader = cluster.leader(group).unwrap();
        let [reader, to] = cluster.others(leader)[..] else { panic!("three members") };
        let arrival_ms = cluster.now_ms() + 50;
        cluster.delay(to, reader, 50);
        cluster.call(leader, |token| Action::Transfer { group, token, to }).unwrap();
        // The read and the new leader's first messages arrive in the same iteration.
        cluster.run(arrival_ms - cluster.now_ms());
        let read = cluster.call(reader, |token| Action::Read { group, token });
        assert_eq!(read.err(), None, "group {group}");
    }
}

#[test]
fn a_read_whose_request_to_the_leader_is_lost_is_repeated_after_half_a_second() {
    let mut cluster = balanced(3);
    let reader = cluster.follower(ROOT);
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::ReadIndex { .. }));
    let read = cluster.ask(reader, |token| Action::Read { group: ROOT, token });
    cluster.run(400);
    assert_eq!(cluster.intercepted.len(), 1);
    cluster.intercepts = |_| false;
    cluster.run(200);
    assert!(matches!(cluster.answers.get(&read), Some(Ok(_))));
}

#[test]
fn a_preferred_leader_leads_again_only_after_it_has_been_back_for_a_while() {
    let mut cluster = balanced(5);
    let preferred = cluster.leader(OTHER).unwrap();
    let earlier = cluster.others(preferred)[0];
    [preferred, earlier].into_iter().for_each(|id| cluster.crash(id));
    cluster.settle(2);
    cluster.run(2_000);
    // Leadership is reviewed when `earlier` has been back for 5 s, which is too soon for `preferred`.
    cluster.start(earlier);
    cluster.run(3_000);
    cluster.start(preferred);
    cluster.run(4_500);
    assert_ne!(cluster.leader(OTHER), Some(preferred));
    cluster.run_until("it leads", 2_000, |cluster| cluster.leader(OTHER) == Some(preferred));
}

#[test]
fn warnings_about_a_missing_leader_name_the_unreachable_voters_and_become_rarer() {
    let mut cluster = Cluster::settled(5, 1, |_| {});
    let ids = cluster.ids();
    let (id, down) = (ids[0], &ids[2..]);
    cluster.settle_at(id, 1);
    down.iter().for_each(|id| cluster.crash(*id));
    cluster.run(17_000);
    let warnings = cluster.nodes[&id].events.iter().filter_map(|event| match event {
        Event::NoLeader { for_ms, unreachable, .. } => Some((*for_ms, &unreachable[..])),
        _ => None,
    });
    assert_eq!(warnings.collect::<Vec<_>>(), [(3_000, down), (6_000, down), (12_000, down)]);
}

#[test]
fn a_request_that_arrives_after_a_stall_gets_its_full_timeout() {
    let mut cluster = balanced(1);
    let id = cluster.ids()[0];
    cluster.stall(60_000);
    let (now_ms, core) = (cluster.now_ms(), &mut cluster.member_mut(id).core);
    core.at(now_ms);
    assert_eq!(core.now_ms(), now_ms);
    cluster.write(id, ROOT, "k", "v").unwrap();
}
