//! Service through crashes, snapshots and membership changes.

use super::*;
use quorate_engine::boot::force_new_cluster::caught_up;
use quorate_engine::core::action::StopReason;
use quorate_engine::multiraft::wire::NodeHeartbeat;
use quorate_engine::types::Incarnation;
use quorate_raft::Role;

#[test]
fn a_lone_member_serves_at_once() {
    let mut cluster = Cluster::new(1, 1, |_| {});
    let id = cluster.ids()[0];
    assert!(matches!(cluster.write(id, ROOT, "a", "1"), Ok(Answer::Applied { response: 1, .. })));
    assert!(cluster.now_ms() < 500, "{} ms", cluster.now_ms());
    let token = cluster.ask(id, |token| Action::Read { group: ROOT, token });
    assert!(matches!(cluster.wait(token), Ok(Answer::Barrier { .. })));
    assert_eq!(cluster.value(id, ROOT, "a").unwrap(), "1");
    cluster.restart(id);
    cluster.call(id, |token| Action::Read { group: ROOT, token }).unwrap();
    assert_eq!(cluster.value(id, ROOT, "a").unwrap(), "1");
}

#[test]
fn sixteen_groups_serve_writes_and_reads_from_every_member() {
    let mut cluster = Cluster::settled(3, 16, |_| {});
    let mut tokens = Vec::new();
    for id in cluster.ids() {
        for group in group_ids(16) {
            tokens.push(cluster.put(id, group, &format!("k{id}"), &format!("{group}")));
        }
    }
    cluster.wait_all(&tokens);
    let mut tokens = Vec::new();
    for id in cluster.ids() {
        for group in group_ids(16) {
            tokens.push(cluster.ask(id, |token| Action::Read { group, token }));
        }
    }
    cluster.wait_all(&tokens);
    for id in cluster.ids() {
        for group in group_ids(16) {
            assert_eq!(cluster.value(id, group, &format!("k{id}")).unwrap(), format!("{group}"));
            assert_eq!(cluster.view(id, group).writes, 3);
        }
    }
    cluster.converge(16);
}

#[test]
fn acknowledged_writes_survive_crashes_in_turn_and_of_all() {
    let mut cluster = Cluster::settled(3, 4, short_log);
    let ids = cluster.ids();
    let mut written = 0;
    for round in 0..9 {
        let down = ids[round % 3];
        cluster.crash(down);
        let up = ids[(round + 1) % 3];
        cluster.settle_at(up, 4);
        for group in group_ids(4) {
            cluster.write_many(up, group, 10, |n| format!("r{round}-{n}"), "v");
        }
        written += 10;
        cluster.start(down);
        cluster.run(500);
    }
    for &id in &ids {
        cluster.crash(id);
    }
    for &id in &ids {
        cluster.start(id);
    }
    for group in group_ids(4) {
        cluster.call(ids[0], |token| Action::Read { group, token }).unwrap();
        assert_eq!(cluster.view(ids[0], group).writes, written);
        assert_eq!(cluster.value(ids[0], group, "r8-9").unwrap(), "v");
    }
    cluster.converge(4);
    let status = cluster.member(ids[0]).core.status(ROOT).unwrap();
    assert!(status.start.0 > 50, "the log is trimmed: {}", status.start);
}

