//! Changes to the membership, and to the set of members that host a group.

use super::*;
use quorate_engine::core::action::AnswerOf;
use quorate_engine::core::effect::Effect;
use quorate_engine::types::placement::Placement;
use quorate_engine::types::{Message, Phase};
use quorate_raft::Status;

/// Returns three members that count each other as healthy, and the root group's leader.
fn healthy() -> (Cluster, NodeId) {
    let mut cluster = Cluster::settled(3, 1, |config| {
        config.core.healthy_ms = 100;
        config.core.deleted_grace_ms = 2_000;
    });
    cluster.run(1_000);
    let leader = cluster.leader(ROOT).unwrap();
    (cluster, leader)
}

fn propose(cluster: &mut Cluster, command: ClusterCommand) {
    cluster.administer(cluster.ids()[0], command).unwrap();
}

fn placement(cluster: &Cluster) -> &Placement {
    cluster.member(cluster.ids()[0]).core.root().catalogue.placement(GROUP).unwrap()
}

fn status(cluster: &Cluster, id: NodeId) -> Status {
    cluster.member(id).core.status(GROUP).expect("a replica")
}

/// Returns a cluster in which `GROUP` has `copies` replicas and the key `k`, and one of its hosts.
fn placed(copies: u64) -> (Cluster, NodeId) {
    let (mut cluster, _) = healthy();
    let (name, away) = ("placed".to_string(), Members::new());
    let create = PlaceCommand::Create { name, quota_bytes: 0, load: None, copies, away };
    propose(&mut cluster, ClusterCommand::Place(create));
    cluster.run(500);
    let host = *placement(&cluster).homes.first().unwrap();
    cluster.write(host, GROUP, "k", "v").unwrap();
    (cluster, host)
}

fn pin(cluster: &mut Cluster, to: NodeId) {
    let want = PlaceCommand::Want { group: GROUP, copies: 1, pins: Members::from([to]) };
    propose(cluster, ClusterCommand::Place(want));
}

/// Waits until `to` is the group's only host, and the former hosts have deleted their replicas.
fn finish_move(cluster: &mut Cluster, to: NodeId) {
    cluster.intercepts = |_| false;
    cluster.run_until("the end of the move", 30_000, |cluster| {
        placement(cluster).holders == Members::from([to]) && placement(cluster).left.is_empty()
    });
    assert_eq!(cluster.value(to, GROUP, "k").unwrap(), "v");
}

/// Starts to move a group's only replica, and stops where the new host is a learner with an empty
/// log. Returns the leader, the new host, and the leader's last index before the move.
fn with_empty_learner() -> (Cluster, NodeId, NodeId, LogIndex) {
    let (mut cluster, leader) = placed(1);
    let (new, last) = (cluster.others(leader)[0], status(&cluster, leader).last);
    cluster.intercepts = |frame| carries(frame, |it| it.group == GROUP);
    pin(&mut cluster, new);
    cluster.run_until("a learner", 5_000, |it| status(it, leader).conf.learners == [new]);
    assert_eq!(status(&cluster, new).last, LogIndex::ZERO);
    (cluster, leader, new, last)
}

#[test]
fn the_only_voter_needs_a_read_index_while_it_has_a_learner() {
    let (mut cluster, leader, new, _) = with_empty_learner();
    assert!(!cluster.member(leader).core.reads_alone(GROUP));
    finish_move(&mut cluster, new);
    assert!(cluster.member(new).core.reads_alone(GROUP));
}

