//! Early elections, resent proposals, planned stops and priorities. No tick runs where a test
//! expects the members to need no timeout.

use super::*;
use quorate_engine::ClusterVersion;
use quorate_engine::core::action::Token;
use quorate_engine::types::Term;

/// Returns a cluster, the root group's leader, and its followers in their order of succession.
fn three(groups: u64, tune: fn(&mut BootConfig)) -> (Cluster, NodeId, [NodeId; 2]) {
    let mut cluster = Cluster::settled(3, groups, tune);
    cluster.run(7_000);
    let leader = cluster.leader(ROOT).unwrap();
    let followers = cluster.others(leader).try_into().unwrap();
    (cluster, leader, followers)
}

fn isolate(cluster: &mut Cluster, id: NodeId) {
    for other in cluster.others(id) {
        cluster.cut(id, other);
        cluster.cut(other, id);
    }
}

fn term(cluster: &Cluster, id: NodeId) -> Term {
    cluster.member(id).core.soft(ROOT).unwrap().term
}

#[track_caller]
fn succeed_at_once(cluster: &mut Cluster, tokens: &[Token]) {
    cluster.run_without_ticks(60);
    for token in tokens {
        let answer = cluster.answers.get(token);
        assert!(matches!(answer, Some(Ok(_))), "{token:?}: {answer:?}");
    }
}

fn add_learner(token: Token) -> Action<Map> {
    let change = MembershipChange::Add { peer_urls: url(4), learner: true, unix_seconds: 1 };
    Action::Membership { token, change }
}

#[test]
fn each_write_is_applied_once_whenever_the_leader_crashes() {
    for events in (0..120).step_by(4) {
        let (mut cluster, leader, followers) = three(4, |_| {});
        let mut tokens = Vec::new();
        for (group, id) in group_ids(4).into_iter().flat_map(|it| followers.map(|id| (it, id))) {
            tokens.push(cluster.put(id, group, "k", "v"));
            tokens.push(cluster.ask(id, |token| Action::Read { group, token }));
        }
        cluster.step(events);
        cluster.crash(leader);
        succeed_at_once(&mut cluster, &tokens);
        cluster.start(leader);
        cluster.converge(4);
        assert!(group_ids(4).iter().all(|group| cluster.view(leader, *group).writes == 2));
    }
}

#[test]
fn an_election_needs_no_timeout_whoever_notices_first_and_has_the_longer_log() {
    for (first, behind) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let (mut cluster, leader, followers) = three(1, |_| {});
        cluster.cut(leader, followers[behind]);
        cluster.write(leader, ROOT, "k", "v").unwrap();
        isolate(&mut cluster, leader);
        cluster.crash(leader);
        let (term, token) =
            (term(&cluster, followers[0]), cluster.put(followers[0], ROOT, "k", "w"));
        for to in [followers[first], followers[1 - first]] {
            cluster.run_without_ticks(10);
            cluster.tell(to, Action::PeerDown { peer: leader });
            let body = MessageBody::Heartbeat { commit: LogIndex::ZERO, context: 0 };
            let late = quorate_engine::types::Message { group: ROOT, from: leader, to, term, body };
            cluster.deliver(leader, to, NodeMessage::Raft(vec![late]));
        }
        succeed_at_once(&mut cluster, &[token]);
        assert_eq!(cluster.leader(ROOT), Some(followers[1 - behind]));
    }
}

#[test]
fn a_winner_that_crashes_before_it_is_heard_is_replaced_early() {
    let (mut cluster, leader, followers) = three(1, |_| {});
    let (winner, before) = (followers[0], term(&cluster, leader));
    cluster.ask(leader, |token| Action::Transfer { group: ROOT, token, to: winner });

    let has_voted = |cluster: &Cluster, id| term(cluster, id) > before;
    while !has_voted(&cluster, leader) || !has_voted(&cluster, followers[1]) {
        cluster.step(1);
    }
    isolate(&mut cluster, winner);
    cluster.crash(winner);

    for other in cluster.others(winner) {
        cluster.tell(other, Action::PeerDown { peer: winner });
    }
    cluster.run_until("a successor", 300, |it| it.leader(ROOT).is_some());
}

