//! Clusters in which a round trip takes longer than any fixed retry interval.

use super::*;
use quorate_engine::core::action::{RequestResult, Token};

/// Sets an election timeout of 10 s, as an operator would for these links.
fn long_timeout(config: &mut BootConfig) {
    config.core.election_ticks = 100;
}

fn read(cluster: &mut Cluster, id: NodeId) -> Token {
    cluster.ask(id, |token| Action::Read { group: ROOT, token })
}

/// Like `Cluster::wait`, but outlasts the longest request timeout of these tests.
fn answer(cluster: &mut Cluster, token: Token) -> RequestResult<Map> {
    cluster.run_until("an answer", 30_000, |it| it.answers.contains_key(&token));
    cluster.answers.remove(&token).unwrap()
}

/// Returns a cluster whose members know their leader and have applied the same entries.
fn idle(members: usize, tune: fn(&mut BootConfig)) -> (Cluster, NodeId) {
    let (mut cluster, leader) = Cluster::led(members, 1, tune);
    cluster.write(leader, ROOT, "k", "v").unwrap();
    cluster.run(1_000);
    (cluster, leader)
}

fn is_read_reply(frame: &NodeMessage) -> bool {
    carries(frame, |it| matches!(it.body, MessageBody::ReadIndexReply { .. }))
}

fn assert_all_members_read(cluster: &mut Cluster) {
    for id in cluster.ids() {
        let token = read(cluster, id);
        let result = answer(cluster, token);
        assert!(result.is_ok(), "member {id}: {result:?}");
    }
}

#[test]
fn reads_succeed_although_a_round_outlasts_the_retry_interval() {
    for members in [3, 5] {
        let (mut cluster, _) = idle(members, |_| {});
        cluster.set_latency(300);
        assert_all_members_read(&mut cluster);
    }
}

#[test]
fn reads_succeed_although_a_round_outlasts_two_election_timeouts() {
    let (mut cluster, leader) = idle(3, |_| {});
    // Heartbeats keep arriving if the latency grows slowly, so the leader stays.
    for latency_ms in (100..=1_300).step_by(100) {
        cluster.set_latency(latency_ms);
        cluster.run(1_000);
    }
    assert_all_members_read(&mut cluster);
    assert_eq!(cluster.leader(ROOT), Some(leader));
}

#[test]
fn a_steady_stream_of_reads_succeeds_on_slow_links() {
    let (mut cluster, _) = idle(5, long_timeout);
    cluster.set_latency(1_500);
    let mut tokens = Vec::new();
    for _ in 0..300 {
        for id in cluster.ids() {
            tokens.push(read(&mut cluster, id));
        }
        cluster.run(100);
    }
    for token in tokens {
        answer(&mut cluster, token).unwrap();
    }
}

#[test]
fn a_late_read_index_answers_only_the_reads_that_preceded_its_request() {
    let (mut cluster, _) = idle(3, |_| {});
    let follower = cluster.follower(ROOT);
    cluster.intercepts = is_read_reply;
    let early = read(&mut cluster, follower);
    cluster.run(800);
    let late = read(&mut cluster, follower);
    cluster.run(20);
    assert_eq!(cluster.intercepted.len(), 3, "two reads and one retry");

    let first = cluster.intercepted.remove(0);
    cluster.deliver(first.from, first.to, first.message);
    cluster.run(20);
    assert!(cluster.answers.get(&early).is_some_and(Result::is_ok));

    let retry = cluster.intercepted.remove(0);
    cluster.deliver(retry.from, retry.to, retry.message);
    cluster.run(20);
    assert!(!cluster.answers.contains_key(&late));

    // The second read's own reply is lost.
    cluster.intercepts = |_| false;
    cluster.wait(late).unwrap();
}

#[test]
fn reads_succeed_after_more_replies_are_lost_than_rounds_may_be_in_flight() {
    let (mut cluster, _) = idle(3, |_| {});
    let follower = cluster.follower(ROOT);
    cluster.intercepts = is_read_reply;
    let mut tokens = Vec::new();
    for _ in 0..30 {
        tokens.push(read(&mut cluster, follower));
        cluster.run(100);
    }
    assert!(cluster.intercepted.len() < tokens.len(), "the rounds are limited");

    cluster.intercepts = |_| false;
    cluster.run_until("all answers", 700, |it| tokens.iter().all(|t| it.answers.contains_key(t)));
    cluster.wait_all(&tokens);
}

