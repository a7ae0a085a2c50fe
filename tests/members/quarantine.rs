//! A group that meets a damaged page of the store is set aside, and reopened after the repair.

use super::*;
use quorate_dst::world::cluster::applier::{apply, damage, evict, next_entry};
use quorate_engine::StateMachine;
use quorate_engine::apply::QuarantineChange;
use quorate_engine::apply::snapshots::InstallReady;

/// The key of a lease in the store, which is easy to find in the file.
const LEASE_KEY: [u8; 8] = *b"aLeaseId";

fn grant(offset: i64) -> Command {
    Command::LeaseGrant { id: LeaseId(i64::from_be_bytes(LEASE_KEY) + offset), ttl_seconds: 600 }
}

/// Returns enough commands that the trees of keys and leases get pages of their own.
fn filling() -> impl Iterator<Item = quorate::kv::Request> {
    (10..30).flat_map(|n| [grant(n).into(), Etcd::put(&format!("filling-{n}"), "v")])
}

#[test]
fn a_reopened_group_replays_exactly_what_its_readers_have_seen() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let disk = cluster.disk(id);
    let applier = cluster.applier_mut(id);
    filling().for_each(|command| drop(apply(applier, command)));
    let mut log = vec![apply(applier, grant(0)), apply(applier, Etcd::put("a", "saved"))];
    evict(applier);
    let repair = damage(&disk, &LEASE_KEY);
    applier.load(GROUP).unwrap();
    log.extend(["b", "c"].map(|key| apply(applier, Etcd::put(key, "unsaved"))));
    let published = applier.state_hash(GROUP);
    log.push(next_entry(applier, grant(1)));
    assert!(applier.apply(GROUP, &log[4..]).unwrap().is_none());
    repair();
    applier.reopen(GROUP, &log[..3]).unwrap();
    assert!(applier.is_quarantined(GROUP), "an entry is still missing");
    applier.reopen(GROUP, &log).unwrap();
    assert_eq!(applier.state_hash(GROUP), published);
}

#[test]
fn a_group_that_was_damaged_at_startup_is_published_when_a_later_reopening_succeeds() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    for n in 0..20 {
        cluster.execute(id, GROUP, grant(n)).unwrap();
    }
    cluster.run(3_000);
    cluster.crash(id);
    let repair = damage(&cluster.disk_to_damage(id), &LEASE_KEY);
    cluster.start(id);
    let applier = cluster.applier_mut(id);
    assert!(applier.reopen(GROUP, &[]).unwrap().is_none());
    assert_eq!(applier.placeholder_view(GROUP).unwrap().leases().unwrap().len(), 0);
    repair();
    let batch = applier.reopen(GROUP, &[]).unwrap().expect("the state replaces the placeholder");
    assert!(batch.replaced.is_some() && !applier.is_quarantined(GROUP));
    assert_eq!(batch.view.leases().unwrap().len(), 20);
}

#[test]
fn a_group_that_loses_an_unsaved_snapshot_needs_another() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let disk = cluster.disk(id);
    let applier = cluster.applier_mut(id);
    filling().for_each(|command| drop(apply(applier, command)));
    apply(applier, Etcd::put("a-damaged-key", "saved"));
    let meta = applier.pin(GROUP).unwrap().unwrap().meta;
    evict(applier);
    let trees = Keyspace::TREES.iter().map(|&it| (it, applier.store().tree(GROUP, it))).collect();
    applier.install(InstallReady { group: GROUP, meta, trees }).unwrap().unwrap();
    let repair = damage(&disk, b"a-damaged-key");
    let entry = next_entry(applier, Etcd::put("a-damaged-key", "unsaved"));
    assert!(applier.apply(GROUP, &[entry]).unwrap().is_none());
    let changes = applier.take_quarantine_changes();
    assert!(matches!(changes[0], QuarantineChange::SnapshotLost(GROUP, _)), "{changes:?}");
    repair();
    applier.reopen(GROUP, &[]).unwrap();
    assert!(applier.is_quarantined(GROUP));
}
