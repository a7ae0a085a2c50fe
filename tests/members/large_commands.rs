//! Commands that are applied in steps.

use super::*;
use quorate::kv::Effect;
use quorate_engine::workers::apply::{ApplyWorker, ApplyWorkerJob, ApplyWorkerStep, Background};
use quorate_engine::workers::store::StoreJob;

const LARGE: GroupId = GroupId(2);
const OTHER: GroupId = GroupId(3);
const KEYS: u64 = 40_000;
const CACHE_BYTES: u64 = 1 << 20;

fn worker(cluster: &mut Cluster) -> &mut ApplyWorker<Keyspace> {
    &mut cluster.member_mut(cluster.ids()[0]).state
}

/// Returns a member whose apply worker has two jobs queued: the deletion of all keys in `LARGE`,
/// and then a put in `OTHER`.
fn about_to_delete() -> (Cluster, NodeId) {
    let (mut cluster, id) = Cluster::led(1, 3, |it| it.store.cache_bytes = CACHE_BYTES as usize);
    for first in (0..KEYS).step_by(100) {
        let put = |n| PutRequest { key: format!("key/{n:08}").into(), ..PutRequest::default() };
        let success = (first..first + 100).map(put).map(RequestOp::Put).collect();
        cluster
            .execute(id, LARGE, Command::Txn(TxnRequest { success, ..Default::default() }))
            .unwrap();
    }
    cluster.run(3_000);
    cluster.hold_applies(id);
    let range = KeyRange::new("key/", "key0");
    cluster.propose(id, LARGE, Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    cluster.run(100);
    cluster.put(id, OTHER, "k", "v");
    cluster.run(100);
    let jobs = cluster.hold_applies(id);
    assert_eq!(jobs.iter().map(|job| job.group).collect::<Vec<_>>(), [LARGE, OTHER]);
    cluster.release_applies(id);
    (cluster, id)
}

/// Runs one step of the apply worker, and completes any checkpoint that the step begins. Returns
/// the group whose new state the step made visible to readers, if any.
fn step(cluster: &mut Cluster) -> Option<GroupId> {
    let (now_ms, mut published) = (cluster.now_ms(), None);
    for effect in worker(cluster).step(now_ms).unwrap() {
        match effect {
            Effect::Publish(batch) => published = Some(batch.group),
            Effect::Store(StoreJob::Checkpoint(mut job)) => {
                worker(cluster).add(ApplyWorkerJob::Saved(Box::new(job.run().unwrap())));
            }
            _ => {}
        }
    }
    published
}

#[test]
fn a_large_deletion_is_one_revision_in_bounded_memory_and_holds_up_no_other_keyspace() {
    let (mut cluster, id) = about_to_delete();
    let revision = cluster.view(id, LARGE).revision();
    assert_eq!([step(&mut cluster), step(&mut cluster)], [None, Some(OTHER)]);
    while step(&mut cluster).is_none() {
        let view = cluster.view(id, LARGE);
        assert_eq!((view.live_keys(), view.revision()), (KEYS, revision));
        let dirty_bytes = worker(&mut cluster).applier.pressure().dirty_bytes;
        assert!(dirty_bytes < CACHE_BYTES / 2, "{dirty_bytes}");
    }
    let view = cluster.view(id, LARGE);
    assert_eq!((view.live_keys(), view.revision()), (0, revision + 1));
}

#[test]
fn a_checkpoint_and_a_crash_during_a_large_deletion_leave_no_part_of_it() {
    let (mut cluster, id) = about_to_delete();
    let revision = cluster.view(id, LARGE).revision();
    for _ in 0..3 {
        worker(&mut cluster).applier.force_checkpoint(LARGE).unwrap();
        (0..10).for_each(|_| assert_ne!(step(&mut cluster), Some(LARGE)));
    }
    assert!(worker(&mut cluster).applier.has_unfinished_command(LARGE));
    cluster.restart(id);
    assert_eq!(cluster.view(id, LARGE).live_keys(), KEYS);
    cluster.run_until("the deletion is replayed", 10_000, |it| it.view(id, LARGE).live_keys() == 0);
    cluster.run(3_000);
    assert_eq!(cluster.view(id, LARGE).revision(), revision + 1);
    let report = cluster.applier(id).store().verify().unwrap();
    assert!(report.is_clean(), "{report:?}");
}

#[test]
fn a_defragmentation_goes_on_beside_a_large_deletion() {
    let (mut cluster, _) = about_to_delete();
    let now_ms = cluster.now_ms();
    step(&mut cluster);
    worker(&mut cluster).add(ApplyWorkerJob::Defragment);

    let mut defragmentation_steps = 0;
    while worker(&mut cluster).applier.has_unfinished_command(LARGE) {
        let next = worker(&mut cluster).next(now_ms);
        defragmentation_steps += u32::from(matches!(
            next,
            Some(ApplyWorkerStep::Background(Background::Defragmentation))
        ));
        step(&mut cluster);
    }
    assert!(defragmentation_steps >= 3, "{defragmentation_steps} steps");

    while worker(&mut cluster).applier.is_defragmenting() {
        step(&mut cluster);
    }
    let report = worker(&mut cluster).applier.store().verify().unwrap();
    assert!(report.is_clean(), "{report:?}");
}

#[test]
fn a_rewrite_that_cannot_spill_waits_for_disk_space() {
    let mut cluster = Cluster::settled(1, 3, |it| it.store.cache_bytes = CACHE_BYTES as usize);
    let (id, value) = (cluster.ids()[0], bytes::Bytes::from(incompressible_text(1 << 20)));
    let put = |n| PutRequest { key: format!("{n}").into(), ..PutRequest::default() };
    for n in 0..40 {
        cluster
            .execute(id, LARGE, Command::Put(PutRequest { value: value.clone(), ..put(n) }))
            .unwrap();
    }
    cluster.run(3_000);
    let revision = cluster.view(id, LARGE).revision();
    cluster.hold_applies(id);
    let success =
        (0..40).map(|n| RequestOp::Put(PutRequest { ignore_value: true, ..put(n) })).collect();
    cluster.propose(id, LARGE, Command::Txn(TxnRequest { success, ..Default::default() }));
    cluster.put(id, OTHER, "k", "v");
    cluster.run(100);
    let disk = cluster.disk(id);
    disk.set_capacity(Some(disk.used_bytes()));
    cluster.release_applies(id);
    cluster.run(3_000);
    assert_eq!(
        (cluster.view(id, LARGE).revision(), cluster.view(id, OTHER).live_keys()),
        (revision, 1)
    );
    let dirty_bytes = worker(&mut cluster).applier.pressure().dirty_bytes;
    assert!(dirty_bytes < 24 << 20, "{dirty_bytes}");
    disk.set_capacity(None);
    cluster.run_until("the txn ends", 10_000, |it| it.view(id, LARGE).revision() == revision + 1);
}
