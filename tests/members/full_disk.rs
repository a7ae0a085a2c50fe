//! Full disks. A storage error violates an invariant, so each test also shows that no member stops.

use super::*;

const RESERVE: u64 = 4 << 20;

fn small_reserve(config: &mut BootConfig) {
    config.core.disk_reserve_bytes = RESERVE;
    config.checkpoint.slack_bytes = RESERVE / 2;
}

fn short_log(config: &mut BootConfig) {
    small_reserve(config);
    (config.core.trim.keep_entries, config.core.trim.step_entries) = (2, 1);
    config.core.trim.catch_up = quorate_engine::multiraft::CatchUp::Never;
}

/// Returns a key that is about 1 kB long. Tombstones contain the key, so deleting such a key needs
/// about as much disk space as putting it did.
fn key(n: u64) -> String {
    format!("k{n:06}{}", "x".repeat(1_000))
}

fn put_hundred(
    cluster: &mut Cluster,
    id: NodeId,
    from: u64,
    lease: LeaseId,
) -> Result<(), ApiError> {
    let put = |n| RequestOp::Put(PutRequest { key: key(n).into(), lease, ..PutRequest::default() });
    let success = (from..from + 100).map(put).collect();
    cluster
        .execute(id, ROOT, Command::Txn(TxnRequest { success, ..TxnRequest::default() }))
        .map(drop)
}

fn put_keys(cluster: &mut Cluster, id: NodeId, count: u64, lease: LeaseId) {
    (0..count)
        .step_by(100)
        .for_each(|n| put_hundred(cluster, id, n, lease).expect("there is room"));
    cluster.run(2_000);
}

fn deletion(from: u64, to: u64) -> DeleteRangeRequest {
    DeleteRangeRequest { range: KeyRange::new(key(from), key(to)), prev_kv: false }
}

fn compact(cluster: &mut Cluster, id: NodeId) {
    let revision = cluster.view(id, ROOT).revision();
    let done =
        cluster.execute(id, ROOT, Command::Compact(CompactRequest { revision, physical: true }));
    assert!(matches!(done, Ok(_) | Err(ApiError::Compacted)), "{done:?}");
}

/// Deletes `count` keys, in batches of the size that the `DeleteTooLarge` errors suggest. Returns
/// how often a deletion was refused.
fn follow_the_advice(cluster: &mut Cluster, id: NodeId, count: u64) -> u64 {
    let (mut from, mut batch, mut refused) = (0, count, 0);
    while from < count {
        match cluster.execute(id, ROOT, Command::DeleteRange(deletion(from, from + batch))) {
            Ok(_) => from += batch,
            Err(ApiError::DeleteTooLarge { keys_max }) => {
                refused += 1;
                assert!(refused < 50, "the advice leads nowhere");
                batch = if keys_max > 0 { keys_max.into() } else { batch };
            }
            Err(error) => panic!("after {from} keys: {error:?}"),
        }
        compact(cluster, id);
        cluster.run(100);
    }
    refused
}

fn accepts_writes_again(cluster: &mut Cluster, id: NodeId) {
    for _ in 0..60 {
        cluster.run(1_000);
        if cluster.write(id, ROOT, "again", "v").is_ok() {
            return;
        }
    }
    panic!("writes are still refused: {:?}", cluster.applier(id).pressure());
}

#[test]
fn a_disk_without_a_free_byte_is_emptied_by_following_the_errors() {
    for members in [1, 3] {
        let (mut cluster, id) = Cluster::led(members, 1, small_reserve);
        put_keys(&mut cluster, id, 4_000, LeaseId::NONE);
        // Keep the disks full, as if another program took all the space that the members free.
        for _ in 0..80 {
            cluster.ids().into_iter().for_each(|id| cluster.fill(id, 0));
            cluster.run(100);
        }
        assert_eq!(cluster.write(id, ROOT, "more", "v"), Err(ApiError::NoSpace));
        assert_eq!(alarmed(&cluster, id), cluster.ids());
        let success = vec![RequestOp::DeleteRange(deletion(0, 4_000))];
        let nested = RequestOp::Txn(TxnRequest { success, ..TxnRequest::default() });
        let txn = Command::Txn(TxnRequest { failure: vec![nested], ..TxnRequest::default() });
        assert!(matches!(cluster.execute(id, ROOT, txn), Err(ApiError::DeleteTooLarge { .. })));
        assert!(follow_the_advice(&mut cluster, id, 4_000) > 0);
        assert_eq!(cluster.view(id, ROOT).live_keys(), 0);
        accepts_writes_again(&mut cluster, id);
        cluster.converge(1);
    }
}

