//! Leases and large commands, when one event overtakes another. Each test detects one mutant of
//! `sim/mutants/races.txt`.

use super::*;
use quorate::kv::{Answer, KvAction, KvAnswer};
use quorate_dst::world::cluster::applier::next_entry;
use quorate_engine::core::action::Token;
use quorate_engine::core::effect::Effect;
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::workers::apply::ApplyWorkerJob;

const LEASE: LeaseId = LeaseId(5);

/// Returns a cluster, its leader and a follower. The invariants are off, so that the test's own
/// assertion is what detects the race.
fn unchecked(groups: u64) -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::new(3, groups, |config| config.checkpoint.fold_ms = 1 << 40);
    cluster.disable_invariants();
    cluster.run(8_000);

    let leader = cluster.leader(ROOT).unwrap();
    let follower = cluster.follower(ROOT);
    (cluster, leader, follower)
}

fn grant(cluster: &mut Cluster, id: NodeId, ttl_seconds: i64) {
    cluster.execute(id, ROOT, Command::LeaseGrant { id: LEASE, ttl_seconds }).unwrap();
}

fn renew(token: Token) -> Action {
    Action::Extension(KvAction::Lease { group: ROOT, token, lease: LEASE, renew: true })
}

#[test]
fn an_expiry_spares_a_lease_that_was_granted_again_meanwhile() {
    let (mut cluster, leader, follower) = unchecked(1);
    grant(&mut cluster, leader, 2);
    cluster.run(1_500);

    // The first lease expires at a leader that has not applied its revocation or the new grant.
    cluster.hold_applies(leader);
    let revoke = Command::LeaseRevoke { ids: vec![LEASE], leader: None };
    cluster.execute(follower, ROOT, revoke).unwrap();
    grant(&mut cluster, follower, 60);
    cluster.run(1_500);

    cluster.release_applies(leader);
    cluster.run(500);
    assert_eq!(cluster.view(follower, ROOT).lease_count(), 1);
}

#[test]
fn a_keepalive_finds_a_lease_that_a_follower_has_applied_first() {
    let (mut cluster, leader, follower) = unchecked(1);

    cluster.hold_applies(leader);
    grant(&mut cluster, follower, 60);
    let token = cluster.ask(follower, renew);
    cluster.run(50);

    cluster.release_applies(leader);
    assert_eq!(cluster.wait(token), Ok(Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 60 })));
}

#[test]
fn leases_expire_after_a_keepalive_has_met_a_leader_change() {
    let (mut cluster, leader, follower) = unchecked(1);
    grant(&mut cluster, leader, 5);

    // The keepalive waits for the leader to apply a write.
    cluster.hold_applies(leader);
    cluster.write(follower, ROOT, "k", "v").unwrap();
    let token = cluster.ask(leader, renew);
    cluster.run(50);

    // The leader is deposed before it can answer.
    cluster.call(leader, |token| Action::Transfer { group: ROOT, token, to: follower }).unwrap();
    cluster.release_applies(leader);
    cluster.wait(token).unwrap();

    // When it leads again, that keepalive must not hold up expiries.
    cluster.call(follower, |token| Action::Transfer { group: ROOT, token, to: leader }).unwrap();
    cluster.run(30_000);
    assert_eq!(cluster.leader(ROOT), Some(leader));
    assert_eq!(cluster.view(leader, ROOT).lease_count(), 0);
}

#[test]
fn a_checkpoint_that_ends_during_a_large_deletion_shows_no_part_of_it() {
    let (mut cluster, id, _) = unchecked(2);
    cluster.write_many(id, GROUP, 100, |n| format!("k{n}"), "v");
    cluster.run(5_000);

    // A checkpoint is written, but the apply worker has not heard of that yet.
    let worker = &mut cluster.member_mut(id).state;
    let now_ms = worker.idle_at_ms() - 1;
    let done = worker.applier.begin_checkpoint().unwrap().run().unwrap();

    // The deletion takes ten steps or more, and gets three.
    worker.bounds.compact_entries = 10;
    let range = KeyRange::new("k", "l");
    let delete = Command::DeleteRange(DeleteRangeRequest { range: range.clone(), prev_kv: false });
    let entries = vec![next_entry(&worker.applier, delete)];
    worker.add(ApplyWorkerJob::Apply(ApplyJob { group: GROUP, entries }));
    for _ in 0..3 {
        worker.step(now_ms).unwrap();
    }
    assert!(worker.applier.has_unfinished_command(GROUP));

    // The end of the checkpoint publishes a view.
    worker.add(ApplyWorkerJob::Saved(done.into()));
    let view = worker.step(now_ms).unwrap().into_iter().find_map(|effect| match effect {
        Effect::View { group: GROUP, view, .. } => Some(view),
        _ => None,
    });
    let found = view.unwrap().range(&RangeRequest { range, ..Default::default() }).unwrap();
    assert_eq!((found.kvs.len(), found.count), (100, 100));
}
