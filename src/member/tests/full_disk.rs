//! Tests with full disks. The `Cluster` harness panics on any storage error, so each test also
//! shows that a full disk stops no member.

use super::cluster::{Cluster, carries};
use crate::kv::mvcc::incompressible_text;
use crate::kv::types::command::{
    AlarmKind, CompactRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use crate::kv::types::{ApiError, Command, GroupId, KeyRange, LeaseId, MessageBody, NodeId};
use crate::kv::{Action, Answer, BootConfig, Request};
use quorate_engine::core::events::Event;
use quorate_engine::io::{Disk, OpenMode};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::workers::wal::Maintenance;
use std::path::Path;

const ROOT: GroupId = GroupId::ROOT;
const RESERVE: u64 = 4 << 20;

fn small_reserve(config: &mut BootConfig) {
    config.core.disk_reserve_bytes = RESERVE;
    config.checkpoint.slack_bytes = RESERVE / 2;
}

fn short_log(config: &mut BootConfig) {
    small_reserve(config);
    (config.core.trim.keep_entries, config.core.trim.step_entries) = (2, 1);
}

fn ask(cluster: &mut Cluster, id: NodeId, command: Command) -> Result<Answer, ApiError> {
    cluster.call(id, |token| Action::Propose {
        group: ROOT,
        token,
        command: Request::from(command),
    })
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
    ask(cluster, id, Command::Txn(TxnRequest { success, ..TxnRequest::default() })).map(drop)
}

fn put_keys(cluster: &mut Cluster, id: NodeId, count: u64, lease: LeaseId) {
    (0..count)
        .step_by(100)
        .for_each(|n| put_hundred(cluster, id, n, lease).expect("there is room"));
    run_with_upkeep(cluster, 2_000);
}

fn deletion(from: u64, to: u64) -> DeleteRangeRequest {
    DeleteRangeRequest { range: KeyRange::new(key(from), key(to)), prev_kv: false }
}

fn compact(cluster: &mut Cluster, id: NodeId) {
    let revision = cluster.view(id, ROOT).revision();
    let done = ask(cluster, id, Command::Compact(CompactRequest { revision, physical: true }));
    assert!(matches!(done, Ok(_) | Err(ApiError::Compacted)), "{done:?}");
}

/// Runs the cluster for `ms`, including the WAL maintenance that the runtime does between batches.
fn run_with_upkeep(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 100 {
        cluster.run(100);
        for member in cluster.nodes.values_mut().filter_map(|node| node.member.as_mut()) {
            while member.log.needs_upkeep()
                && matches!(member.log.maintain().unwrap(), Maintenance::More)
            {}
        }
    }
}

/// Simulates another program filling the member's disk, except for `left` bytes.
fn fill(cluster: &Cluster, id: NodeId, left: u64) {
    let disk = &cluster.nodes[&id].disk;
    disk.set_capacity(Some(disk.used_bytes() + left));
}

fn alarmed(cluster: &Cluster, id: NodeId) -> Vec<NodeId> {
    let alarms = cluster.view(id, ROOT).alarms(Some(AlarmKind::NoSpace));
    alarms.into_iter().map(|(member, _)| member).collect()
}

/// Deletes `count` keys, in batches of the size that the `DeleteTooLarge` errors suggest. Returns
/// how often a deletion was refused.
fn follow_the_advice(cluster: &mut Cluster, id: NodeId, count: u64) -> u64 {
    let (mut from, mut batch, mut refused) = (0, count, 0);
    while from < count {
        match ask(cluster, id, Command::DeleteRange(deletion(from, from + batch))) {
            Ok(_) => from += batch,
            Err(ApiError::DeleteTooLarge { keys_max }) => {
                refused += 1;
                assert!(refused < 50, "the advice leads nowhere");
                batch = if keys_max > 0 { keys_max.into() } else { batch };
            }
            Err(error) => panic!("after {from} keys: {error:?}"),
        }
        compact(cluster, id);
        run_with_upkeep(cluster, 100);
    }
    refused
}

fn accepts_writes_again(cluster: &mut Cluster, id: NodeId) {
    for _ in 0..60 {
        run_with_upkeep(cluster, 1_000);
        if cluster.write(id, ROOT, "again", "v").is_ok() {
            return;
        }
    }
    panic!("writes are still refused: {:?}", cluster.member(id).state.applier.pressure());
}

#[test]
fn a_disk_without_a_free_byte_is_emptied_by_following_the_errors() {
    for members in [1, 3] {
        let mut cluster = Cluster::settled(members, 1, small_reserve);
        let id = cluster.leader(ROOT).unwrap();
        put_keys(&mut cluster, id, 4_000, LeaseId::NONE);
        // Keep the disks full, as if another program took all the space that the members free.
        for _ in 0..80 {
            cluster.ids().into_iter().for_each(|id| fill(&cluster, id, 0));
            run_with_upkeep(&mut cluster, 100);
        }
        assert_eq!(cluster.write(id, ROOT, "more", "v"), Err(ApiError::NoSpace));
        assert_eq!(alarmed(&cluster, id), cluster.ids());
        let success = vec![RequestOp::DeleteRange(deletion(0, 4_000))];
        let nested = RequestOp::Txn(TxnRequest { success, ..TxnRequest::default() });
        let txn = Command::Txn(TxnRequest { failure: vec![nested], ..TxnRequest::default() });
        assert!(matches!(ask(&mut cluster, id, txn), Err(ApiError::DeleteTooLarge { .. })));
        assert!(follow_the_advice(&mut cluster, id, 4_000) > 0);
        assert_eq!(cluster.view(id, ROOT).live_keys(), 0);
        accepts_writes_again(&mut cluster, id);
        cluster.converge(1);
    }
}

#[test]
fn a_cluster_that_its_clients_have_filled_is_emptied_through_a_follower() {
    let mut cluster = Cluster::settled(3, 1, small_reserve);
    cluster.ids().into_iter().for_each(|id| fill(&cluster, id, 4 * RESERVE));
    let leader = cluster.leader(ROOT).unwrap();
    let id = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    let mut count = 0;
    while put_hundred(&mut cluster, id, count, LeaseId::NONE).is_ok() {
        count += 100;
        run_with_upkeep(&mut cluster, 100);
    }
    assert!(count > 2_000, "{count} keys");
    follow_the_advice(&mut cluster, id, count);
    assert_eq!(cluster.view(id, ROOT).live_keys(), 0);
    accepts_writes_again(&mut cluster, id);
}

#[test]
fn one_full_member_does_not_block_the_others() {
    for is_leader in [true, false] {
        let mut cluster = Cluster::settled(3, 1, small_reserve);
        let leader = cluster.leader(ROOT).unwrap();
        let full = cluster.ids().into_iter().find(|id| (*id == leader) == is_leader).unwrap();
        put_keys(&mut cluster, leader, 100, LeaseId::NONE);
        fill(&cluster, full, 0);
        run_with_upkeep(&mut cluster, 2_000);
        let healthy = cluster.leader(ROOT).unwrap();
        assert_ne!(healthy, full);
        assert_eq!(cluster.write(full, ROOT, "k", "v"), Err(ApiError::NoSpace));
        put_keys(&mut cluster, healthy, 2_000, LeaseId::NONE);
        run_with_upkeep(&mut cluster, 5_000);
        assert_eq!(alarmed(&cluster, healthy), []);
        assert_eq!(cluster.view(full, ROOT).live_keys(), 100);
        cluster.nodes[&full].disk.set_capacity(None);
        accepts_writes_again(&mut cluster, full);
        cluster.converge(1);
    }
}

#[test]
fn a_full_member_that_the_quorum_needs_raises_the_alarm_until_the_third_is_back() {
    let mut cluster = Cluster::settled(3, 1, small_reserve);
    let leader = cluster.leader(ROOT).unwrap();
    let others: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    put_keys(&mut cluster, leader, 100, LeaseId::NONE);
    cluster.crash(others[0]);
    fill(&cluster, others[1], 0);
    run_with_upkeep(&mut cluster, 2_000);
    cluster.write(leader, ROOT, "last", "v").expect("the full follower accepts it when it must");
    run_with_upkeep(&mut cluster, 10_000);
    assert_eq!(alarmed(&cluster, leader), [others[1]]);
    ask(&mut cluster, leader, Command::DeleteRange(deletion(0, 10))).expect("deletions go on");
    cluster.start(others[0]).unwrap();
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
    let mut cluster = Cluster::settled(3, 1, tune);
    let leader = cluster.leader(ROOT).unwrap();
    let [full, follower] = cluster.others(leader)[..] else { unreachable!() };
    for id in [leader, follower] {
        cluster.tell(id, Action::PeerSupports { peer: full, version: ClusterVersion::LATEST });
    }
    put_keys(&mut cluster, leader, 100, LeaseId::NONE);
    fill(&cluster, full, 0);
    run_with_upkeep(&mut cluster, 2_000);
    for n in 0..writes {
        cluster.write(leader, ROOT, &format!("missed{n}"), value).unwrap();
        run_with_upkeep(&mut cluster, 300);
    }
    assert_eq!(cluster.view(full, ROOT).live_keys(), 100);
    let asked_ms = cluster.now_ms;
    let read = cluster.call(full, |token| Action::Read { group: ROOT, token });
    assert!(read.is_err() && cluster.now_ms < asked_ms + 1_000, "{read:?}");
    cluster.crash(if loses_leader { leader } else { follower });
    run_with_upkeep(&mut cluster, 15_000);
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
            ask(&mut cluster, full, Command::DeleteRange(deletion(0, 10))).unwrap();
            assert_eq!(cluster.view(full, ROOT).live_keys(), 90 + writes);
        }
    }
}