#[test]
fn a_cluster_that_its_clients_have_filled_is_emptied_through_a_follower() {
    let mut cluster = Cluster::settled(3, 1, small_reserve);
    cluster.ids().into_iter().for_each(|id| cluster.fill(id, 4 * RESERVE));
    let leader = cluster.leader(ROOT).unwrap();
    let id = cluster.others(leader)[0];
    let mut count = 0;
    while put_hundred(&mut cluster, id, count, LeaseId::NONE).is_ok() {
        count += 100;
        cluster.run(100);
    }
    assert!(count > 2_000, "{count} keys");
    follow_the_advice(&mut cluster, id, count);
    assert_eq!(cluster.view(id, ROOT).live_keys(), 0);
    accepts_writes_again(&mut cluster, id);
}

#[test]
fn one_full_member_does_not_block_the_others() {
    for is_leader in [true, false] {
        let (mut cluster, leader) = Cluster::led(3, 1, small_reserve);
        let full = cluster.ids().into_iter().find(|id| (*id == leader) == is_leader).unwrap();
        put_keys(&mut cluster, leader, 100, LeaseId::NONE);
        cluster.fill(full, 0);
        cluster.run(2_000);
        let healthy = cluster.leader(ROOT).unwrap();
        assert_ne!(healthy, full);
        assert_eq!(cluster.write(full, ROOT, "k", "v"), Err(ApiError::NoSpace));
        put_keys(&mut cluster, healthy, 2_000, LeaseId::NONE);
        cluster.run(5_000);
        assert_eq!(alarmed(&cluster, healthy), []);
        assert_eq!(cluster.view(full, ROOT).live_keys(), 100);
        cluster.disk(full).set_capacity(None);
        accepts_writes_again(&mut cluster, full);
        cluster.converge(1);
    }
}

#[test]
fn a_full_member_that_the_quorum_needs_raises_the_alarm_until_the_third_is_back() {
    let (mut cluster, leader) = Cluster::led(3, 1, small_reserve);
    let others = cluster.others(leader);
    put_keys(&mut cluster, leader, 100, LeaseId::NONE);
    cluster.crash(others[0]);
    cluster.fill(others[1], 0);
    cluster.run(2_000);
    cluster.write(leader, ROOT, "last", "v").expect("the full follower accepts it when it must");
    cluster.run(10_000);
    assert_eq!(alarmed(&cluster, leader), [others[1]]);
    cluster.execute(leader, ROOT, Command::DeleteRange(deletion(0, 10))).expect("deletions go on");
    cluster.start(others[0]);
    accepts_writes_again(&mut cluster, leader);
}

/// Returns a cluster in which a member with a full disk has missed `writes` puts, and another one has
/// then crashed. Also returns the full member and the healthy one.
fn behind_and_needed(
    tune: fn(&mut BootConfig),
    writes: u64,
    value: &str,
    loses_leader: bool,
) -> (Cluster, NodeId, NodeId) {
    let (mut cluster, leader) = Cluster::led(3, 1, tune);
    let [full, follower] = cluster.others(leader)[..] else { unreachable!() };
    put_keys(&mut cluster, leader, 100, LeaseId::NONE);
    cluster.fill(full, 0);
    cluster.run(2_000);
    for n in 0..writes {
        cluster.write(leader, ROOT, &format!("missed{n}"), value).unwrap();
        cluster.run(300);
    }
    assert_eq!(cluster.view(full, ROOT).live_keys(), 100);
    let asked_ms = cluster.now_ms();
    let read = cluster.call(full, |token| Action::Read { group: ROOT, token });
    assert!(read.is_err() && cluster.now_ms() < asked_ms + 1_000, "{read:?}");
    cluster.crash(if loses_leader { leader } else { follower });
    cluster.run(15_000);
    (cluster, full, if loses_leader { follower } else { leader })
}

#[test]
fn a_full_member_that_is_behind_catches_up_when_the_quorum_needs_it() {
    // The reserve file, a quarter of this size, must hold the snapshot.
    fn large_reserve(config: &mut BootConfig) {
        short_log(config);
        config.core.disk_reserve_bytes = 4 * RESERVE;
    }
    for (tune, writes) in [(small_reserve as fn(&mut BootConfig), 1), (large_reserve, 40)] {
        for loses_leader in [false, true] {
            let (mut cluster, full, healthy) = behind_and_needed(tune, writes, "v", loses_leader);
            assert_eq!(alarmed(&cluster, healthy), [full], "{writes} writes");
            cluster.execute(full, ROOT, Command::DeleteRange(deletion(0, 10))).unwrap();
            assert_eq!(cluster.view(full, ROOT).live_keys(), 90 + writes);
        }
    }
}

