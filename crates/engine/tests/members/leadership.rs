//! Who leads, when several reasons to move the leadership meet.

use super::*;
use quorate_engine::types::Term;

/// Returns a cluster in which the member of priority 90 leads, that member, and the other two.
fn with_preferred_leader() -> (Cluster, NodeId, [NodeId; 2]) {
    let (mut cluster, preferred) = Cluster::led(3, 1, |_| {});
    cluster.tell(preferred, Action::SetLeaderPriority(90));
    cluster.run(7_000);

    let others = cluster.others(preferred).try_into().unwrap();
    (cluster, preferred, others)
}

fn term(cluster: &Cluster, id: NodeId) -> Term {
    cluster.member(id).core.soft(ROOT).unwrap().term
}

/// Crashes and restarts the leader of `group`, and returns the seconds until it leads again.
fn seconds_to_lead_again(cluster: &mut Cluster, group: GroupId, priority: u8) -> u64 {
    let id = cluster.leader(group).unwrap();
    cluster.crash(id);
    cluster.run(2_000);
    cluster.start(id);
    cluster.tell(id, Action::SetLeaderPriority(priority));

    let started_ms = cluster.now_ms();
    cluster.run_until("its return", 60_000, |it| it.leader(group) == Some(id));
    let seconds = (cluster.now_ms() - started_ms) / 1_000;
    cluster.run(1_000);
    seconds
}

#[test]
fn a_preferred_member_that_keeps_crashing_waits_longer_each_time() {
    let (mut cluster, ..) = with_preferred_leader();
    let waits = [(); 4].map(|()| seconds_to_lead_again(&mut cluster, ROOT, 90));
    assert_eq!(waits, [5, 10, 20, 40]);
}

#[test]
fn balancing_waits_longer_each_time_too() {
    let mut cluster = Cluster::settled(3, 2, |_| {});
    cluster.run(7_000);
    let waits = [(); 3].map(|()| seconds_to_lead_again(&mut cluster, group_ids(2)[1], 50));
    assert_eq!(waits, [5, 10, 20]);
}

#[test]
fn a_preferred_member_that_has_stood_still_waits_like_one_that_has_returned() {
    for priority_of_others in [50, 0] {
        let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
        let [preferred, other] = cluster.others(leader).try_into().unwrap();
        cluster.run(7_000);

        cluster.slot(preferred).paused_until_us = (cluster.now_ms() + 1_200) * 1_000;
        cluster.run(1_500);
        cluster.tell(preferred, Action::SetLeaderPriority(90));
        cluster.tell(other, Action::SetLeaderPriority(priority_of_others));
        cluster.tell(leader, Action::SetLeaderPriority(priority_of_others));

        cluster.run(4_000);
        assert_eq!(cluster.leader(ROOT), Some(leader));
        cluster.run_until("it leads", 2_000, |it| it.leader(ROOT) == Some(preferred));
    }
}

#[test]
fn an_operators_choice_holds_for_ten_minutes() {
    let (mut cluster, preferred, [to, _]) = with_preferred_leader();
    cluster.call(preferred, |token| Action::Transfer { group: ROOT, token, to }).unwrap();
    let chosen_in = term(&cluster, to);

    cluster.run(599_000);
    assert_eq!((cluster.leader(ROOT), term(&cluster, to)), (Some(to), chosen_in));
    cluster.run_until("the end of the hold", 1_500, |it| it.leader(ROOT) == Some(preferred));
}

#[test]
fn of_two_requests_at_once_the_one_that_succeeds_holds() {
    let (mut cluster, preferred, [first, second]) = with_preferred_leader();

    // The second request replaces the first, whose target is already about to campaign.
    cluster.cut(preferred, second);
    let [token, _] = [first, second]
        .map(|to| cluster.ask(preferred, |token| Action::Transfer { group: ROOT, token, to }));
    cluster.wait(token).unwrap();
    cluster.heal();

    cluster.run(10_000);
    assert_eq!(cluster.leader(ROOT), Some(first));
}

#[test]
fn a_chosen_leader_still_hands_over_when_it_stops() {
    let (mut cluster, preferred, [to, _]) = with_preferred_leader();
    cluster.call(preferred, |token| Action::Transfer { group: ROOT, token, to }).unwrap();
    cluster.run(500);

    cluster.tell(to, Action::Stop);
    cluster.run_without_ticks(60);
    assert_eq!(cluster.leader(ROOT), Some(preferred));
}

#[test]
fn a_full_leader_passes_over_a_tiebreaker_and_a_member_that_stops() {
    for (unwanted, is_stopping) in [(0, false), (1, false), (0, true), (1, true)] {
        let (mut cluster, leader) = Cluster::led(3, 1, full_disk::small_reserve);
        let followers = cluster.others(leader);
        let action = if is_stopping { Action::HandOver } else { Action::SetLeaderPriority(0) };
        cluster.tell(followers[unwanted], action);
        cluster.run(1_000);
        let before = term(&cluster, leader);

        // A second transfer would take a second term, and a failed one an election timeout.
        cluster.fill(leader, 0);
        let wanted = followers[1 - unwanted];
        cluster.run_until("a successor", 1_200, |it| it.leader(ROOT) == Some(wanted));
        assert_eq!(term(&cluster, wanted), before.next());
    }
}

#[test]
fn a_diverged_replica_does_not_get_the_leadership_back() {
    let (mut cluster, preferred, [other, _]) = with_preferred_leader();
    cluster.disable_invariants();
    cluster.hold_applies(preferred);
    cluster.write(other, ROOT, "k", "right").unwrap();
    cluster.run(100);

    let entry = &mut cluster.hold_applies(preferred)[0].entries[0];
    let at = entry.data.windows(5).position(|bytes| bytes == b"right").unwrap();
    let mut data = entry.data.to_vec();
    data[at..at + 5].copy_from_slice(b"wrong");
    entry.data = data.into();
    cluster.release_applies(preferred);

    let is_replaced = |it: &Cluster| it.leader(ROOT).is_some_and(|id| id != preferred);
    cluster.run_until("another leader", 2_000, is_replaced);
    let replaced_in = term(&cluster, cluster.leader(ROOT).unwrap());
    cluster.run(30_000);
    assert_eq!(term(&cluster, other), replaced_in);
}

#[test]
fn a_distant_preferred_member_takes_over_under_steady_writes() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let distant = cluster.others(leader)[0];

    // The checkers do not see an intercepted acknowledgement being sent.
    cluster.disable_invariants();
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::AppendReply { .. }));

    for round in 0..600 {
        if round == 50 {
            cluster.tell(distant, Action::SetLeaderPriority(90));
        }
        cluster.put(leader, ROOT, "k", "v");
        cluster.run(20);

        // The distant member's acknowledgements take more than two ticks.
        let now_ms = cluster.now_ms();
        let arrived =
            cluster.intercepted.extract_if(.., |it| it.from != distant || now_ms >= it.at_ms + 240);
        for frame in Vec::from_iter(arrived) {
            cluster.deliver(frame.from, frame.to, frame.message);
        }
    }
    assert_eq!(cluster.leader(ROOT), Some(distant));
}