#[test]
fn the_last_member_needs_a_read_index_until_it_has_applied_what_a_removed_member_could() {
    let mut cluster = Cluster::settled(2, 1, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    let leader = cluster.leader(ROOT).unwrap();
    let change = MembershipChange::Remove { id: cluster.others(leader)[0] };
    let status = |cluster: &Cluster| cluster.member(leader).core.status(ROOT).unwrap();
    let removal = status(&cluster).last.next();
    cluster.hold_applies(leader);
    cluster.ask(leader, |token| Action::Membership { token, change });
    cluster.step_until("the proposal", |it| status(it).last >= removal);
    cluster.put(leader, ROOT, "k", "v");
    cluster.run(200);
    assert!(status(&cluster).commit > removal);

    // Apply the removal, but not the put that follows it.
    let held = cluster.hold_applies(leader);
    let entries = held.drain(..).flat_map(|job| job.entries);
    let (first, later) = entries.partition(|entry| entry.index <= removal);
    held.push(ApplyJob { group: ROOT, entries: first });
    cluster.release_applies(leader);
    let later = ApplyJob { group: ROOT, entries: later };
    *cluster.hold_applies(leader) = vec![later];
    cluster.run(200);
    assert_eq!(
        (status(&cluster).conf.members(), status(&cluster).applied),
        (vec![leader], removal)
    );
    assert!(!cluster.member(leader).core.reads_alone(ROOT));

    cluster.release_applies(leader);
    cluster.run(200);
    assert!(cluster.member(leader).core.reads_alone(ROOT));
}

#[test]
fn a_new_replica_ignores_a_heartbeat_for_the_members_earlier_replica() {
    let (mut cluster, from, to, commit) = with_empty_learner();
    let (term, body) = (status(&cluster, from).term, MessageBody::Heartbeat { commit, context: 0 });
    let late = Message { group: GROUP, from, to, term, body };
    cluster.deliver(from, to, NodeMessage::Raft(vec![late]));
    cluster.run(2_000);
    assert_eq!(cluster.stopped(to), None);
    finish_move(&mut cluster, to);
}

#[test]
fn a_leader_ignores_an_acknowledgement_from_a_learners_earlier_replica() {
    let (mut cluster, to, from, index) = with_empty_learner();
    let (term, body) =
        (status(&cluster, to).term, MessageBody::AppendReply { index, reject: None });
    let late = Message { group: GROUP, from, to, term, body };
    cluster.deliver(from, to, NodeMessage::Raft(vec![late]));
    cluster.run(1);
    let learner = status(&cluster, to).progress.into_iter().find(|peer| peer.id == from).unwrap();
    assert_eq!(learner.matched, LogIndex::ZERO);
    finish_move(&mut cluster, from);
}

#[test]
fn a_group_leaves_two_members_in_one_move() {
    let (mut cluster, stays) = placed(3);
    pin(&mut cluster, stays);
    finish_move(&mut cluster, stays);
    assert_eq!(status(&cluster, stays).conf.members(), [stays]);
    assert!(
        cluster.others(stays).iter().all(|id| cluster.member(*id).core.logged(GROUP).is_none())
    );
}

#[test]
fn a_host_of_a_placed_group_can_be_removed_while_the_others_are_up() {
    let (mut cluster, _) = placed(3);
    let leader = cluster.leader(ROOT).unwrap();
    let change = MembershipChange::Remove { id: cluster.others(leader)[0] };
    cluster.reconfigure(leader, change).unwrap();
    assert_eq!(status(&cluster, leader).conf.members().len(), 2);
}

#[test]
fn an_applied_removal_survives_a_power_failure() {
    let (mut cluster, stays) = Cluster::led(2, 1, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    let change = MembershipChange::Remove { id: cluster.others(stays)[0] };
    cluster.ask(stays, |token| Action::Membership { token, change });
    cluster.step_until("the removal", |it| it.applier(stays).root().members.len() == 1);
    cluster.ids().into_iter().for_each(|id| cluster.crash(id));
    cluster.start(stays);
    cluster.write(stays, ROOT, "k", "v").unwrap();
}

#[test]
fn the_root_leader_is_removed_although_it_never_learns_that_it_has_left_a_group() {
    let (mut cluster, leaves) = Cluster::led(3, 2, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    let stays = cluster.leader(GROUP).unwrap();
    assert_ne!(stays, leaves);
    cluster.filter = Box::new(move |_, mut effect| {
        if let Effect::Send { message: NodeMessage::Raft(messages), .. } = &mut effect {
            messages.retain(|it| (it.group, it.to) != (GROUP, leaves));
            messages.first()?;
        }
        Some(effect)
    });
    cluster.reconfigure(stays, MembershipChange::Remove { id: leaves }).unwrap();
    assert!(!cluster.member(stays).core.root().members.contains_key(&leaves));
}

/// Both halves of the joint configuration have a quorum. But in groups other than the root group,
/// the old voter leaves before the new one is promoted.
#[test]
fn a_joint_replacement_is_refused_if_the_voters_that_stay_lack_a_quorum() {
    for (groups, refusal) in [(1, None), (2, Some(Error::Unhealthy))] {
        let (mut cluster, leader) = Cluster::led(3, groups, |config| config.core.healthy_ms = 100);
        cluster.run(1_000);
        let others = cluster.others(leader);
        let add = MembershipChange::Add { peer_urls: url(4), learner: true, unix_seconds: 1 };
        let added = cluster.reconfigure(leader, add);
        let Ok(Answer::Members { member: Some(new), .. }) = added else { panic!("{added:?}") };
        cluster.join(new.id);
        cluster.converge(groups);
        cluster.crash(others[0]);
        cluster.run(3_000);
        let changes = vec![
            MembershipChange::Promote { id: new.id },
            MembershipChange::Remove { id: others[1] },
        ];
        let change = MembershipChange::Joint { changes, auto_leave: true };
        assert_eq!(cluster.reconfigure(leader, change).err(), refusal);
    }
}

/// The membership loses the old voter before Raft's configuration does. In between, the outgoing
/// voters seem to lack a quorum that has published its IDs.
#[test]
fn no_write_waits_for_a_tick_when_a_joint_replacement_ends() {
    let (mut cluster, leader) = Cluster::led(2, 1, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    let old = cluster.follower(ROOT);
    let add = MembershipChange::Add { peer_urls: url(3), learner: true, unix_seconds: 1 };
    let added = cluster.reconfigure(leader, add);
    let Ok(Answer::Members { member: Some(new), .. }) = added else { panic!("{added:?}") };
    cluster.join(new.id);
    cluster.converge(1);
    cluster.run(1_000);

    // The write must arrive in the iteration that applies the removal.
    cluster.plan().turn_us = 100;
    let changes =
        vec![MembershipChange::Promote { id: new.id }, MembershipChange::Remove { id: old }];
    let change = MembershipChange::Joint { changes, auto_leave: true };
    cluster.ask(leader, |token| Action::Membership { token, change });
    cluster
        .step_until("the removal", |it| !it.member(leader).core.root().members.contains_key(&old));

    let write = cluster.put(leader, ROOT, "k", "v");
    cluster.run_without_ticks(50);
    assert!(matches!(cluster.answers.get(&write), Some(Ok(_))));
}

#[test]
fn simultaneous_membership_changes_are_applied_one_after_the_other() {
    let (mut cluster, leader) = healthy();
    let moves: Vec<_> = cluster.ids().into_iter().zip([7, 8, 9].map(url)).collect();
    let ask = |(id, peer_urls)| {
        let change = MembershipChange::UpdatePeerUrls { id, peer_urls };
        cluster.ask(leader, |token| Action::Membership { token, change })
    };
    let tokens: Vec<_> = moves.iter().cloned().map(ask).collect();
    cluster.wait_all(&tokens);
    let members = &cluster.member(leader).core.root().members;
    assert!(moves.iter().all(|(id, urls)| members[id].peer_urls == *urls));
}

#[test]
fn a_member_publishes_its_name_again_if_the_proposal_is_lost() {
    let mut cluster = Cluster::new(3, 1, |_| {});
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::Propose { .. }));
    cluster.settle(1);
    cluster.run(500);
    let leader = cluster.leader(ROOT).unwrap();
    let named = |cluster: &Cluster| {
        cluster.member(leader).core.root().members.values().filter(|it| !it.name.is_empty()).count()
    };
    assert_eq!(named(&cluster), 1);
    cluster.intercepts = |_| false;
    cluster.run_until("all names", 2_000, |cluster| named(cluster) == 3);
}

#[test]
fn a_new_group_is_led_at_once_and_a_deleted_one_is_destroyed_after_its_grace_period() {
    let (mut cluster, id) = healthy();
    propose(&mut cluster, ClusterCommand::CreateGroup { name: "brief".into(), quota_bytes: 0 });
    cluster.run(300);
    assert!(cluster.leader(GROUP).is_some());
    let phase = Some(Phase::Deleted);
    propose(&mut cluster, ClusterCommand::ChangeGroup { group: GROUP, quota_bytes: None, phase });
    let exists = |cluster: &Cluster| cluster.member(id).core.status(GROUP).is_some();
    cluster.run(1_900);
    assert!(exists(&cluster));
    cluster.run_until("its destruction", 1_200, |cluster| !exists(cluster));
}

#[test]
fn a_leader_that_lags_behind_an_acknowledged_removal_does_not_refuse_the_freed_url() {
    let (mut cluster, leader) = healthy();
    let [asked, lost] = cluster.others(leader)[..] else { panic!("two followers") };
    let peer_urls = cluster.member(asked).core.root().members[&lost].peer_urls.clone();
    cluster.crash(lost);
    cluster.hold_applies(leader);
    cluster.reconfigure(asked, MembershipChange::Remove { id: lost }).unwrap();
    let change = MembershipChange::Add { peer_urls, learner: true, unix_seconds: 1 };
    let token = cluster.ask(asked, |token| Action::Membership { token, change });
    cluster.run(100);
    cluster.release_applies(leader);
    cluster.wait(token).unwrap();
}

/// Adds a learner through `asked`, and starts it.
fn add_learner(cluster: &mut Cluster, asked: NodeId) -> NodeId {
    let change = MembershipChange::Add { peer_urls: url(9), learner: true, unix_seconds: 1 };
    let Ok(AnswerOf::Members { member: Some(new), .. }) = cluster.reconfigure(asked, change) else {
        panic!("no member was added")
    };
    cluster.join(new.id);
    new.id
}

#[test]
fn a_first_peer_gets_its_copy_only_once_a_checkpoint_lists_it() {
    let (mut cluster, first) = Cluster::led(1, 1, |config| config.core.healthy_ms = 100);
    cluster.member_mut(first).state.bounds.idle_ms = 60_000;
    let new = add_learner(&mut cluster, first);
    cluster.step_until("a snapshot", |it| it.member(new).core.is_fetching(ROOT));
    cluster.restart(first);
    assert_eq!(cluster.applier(first).root().members.len(), 2);
}

#[test]
fn a_learner_is_promoted_automatically_only_once_it_has_every_group() {
    let mut cluster = Cluster::settled(3, 2, |config| config.core.healthy_ms = 100);
    cluster.run(1_000);
    cluster.intercepts = |it| matches!(it, NodeMessage::SnapshotChunk(it) if it.group == GROUP);
    let asked = cluster.follower(ROOT);
    let id = add_learner(&mut cluster, asked);
    propose(&mut cluster, ClusterCommand::PromoteWhenReady { id });
    let is_learner = |it: &Cluster| it.member(asked).core.root().members[&id].is_learner;
    cluster.run(5_000);
    assert!(is_learner(&cluster) && cluster.member(id).core.root().members.contains_key(&id));
    cluster.intercepts = |_| false;
    cluster.restart(id);
    cluster.run_until("the promotion", 60_000, |it| !is_learner(it));
}

/// Runs for two seconds, in which the member applies only the root group's entries.
fn run_applying_only_root(cluster: &mut Cluster, id: NodeId) {
    for _ in 0..200 {
        let held = cluster.hold_applies(id);
        let others = Vec::from_iter(held.extract_if(.., |job| job.group != ROOT));
        cluster.release_applies(id);
        *cluster.hold_applies(id) = others;
        cluster.run(10);
    }
}

#[test]
fn a_removal_waits_for_a_group_that_has_yet_to_apply_the_members_addition() {
    let (mut cluster, first) = Cluster::led(1, 2, |config| config.core.healthy_ms = 100);
    let members =
        |it: &Cluster| Vec::from_iter(it.member(first).core.root().members.keys().copied());

    let change = MembershipChange::Add { peer_urls: url(9), learner: false, unix_seconds: 1 };
    let Ok(AnswerOf::Members { member: Some(new), .. }) = cluster.reconfigure(first, change) else {
        panic!("no member was added")
    };
    cluster.join(new.id);
    run_applying_only_root(&mut cluster, first);
    let pending = status(&cluster, first);
    assert!(pending.conf.voters == [first] && pending.applied < pending.commit);

    let change = MembershipChange::Remove { id: new.id };
    cluster.ask(first, |token| Action::Membership { token, change });
    run_applying_only_root(&mut cluster, first);

    cluster.release_applies(first);
    cluster.run_until("the removal", 10_000, |it| members(it) == [first]);
    cluster.run(2_000);
    cluster.write(first, GROUP, "k", "v").unwrap();
}