#[test]
fn a_full_member_that_cannot_catch_up_confirms_reads_and_resumes_once_space_is_freed() {
    let value = incompressible_text(200_000);
    let (mut cluster, full, healthy) = behind_and_needed(short_log, 20, &value, true);
    cluster.call(healthy, |token| Action::Read { group: ROOT, token }).unwrap();
    run_with_upkeep(&mut cluster, 30_000);
    assert_eq!(cluster.view(full, ROOT).live_keys(), 100);
    cluster.nodes[&full].disk.set_capacity(None);
    run_with_upkeep(&mut cluster, 4_000);
    assert_eq!(cluster.view(full, ROOT).live_keys(), 120);
}

#[test]
fn a_follower_without_room_for_a_deletion_holds_its_checkpoint_back() {
    let mut cluster = Cluster::settled(3, 1, small_reserve);
    let leader = cluster.leader(ROOT).unwrap();
    let full = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    put_keys(&mut cluster, leader, 3_000, LeaseId::NONE);
    fill(&cluster, full, 0);
    ask(&mut cluster, leader, Command::DeleteRange(deletion(0, 2_999)))
        .expect("the leader has room");
    run_with_upkeep(&mut cluster, 3_000);
    assert!(cluster.member(full).state.applier.is_checkpoint_postponed());
    assert_eq!(cluster.view(full, ROOT).live_keys(), 1);

    // The member must be able to restart while its disk is full. It reports how many bytes of disk
    // space it needs, and must recover once that many are freed.
    cluster.crash(full);
    cluster.start(full).expect("it starts on a full disk");
    run_with_upkeep(&mut cluster, 5_000);
    let missing = cluster.member(full).state.applier.space().missing_bytes;
    let disk = cluster.nodes[&full].disk.clone();
    assert!(missing > 0);
    fill(&cluster, full, disk.free_bytes(Path::new("/data")).unwrap() + missing);
    run_with_upkeep(&mut cluster, 2_000);
    assert_eq!(cluster.member(full).state.applier.unsaved_entries(), 0);
    assert!(cluster.member(full).state.applier.store().verify().unwrap().is_clean());
}