#[test]
fn resets_depose_at_most_one_leader_and_a_crash_is_still_noticed_early() {
    let (mut cluster, leader, _) = three(1, |_| {});
    let before = term(&cluster, leader);
    for round in 0..10 {
        let leader = cluster.leader(ROOT).unwrap();
        for action in [|peer| Action::PeerDown { peer }, |peer| Action::PeerUp { peer }] {
            for other in cluster.others(leader) {
                cluster.tell(other, action(leader));
                cluster.tell(leader, action(other));
            }
            cluster.run(50);
        }
        cluster.run(330 << (round % 8));
    }
    assert!(term(&cluster, leader) <= before.next());
    cluster.crash(cluster.leader(ROOT).unwrap());
    cluster.run_until("a successor", 300, |it| it.leader(ROOT).is_some());
}

#[test]
fn a_leader_that_is_cut_off_is_replaced_after_one_timeout_and_resends_its_own_writes() {
    let (mut cluster, _, [id, _]) = three(1, |_| {});
    for round in 1..=10 {
        let (leader, follower) = (cluster.leader(ROOT).unwrap(), cluster.follower(ROOT));
        isolate(&mut cluster, leader);
        let tokens = [leader, follower].map(|id| cluster.put(id, ROOT, "k", "v"));
        cluster.run_until("the follower's write", 1_100, |it| it.answers.contains_key(&tokens[1]));
        cluster.heal();
        cluster.wait_all(&tokens);
        cluster.run(530);
        assert_eq!(cluster.view(id, ROOT).writes, 2 * round);
    }
}

#[test]
fn nothing_is_resent_before_the_upgrade_is_finalized() {
    let (mut cluster, leader, [id, _]) =
        three(1, |it| it.core.upgrade.supported = ClusterVersion::V3);
    isolate(&mut cluster, leader);
    assert!(cluster.write(id, ROOT, "k", "v").is_err());
    assert_eq!(cluster.view(id, ROOT).writes, 0);
}

#[test]
fn a_membership_change_is_applied_once_whenever_the_leader_changes() {
    for (events, is_at_leader) in (0..20).flat_map(|it| [(it, false), (it, true)]) {
        let (mut cluster, leader, [id, _]) = three(1, |_| {});
        cluster.tell(leader, Action::HandOver);
        cluster.step(events);
        cluster.call(if is_at_leader { leader } else { id }, add_learner).unwrap();
        cluster.run(1_000);
        assert_eq!(cluster.member(id).core.root().members.len(), 4);
    }
}

#[test]
fn a_stopping_leader_hands_over_every_group_and_finishes_its_requests() {
    let (mut cluster, leader, [id, _]) = three(6, |_| {});
    let mut tokens = Vec::new();
    for group in group_ids(6) {
        tokens.extend([leader, id].map(|at| cluster.put(at, group, "k", "v")));
        tokens.push(cluster.ask(leader, |token| Action::Read { group, token }));
    }
    cluster.tell(leader, Action::Stop);
    succeed_at_once(&mut cluster, &tokens);
    assert!(cluster.stopped(leader).is_some());
    assert!(group_ids(6).iter().all(|it| cluster.leader(*it).is_some_and(|id| id != leader)));
}

#[test]
fn a_leader_and_its_successor_can_stop_together() {
    for events in 0..40 {
        let mut cluster = Cluster::settled(5, 1, |_| {});
        cluster.run(1_550);
        let leader = cluster.leader(ROOT).unwrap();
        let [id, .., successor] = cluster.others(leader)[..] else { panic!("five members") };
        cluster.tell(leader, Action::Stop);
        cluster.step(events);
        cluster.tell(successor, Action::Stop);
        let token = cluster.put(id, ROOT, "k", "v");
        cluster.step_until("a stop", |it| it.stopped(successor).is_some());
        cluster.crash(successor);
        succeed_at_once(&mut cluster, &[token]);
    }
}

#[test]
fn a_tiebreaker_yields_to_members_that_announce_no_priority() {
    let (mut cluster, tiebreaker, _) =
        three(1, |it| it.core.upgrade.supported = ClusterVersion::V3);
    cluster.tell(tiebreaker, Action::SetLeaderPriority(0));
    cluster.run_until("a transfer", 6_000, |it| it.leader(ROOT).is_some_and(|id| id != tiebreaker));
}

