//! A follower needs only one Raft snapshot, however many entries are written during the transfer.

use super::*;
use quorate_dst::world::cluster::applier::drop_page_cache;
use quorate_dst::world::slot::initial_member_id;
use quorate_engine::repair::RepairAction;
use quorate_engine::types::Message;

fn follower() -> NodeId {
    initial_member_id(2)
}

fn is_chunk(frame: &NodeMessage) -> bool {
    matches!(frame, NodeMessage::SnapshotChunk(_))
}

fn is_append_to_follower(frame: &NodeMessage) -> bool {
    carries(frame, |Message { to, body, .. }| {
        *to == follower() && matches!(body, MessageBody::Append { .. })
    })
}

/// Writes enough entries for several checkpoints, each of which trims the Raft log.
fn write_and_trim(cluster: &mut Cluster) {
    let writer = cluster.others(follower())[0];
    for _ in 0..5 {
        let now = cluster.now_ms();
        cluster.write_many(writer, ROOT, 25, |n| format!("k{now}-{n}"), "value");
        cluster.run(200);
    }
}

/// Returns a cluster whose follower is fetching a snapshot, and whose chunks are intercepted.
fn fetching() -> Cluster {
    fetching_with(tiny_chunks)
}

fn tiny_chunks(config: &mut BootConfig) {
    short_log(config);
    config.core.bounds.log_cache_bytes_max = 256;
    config.chunk_bytes = 1;
}

fn fetching_with(tune: fn(&mut BootConfig)) -> Cluster {
    let mut cluster = Cluster::settled(3, 1, tune);
    cluster.crash(follower());
    cluster.settle_at(cluster.others(follower())[0], 1);
    write_and_trim(&mut cluster);
    cluster.intercepts = is_chunk;
    cluster.start(follower());
    cluster.step_until("the first chunk", |cluster| !cluster.intercepted.is_empty());
    cluster
}

fn deliver_intercepted(cluster: &mut Cluster) {
    for held in std::mem::take(&mut cluster.intercepted) {
        cluster.deliver(held.from, held.to, held.message);
    }
}

/// Lets the follower install its snapshot, but withholds the entries after it.
fn install_without_appends(cluster: &mut Cluster) {
    write_and_trim(cluster);
    cluster.intercepts = is_append_to_follower;
    deliver_intercepted(cluster);
    cluster.run_until("the installation", 10_000, |cluster| snapshots_fetched(cluster) == 1);
}

fn catch_up(cluster: &mut Cluster) {
    cluster.intercepts = |_| false;
    cluster.converge(1);
    // A snapshot is counted only once it is in a checkpoint.
    cluster.run(1_000);
}

fn snapshots_fetched(cluster: &Cluster) -> u64 {
    cluster.member(follower()).core.counters().0.snapshots_fetched
}

fn leaders_log_length(cluster: &Cluster) -> u64 {
    let status = cluster.member(cluster.leader(ROOT).unwrap()).core.status(ROOT).unwrap();
    status.last.0 - status.start.0
}

#[test]
fn entries_are_kept_until_the_follower_has_caught_up() {
    let mut cluster = fetching();
    install_without_appends(&mut cluster);
    write_and_trim(&mut cluster);
    catch_up(&mut cluster);
    assert_eq!(snapshots_fetched(&cluster), 1);
    write_and_trim(&mut cluster);
    assert!(leaders_log_length(&cluster) < 100, "the entries are trimmed afterwards");
}

#[test]
fn entries_are_not_kept_for_a_follower_that_stops_after_the_installation() {
    let mut cluster = fetching();
    install_without_appends(&mut cluster);
    write_and_trim(&mut cluster);
    assert!(leaders_log_length(&cluster) > 100);
    cluster.crash(follower());
    cluster.run(5_000);
    write_and_trim(&mut cluster);
    assert!(leaders_log_length(&cluster) < 100);
}

#[test]
fn a_follower_gets_another_snapshot_if_an_entry_that_was_kept_for_it_is_damaged() {
    let mut cluster = fetching();
    install_without_appends(&mut cluster);
    write_and_trim(&mut cluster);
    let leader = cluster.leader(ROOT).unwrap();
    let next = cluster.member(follower()).core.status(ROOT).unwrap().last.next();
    let (path, data) = cluster.member(leader).log.wal.location_of(ROOT, next).unwrap();
    cluster.disk_to_damage(leader).flip_bit(&path, data.start * 8);
    drop_page_cache(&cluster.disk(leader));
    catch_up(&mut cluster);
    assert_eq!(snapshots_fetched(&cluster), 2);
}

#[test]
fn entries_are_kept_after_a_transfer_of_more_than_ten_minutes() {
    let mut cluster = fetching();
    while cluster.now_ms() < 620_000 {
        cluster.run(10_000);
        deliver_intercepted(&mut cluster);
    }
    assert_eq!(snapshots_fetched(&cluster), 0);
    install_without_appends(&mut cluster);
    write_and_trim(&mut cluster);
    catch_up(&mut cluster);
    assert_eq!(snapshots_fetched(&cluster), 1);
}