#[test]
fn a_lease_too_large_to_revoke_expires_and_is_compacted_in_memory() {
    let mut cluster = Cluster::settled(1, 1, small_reserve);
    let (id, lease) = (cluster.ids()[0], LeaseId(7));
    ask(&mut cluster, id, Command::LeaseGrant { id: lease, ttl_seconds: 15 }).unwrap();
    cluster.write(id, ROOT, &key(9_000), "v").unwrap();
    put_keys(&mut cluster, id, 3_000, lease);
    fill(&cluster, id, 0);
    run_with_upkeep(&mut cluster, 2_000);
    let revoked = ask(&mut cluster, id, Command::LeaseRevoke { ids: vec![lease], leader: None });
    assert!(matches!(revoked, Err(ApiError::DeleteTooLarge { .. })), "{revoked:?}");
    run_with_upkeep(&mut cluster, 15_000);
    assert_eq!(cluster.view(id, ROOT).live_keys(), 1);
    assert!(cluster.member(id).state.applier.is_checkpoint_postponed());
    assert_eq!(cluster.call(id, |token| Action::Defragment { token }), Err(ApiError::NoSpace));
    // Tombstones are removed only by a compaction at a later revision than their own.
    compact(&mut cluster, id);
    ask(&mut cluster, id, Command::DeleteRange(deletion(9_000, 9_001))).unwrap();
    compact(&mut cluster, id);
    accepts_writes_again(&mut cluster, id);
}

