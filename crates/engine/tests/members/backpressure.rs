//! Writers are slowed down, and refused only under real overload.

use super::*;
use quorate_engine::core::action::Token;

/// Reports to the member's core that `unsaved_bytes` of applied data are not yet checkpointed.
fn set_unsaved_bytes(cluster: &mut Cluster, id: NodeId, unsaved_bytes: u64) {
    let mut pressure = cluster.applier(id).pressure();
    pressure.unsaved_bytes = unsaved_bytes;
    cluster.tell(id, Action::Space { pressure });
}

/// Runs the cluster until no checkpoint is pending, and returns the cluster and its leader. Call
/// this before faking a backlog with `set_unsaved_bytes`, because a checkpoint would overwrite the
/// faked value.
fn idle(mut cluster: Cluster) -> (Cluster, NodeId) {
    cluster.run(6_000);
    let leader = cluster.leader(ROOT).unwrap();
    (cluster, leader)
}

fn put_everywhere(cluster: &mut Cluster, count: usize) -> Vec<Token> {
    let (ids, value) = (cluster.ids(), "v".repeat(1_000));
    (0..count).map(|n| cluster.put(ids[n % ids.len()], ROOT, &format!("k{n}"), &value)).collect()
}

#[test]
fn writes_at_every_member_wait_for_the_leaders_checkpoint() {
    let (mut cluster, leader) = idle(Cluster::settled(3, 1, |_| {}));
    set_unsaved_bytes(&mut cluster, leader, u64::MAX);
    let tokens = put_everywhere(&mut cluster, 6);
    cluster.run(3_000);
    assert!(tokens.iter().all(|token| !cluster.answers.contains_key(token)));
    set_unsaved_bytes(&mut cluster, leader, 0);
    cluster.wait_all(&tokens);
}

#[test]
fn writes_at_every_member_wait_for_earlier_ones_to_commit() {
    let mut cluster =
        Cluster::settled(3, 1, |config| config.core.bounds.uncommitted_bytes_max = 3_000);
    let tokens = put_everywhere(&mut cluster, 30);
    cluster.wait_all(&tokens);
}

#[test]
fn overload_is_refused_and_never_applied() {
    let (mut cluster, id) =
        idle(Cluster::settled(1, 1, |config| config.core.waiting_bytes_max = 2_500));
    set_unsaved_bytes(&mut cluster, id, u64::MAX);
    let tokens = put_everywhere(&mut cluster, 3);
    cluster.run(100);
    assert_eq!(cluster.answers.get(&tokens[2]), Some(&Err(Error::TooManyRequests)));
    assert!(!cluster.answers.contains_key(&tokens[0]));
    cluster.run(8_000);
    assert_eq!(cluster.answers.get(&tokens[0]), Some(&Err(Error::TooManyRequests)));
    set_unsaved_bytes(&mut cluster, id, 0);
    cluster.write(id, ROOT, "later", "v").unwrap();
    assert_eq!(cluster.view(id, ROOT).keys, 1);
}

#[test]
fn a_forwarded_write_waits_for_no_timer_while_the_leader_keeps_up() {
    let (mut cluster, leader) = idle(Cluster::settled(3, 1, |_| {}));
    let token = cluster.put(cluster.others(leader)[0], ROOT, "k", "v");
    cluster.run_without_ticks(20);
    assert!(matches!(cluster.answers.get(&token), Some(Ok(_))));
}

#[test]
fn the_leader_has_the_same_room_for_forwarded_writes_in_every_backlog() {
    let (mut cluster, leader) =
        idle(Cluster::settled(3, 1, |config| config.core.waiting_bytes_max = 2_500));
    let (follower, value) = (cluster.others(leader)[0], "v".repeat(1_000));
    for backlog in 0..10 {
        set_unsaved_bytes(&mut cluster, leader, u64::MAX);
        let tokens = ["a", "b", "c"].map(|key| cluster.put(follower, ROOT, key, &value));
        cluster.run_without_ticks(20);
        set_unsaved_bytes(&mut cluster, leader, 0);
        cluster.run_without_ticks(20);
        let applied = tokens.map(|token| matches!(cluster.answers.get(&token), Some(Ok(_))));
        assert_eq!(applied, [true, true, false], "backlog {backlog}");
    }
}
