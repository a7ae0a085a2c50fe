//! Damaged log entries on three members. The first test is the experiment of "Protocol-Aware
//! Recovery for Consensus-Based Storage" (Alagappan et al., FAST 2018).

use super::*;
use crate::store_damage::voter_and_learner;
use quorate_dst::world::cluster::erase_second_copy;
use quorate_engine::boot::boot;
use quorate_engine::boot::damage::discard_damaged_entries;
use quorate_engine::core::action::StopReason;
use quorate_engine::core::effect::Effect;
use quorate_engine::repair::RepairMessage;
use quorate_storage::io::SECTOR_BYTES;
use std::path::PathBuf;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];
/// Several election timeouts.
const LONG_MS: u64 = 600;

fn tune(config: &mut BootConfig) {
    config.core.tick_ms = 10;
    config.wal.segment_bytes = 16 << 10;
}

fn started() -> Cluster {
    let mut cluster = Cluster::settled(3, 1, tune);
    cluster.run_until("WAL format 2", 5_000, |cluster| {
        cluster.ids().iter().all(|id| cluster.member(*id).log.wal.has_mirrors())
    });
    cluster.run(200);
    cluster
}

/// Writes `key` through the leader, and returns the index of its entry.
fn write(cluster: &mut Cluster, key: &str) -> LogIndex {
    let leader = cluster.leader(ROOT).expect("a leader");
    cluster.write(leader, ROOT, key, "value").expect("a quorum");
    applied(cluster, leader)
}

fn applied(cluster: &Cluster, id: NodeId) -> LogIndex {
    cluster.applier(id).meta(ROOT).expect("the root group").applied
}

/// Returns the WAL file that holds log entry `index` on member `id`, and the offset in bits at
/// which the entry's data starts.
fn bit_of(cluster: &Cluster, id: NodeId, index: LogIndex) -> (PathBuf, u64) {
    let (path, data) =
        cluster.member(id).log.wal.location_of(ROOT, index).expect("a written entry");
    (path, data.start * 8)
}

fn has(cluster: &Cluster, id: NodeId, key: &str) -> bool {
    cluster.value(id, ROOT, key).is_some()
}

#[test]
fn a_log_is_recovered_exactly_if_each_entry_has_a_good_copy() {
    let mut cluster = started();
    let indexes = KEYS.map(|key| write(&mut cluster, key));
    cluster.converge(1);
    // A later batch proves that the four entries were synced.
    write(&mut cluster, "later");
    cluster.converge(1);
    let ids = cluster.ids();
    let bits: Vec<_> = ids.iter().map(|id| indexes.map(|it| bit_of(&cluster, *id, it))).collect();
    ids.iter().for_each(|id| cluster.crash(*id));
    let disks: Vec<MemDisk> = ids.iter().map(|id| cluster.disk(*id).fork()).collect();

    // Each pattern takes the disks back in time.
    cluster.disable_invariants();
    let (mut recovered, mut stopped) = (0, 0);
    for pattern in 0..1 << 12 {
        let is_damaged = |member: usize, entry: usize| pattern >> (4 * member + entry) & 1 == 1;
        for (member, id) in ids.iter().enumerate() {
            let disk = disks[member].fork();
            let damaged = bits[member].iter().enumerate().filter(|(it, _)| is_damaged(member, *it));
            damaged.for_each(|(_, (path, bit))| disk.flip_bit(path, *bit));
            cluster.slot(*id).disk = disk;
            cluster.start(*id);
        }
        match (0..4).find(|entry| (0..3).all(|member| is_damaged(member, *entry))) {
            None => {
                cluster.run_until(&format!("recovery from {pattern:012b}"), 10_000, |cluster| {
                    let is_whole = |id: &NodeId| {
                        cluster.member(*id).log.wal.damaged_entries().is_empty()
                            && has(cluster, *id, "later")
                    };
                    cluster.leader(ROOT).is_some() && ids.iter().all(is_whole)
                });
                assert!(ids.iter().all(|id| KEYS.iter().all(|key| has(&cluster, *id, key))));
                recovered += 1;
            }
            Some(lost) => {
                cluster.run(LONG_MS);
                assert_eq!(cluster.leader(ROOT), None, "{pattern:012b}");
                for id in &ids {
                    assert!(applied(&cluster, *id) < indexes[lost], "{pattern:012b}");
                    let (_, last) = cluster.member(*id).core.logged(ROOT).expect("a log");
                    assert!(last > indexes[3], "{pattern:012b} cut the log");
                }
                stopped += 1;
            }
        }
        ids.iter().for_each(|id| cluster.crash(*id));
    }
    assert_eq!((recovered, stopped), (2_401, 1_695));
}