#[test]
fn a_lagging_follower_is_brought_up_by_snapshots_while_writes_go_on() {
    let mut cluster = Cluster::settled(3, 3, |config| {
        short_log(config);
        config.chunk_bytes = 500;
    });
    let ids = cluster.ids();
    cluster.write(ids[0], ROOT, "first", "v").unwrap();
    cluster.crash(ids[2]);
    cluster.settle_at(ids[0], 3);
    for n in 0..200 {
        let tokens: Vec<_> = group_ids(3)
            .into_iter()
            .map(|group| cluster.put(ids[0], group, &format!("k{n}"), "some value of a key"))
            .collect();
        cluster.wait_all(&tokens);
    }
    cluster.start(ids[2]);
    let mut tokens = Vec::new();
    for n in 0..100 {
        tokens.push(cluster.put(ids[1], GroupId(1 + n % 3), &format!("more{n}"), "v"));
        cluster.run(20);
    }
    cluster.wait_all(&tokens);
    cluster.converge(3);
    let fetched = cluster.member(ids[2]).core.counters().0.snapshots_fetched;
    assert!(fetched >= 3, "{fetched} states fetched");
    assert_eq!(cluster.value(ids[2], GroupId(2), "k17").unwrap(), "some value of a key");
    // The installed snapshots survive a crash, and the Raft log continues from them.
    cluster.restart(ids[2]);
    cluster.write(ids[2], GroupId(3), "last", "v").unwrap();
    cluster.converge(3);
}

#[test]
fn a_crash_anywhere_in_an_install_recovers() {
    let (mut before, mut after, mut amended) = (0, 0, 0);
    for at in 0..60 {
        let mut cluster = Cluster::new(3, 1, |config| {
            short_log(config);
            config.chunk_bytes = 2000;
        });
        cluster.settle(1);
        let ids = cluster.ids();
        cluster.crash(ids[2]);
        cluster.settle_at(ids[0], 1);
        for round in 0..5 {
            cluster.write_many(ids[0], ROOT, 20, |n| format!("k{round}-{n}"), "value");
            cluster.run(200);
        }
        cluster.start(ids[2]);
        // Run until the member begins to fetch a Raft snapshot, then crash it a few events later.
        cluster.step_until("a fetch", |cluster| cluster.member(ids[2]).core.is_fetching(ROOT));
        cluster.step(2 * at);
        let counters = cluster.member(ids[2]).core.counters().0;
        cluster.restart(ids[2]);
        let made_up = cluster.member(ids[2]).core.counters().0.log_starts_amended;
        match counters.snapshots_fetched {
            0 => before += 1,
            _ => after += 1,
        }
        amended += made_up;
        cluster.converge(1);
        assert_eq!(cluster.view(ids[2], ROOT).writes, 100);
    }
    assert!(before > 10 && after > 10 && amended > 0, "{before} {after} {amended}");
}

#[test]
fn a_wiped_member_is_refused_and_cannot_vote() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    let ids = cluster.ids();
    cluster.write(ids[0], ROOT, "a", "1").unwrap();
    cluster.converge(1);
    let wiped = ids[2];
    cluster.crash(wiped);
    (cluster.slot(wiped).disk, cluster.slot(wiped).wiped) = (MemDisk::new(99), true);
    cluster.config(wiped).core.incarnation = Incarnation(99);
    cluster.start(wiped);
    // The handshake fails, so hand a frame to the core directly.
    cluster.deliver(wiped, ids[0], NodeMessage::NodeHeartbeat(NodeHeartbeat::default()));
    cluster.run(10_000);
    assert!(cluster.live(ids[0]).frames_refused() > 0, "its frames are refused");
    assert!(cluster.slot(wiped).is_gone());
    let left = caught_up(dyn_disk(&cluster.disk(wiped)), cluster.config(wiped).clone(), Tail::Kept)
        .unwrap();
    assert_eq!(left.state.applier.view(ROOT).unwrap().writes, 0);
    assert_ne!(cluster.leader(ROOT), Some(wiped));
    // The two intact members form a quorum. After one of them crashes, a write must fail, which
    // shows that the member with the wiped disk does not count towards a quorum.
    cluster.write(ids[0], ROOT, "b", "2").unwrap();
    cluster.crash(ids[1]);
    assert!(cluster.write(ids[0], ROOT, "c", "3").is_err());
}

