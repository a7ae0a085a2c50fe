//! The repair of a keyspace whose replicas are all damaged, by key range.

use super::*;
use quorate::kv::mvcc::BY_KEY;
use quorate_engine::core::effect::Effect;
use quorate_engine::repair::{RepairAction, RepairMessage};

const KEYS: usize = 90;

fn key(n: usize) -> String {
    format!("{n:01900}")
}

/// Starts one member for each of `places`, without the inner page of that number in the lowest level
/// of its key index, and without one leaf below it. Also returns a key below each page.
fn damaged(places: &[usize]) -> (Cluster, Vec<String>) {
    let mut cluster = Cluster::settled(places.len(), 1, |it| {
        it.chunk_bytes = 10_000;
        (it.core.trim.keep_entries, it.core.trim.step_entries) = (2, 1);
        it.core.trim.catch_up = quorate_engine::multiraft::CatchUp::Never;
    });
    cluster.run(1_000);
    let (ids, mut keys) = (cluster.ids(), Vec::new());
    cluster.write_many(ids[0], ROOT, KEYS, key, "value");
    cluster.run(3_000);
    for (id, place) in ids.iter().zip(places) {
        let store = cluster.applier(*id).store();
        let pages = |n| *store.path_to(ROOT, BY_KEY, key(n).as_bytes()).last_chunk::<2>().unwrap();
        let mut parents: Vec<_> = (0..KEYS).map(|n| (key(n), pages(n))).collect();
        parents.dedup_by_key(|(_, [parent, _])| *parent);
        let (key, pages) = parents.remove(*place);
        cluster.crash(*id);
        pages
            .into_iter()
            .for_each(|at| cluster.disk_to_damage(*id).overwrite(STORE, at, &[0; 4096]));
        keys.push(key);
    }
    for id in &ids {
        cluster.start(*id);
        cluster.tell(*id, Action::Repair(RepairAction::StartScrub(1)));
    }
    cluster.settle(1);
    (cluster, keys)
}

fn repaired(cluster: &Cluster) -> usize {
    let statuses = cluster.ids().into_iter().map(|id| cluster.member(id).core.repair_status());
    statuses.filter(|it| it.snapshots_installed > 0 && it.damaged_groups.is_empty()).count()
}

fn assert_is_repaired_under_writes(mut cluster: Cluster) {
    let (ids, mut writes) = (cluster.ids(), Vec::new());
    while repaired(&cluster) < ids.len() {
        assert!(writes.len() < 1_000, "only {} members are repaired", repaired(&cluster));
        let key = format!("new {}", writes.len());
        writes.push((cluster.put(ids[writes.len() % ids.len()], ROOT, &key, "value"), key));
        cluster.run(20);
    }
    writes.retain(|(token, _)| cluster.wait(*token).is_ok());
    assert!(!writes.is_empty());
    cluster.converge(1);
    for key in (0..KEYS).map(key).chain(writes.into_iter().map(|it| it.1)) {
        ids.iter().for_each(|id| assert_eq!(cluster.value(*id, ROOT, &key).unwrap(), "value"));
    }
}

#[test]
fn replicas_with_different_damaged_inner_pages_repair_each_other() {
    // With two members, one half of the adjacent ranges has to come from the member's own store.
    for places in [&[0, 1, 2][..], &[1, 2], &[1, 1, 2]] {
        assert_is_repaired_under_writes(damaged(places).0);
    }
}

#[test]
fn a_replica_that_has_stopped_applying_is_repaired_by_damaged_peers() {
    let (mut cluster, keys) = damaged(&[0, 1, 2]);
    let leader = cluster.leader(ROOT).unwrap();
    let at = cluster.ids().iter().position(|id| *id == leader).unwrap();
    cluster.put(leader, ROOT, &keys[at], "value");
    assert_is_repaired_under_writes(cluster);
}

#[test]
fn replicas_keep_serving_if_a_range_has_no_good_copy() {
    let (mut cluster, _) = damaged(&[1, 1, 1]);
    // The pauses must also end if their releases are lost.
    cluster.intercepts = |frame| matches!(frame, NodeMessage::Repair(it) if matches!(**it, RepairMessage::RangeRelease { .. }));
    for id in cluster.ids().into_iter().cycle().take(30) {
        cluster.write(id, ROOT, "new", "value").unwrap();
        cluster.run(1_000);
    }
    assert_eq!(repaired(&cluster), 0);
    let attempts = cluster.intercepted.len() / 2;
    assert!((2..=10).contains(&attempts), "{attempts}");
}

#[test]
fn damaged_replicas_keep_the_log_for_a_peer_that_has_the_only_good_copy() {
    let (mut cluster, _) = damaged(&[0, 1, 1]);
    let ids = cluster.ids();
    cluster.run(500);
    assert_eq!(repaired(&cluster), 0);
    cluster.crash(ids[0]);
    cluster.settle_at(ids[1], 1);
    for _ in 0..20 {
        cluster.write(ids[1], ROOT, "new", "value").unwrap();
        cluster.run(500);
    }
    cluster.start(ids[0]);
    cluster.tell(ids[0], Action::Repair(RepairAction::StartScrub(1)));
    assert_is_repaired_under_writes(cluster);
}

#[test]
fn ranges_of_different_states_are_not_combined() {
    let (mut cluster, _) = damaged(&[1, 2]);
    let has_offered = std::rc::Rc::new(std::cell::Cell::new(false));
    let flag = has_offered.clone();
    cluster.filter = Box::new(move |_, mut effect| {
        if let Effect::Send { message: NodeMessage::Repair(message), .. } = &mut effect
            && let RepairMessage::RangeOffer(offer) = &mut **message
        {
            offer.digest ^= 1;
            flag.set(true);
        }
        Some(effect)
    });
    cluster.run_until("an offer", 20_000, |_| has_offered.get());
    cluster.run(3_000);
    assert_eq!(repaired(&cluster), 0);
    cluster.filter = Box::new(|_, effect| Some(effect));
    assert_is_repaired_under_writes(cluster);
}
