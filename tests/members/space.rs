//! Quotas, the NOSPACE alarm, and reclaiming space.

use super::*;
use quorate::kv::Answer;
use quorate::kv::types::command::{AlarmAction, AlarmRequest};
use quorate_engine::core::action::Token;

fn put(cluster: &mut Cluster, id: NodeId, key: &str, bytes: usize) -> Result<Answer, ApiError> {
    cluster.write(id, ROOT, key, &incompressible_text(bytes))
}

fn compact(cluster: &mut Cluster, id: NodeId) {
    let revision = cluster.view(id, ROOT).revision();
    let command = Command::Compact(CompactRequest { revision, physical: true });
    cluster.execute(id, ROOT, command).expect("compactions need no room");
}

fn delete(cluster: &mut Cluster, id: NodeId, from: &str, end: &str) {
    let range = KeyRange::new(from.as_bytes().to_vec(), end.as_bytes().to_vec());
    let command = Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false });
    cluster.execute(id, ROOT, command).expect("deletes need no room");
}

fn disarm(cluster: &mut Cluster, id: NodeId) {
    let alarms = cluster.view(id, ROOT).alarms(None);
    for (member, kind) in alarms {
        let action = AlarmAction::Deactivate;
        let alarm = AlarmRequest { action, member, kind: Some(kind) };
        cluster.execute(id, ROOT, Command::Alarm(alarm)).expect("disarming needs no room");
    }
}

fn defragment(cluster: &mut Cluster, id: NodeId) -> Token {
    cluster.ask(id, |token| Action::Defragment { token })
}

/// Mirrors etcd's own alarm test: a quota of 13 pages, filled by writing one page at a time to one
/// key.
#[test]
fn a_quota_that_is_met_is_left_by_compacting_defragmenting_and_disarming() {
    let mut cluster = Cluster::new(1, 1, |config| config.core.quota_bytes = 13 * 4096);
    let id = cluster.ids()[0];
    for _ in 0..3 {
        put(&mut cluster, id, "1st", 64).expect("there is room");
        let most = (0..200).find(|_| put(&mut cluster, id, "2nd", 4096).is_err());
        let most = most.expect("each put keeps a version: 200 pages do not fit into 13");
        assert!(most >= 1, "nothing fits into a store that is nearly empty");
        assert!(cluster.applier(id).pressure().in_use_bytes <= 15 * 4096);
        assert_eq!(put(&mut cluster, id, "3rd", 64), Err(ApiError::NoSpace));
        cluster.run(100);
        assert_eq!(alarmed(&cluster, id), [id]);
        compact(&mut cluster, id);
        let token = defragment(&mut cluster, id);
        assert_eq!(cluster.wait(token), Ok(Answer::Defragmented { began: true }));
        disarm(&mut cluster, id);
        put(&mut cluster, id, "4th", 64).expect("there is room again");
    }
}

#[test]
fn a_disarmed_alarm_stays_off_until_the_next_write() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    let (leader, ids) = (cluster.leader(ROOT).unwrap(), cluster.ids());
    let full = *ids.iter().find(|id| **id != leader).unwrap();
    put(&mut cluster, leader, "k", 100_000).expect("it is within the quota");
    cluster.crash(full);
    cluster.config(full).core.quota_bytes = 50_000;
    cluster.start(full);
    // The member `full` is over its quota. It refuses a write from its own client, but a write sent
    // to the leader succeeds and reaches `full` through the Raft log. In both cases, the NOSPACE
    // alarm must be raised again after it was disarmed.
    for (asked, is_accepted) in [(full, false), (leader, true)] {
        cluster.run_until("the alarm is raised", 5_000, |it| alarmed(it, leader) == [full]);
        disarm(&mut cluster, leader);
        cluster.run(3_000);
        assert_eq!(alarmed(&cluster, leader), []);
        assert_eq!(put(&mut cluster, asked, "k", 100_000).is_ok(), is_accepted);
    }
    cluster.run_until("the alarm is raised", 5_000, |it| alarmed(it, leader) == [full]);
}