#[test]
fn a_full_member_that_cannot_catch_up_confirms_reads_and_resumes_once_space_is_freed() {
    let value = incompressible_text(200_000);
    let (mut cluster, full, healthy) = behind_and_needed(short_log, 20, &value, true);
    cluster.call(healthy, |token| Action::Read { group: ROOT, token }).unwrap();
    cluster.run(30_000);
    assert_eq!(cluster.view(full, ROOT).live_keys(), 100);
    cluster.disk(full).set_capacity(None);
    cluster.run(4_000);
    assert_eq!(cluster.view(full, ROOT).live_keys(), 120);
}

#[test]
fn a_follower_without_room_for_a_deletion_holds_its_checkpoint_back() {
    let (mut cluster, leader) = Cluster::led(3, 1, small_reserve);
    let full = cluster.others(leader)[0];
    put_keys(&mut cluster, leader, 3_000, LeaseId::NONE);
    cluster.fill(full, 0);
    cluster
        .execute(leader, ROOT, Command::DeleteRange(deletion(0, 2_999)))
        .expect("the leader has room");
    cluster.run(3_000);
    assert!(cluster.applier(full).is_checkpoint_postponed());
    assert_eq!(cluster.view(full, ROOT).live_keys(), 1);

    // The member must be able to restart while its disk is full. It reports how many bytes of disk
    // space it needs, and must recover once that many are freed.
    cluster.restart(full);
    cluster.run(5_000);
    let missing = cluster.applier(full).space().missing_bytes;
    let disk = cluster.disk(full);
    assert!(missing > 0);
    cluster.fill(full, disk.free_bytes(Path::new("/data")).unwrap() + missing);
    cluster.run(2_000);
    assert_eq!(cluster.applier(full).unsaved_entries(), 0);
    assert!(cluster.applier(full).store().verify().unwrap().is_clean());
}

#[test]
fn a_lease_too_large_to_revoke_expires_and_is_compacted_in_memory() {
    let mut cluster = Cluster::settled(1, 1, small_reserve);
    let (id, lease) = (cluster.ids()[0], LeaseId(7));
    cluster.execute(id, ROOT, Command::LeaseGrant { id: lease, ttl_seconds: 15 }).unwrap();
    cluster.write(id, ROOT, &key(9_000), "v").unwrap();
    put_keys(&mut cluster, id, 3_000, lease);
    cluster.fill(id, 0);
    cluster.run(2_000);
    let revoked =
        cluster.execute(id, ROOT, Command::LeaseRevoke { ids: vec![lease], leader: None });
    assert!(matches!(revoked, Err(ApiError::DeleteTooLarge { .. })), "{revoked:?}");
    cluster.run(15_000);
    assert_eq!(cluster.view(id, ROOT).live_keys(), 1);
    assert!(cluster.applier(id).is_checkpoint_postponed());
    assert_eq!(cluster.call(id, |token| Action::Defragment { token }), Err(ApiError::NoSpace));
    // Tombstones are removed only by a compaction at a later revision than their own.
    compact(&mut cluster, id);
    cluster.execute(id, ROOT, Command::DeleteRange(deletion(9_000, 9_001))).unwrap();
    compact(&mut cluster, id);
    accepts_writes_again(&mut cluster, id);
}

#[test]
fn space_is_kept_for_the_expiry_of_leases() {
    let mut cluster = Cluster::settled(1, 1, small_reserve);
    let (id, lease) = (cluster.ids()[0], LeaseId(7));
    cluster.execute(id, ROOT, Command::LeaseGrant { id: lease, ttl_seconds: 20 }).unwrap();
    cluster.fill(id, 8 * RESERVE);
    let mut count = 0;
    while put_hundred(&mut cluster, id, count, lease).is_ok() {
        count += 100;
        cluster.run(100);
    }
    for _ in 0..250 {
        cluster.run(100);
        assert!(!cluster.applier(id).is_checkpoint_postponed());
    }
    assert!(count > 2_000 && cluster.view(id, ROOT).live_keys() == 0, "{count} keys");
}