#[test]
fn a_new_cluster_elects_its_leaders_on_slow_links() {
    let default_timeout: fn(&mut BootConfig) = |_| {};
    for (tune, latency_ms) in [(default_timeout, 250), (long_timeout, 1_000)] {
        for members in [2, 3, 5] {
            let mut cluster = Cluster::new(members, 3, tune);
            cluster.set_latency(latency_ms);
            let what = format!("leaders among {members} members, {latency_ms} ms apart");
            cluster.run_until(&what, 60 * latency_ms, |it| {
                group_ids(3).iter().all(|group| it.leader(*group).is_some())
            });
        }
    }
}

#[test]
fn a_lost_leader_is_replaced_on_slow_links_and_disks() {
    for members in [3, 5] {
        let (mut cluster, leader) = idle(members, long_timeout);
        cluster.set_latency(1_000);
        cluster.plan().sync_us = 600_000;
        cluster.run(5_000);
        cluster.crash(leader);
        cluster.run_until("another leader", 40_000, |it| it.leader(ROOT).is_some());

        let survivor = cluster.others(leader)[0];
        let token = cluster.put(survivor, ROOT, "k", "new");
        answer(&mut cluster, token).unwrap();
    }
}

#[test]
fn a_replica_that_moves_away_answers_its_last_writes_on_slow_links() {
    let (mut cluster, leader) = idle(3, long_timeout);
    let name = "placed".to_string();
    let create =
        PlaceCommand::Create { name, quota_bytes: 0, load: None, copies: 1, away: Members::new() };
    cluster.administer(leader, ClusterCommand::Place(create)).unwrap();
    cluster.run(1_000);
    let homes = |it: &Cluster, id| {
        it.member(id).core.root().catalogue.placement(GROUP).unwrap().homes.clone()
    };
    let from = *homes(&cluster, leader).first().unwrap();
    let pins = Members::from([cluster.others(from)[0]]);

    cluster.set_latency(1_000);
    let want = PlaceCommand::Want { group: GROUP, copies: 1, pins };
    cluster.ask(leader, |token| Action::ProposeCluster {
        token,
        command: ClusterCommand::Place(want),
    });

    // Clients are sent to a member for as long as it believes that it is a home of the group.
    let mut last_write = None;
    while homes(&cluster, from).contains(&from) {
        assert!(cluster.now_ms() < 120_000, "the move does not end");
        last_write = Some(cluster.put(from, GROUP, "k", "v"));
        cluster.run(100);
    }
    answer(&mut cluster, last_write.unwrap()).unwrap();
}

#[test]
fn a_diverged_replica_is_named_although_the_deciding_hash_is_slow() {
    let (mut cluster, leader) = idle(3, long_timeout);
    let [diverged, distant] = cluster.others(leader)[..] else { panic!("three members") };
    cluster.disable_invariants();
    cluster.delay(distant, leader, 6_000);

    cluster.hold_applies(diverged);
    cluster.write(leader, ROOT, "k", "right").unwrap();
    cluster.run(100);
    let entry = &mut cluster.hold_applies(diverged)[0].entries[0];
    let at = entry.data.windows(5).position(|bytes| bytes == b"right").unwrap();
    let mut data = entry.data.to_vec();
    data[at..at + 5].copy_from_slice(b"wrong");
    entry.data = data.into();
    cluster.release_applies(diverged);

    let first_finding = |it: &Cluster| {
        it.nodes[&leader].events.iter().find_map(|event| match event {
            Event::HashMismatch(_, mismatch) => Some(mismatch.wrong.clone()),
            _ => None,
        })
    };
    cluster.run_until("a finding", 10_000, |it| first_finding(it).is_some());
    assert_eq!(first_finding(&cluster), Some([diverged].into()));
}