#[test]
fn leadership_follows_the_priorities() {
    let (mut cluster, tiebreaker, [second, first]) = three(4, |_| {});
    let leads =
        |id| move |it: &Cluster| group_ids(4).iter().all(|group| it.leader(*group) == Some(id));
    cluster.tell(first, Action::SetLeaderPriority(90));
    cluster.tell(tiebreaker, Action::SetLeaderPriority(0));
    cluster.run_until("the first choice", 6_000, leads(first));
    cluster.run(2_000);
    cluster.crash(first);
    cluster.run_without_ticks(60);
    assert!(leads(second)(&cluster));

    cluster.start(first);
    cluster.tell(first, Action::SetLeaderPriority(90));
    cluster.run(4_000);
    assert!(leads(second)(&cluster), "a member that has just returned may fail again");
    cluster.run_until("the first choice again", 2_000, leads(first));

    // Only the tiebreaker has this write, so it must lead for a moment.
    cluster.run(100);
    cluster.cut(first, second);
    cluster.write(first, ROOT, "k", "v").unwrap();
    cluster.heal();
    cluster.crash(first);
    cluster.run_until("the second choice", 300, leads(second));
    assert_eq!(cluster.value(second, ROOT, "k").unwrap(), "v");
}

/// The situation of hashicorp/raft's issue 696.
#[test]
fn an_interrupted_transfer_loses_no_write_and_blocks_no_later_one() {
    for (events, is_target_lost) in (0..16).flat_map(|it| [(it, false), (it, true)]) {
        let (mut cluster, leader, [to, id]) = three(1, |_| {});
        cluster.ask(leader, |token| Action::Transfer { group: ROOT, token, to });
        let token = cluster.put(id, ROOT, "k", "v");
        cluster.step(events);
        let lost = if is_target_lost { to } else { leader };
        isolate(&mut cluster, lost);
        cluster.wait(token).unwrap();
        cluster.heal();
        cluster.run(2_000);
        let from = cluster.leader(ROOT).unwrap();
        cluster.call(from, |token| Action::Transfer { group: ROOT, token, to: leader }).unwrap();
        cluster.write(leader, ROOT, "k", "w").unwrap();
        assert_eq!(cluster.view(leader, ROOT).writes, 2);
    }
}

/// The situation of hashicorp/raft's issue 697.
#[test]
fn a_snapshot_replaces_a_diverged_log_and_nothing_that_it_may_contain_is_resent() {
    let (mut cluster, old, [id, other]) = three(1, short_log);
    [id, other].into_iter().for_each(|from| cluster.cut(from, old));
    let committed = cluster.put(old, ROOT, "committed", "v");
    cluster.run(20);
    isolate(&mut cluster, old);
    let lost = Vec::from_iter((0..300).map(|_| cluster.put(old, ROOT, "lost", "v")));
    for _ in 0..8 {
        cluster.write_many(id, ROOT, 25, |n| n.to_string(), "v");
        cluster.run(200);
    }
    cluster.heal();
    cluster.run_until("a snapshot", 2_000, |it| {
        it.member(old).core.counters().0.snapshots_fetched == 1
    });
    assert!(cluster.wait(committed).is_err() && cluster.wait(lost[0]).is_err());
    assert_eq!((cluster.view(old, ROOT).writes, cluster.value(old, ROOT, "lost")), (201, None));
}

/// The situation of openraft's issue 2080.
#[test]
fn a_quorum_elects_although_the_old_leader_still_reaches_one_of_it() {
    let mut cluster = Cluster::settled(5, 1, |_| {});
    cluster.run(2_000);
    let old = cluster.leader(ROOT).unwrap();
    let [bridge, down, a, b] = cluster.others(old)[..] else { panic!("five members") };
    cluster.crash(down);
    for id in [a, b] {
        cluster.cut(old, id);
        cluster.cut(id, old);
    }
    let tokens = [bridge, a, b].map(|id| cluster.put(id, ROOT, "k", "v"));
    cluster.wait_all(&tokens);
    cluster.run(500);
    assert_eq!(cluster.view(a, ROOT).writes, 3);
}