/// Delivers the chunks in order, as a link that needs `chunk_ms` for each would, until the last one
/// has arrived. Returns how many of them were repetitions.
fn fetch_over_narrow_link(cluster: &mut Cluster, chunk_ms: u64) -> usize {
    let mut cursors = Vec::new();
    let mut repetitions = 0;
    loop {
        cluster.run(chunk_ms);
        let held = cluster.intercepted.remove(0);
        let NodeMessage::SnapshotChunk(chunk) = held.message.clone() else { unreachable!() };
        cluster.deliver(held.from, held.to, held.message);
        if chunk.last {
            assert!(cursors.len() >= 5, "the snapshot has only {} chunks", cursors.len());
            return repetitions;
        }

        if cursors.contains(&chunk.after) {
            repetitions += 1;
            assert!(repetitions < 100, "the link carries only repetitions");
        } else {
            cursors.push(chunk.after);
        }
    }
}

#[test]
fn repeated_requests_for_chunks_do_not_congest_a_narrow_link() {
    let mut cluster = fetching();
    let repetitions = fetch_over_narrow_link(&mut cluster, 5_000);
    assert!(repetitions < 10, "{repetitions} chunks were repeated");
    cluster.run_until("the installation", 1_000, |it| snapshots_fetched(it) == 1);
}

#[test]
fn a_longer_election_timeout_gives_each_chunk_more_time() {
    let mut cluster = fetching_with(|config| {
        tiny_chunks(config);
        config.chunk_bytes = 500;
        config.core.election_ticks = 50;
    });
    fetch_over_narrow_link(&mut cluster, 25_000);
    cluster.run_until("the installation", 1_000, |it| snapshots_fetched(it) == 1);
}

#[test]
fn a_fetch_ends_when_another_leader_is_known() {
    let mut cluster = fetching();
    // An offer from the next leader would replace the fetch.
    cluster.intercepts =
        |frame| carries(frame, |it| matches!(it.body, MessageBody::Snapshot { .. }));
    cluster.crash(cluster.leader(ROOT).unwrap());
    cluster.step_until("another leader", |it| it.leader(ROOT).is_some());
    assert!(cluster.member(follower()).core.is_fetching(ROOT));
    cluster
        .run_until("the end of the fetch", 500, |it| !it.member(follower()).core.is_fetching(ROOT));
    catch_up(&mut cluster);
}

#[test]
fn a_configuration_change_that_a_snapshot_has_overtaken_is_not_reported_as_refused() {
    let (mut cluster, leader) = Cluster::led(3, 1, |config| {
        short_log(config);
        config.core.healthy_ms = 100;
    });
    let status = |it: &Cluster| it.member(follower()).core.status(ROOT).unwrap();
    cluster.run(1_000);
    let applied = status(&cluster).applied;
    cluster.hold_applies(follower());
    let change = MembershipChange::Add { peer_urls: url(4), learner: true, unix_seconds: 1 };
    cluster.reconfigure(leader, change).unwrap();
    cluster.run(200);
    assert_eq!(cluster.hold_applies(follower())[0].entries[0].kind, EntryKind::ConfChange);
    cluster.cut(leader, follower());
    (0..2).for_each(|_| write_and_trim(&mut cluster));
    cluster.heal();
    cluster.step_until("the installation", |it| {
        it.applier(follower()).meta(ROOT).unwrap().applied > applied
    });

    // The held job runs while the snapshot is not durable, and so unknown to Raft.
    cluster.plan().sync_us = 200_000;
    cluster.release_applies(follower());
    cluster.run(20);
    assert_eq!((cluster.member(follower()).state.waiting(), snapshots_fetched(&cluster)), (0, 0));
    assert_eq!(status(&cluster).applied, applied);
    cluster.run_until("the new configuration", 5_000, |it| status(it).conf.learners.len() == 1);
}

#[test]
fn a_damaged_leader_backs_off_between_snapshots_until_it_is_repaired() {
    let mut cluster = fetching();
    let leader = cluster.leader(ROOT).unwrap();
    // The leader can neither be repaired nor transfer its leadership.
    cluster.intercepts = |frame| {
        is_chunk(frame)
            || matches!(frame, NodeMessage::Repair(_))
            || carries(frame, |it| matches!(it.body, MessageBody::TimeoutNow))
    };
    cluster.disk_to_damage(leader);
    let damage = RepairAction::Quarantined { group: ROOT, can_reopen: false };
    cluster.tell(leader, Action::Repair(damage));
    let mut failed_transfers = 0;
    for _ in 0..100 {
        cluster.run(100);
        for held in std::mem::take(&mut cluster.intercepted) {
            if let NodeMessage::SnapshotChunk(chunk) = held.message {
                let meta_index = chunk.meta_index;
                let gone = NodeMessage::SnapshotGone { group: ROOT, id: 0, meta_index };
                cluster.deliver(held.from, held.to, gone);
                failed_transfers += 1;
            }
        }
    }
    assert_eq!(failed_transfers, 4, "the delays are 1, 2, 4 and 8 s");
    cluster.tell(leader, Action::Repair(RepairAction::Released(ROOT)));
    cluster.run_until("an offer", 500, |it| it.member(follower()).core.is_fetching(ROOT));
}