#[test]
fn space_is_kept_for_the_expiry_of_leases() {
    let mut cluster = Cluster::settled(1, 1, small_reserve);
    let (id, lease) = (cluster.ids()[0], LeaseId(7));
    ask(&mut cluster, id, Command::LeaseGrant { id: lease, ttl_seconds: 20 }).unwrap();
    fill(&cluster, id, 8 * RESERVE);
    let mut count = 0;
    while put_hundred(&mut cluster, id, count, lease).is_ok() {
        count += 100;
        run_with_upkeep(&mut cluster, 100);
    }
    for _ in 0..250 {
        run_with_upkeep(&mut cluster, 100);
        assert!(!cluster.member(id).state.applier.is_checkpoint_postponed());
    }
    assert!(count > 2_000 && cluster.view(id, ROOT).live_keys() == 0, "{count} keys");
}

#[test]
fn a_snapshot_that_does_not_fit_is_fetched_when_there_is_room() {
    let mut cluster = Cluster::settled(3, 1, |config| {
        small_reserve(config);
        (config.core.trim.keep_entries, config.core.trim.step_entries) = (1, 1);
    });
    let leader = cluster.leader(ROOT).unwrap();
    let full = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    put_keys(&mut cluster, leader, 100, LeaseId::NONE);
    cluster.crash(full);
    put_keys(&mut cluster, leader, 4_000, LeaseId::NONE);
    put_keys(&mut cluster, leader, 100, LeaseId::NONE);
    fill(&cluster, full, RESERVE);
    cluster.start(full).unwrap();
    run_with_upkeep(&mut cluster, 8_000);
    assert_eq!(cluster.view(full, ROOT).live_keys(), 100);
    cluster.nodes[&full].disk.set_capacity(None);
    cluster.run_until("the snapshot is durable", 60_000, |cluster| {
        cluster.member(full).core.counters().0.snapshots_fetched == 1
    });
    cluster.converge(1);
}