/// Returns a stopped three-member cluster and its member IDs. The first two members have the
/// acknowledged key `a` in their last WAL batch, and the third does not have it. Also returns where
/// the first two have the log entry for `a`, as `bit_of` does.
fn with_tail() -> (Cluster, [NodeId; 3], [(PathBuf, u64); 2]) {
    let mut cluster = started();
    let intact = cluster.leader(ROOT).expect("a leader");
    let others = cluster.others(intact);
    let (damaged, behind) = (others[0], others[1]);
    cluster.crash(behind);
    let token = cluster.put(intact, ROOT, "a", &"x".repeat(3 * SECTOR_BYTES));
    cluster.step_until("the acknowledgement", |cluster| cluster.answers.contains_key(&token));
    cluster.answers[&token].as_ref().expect("a quorum");
    let bits = [damaged, intact].map(|id| bit_of(&cluster, id, applied(&cluster, intact)));
    cluster.crash(damaged);
    cluster.crash(intact);
    (cluster, [damaged, intact, behind], bits)
}

/// Like `with_tail`, but the first member's log entry for `a` has a flipped bit.
fn with_damaged_tail() -> (Cluster, [NodeId; 3]) {
    let (mut cluster, ids, [(path, bit), _]) = with_tail();
    cluster.disk_to_damage(ids[0]).flip_bit(&path, bit);
    (cluster, ids)
}

/// Like `with_tail`, but calls `harm` for both copies of the entry, and starts all members.
fn without_a_good_copy(harm: fn(&MemDisk, PathBuf, u64)) -> (Cluster, [NodeId; 3]) {
    let (mut cluster, ids, bits) = with_tail();
    for (id, (path, bit)) in ids.iter().zip(bits) {
        harm(&cluster.disk_to_damage(*id), path, bit);
    }
    ids.into_iter().for_each(|id| cluster.start(id));
    (cluster, ids)
}

#[test]
fn an_entry_that_two_members_had_synced_is_kept_when_both_copies_are_damaged() {
    let (mut cluster, ids) = without_a_good_copy(|disk, path, bit| disk.flip_bit(path, bit));
    cluster.run(5 * LONG_MS);
    assert_eq!(cluster.leader(ROOT), None);
    let damaged = ids.map(|id| cluster.member(id).core.repair_status().damaged_entries);
    assert_eq!(damaged, [1, 1, 0]);
}

#[test]
fn an_entry_that_is_torn_on_two_members_is_discarded() {
    let (mut cluster, ids) = without_a_good_copy(|disk, path, bit| {
        let sector = (bit / 8).next_multiple_of(SECTOR_BYTES as u64);
        disk.overwrite(path, sector, &[0; SECTOR_BYTES]);
    });
    // Both copies of a committed entry look as if they had never been synced.
    cluster.disable_invariants();
    cluster.settle(1);
    write(&mut cluster, "b");
    cluster.converge(1);
    assert!(ids.iter().all(|id| has(&cluster, *id, "b") && !has(&cluster, *id, "a")));
}

/// Returns a voter and a learner that both have the key `a`. The voter is stopped, and both of its
/// copies look like a torn write.
fn only_voter_with_zeroed_tail() -> (Cluster, NodeId, NodeId) {
    let (mut cluster, voter, learner) = voter_and_learner();
    cluster.run_until("WAL format 2", 5_000, |it| it.member(voter).log.wal.has_mirrors());
    cluster.run(1_000);
    cluster.put(voter, ROOT, "a", &"x".repeat(3 * SECTOR_BYTES));
    cluster.step_until("the learner's copy", |cluster| has(cluster, learner, "a"));
    let wal = &cluster.member(voter).log.wal;
    let (path, data) = wal.location_of(ROOT, applied(&cluster, learner)).expect("a written entry");
    cluster.crash(voter);
    erase_second_copy(&cluster.disk_to_damage(voter), &path, &data);
    let sector = data.start.next_multiple_of(SECTOR_BYTES as u64);
    cluster.disk_to_damage(voter).overwrite(path, sector, &[0; SECTOR_BYTES]);
    (cluster, voter, learner)
}

