//! Commands that are applied in steps.

use super::cluster::Cluster;
use crate::kv::mvcc::incompressible_text;
use crate::kv::types::command::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use crate::kv::types::{Command, GroupId, KeyRange, NodeId};
use crate::kv::{Action, Effect, Request};
use quorate_engine::workers::apply::{ApplyWorker, ApplyWorkerJob};
use quorate_engine::workers::store::StoreJob;

const LARGE: GroupId = GroupId(2);
const OTHER: GroupId = GroupId(3);
const KEYS: u64 = 40_000;
const CACHE_BYTES: u64 = 1 << 20;

fn ask(cluster: &mut Cluster, id: NodeId, command: Command) -> quorate_engine::core::action::Token {
    cluster.ask(id, |token| Action::Propose {
        group: LARGE,
        token,
        command: Request::from(command),
    })
}

fn worker(cluster: &mut Cluster) -> &mut ApplyWorker<crate::kv::mvcc::Keyspace> {
    &mut cluster.nodes.values_mut().next().unwrap().member.as_mut().unwrap().state
}

/// Returns a member whose apply worker has two jobs queued: the deletion of all keys in `LARGE`,
/// and then a put in `OTHER`.
fn about_to_delete() -> (Cluster, NodeId) {
    let mut cluster = Cluster::settled(1, 3, |it| it.store.cache_bytes = CACHE_BYTES as usize);
    let id = cluster.ids()[0];
    for first in (0..KEYS).step_by(100) {
        let put = |n| PutRequest { key: format!("key/{n:08}").into(), ..PutRequest::default() };
        let success = (first..first + 100).map(put).map(RequestOp::Put).collect();
        let token =
            ask(&mut cluster, id, Command::Txn(TxnRequest { success, ..Default::default() }));
        cluster.wait(token).unwrap();
    }
    cluster.run(3_000);
    cluster.nodes.get_mut(&id).unwrap().held_applies = Some(Vec::new());
    let range = KeyRange::new("key/", "key0");
    ask(&mut cluster, id, Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    cluster.run(100);
    cluster.put(id, OTHER, "k", "v");
    cluster.run(100);
    let jobs = cluster.nodes.get_mut(&id).unwrap().held_applies.take().unwrap();
    assert_eq!(jobs.iter().map(|job| job.group).collect::<Vec<_>>(), [LARGE, OTHER]);
    jobs.into_iter().for_each(|job| worker(&mut cluster).add(ApplyWorkerJob::Apply(job)));
    (cluster, id)
}

/// Runs one step of the apply worker, and completes any checkpoint that the step begins. Returns
/// the group whose new state the step made visible to readers, if any.
fn step(cluster: &mut Cluster) -> Option<GroupId> {
    let (now_ms, mut published) = (cluster.now_ms, None);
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
    cluster.crash(id);
    cluster.start(id).unwrap();
    assert_eq!(cluster.view(id, LARGE).live_keys(), KEYS);
    cluster.run_until("the deletion is replayed", 10_000, |it| it.view(id, LARGE).live_keys() == 0);
    cluster.run(3_000);
    assert_eq!(cluster.view(id, LARGE).revision(), revision + 1);
    let report = cluster.member(id).state.applier.store().verify().unwrap();
    assert!(report.is_clean(), "{report:?}");
}

#[test]
fn a_rewrite_that_cannot_spill_waits_for_disk_space() {
    let mut cluster = Cluster::settled(1, 3, |it| it.store.cache_bytes = CACHE_BYTES as usize);
    let (id, value) = (cluster.ids()[0], bytes::Bytes::from(incompressible_text(1 << 20)));
    let put = |n| PutRequest { key: format!("{n}").into(), ..PutRequest::default() };
    for n in 0..40 {
        let token =
            ask(&mut cluster, id, Command::Put(PutRequest { value: value.clone(), ..put(n) }));
        cluster.wait(token).unwrap();
    }
    cluster.run(3_000);
    let revision = cluster.view(id, LARGE).revision();
    cluster.nodes.get_mut(&id).unwrap().held_applies = Some(Vec::new());
    let success =
        (0..40).map(|n| RequestOp::Put(PutRequest { ignore_value: true, ..put(n) })).collect();
    ask(&mut cluster, id, Command::Txn(TxnRequest { success, ..Default::default() }));
    cluster.put(id, OTHER, "k", "v");
    cluster.run(100);
    let disk = cluster.nodes[&id].disk.clone();
    disk.set_capacity(Some(disk.used_bytes()));
    let jobs = cluster.nodes.get_mut(&id).unwrap().held_applies.take().unwrap();
    jobs.into_iter().for_each(|job| worker(&mut cluster).add(ApplyWorkerJob::Apply(job)));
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