#[test]
fn a_batch_that_finds_no_room_waits_for_it() {
    let mut cluster = Cluster::settled(1, 1, small_reserve);
    let id = cluster.ids()[0];
    cluster.write(id, ROOT, "first", "v").unwrap();
    // Write before the member notices that its disk is full. It has no preallocated WAL segment, so
    // the write has to wait for space.
    fill(&cluster, id, 0);
    let token = cluster.put(id, ROOT, "large", &incompressible_text(1 << 20));
    cluster.run(2_000);
    assert!(!cluster.answers.contains_key(&token));
    cluster.nodes[&id].disk.set_capacity(None);
    cluster.wait(token).expect("it is written once there is room");
}

#[test]
fn a_start_takes_back_what_a_failed_checkpoint_left_or_says_what_it_needs() {
    let mut cluster = Cluster::settled(1, 1, |config| config.core.disk_reserve_bytes = 0);
    let id = cluster.ids()[0];
    for n in 0..10 {
        cluster.write(id, ROOT, &key(n), &incompressible_text(50_000)).unwrap();
    }
    cluster.run(3_000);
    cluster.crash(id);
    let disk = cluster.nodes[&id].disk.clone();
    let wal = Path::new("/data/member/wal");
    for name in disk.list(wal).unwrap().iter().filter(|name| name.ends_with(".tmp")) {
        disk.unlink(&wal.join(name)).unwrap();
    }
    disk.sync_dir(wal).unwrap();
    fill(&cluster, id, 0);
    let error = cluster.start(id).expect_err("the newest segment cannot be copied").to_string();
    assert!(error.contains("needs 262144 free bytes"), "{error}");

    disk.set_capacity(None);
    let store = disk.open(Path::new("/data/member/snap/db"), OpenMode::ReadWrite).unwrap();
    store.allocate(store.len().unwrap() + (1 << 20)).unwrap();
    fill(&cluster, id, 0);
    cluster.start(id).expect("the store's unused tail makes room");
    assert_eq!(cluster.view(id, ROOT).live_keys(), 10);
}

#[test]
fn a_member_reports_that_it_is_full_for_as_long_as_it_refuses_writes() {
    let mut cluster = Cluster::settled(1, 1, small_reserve);
    let id = cluster.ids()[0];
    let is_reported_full = |cluster: &Cluster| {
        cluster.nodes[&id].events.iter().rev().find_map(|event| match event {
            Event::DiskChanged(report) => Some(report.is_full()),
            _ => None,
        })
    };
    put_keys(&mut cluster, id, 100, LeaseId::NONE);
    assert_eq!(is_reported_full(&cluster), Some(false));
    fill(&cluster, id, 0);
    run_with_upkeep(&mut cluster, 2_000);
    assert_eq!(cluster.write(id, ROOT, "k", "v"), Err(ApiError::NoSpace));
    assert_eq!(is_reported_full(&cluster), Some(true));
    cluster.nodes[&id].disk.set_capacity(None);
    accepts_writes_again(&mut cluster, id);
    assert_eq!(is_reported_full(&cluster), Some(false));
}

/// A transfer blocks proposals for an election timeout, so some must get through between two.
#[test]
fn a_full_leader_pauses_between_its_attempts_to_hand_over() {
    let mut cluster = Cluster::settled(3, 1, small_reserve);
    let leader = cluster.leader(ROOT).unwrap();
    put_keys(&mut cluster, leader, 100, LeaseId::NONE);
    cluster.intercepts = |frame| carries(frame, |it| it.body == MessageBody::TimeoutNow);
    fill(&cluster, leader, 0);
    run_with_upkeep(&mut cluster, 5_000);
    let mut offers: Vec<_> = cluster.intercepted.iter().map(|it| (it.to, it.at_ms)).collect();
    offers.dedup_by_key(|(to, _)| *to);
    let [(_, first_ms), (_, second_ms)] = offers[..] else { panic!("{offers:?}") };
    assert!(second_ms - first_ms >= 1_250, "{offers:?}");
}
