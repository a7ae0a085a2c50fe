//! What a change of the leader does to the leases' remaining times, and how quickly leases expire.

use super::*;
use quorate::kv::lease_messages::LeaseMessage;
use quorate::kv::{Answer, KvAction, KvAnswer};
use quorate_dst::world::cluster::carries;
use quorate_engine::types::MessageBody;
use quorate_engine::types::version::ClusterVersion;

const LEASE: LeaseId = LeaseId(5);
const TTL_MS: u64 = 20_000;
/// A lease expires at the next scan, and each transfer takes a moment.
const LATE_MS: u64 = 700;

/// Grants the lease, and returns when the request was sent.
fn grant(cluster: &mut Cluster, group: GroupId) -> u64 {
    let (sent_ms, leader) = (cluster.now_ms(), cluster.leader(group).unwrap());
    let command = Command::LeaseGrant { id: LEASE, ttl_seconds: TTL_MS as i64 / 1_000 };
    cluster.execute(leader, group, command).unwrap();
    sent_ms
}

/// Renews the lease, and returns when the request was sent.
fn renew(cluster: &mut Cluster, id: NodeId) -> u64 {
    let sent_ms = cluster.now_ms();
    let renewal = |token| KvAction::Lease { group: ROOT, token, lease: LEASE, renew: true };
    let answer = cluster.call(id, |token| Action::Extension(renewal(token)));
    assert_eq!(answer, Ok(Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 20 })));
    sent_ms
}

/// Moves the leadership to a follower, and returns the old leader and the new one.
fn move_leader(cluster: &mut Cluster, group: GroupId) -> (NodeId, NodeId) {
    let (from, to) = (cluster.leader(group).unwrap(), cluster.follower(group));
    let answer = cluster.call(from, |token| Action::Transfer { group, token, to });
    assert_eq!(answer, Ok(Answer::Transferred));
    (from, to)
}

/// Checks that the lease expires `lifetime_ms` after `since_ms`, or at most `LATE_MS` later.
#[track_caller]
fn expect_expiry(cluster: &mut Cluster, group: GroupId, since_ms: u64, lifetime_ms: u64) {
    cluster.run_until("the expiry", 60_000, |it| {
        it.leader(group).is_some_and(|id| it.view(id, group).leases().unwrap().is_empty())
    });
    let lived_ms = cluster.now_ms() - since_ms;
    assert!((lifetime_ms..lifetime_ms + LATE_MS).contains(&lived_ms), "it lived for {lived_ms} ms");
}

/// Checks that the leader that is elected next, or has just been, restarts the lease.
#[track_caller]
fn expect_restart(cluster: &mut Cluster, before: NodeId) {
    cluster.run_until("a new leader", 10_000, |it| it.leader(ROOT).is_some_and(|id| id != before));
    expect_expiry(cluster, ROOT, cluster.now_ms(), TTL_MS + 900);
}

fn is_times(message: &NodeMessage) -> bool {
    let NodeMessage::Extension(bytes) = message else { return false };
    matches!(LeaseMessage::decode(bytes), Ok(LeaseMessage::Times { .. }))
}

#[test]
fn a_dead_holders_lease_expires_on_time_in_a_chain_of_transfers() {
    for group in [ROOT, GROUP] {
        let mut cluster = Cluster::quiesced(2);
        let granted_ms = grant(&mut cluster, group);
        for _ in 0..4 {
            cluster.run(4_000);
            move_leader(&mut cluster, group);
        }
        expect_expiry(&mut cluster, group, granted_ms, TTL_MS);
    }
}

#[test]
fn a_graceful_stop_and_a_priority_carry_the_remaining_times() {
    for is_stop in [true, false] {
        let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
        let granted_ms = grant(&mut cluster, ROOT);
        cluster.run(6_000);

        match is_stop {
            true => cluster.tell(leader, Action::Stop),
            false => cluster.tell(cluster.follower(ROOT), Action::SetLeaderPriority(90)),
        }
        cluster
            .run_until("the transfer", 12_000, |it| it.leader(ROOT).is_some_and(|id| id != leader));
        expect_expiry(&mut cluster, ROOT, granted_ms, TTL_MS);
    }
}