#[test]
fn the_only_voter_repairs_its_last_entry_from_a_learner() {
    let (mut cluster, voter, _) = only_voter_with_zeroed_tail();
    cluster.start(voter);
    cluster.run(200);
    cluster.settle_at(voter, 1);
    write(&mut cluster, "b");
    assert!(has(&cluster, voter, "a"));
    assert_eq!(cluster.member(voter).core.repair_status().entries_repaired, 1);
}

#[test]
fn the_only_voter_stops_waiting_for_a_learner_that_is_down() {
    let (mut cluster, voter, learner) = only_voter_with_zeroed_tail();
    cluster.crash(learner);
    // The only good copy of a committed entry is given up.
    cluster.disable_invariants();
    cluster.start(voter);
    cluster.settle_at(voter, 1);
    write(&mut cluster, "b");
    assert_eq!(cluster.member(voter).core.repair_status().entries_discarded, 1);
}

#[test]
fn a_damaged_tail_does_not_help_to_elect_a_leader_without_it() {
    let (mut cluster, [damaged, intact, behind]) = with_damaged_tail();
    [damaged, behind].into_iter().for_each(|id| cluster.start(id));
    cluster.run(5 * LONG_MS);
    assert_eq!(cluster.leader(ROOT), None);
    cluster.start(intact);
    cluster.run_until("the key everywhere", 10_000, |cluster| {
        cluster.ids().iter().all(|id| has(cluster, *id, "a"))
    });
}

#[test]
fn the_operator_can_give_up_a_tail_whose_only_good_copy_is_lost() {
    let (mut cluster, [damaged, _, behind]) = with_damaged_tail();
    let (disk, config) = (dyn_disk(&cluster.disk(damaged)), cluster.config(damaged).clone());
    // An acknowledged write is lost.
    cluster.disable_invariants();
    let discard = |is_dry_run| discard_damaged_entries(&disk, &config, is_dry_run).expect("a log");
    assert_eq!([true, true, false, false].map(|it| discard(it).len()), [1, 1, 1, 0]);
    [damaged, behind].into_iter().for_each(|id| cluster.start(id));
    cluster.settle(1);
    write(&mut cluster, "b");
    cluster.converge(1);
    assert!(has(&cluster, behind, "b") && !has(&cluster, behind, "a"));
}

#[test]
fn an_old_copy_of_a_directory_is_detected_after_every_other_member_has_restarted() {
    let mut cluster = started();
    let [reverted, others @ ..] = &cluster.ids()[..] else { panic!("three members") };
    // Process IDs are random, so the newer of two reports may have the lower one.
    cluster.run(2 * quorate_engine::core::SCAN_MS);
    cluster.crash(*reverted);
    cluster.config(*reverted).core.origin = 1;
    cluster.start(*reverted);
    cluster.run(LONG_MS);
    let (reverted, copy) = (*reverted, cluster.disk(*reverted).fork());
    write(&mut cluster, "after the copy");
    cluster.run(2 * quorate_engine::core::SCAN_MS);
    cluster.crash(reverted);
    let current = cluster.disk(reverted);
    for &id in others {
        cluster.restart(id);
        cluster.run(LONG_MS);
    }
    cluster.disable_invariants();
    cluster.slot(reverted).disk = copy;
    // Restart the member repeatedly, as a supervisor would. It must detect the outdated copy of its
    // data directory every time.
    for _ in 0..5 {
        cluster.start(reverted);
        cluster.run_until("the stop", 2_000, |it| it.stopped(reverted).is_some());
        let stopped = cluster.stopped(reverted);
        assert!(matches!(stopped, Some(StopReason::OlderCopy { .. })), "{stopped:?}");
        cluster.crash(reverted);
    }
    cluster.slot(reverted).disk = current;
    cluster.start(reverted);
    cluster.run(2 * LONG_MS);
    write(&mut cluster, "afterwards");
    cluster.converge(1);
    assert!(has(&cluster, reverted, "afterwards"));
}

