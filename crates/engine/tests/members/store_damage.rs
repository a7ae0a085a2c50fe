//! The repair of a damaged store from the other members.

use super::*;
use quorate_dst::world::cluster::Intercepted;
use quorate_engine::repair::{RepairAction, RepairMessage, RepairStatus};

/// Returns three members that can repair each other, and one that does not lead.
fn started() -> (Cluster, NodeId) {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    // The tests measure intervals that are no multiples of the heartbeat interval.
    cluster.tick_every(10_000);
    cluster.run(1_000);
    let follower = cluster.follower(ROOT);
    (cluster, follower)
}

fn is_snapshot_request(frame: &NodeMessage) -> bool {
    matches!(frame, NodeMessage::Repair(it) if matches!(**it, RepairMessage::SnapshotRequest { .. }))
}

/// Tells the member's core of damage that only a snapshot can repair.
fn quarantine(cluster: &mut Cluster, id: NodeId) {
    cluster.disk_to_damage(id);
    cluster.tell(id, Action::Repair(RepairAction::Quarantined { group: ROOT, can_reopen: false }));
}

fn status(cluster: &Cluster, id: NodeId) -> RepairStatus {
    cluster.member(id).core.repair_status()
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
    // With a tick in every millisecond, the retry is not rounded up.
    cluster.tick_every(1_000);
    cluster.deliver(source, id, gone);
    cluster.intercepts = is_snapshot_request;
    let failed_ms = cluster.now_ms();
    cluster.run_until("another request", 3_000, |cluster| !cluster.intercepted.is_empty());
    assert_eq!(cluster.intercepted[0].at_ms - failed_ms, 2_000);
    cluster.intercepts = |_| false;
    cluster.run_until("the repair", 3_000, |cluster| status(cluster, id).snapshots_installed == 1);
}

#[test]
fn a_damaged_leader_transfers_its_leadership_as_soon_as_a_follower_is_active() {
    let (mut cluster, _) = started();
    let id = cluster.leader(ROOT).unwrap();
    cluster.step_until("a quorum check", |it| {
        it.member(id).core.status(ROOT).unwrap().progress.iter().all(|peer| !peer.active)
    });
    cluster.others(id).into_iter().for_each(|follower| cluster.cut(follower, id));
    quarantine(&mut cluster, id);
    cluster.run(200);
    let raft = cluster.member(id).core.status(ROOT).unwrap();
    assert!(cluster.leader(ROOT) == Some(id) && raft.transferee.is_none());
    cluster.heal();
    cluster.run_until("another leader", 500, |it| it.leader(ROOT).is_some_and(|new| new != id));
}

/// Returns a cluster of one voter and one learner, and their IDs.
pub fn voter_and_learner() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::settled(1, 1, |_| {});
    let voter = cluster.ids()[0];
    let change = MembershipChange::Add { peer_urls: url(2), learner: true, unix_seconds: 1 };
    let added = cluster.reconfigure(voter, change);
    let Ok(Answer::Members { member: Some(learner), .. }) = added else { panic!("{added:?}") };
    cluster.join(learner.id);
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

#[test]
fn an_idle_member_replaces_a_damaged_segment_once_its_disk_has_space() {
    let (mut cluster, id) = started();
    cluster.run(5_000);
    let disk = cluster.disk_to_damage(id);
    disk.set_capacity(Some(0));
    cluster.run(3_000);
    disk.share_blocks("/data");
    let (path, at) = cluster.member(id).log.wal.newest_mirror().unwrap();
    disk.flip_bit(&path, 8 * at);
    cluster.tell(id, Action::Repair(RepairAction::StartScrub(1)));
    cluster.run(3_000);
    assert!(cluster.member(id).log.wal.has_damaged_segment());
    disk.set_capacity(None);
    cluster.run_until("the segment is deleted", 3_000, |_| !disk.files().contains(&path));
}

#[test]
fn a_leader_keeps_its_log_for_a_member_that_it_repairs() {
    let mut cluster = Cluster::settled(3, 1, |it| {
        (it.core.trim.keep_entries, it.core.trim.step_entries) = (2, 1);
        it.core.trim.catch_up = quorate_engine::multiraft::CatchUp::Never;
        it.checkpoint.tail_entries = 2;
    });
    cluster.run(1_000);
    let (leader, id) = (cluster.leader(ROOT).unwrap(), cluster.follower(ROOT));
    let other = cluster.others(id).into_iter().find(|it| *it != leader).unwrap();
    cluster.cut(id, other);
    cluster.intercepts = |frame| matches!(frame, NodeMessage::SnapshotChunk(_));
    quarantine(&mut cluster, id);
    for chunks in 1..=2 {
        cluster.run_until("a chunk", 10_000, |it| it.intercepted.len() >= chunks);
        cluster.write(leader, ROOT, "key", "value").unwrap();
    }
    for _ in 0..20 {
        cluster.write(leader, ROOT, "key", "value").unwrap();
        cluster.run(50);
    }
    let [source, own] = [leader, id].map(|it| cluster.live(it).status(ROOT).unwrap());
    assert!(source.start <= own.last && own.last < source.last, "{source:?}, {own:?}");
}