#[test]
fn the_alarm_ends_by_itself_once_there_is_room() {
    let (mut cluster, leader) = Cluster::led(3, 1, |config| config.core.quota_bytes = 1 << 20);
    let asked = cluster.others(leader)[0];
    let mut n = 0;
    while put(&mut cluster, asked, &format!("k{n:03}"), 20_000).is_ok() {
        n += 1;
        assert!(n < 100, "2 MB into 1 MiB");
    }
    // Every member is now over its quota. Each must raise its own alarm, even if no client sent it
    // a request.
    let ids = cluster.ids();
    cluster.run_until("every member raises its alarm", 5_000, |cluster| {
        ids.iter().all(|id| !alarmed(cluster, *id).is_empty())
    });
    cluster.run(8_000);
    assert!(!alarmed(&cluster, leader).is_empty(), "nothing has changed");
    delete(&mut cluster, asked, "k", "l");
    cluster.run(8_000);
    assert!(!alarmed(&cluster, leader).is_empty(), "the versions are still there");
    compact(&mut cluster, leader);
    cluster.run_until("the alarms are gone", 15_000, |cluster| {
        ids.iter().all(|id| alarmed(cluster, *id).is_empty())
    });
    put(&mut cluster, asked, "k", 20_000).expect("there is room again");
}

#[test]
fn a_full_disk_is_a_quota_too() {
    let mut cluster = Cluster::new(1, 1, |config| config.core.disk_reserve_bytes = 2 << 20);
    let id = cluster.ids()[0];
    for n in 0..10 {
        put(&mut cluster, id, &format!("k{n}"), 50_000).expect("there is room");
    }
    cluster.run(3_000);
    let disk = cluster.disk(id);
    disk.set_capacity(Some(disk.used_bytes() + (1 << 20)));
    cluster.run(3_000);
    assert_eq!(put(&mut cluster, id, "more", 10), Err(ApiError::NoSpace));
    assert_eq!(alarmed(&cluster, id), [id]);
    delete(&mut cluster, id, "k", "l");
    compact(&mut cluster, id);
    cluster.run(3_000);
    // The disk is still full, but a restart needs no free space.
    cluster.restart(id);
    cluster.run(1_000);
    assert_eq!(put(&mut cluster, id, "more", 10), Err(ApiError::NoSpace));
    disk.set_capacity(None);
    cluster.run(10_000);
    put(&mut cluster, id, "more", 10).expect("there is room again");
}

/// Returns a cluster of `n` members whose store has 10 versions of each of 100 keys, and its
/// leader.
fn loose_store(n: usize) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(n, 2, |config| config.store.cache_bytes = 1 << 20);
    cluster.settle(2);
    let id = cluster.leader(ROOT).unwrap();
    for round in 0..10 {
        let value = incompressible_text(4_991 + round);
        cluster.write_many(id, ROOT, 100, |n| format!("k{n:03}"), &value);
        cluster.run(1_000);
    }
    (cluster, id)
}

fn sizes(cluster: &Cluster, id: NodeId) -> (u64, u64) {
    let pressure = cluster.applier(id).pressure();
    (pressure.file_bytes, pressure.in_use_bytes)
}