#[test]
fn a_restarted_member_gets_its_earlier_wal_position_even_if_it_reports_first() {
    use quorate_engine::repair::{RepairMessage, WalPosition};
    let mut cluster = started();
    let (member, peer) = (cluster.ids()[0], cluster.ids()[1]);
    cluster.run(LONG_MS);
    let origin = cluster.config(member).core.origin;
    cluster.crash(member);
    cluster.run(100);
    // The next process's report arrives before the peer's own connection is up.
    let positions = vec![WalPosition { member, origin: origin + 1, batches: 10_000 }];
    let report = RepairMessage::WalPositions { positions, is_outdated: false };
    cluster.intercepts = |message| matches!(message, NodeMessage::Repair(_));
    cluster.deliver(member, peer, NodeMessage::Repair(Box::new(report)));
    cluster.run(10);
    cluster.intercepted.clear();
    cluster.start(member);
    cluster.run(500);
    let mut sent = cluster.intercepted.iter().filter(|it| (it.from, it.to) == (peer, member));
    assert!(sent.any(|it| {
        let NodeMessage::Repair(message) = &it.message else { return false };
        let RepairMessage::WalPositions { positions, .. } = &**message else { return false };
        positions.iter().any(|it| (it.member, it.origin) == (member, origin))
    }));
}

#[test]
fn a_member_on_an_older_copy_of_its_disk_ends_and_costs_its_leader_nothing() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    cluster.write(cluster.follower(ROOT), ROOT, "a", "1").expect("all are there");
    cluster.converge(1);
    let id = cluster.follower(ROOT);
    let copy = cluster.disk(id).fork();
    let tokens: Vec<_> = (0..20).map(|n| cluster.put(id, ROOT, "b", &n.to_string())).collect();
    cluster.wait_all(&tokens);
    cluster.converge(1);
    // Wait until the leader knows that the follower has the entries.
    cluster.run(500);
    cluster.crash(id);
    cluster.disable_invariants();
    cluster.slot(id).disk = copy;
    cluster.start(id);
    let leader = cluster.leader(ROOT).expect("the others are there");
    let sent = |cluster: &Cluster| cluster.member(leader).core.counters().1;
    let (before, at) = (sent(&cluster), cluster.now_ms());
    cluster.run_until("it ends", 10_000, |cluster| cluster.stopped(id).is_some());
    let stopped = cluster.stopped(id);
    assert!(
        matches!(stopped, Some(StopReason::OlderCopy { acked, last }) if last < acked),
        "{stopped:?}"
    );
    // The leader must not flood the outdated member with messages. The bound of ten per tick covers
    // normal traffic: heartbeats to both followers, ReadIndex heartbeats for leases and reads, and
    // the Raft log probes that those heartbeats trigger.
    let (messages, ticks) = (sent(&cluster) - before, (cluster.now_ms() - at) / 100 + 1);
    assert!(messages < 10 * ticks, "{messages} messages in {ticks} heartbeats");
    assert_eq!(cluster.leader(ROOT), Some(leader), "and disturbs nobody");
    cluster.write(leader, ROOT, "c", "1").expect("the others serve");
}

#[test]
fn a_damaged_entry_is_requested_before_any_handshake() {
    let mut cluster = started();
    let id = cluster.leader(ROOT).unwrap();
    cluster.run_until("a checkpoint", 2_000, |it| it.applier(id).unsaved_entries() == 0);
    let [index, _] = ["a", "later"].map(|key| write(&mut cluster, key));
    let (path, bit) = bit_of(&cluster, id, index);
    cluster.crash(id);
    cluster.disk(id).flip_bit(&path, bit);
    let mut core = boot(dyn_disk(&cluster.disk(id)), cluster.config(id).clone()).unwrap().core;
    core.handle(Action::Tick { now_ms: 0 });
    assert!(core.end_iteration().iter().any(|effect| {
        let Effect::Send { message: NodeMessage::Repair(sent), .. } = effect else { return false };
        matches!(**sent, RepairMessage::EntryRequest(_))
    }));
}