#[test]
fn a_member_that_stops_hands_over_first() {
    let (mut cluster, leader) = Cluster::led(3, 8, |_| {});
    cluster.run(1_000);
    cluster.tell(leader, Action::Stop);
    cluster.run_until("a handover", 3_000, |cluster| cluster.stopped(leader).is_some());
    assert_eq!(cluster.stopped(leader), Some(StopReason::Asked));
    for group in group_ids(8) {
        let soft = cluster.member(leader).core.soft(group).unwrap();
        assert_ne!(soft.role, Role::Leader);
    }
    assert_eq!(cluster.write(leader, ROOT, "a", "1"), Err(Error::Stopped));
}

#[test]
fn without_a_quorum_requests_time_out_and_service_comes_back_by_itself() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    cluster.write(cluster.ids()[0], ROOT, "a", "1").unwrap();
    cluster.converge(1);
    let ids = cluster.ids();
    cluster.crash(ids[1]);
    cluster.crash(ids[2]);
    cluster.run(3_000);
    let write = cluster.put(ids[0], ROOT, "b", "2");
    let read = cluster.ask(ids[0], |token| Action::Read { group: ROOT, token });
    cluster.run(1_000);
    assert!(!cluster.answers.contains_key(&write) && !cluster.answers.contains_key(&read));
    let timeouts = [Error::Timeout, Error::TimeoutConnectionLost, Error::TimeoutLeaderFail];
    assert_eq!(cluster.wait(write), Err(Error::NoLeader), "it was never sent");
    let error = cluster.wait(read).unwrap_err();
    assert!(timeouts.contains(&error), "{error:?}");

    let write = cluster.put(ids[0], ROOT, "c", "3");
    cluster.start(ids[1]);
    cluster.wait(write).unwrap();
}

#[test]
fn members_come_as_learners_and_go() {
    let mut cluster = Cluster::settled(3, 1, |config| {
        config.core.healthy_ms = 100;
        config.core.trim.keep_entries = 10;
        config.core.trim.catch_up = quorate_engine::multiraft::CatchUp::Never;
        config.core.trim.step_entries = 5;
    });
    let leader = cluster.leader(ROOT).unwrap();
    let follower = cluster.others(leader)[0];
    cluster.write_many(follower, ROOT, 50, |n| format!("k{n}"), "v");
    cluster.run(500);
    let change =
        MembershipChange::Add { peer_urls: url(4), learner: true, unix_seconds: 1_700_000_000 };
    let again = change.clone();
    let token = cluster.ask(follower, |token| Action::Membership { token, change });
    let answer = cluster.wait(token);
    let Ok(Answer::Members { member: Some(member), members }) = answer else {
        panic!("{answer:?}")
    };
    assert_eq!((members.len(), member.is_learner), (4, true));
    assert_eq!(cluster.reconfigure(follower, again), Err(Error::MemberIdExists));
    let new = member.id;
    let promote = MembershipChange::Promote { id: new };
    assert_eq!(cluster.reconfigure(follower, promote.clone()), Err(Error::LearnerNotReady));
    cluster.join(new);
    cluster.converge(1);
    assert_eq!(cluster.value(new, ROOT, "k7").unwrap(), "v");
    cluster.run(1_000);
    assert_eq!(cluster.applier(new).root().members[&new].name, "n4");
    cluster.reconfigure(leader, promote).unwrap();
    cluster.write(new, ROOT, "from the new one", "v").unwrap();
    // Remove the leader. The other members carry on.
    let change = MembershipChange::Remove { id: leader };
    cluster.reconfigure(follower, change).unwrap();
    cluster.run(3_000);
    let next = cluster.leader(ROOT).unwrap();
    assert_ne!(next, leader);
    cluster.write(new, ROOT, "after", "v").unwrap();
    let root = cluster.applier(new).root();
    assert!(root.removed.contains(&leader) && root.members.len() == 3);
    let moved = MembershipChange::UpdatePeerUrls { id: new, peer_urls: url(9) };
    cluster.reconfigure(new, moved).unwrap();
    assert_eq!(cluster.applier(new).root().members[&new].peer_urls, url(9));
    assert!(cluster.member(new).core.status(ROOT).unwrap().conf.voters.contains(&new));
    let unknown = MembershipChange::Remove { id: NodeId(77) };
    assert_eq!(cluster.reconfigure(new, unknown), Err(Error::MemberNotFound));
}

