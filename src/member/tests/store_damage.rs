//! The repair of a damaged store from the other members.

use super::cluster::{Cluster, Intercepted, url};
use super::upgrade::introduce;
use crate::kv::types::{GroupId, NodeId};
use crate::kv::{Action, Answer};
use quorate_engine::boot::Bootstrap;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::core::events::Event;
use quorate_engine::multiraft::wire::NodeMessage;
use quorate_engine::repair::{RepairAction, RepairEvent, RepairMessage, RepairStatus};

const ROOT: GroupId = GroupId::ROOT;
const STORE: &str = "/data/member/snap/db";

/// Returns three members that can repair each other, and one that does not lead.
fn started() -> (Cluster, NodeId) {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    introduce(&mut cluster);
    cluster.run(1_000);
    let follower = cluster.others(cluster.leader(ROOT).unwrap())[0];
    (cluster, follower)
}

fn is_snapshot_request(frame: &NodeMessage) -> bool {
    matches!(frame, NodeMessage::Repair(it) if matches!(**it, RepairMessage::SnapshotRequest { .. }))
}

/// Tells the member's core of damage that only a snapshot can repair.
fn quarantine(cluster: &mut Cluster, id: NodeId) {
    cluster.tell(id, Action::Repair(RepairAction::Quarantined { group: ROOT, can_reopen: false }));
}

fn status(cluster: &Cluster, id: NodeId) -> RepairStatus {
    cluster.member(id).core.repair_status()
}

#[test]
fn damaged_leaves_are_repaired_without_pauses_and_the_status_is_reported() {
    let (mut cluster, id) = started();
    let (key, value) = (|n| format!("{n:0200}"), |n| format!("value-{n:04}"));
    let tokens: Vec<_> = (0..1_100).map(|n| cluster.put(id, ROOT, &key(n), &value(n))).collect();
    cluster.wait_all(&tokens);
    cluster.converge(1);
    cluster.run_until("checkpoints", 20_000, |cluster| {
        cluster.ids().iter().all(|id| cluster.member(*id).state.applier.unsaved_entries() == 0)
    });
    cluster.run(1_000);
    cluster.crash(id);
    // Damage more leaves than are requested at a time: 20 in each of the two trees with values.
    let disk = &cluster.nodes[&id].disk;
    let file = disk.contents(STORE).unwrap();
    let damaged: Vec<String> = (50..=1_000).step_by(50).map(value).collect();
    for (at, bytes) in file.windows(damaged[0].len()).enumerate() {
        if bytes[0] == b'v' && damaged.iter().any(|value| value.as_bytes() == bytes) {
            disk.flip_bit(STORE, 8 * at as u64);
        }
    }
    cluster.start(id).unwrap();
    cluster.tell(id, Action::Repair(RepairAction::StartScrub(1)));
    cluster.intercepts = |frame| matches!(frame, NodeMessage::Repair(_));
    introduce(&mut cluster);
    cluster.run(2_000);
    let reported = |cluster: &Cluster| {
        cluster.nodes[&id].events.iter().rev().find_map(|event| match event {
            Event::Repair(RepairEvent::Status(it)) => Some((it.damaged_pages, it.pages_repaired)),
            _ => None,
        })
    };
    assert_eq!(reported(&cluster), Some((40, 0)));

    cluster.intercepts = |_| false;
    cluster.turn_until("the first repair", |cluster| status(cluster, id).pages_repaired > 0);
    cluster.turns(100);
    let RepairStatus { pages_repaired, damaged_groups, .. } = status(&cluster, id);
    assert_eq!((pages_repaired, damaged_groups), (40, vec![]));
    cluster.run(100);
    assert_eq!(reported(&cluster), Some((0, 40)));
    assert_eq!(cluster.value(id, ROOT, &key(500)).unwrap(), value(500));
}

#[test]
fn the_peers_are_asked_for_a_snapshot_in_turn_four_times_per_election_timeout() {
    let (mut cluster, id) = started();
    cluster.intercepts = is_snapshot_request;
    quarantine(&mut cluster, id);
    cluster.run(2_000);
    let asked: Vec<NodeId> = cluster.intercepted.iter().map(|it| it.to).collect();
    assert_eq!(asked.len(), 8);
    assert!(asked.windows(2).all(|pair| pair[0] != pair[1]), "{asked:?}");
}

#[test]
fn a_failed_snapshot_fetch_is_retried_after_two_election_timeouts() {
    let (mut cluster, id) = started();
    cluster.intercepts = |frame| matches!(frame, NodeMessage::SnapshotFetch(_));
    quarantine(&mut cluster, id);
    cluster.run_until("a fetch", 2_000, |cluster| !cluster.intercepted.is_empty());
    let Some(Intercepted { to: source, message: NodeMessage::SnapshotFetch(fetch), .. }) =
        cluster.intercepted.pop()
    else {
        unreachable!("only fetches are intercepted")
    };
    let gone =
        NodeMessage::SnapshotGone { group: ROOT, id: fetch.id, meta_index: fetch.meta_index };
    cluster.deliver(source, id, gone);
    cluster.intercepts = is_snapshot_request;
    let failed_ms = cluster.now_ms;
    cluster.run_until("another request", 3_000, |cluster| !cluster.intercepted.is_empty());
    assert_eq!(cluster.intercepted[0].at_ms - failed_ms, 2_000);
    cluster.intercepts = |_| false;
    cluster.run_until("the repair", 3_000, |cluster| status(cluster, id).snapshots_installed == 1);
}

/// Returns a cluster of one voter and one learner, and their IDs.
pub fn voter_and_learner() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::settled(1, 1, |_| {});
    let voter = cluster.ids()[0];
    let change = MembershipChange::Add { peer_urls: url(2), learner: true, unix_seconds: 1 };
    let added = cluster.call(voter, |token| Action::Membership { token, change });
    let Ok(Answer::Members { member: Some(learner), .. }) = added else { panic!("{added:?}") };
    let cluster_id = cluster.member(voter).core.config().cluster;
    cluster.add(learner.id, cluster_id, Bootstrap::Join, 2);
    introduce(&mut cluster);
    cluster.converge(1);
    (cluster, voter, learner.id)
}

#[test]
fn the_only_voter_is_repaired_from_a_learner_under_writes() {
    let (mut cluster, voter, _) = voter_and_learner();
    quarantine(&mut cluster, voter);
    let mut writes = Vec::new();
    while status(&cluster, voter).snapshots_installed == 0 {
        assert!(writes.len() < 500, "no snapshot was installed");
        let key = format!("k{}", writes.len());
        writes.push((cluster.put(voter, ROOT, &key, "v"), key));
        cluster.run(10);
    }
    cluster.write(voter, ROOT, "after", "v").unwrap();
    cluster.converge(1);
    for (token, key) in writes {
        let is_acknowledged = cluster.wait(token).is_ok();
        assert!(!is_acknowledged || cluster.value(voter, ROOT, &key).is_some(), "{key} is lost");
    }
}