#[test]
fn defragmenting_gives_the_files_space_back_while_others_write() {
    let (mut cluster, id) = loose_store(1);
    delete(&mut cluster, id, "k010", "l");
    compact(&mut cluster, id);
    cluster.run(3_000);
    let (before, _) = sizes(&cluster, id);
    let first = defragment(&mut cluster, id);
    let second = defragment(&mut cluster, id);
    assert_eq!(cluster.wait(second), Ok(Answer::Defragmented { began: false }));
    let mut writes = 0;
    while !cluster.answers.contains_key(&first) {
        put(&mut cluster, id, "busy", 3_000).expect("nobody waits");
        writes += 1;
        assert!(writes < 2_000, "it never ends");
    }
    assert_eq!(cluster.answers[&first], Ok(Answer::Defragmented { began: true }));
    assert!(writes > 3, "{writes} writes meanwhile");
    compact(&mut cluster, id);
    let third = defragment(&mut cluster, id);
    assert_eq!(cluster.wait(third), Ok(Answer::Defragmented { began: true }));
    let (after, in_use) = sizes(&cluster, id);
    assert!(after < before / 4, "{after} of {before}");
    // Allow 64 KiB for the pages that every checkpoint rewrites: the file holds both their old and
    // their new copies.
    assert!(after <= in_use + (64 << 10), "{in_use} in use of {after}");
    let report = cluster.applier(id).store().verify().unwrap();
    assert!(report.is_clean(), "{report:?}");
    assert_eq!(cluster.value(id, ROOT, "k005").unwrap(), incompressible_text(5_000));
}

#[test]
fn a_crash_in_the_middle_of_a_defragmentation_loses_nothing() {
    let (mut cluster, id) = loose_store(3);
    delete(&mut cluster, id, "k010", "l");
    compact(&mut cluster, id);
    cluster.run(2_000);
    for ms in (10..400).step_by(30) {
        defragment(&mut cluster, id);
        cluster.run(ms);
        cluster.restart(id);
        let report = cluster.applier(id).store().verify().unwrap();
        assert!(report.is_clean(), "{report:?}");
    }
    cluster.converge(2);
    let token = defragment(&mut cluster, id);
    cluster.wait(token).unwrap();
    assert_eq!(cluster.value(id, ROOT, "k005").unwrap(), incompressible_text(5_000));
}

#[test]
fn a_file_that_is_much_too_long_is_shortened_by_itself() {
    let (mut cluster, id) = loose_store(1);
    let (before, _) = sizes(&cluster, id);
    cluster.config(id).checkpoint.slack_bytes = 256 << 10;
    cluster.restart(id);
    delete(&mut cluster, id, "k010", "l");
    compact(&mut cluster, id);
    cluster.run(20_000);
    let (after, in_use) = sizes(&cluster, id);
    assert!(
        after < before / 4 && after <= in_use + in_use / 4 + (256 << 10),
        "{after} of {before}, {in_use}"
    );
}

#[test]
fn a_file_that_regrows_between_compactions_stops_shrinking() {
    let (mut cluster, id) = Cluster::led(1, 1, |config| config.checkpoint.slack_bytes = 256 << 10);
    let mut cycle = || {
        (0..40).for_each(|_| _ = put(&mut cluster, id, "key", 100_000).unwrap());
        cluster.run(3_000);
        compact(&mut cluster, id);
        cluster.run(20_000);
        sizes(&cluster, id).0 >> 20
    };
    let megabytes = [cycle(), cycle(), cycle()];
    assert!(megabytes[0] == 0 && megabytes[1] >= 3 && megabytes[2] >= 3, "{megabytes:?}");
    cluster.run_until("the space is given up", 16 * 60_000, |it| sizes(it, id).0 < 1 << 20);
}

#[test]
fn pending_writes_count_against_the_quota() {
    const QUOTA: u64 = 2 << 20;
    let mut cluster = Cluster::new(1, 1, |config| config.core.quota_bytes = QUOTA);
    let id = cluster.ids()[0];
    let value = incompressible_text(100_000);
    let tokens: Vec<Token> =
        (0..100).map(|n| cluster.put(id, ROOT, &format!("k{n:03}"), &value)).collect();
    let taken = tokens.iter().filter(|token| cluster.wait(**token).is_ok()).count();
    assert!((10..21).contains(&taken), "{taken} of 100 KB each into 2 MiB");
    let held = cluster.applier(id).pressure().in_use_bytes;
    assert!(held < QUOTA * 9 / 8, "{held}");
}