/// Before cluster version 4, a follower forwards a request only once. So if it knows that the leader
/// is down, it must hold the request for the next leader.
#[test]
fn a_leader_that_has_died_is_removed_through_another_member_at_once() {
    let mut cluster =
        Cluster::settled(3, 1, |it| it.core.upgrade.supported = quorate_engine::ClusterVersion::V3);
    cluster.run(500);
    let leader = cluster.leader(ROOT).unwrap();
    let follower = cluster.others(leader)[0];
    cluster.crash(leader);
    cluster.run(50);
    assert_eq!(cluster.member(follower).core.status(ROOT).unwrap().leader, leader);
    let change = MembershipChange::Remove { id: leader };
    let token = cluster.ask(follower, |token| Action::Membership { token, change });
    let answer = cluster.wait(token);
    let Ok(Answer::Members { members, .. }) = answer else { panic!("{answer:?}") };
    assert_eq!(members.len(), 2);
}

/// The joint configuration has four members, two of which never start. One of those two is only in
/// the old voter set, and the other only in the new set. So each set still has a quorum.
#[test]
fn writes_go_on_while_a_member_that_never_started_is_replaced_by_another() {
    let (mut cluster, leader) = Cluster::led(3, 1, |config| config.core.strict_reconfig = false);
    let gone = cluster.others(leader)[0];
    let replace = |cluster: &mut Cluster, old, by, auto_leave| {
        let add = MembershipChange::Add {
            peer_urls: url(by),
            learner: false,
            unix_seconds: 1_700_000_000,
        };
        let changes = vec![add, MembershipChange::Remove { id: old }];
        let change = MembershipChange::Joint { changes, auto_leave };
        cluster.reconfigure(leader, change).unwrap();
        let members = &cluster.applier(leader).root().members;
        members.values().find(|m| m.peer_urls == url(by)).unwrap().id
    };
    let never_started = replace(&mut cluster, gone, 4, true);
    cluster.run(1_000);
    replace(&mut cluster, never_started, 5, false);
    assert!(cluster.member(leader).core.status(ROOT).unwrap().conf.is_joint());
    cluster.write(leader, ROOT, "key", "value").unwrap();
}

#[test]
fn too_many_requests_are_refused_at_once_and_cancelled_ones_are_forgotten() {
    let mut cluster = Cluster::new(3, 1, |config| config.core.pending_max = 5);
    let id = cluster.ids()[0];
    let tokens: Vec<_> = (0..6).map(|n| cluster.put(id, ROOT, &format!("k{n}"), "v")).collect();
    cluster.step_until("an answer", |it| !it.answers.is_empty());
    assert!(cluster.now_ms() < 10);
    assert_eq!(cluster.answers.get(&tokens[5]), Some(&Err(Error::TooManyRequests)));
    cluster.tell(id, Action::Cancel { token: tokens[0] });
    cluster.wait_all(&tokens[1..5]);
    assert!(!cluster.answers.contains_key(&tokens[0]));
    assert_eq!(cluster.member(id).core.pending(), 0);
}