#[test]
fn a_leader_that_hands_over_before_its_timers_start_passes_the_times_on() {
    let (mut cluster, _) = Cluster::led(3, 1, |_| {});
    let granted_ms = grant(&mut cluster, ROOT);
    cluster.run(6_000);

    let next = cluster.follower(ROOT);
    cluster.hold_applies(next);
    assert_eq!(move_leader(&mut cluster, ROOT).1, next);
    move_leader(&mut cluster, ROOT);
    cluster.release_applies(next);
    expect_expiry(&mut cluster, ROOT, granted_ms, TTL_MS);
}

#[test]
fn a_lease_loses_no_time_while_its_new_leader_cannot_renew_it() {
    let (mut cluster, _) = Cluster::led(3, 1, |_| {});
    let granted_ms = grant(&mut cluster, ROOT);
    cluster.run(17_000);

    hold_all_applies(&mut cluster);
    move_leader(&mut cluster, ROOT);
    cluster.run(5_000);
    release_all_applies(&mut cluster);
    expect_expiry(&mut cluster, ROOT, granted_ms, TTL_MS + 5_000);
}

#[test]
fn a_lease_that_is_about_to_expire_can_still_be_renewed_after_a_transfer() {
    let (mut cluster, _) = Cluster::led(3, 1, |_| {});
    grant(&mut cluster, ROOT);
    cluster.run(TTL_MS - 100);

    let (from, _) = move_leader(&mut cluster, ROOT);
    cluster.run(900);
    let renewed_ms = renew(&mut cluster, from);
    expect_expiry(&mut cluster, ROOT, renewed_ms, TTL_MS);
}

#[test]
fn times_that_arrive_late_shorten_no_lease_that_was_renewed_or_granted_again() {
    for is_granted_again in [false, true] {
        let (mut cluster, _) = Cluster::led(3, 1, |_| {});
        grant(&mut cluster, ROOT);
        cluster.run(15_000);
        cluster.intercepts = is_times;
        let (from, to) = move_leader(&mut cluster, ROOT);
        cluster.run(2_000);

        let extended_ms = if is_granted_again {
            let revocation = Command::LeaseRevoke { ids: vec![LEASE], leader: None };
            cluster.execute(to, ROOT, revocation).unwrap();
            grant(&mut cluster, ROOT)
        } else {
            renew(&mut cluster, to)
        };
        let times = cluster.intercepted.pop().expect("the old leader has sent the times");
        cluster.deliver(from, to, times.message);
        expect_expiry(&mut cluster, ROOT, extended_ms, TTL_MS);
    }
}

#[test]
fn leases_restart_if_their_times_are_lost() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    grant(&mut cluster, ROOT);
    cluster.run(6_000);

    cluster.intercepts = is_times;
    move_leader(&mut cluster, ROOT);
    expect_restart(&mut cluster, leader);
}

#[test]
fn no_times_are_sent_below_cluster_version_6() {
    let (mut cluster, leader) =
        Cluster::led(3, 1, |it| it.core.upgrade.supported = ClusterVersion::V5);
    grant(&mut cluster, ROOT);
    cluster.run(6_000);

    move_leader(&mut cluster, ROOT);
    expect_restart(&mut cluster, leader);
}

#[test]
fn leases_restart_if_the_transfer_has_timed_out_before_its_target_campaigns() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    grant(&mut cluster, ROOT);
    cluster.run(6_000);

    cluster.intercepts = |frame| carries(frame, |it| matches!(it.body, MessageBody::TimeoutNow));
    let to = cluster.follower(ROOT);
    let answer = cluster.call(leader, |token| Action::Transfer { group: ROOT, token, to });
    assert!(answer.is_err(), "{answer:?}");
    cluster.run(500);

    let order = cluster.intercepted.pop().expect("the leader has told the target to campaign");
    cluster.deliver(leader, to, order.message);
    expect_restart(&mut cluster, leader);
}

#[test]
fn a_backlog_of_expired_leases_is_revoked_without_waiting_for_further_scans() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    let grant = |lease| Command::LeaseGrant { id: LeaseId(lease), ttl_seconds: 5 };
    let grants = Vec::from_iter((1..=3_000).map(|lease| cluster.propose(id, ROOT, grant(lease))));
    cluster.wait_all(&grants);

    let granted_ms = cluster.now_ms();
    cluster.run_until("the expiry", 60_000, |it| it.view(id, ROOT).leases().unwrap().is_empty());
    assert!(cluster.now_ms() - granted_ms < 5_000 + LATE_MS);
}
