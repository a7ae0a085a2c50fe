//! Full disks. A storage error violates an invariant, so each test also shows that no member stops.

use super::*;
use quorate_engine::io::OpenMode;

const RESERVE: u64 = 4 << 20;

pub fn small_reserve(config: &mut BootConfig) {
    config.core.disk_reserve_bytes = RESERVE;
    config.checkpoint.slack_bytes = RESERVE / 2;
}

fn key(n: u64) -> String {
    format!("k{n:06}{}", "x".repeat(1_000))
}

fn put_keys(cluster: &mut Cluster, id: NodeId, count: usize) {
    cluster.write_many(id, ROOT, count, |n| key(n as u64), &"x".repeat(1_000));
    cluster.run(2_000);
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
fn a_snapshot_that_does_not_fit_is_fetched_when_there_is_room() {
    let mut cluster = Cluster::settled(3, 1, |config| {
        small_reserve(config);
        (config.core.trim.keep_entries, config.core.trim.step_entries) = (1, 1);
        config.core.trim.catch_up = quorate_engine::multiraft::CatchUp::Never;
    });
    let leader = cluster.leader(ROOT).unwrap();
    let full = cluster.others(leader)[0];
    put_keys(&mut cluster, leader, 100);
    cluster.crash(full);
    put_keys(&mut cluster, leader, 4_000);
    // The log is trimmed up to the older of two checkpoints, and that of so many entries takes its time.
    cluster
        .run_until("a checkpoint", 5_000, |it| it.member(leader).state.behind_since_ms().is_none());
    put_keys(&mut cluster, leader, 100);
    cluster.fill(full, RESERVE);
    cluster.start(full);
    cluster.run(8_000);
    assert_eq!(cluster.view(full, ROOT).keys, 100);
    cluster.disk(full).set_capacity(None);
    cluster.run_until("the snapshot is durable", 60_000, |cluster| {
        cluster.member(full).core.counters().0.snapshots_fetched == 1
    });
    cluster.converge(1);
}

#[test]
fn a_batch_that_finds_no_room_waits_for_it() {
    let (mut cluster, id) = Cluster::led(1, 1, small_reserve);
    cluster.write(id, ROOT, "first", "v").unwrap();
    // Write before the member notices that its disk is full. It has no preallocated WAL segment, so
    // the write has to wait for space.
    cluster.fill(id, 0);
    let token = cluster.put(id, ROOT, "large", &"x".repeat(1 << 20));
    cluster.run(2_000);
    assert!(!cluster.answers.contains_key(&token));
    cluster.disk(id).set_capacity(None);
    cluster.wait(token).expect("it is written once there is room");
}

#[test]
fn a_start_takes_back_what_a_failed_checkpoint_left_or_says_what_it_needs() {
    let (mut cluster, id) = Cluster::led(1, 1, |config| config.core.disk_reserve_bytes = 0);
    for n in 0..10 {
        cluster.write(id, ROOT, &key(n), &"x".repeat(50_000)).unwrap();
    }
    cluster.run(3_000);
    cluster.crash(id);
    let disk = cluster.disk(id);
    let wal = Path::new("/data/member/wal");
    for name in disk.list(wal).unwrap().iter().filter(|name| name.ends_with(".tmp")) {
        disk.unlink(&wal.join(name)).unwrap();
    }
    disk.sync_dir(wal).unwrap();
    cluster.fill(id, 0);
    let error = cluster.refused_start(id).to_string();
    assert!(error.contains("needs 262144 free bytes"), "{error}");

    disk.set_capacity(None);
    let store = disk.open(Path::new(STORE), OpenMode::ReadWrite).unwrap();
    store.allocate(store.len().unwrap() + (1 << 20)).unwrap();
    cluster.fill(id, 0);
    cluster.start(id);
    assert_eq!(cluster.view(id, ROOT).keys, 10);
}

#[test]
fn a_member_reports_that_it_is_full_for_as_long_as_it_refuses_writes() {
    let (mut cluster, id) = Cluster::led(1, 1, small_reserve);
    let is_reported_full = |cluster: &Cluster| {
        cluster.nodes[&id].events.iter().rev().find_map(|event| match event {
            Event::DiskChanged(report) => Some(report.is_full()),
            _ => None,
        })
    };
    put_keys(&mut cluster, id, 100);
    assert_eq!(is_reported_full(&cluster), Some(false));
    cluster.fill(id, 0);
    cluster.run(2_000);
    assert_eq!(cluster.write(id, ROOT, "k", "v"), Err(Error::NoSpace));
    assert_eq!(is_reported_full(&cluster), Some(true));
    cluster.disk(id).set_capacity(None);
    accepts_writes_again(&mut cluster, id);
    assert_eq!(is_reported_full(&cluster), Some(false));
}

/// A transfer blocks proposals for an election timeout, so some must get through between two.
#[test]
fn a_full_leader_pauses_between_its_attempts_to_hand_over() {
    let (mut cluster, leader) = Cluster::led(3, 1, small_reserve);
    put_keys(&mut cluster, leader, 100);
    cluster.intercepts = |frame| carries(frame, |it| it.body == MessageBody::TimeoutNow);
    cluster.fill(leader, 0);
    cluster.run(5_000);
    let mut offers: Vec<_> = cluster.intercepted.iter().map(|it| (it.to, it.at_ms)).collect();
    offers.dedup_by_key(|(to, _)| *to);
    let [(_, first_ms), (_, second_ms)] = offers[..] else { panic!("{offers:?}") };
    assert!(second_ms - first_ms >= 1_250, "{offers:?}");
}