#[test]
fn a_leader_that_lags_in_group_1_does_not_take_its_group_back_to_an_older_membership() {
    let group = GroupId(2);
    let mut cluster = Cluster::settled(3, 2, |config| config.core.healthy_ms = 100);
    cluster.run(2_000);
    let (first, leader) = (cluster.leader(ROOT).unwrap(), cluster.leader(group).unwrap());
    let late = cluster.ids().into_iter().find(|id| ![first, leader].contains(id)).unwrap();
    let mut held = Vec::new();
    let mut lag = |cluster: &mut Cluster| {
        cluster.hold_applies(late);
        cluster.run(10);
        let jobs = cluster.hold_applies(late);
        held.extend(jobs.extract_if(.., |job| job.group == ROOT));
        cluster.release_applies(late);
    };
    let learners =
        |cluster: &Cluster| cluster.member(late).core.status(group).unwrap().conf.learners;
    let peer_urls = url(4);
    let change = MembershipChange::Add { peer_urls, learner: true, unix_seconds: 1 };
    cluster.ask(first, |token| Action::Membership { token, change });
    (0..100).for_each(|_| lag(&mut cluster));
    let [new] = learners(&cluster)[..] else { panic!("the group has not followed") };
    cluster.ask(leader, |token| Action::Transfer { group, token, to: late });
    for _ in 0..200 {
        lag(&mut cluster);
        assert_eq!(learners(&cluster), [new]);
    }
    assert_eq!(cluster.leader(group), Some(late));

    *cluster.hold_applies(late) = held;
    cluster.release_applies(late);
    let change = MembershipChange::Remove { id: new };
    cluster.reconfigure(first, change).expect("it follows again");
    assert_eq!(learners(&cluster), []);
}

#[test]
fn one_of_two_that_is_removed_waits_until_the_other_knows() {
    let mut cluster = Cluster::settled(2, 1, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    let leaves = cluster.leader(ROOT).unwrap();
    let stays = cluster.others(leaves)[0];
    let commit = |cluster: &Cluster| cluster.member(leaves).core.commit_index(ROOT);
    let (before, change) = (commit(&cluster), MembershipChange::Remove { id: leaves });
    cluster.ask(leaves, |token| Action::Membership { token, change });
    cluster.step_until("it is committed", |cluster| commit(cluster) > before);
    cluster.crash(stays);
    cluster.run(90_000);
    assert!(cluster.member(leaves).core.root().removed.contains(&leaves));
    assert_eq!(cluster.stopped(leaves), None);
    cluster.start(stays);
    cluster.settle_at(stays, 1);
    cluster.write(stays, ROOT, "k", "v").unwrap();
}

#[test]
fn a_member_that_is_removed_during_the_creation_of_the_first_keyspace_leaves_it_first() {
    let mut cluster = Cluster::settled(2, 1, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    let stays = cluster.leader(ROOT).unwrap();
    let leaves = cluster.others(stays)[0];
    let command = ClusterCommand::CreateGroup { name: "first".into(), quota_bytes: 0 };
    let last = |it: &Cluster| it.member(stays).core.status(ROOT).unwrap().last;
    let before = last(&cluster);
    cluster.ask(stays, |token| Action::ProposeCluster { token, command });
    cluster.step_until("the proposal", |it| last(it) > before);
    assert!(cluster.member(stays).core.root().catalogue.groups.is_empty());
    let change = MembershipChange::Remove { id: leaves };
    cluster.reconfigure(stays, change).unwrap();
    cluster.crash(leaves);
    cluster.write(stays, GroupId(2), "k", "v").unwrap();
}

#[test]
fn keyspaces_are_led_all_the_while_that_their_leader_is_removed() {
    let group = GroupId(2);
    let mut cluster = Cluster::settled(3, 2, |config| config.core.healthy_ms = 100);
    cluster.run(2_000);
    let leaves = cluster.leader(group).unwrap();
    let stays = cluster.others(leaves)[0];
    let change = MembershipChange::Remove { id: leaves };
    let removal = cluster.ask(stays, |token| Action::Membership { token, change });
    let end_ms = cluster.now_ms() + 3_000;
    while cluster.now_ms() < end_ms {
        let began_ms = cluster.now_ms();
        cluster.write(stays, group, "k", "v").unwrap();
        assert!(cluster.now_ms() - began_ms < 300, "no election timeout is waited for");
        cluster.run(10);
    }
    cluster.wait(removal).unwrap();
}
