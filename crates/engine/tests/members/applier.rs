//! A member's applier and apply worker, driven directly, without the core.

use super::*;
use quorate_dst::world::cluster::applier::{
    apply, checkpoint, damage, evict, finish, next_entry, round,
};
use quorate_engine::apply::CheckpointAttempt;
use quorate_engine::apply::snapshots::{InstallReady, SnapshotServer};
use quorate_engine::boot::boot;
use quorate_engine::codec::raft::encode_conf_change;
use quorate_engine::core::effect::Effect;
use quorate_engine::multiraft::wire::SnapshotFetch;
use quorate_engine::repair::ApplyRepairJob;
use quorate_engine::types::{ConfChange, ConfChangeKind};
use quorate_engine::workers::apply::{ApplyWorker, ApplyWorkerStep};
use quorate_engine::workers::store::StoreJob;
use quorate_storage::btree::{Store, Tree, TreeKind};

/// Runs the worker and its checkpoints until it has nothing left to do at `now_ms`.
fn work(worker: &mut ApplyWorker<Map>, now_ms: u64) {
    while worker.next(now_ms).is_some() {
        for effect in worker.step(now_ms).unwrap() {
            if let Effect::Store(StoreJob::Checkpoint(mut job)) = effect {
                worker.add(ApplyWorkerJob::Saved(Box::new(job.run().unwrap())));
            }
        }
    }
}

#[test]
fn a_checkpoint_reports_how_much_it_wrote() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let now_ms = cluster.now_ms();
    let worker = &mut cluster.member_mut(id).state;
    let entries = vec![next_entry(&worker.applier, Map::put("k", &"x".repeat(50_000)))];
    worker.add(ApplyWorkerJob::Apply(ApplyJob { group: GROUP, entries }));
    worker.add(ApplyWorkerJob::Stop);
    let (mut written, mut reported) = (Vec::new(), Vec::new());
    while !worker.is_over() {
        for effect in worker.step(now_ms).unwrap() {
            match effect {
                Effect::Store(StoreJob::Checkpoint(mut job)) => {
                    let done = job.run().unwrap();
                    written.push((done.written_bytes, 0, 0));
                    worker.add(ApplyWorkerJob::Saved(Box::new(done)));
                }
                Effect::Report(Event::Checkpointed(by)) => {
                    reported.push((by.requests, by.compaction, by.defragmentation));
                }
                _ => {}
            }
        }
    }
    assert!(written.iter().any(|(bytes, ..)| *bytes >= 50_000), "{written:?}");
    assert_eq!(reported, written);
}

#[test]
fn a_configuration_change_without_a_membership_change_is_ignored_only_in_the_root_group() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let applier = cluster.applier_mut(id);
    let changes = vec![(ConfChangeKind::AddLearner, NodeId(7))];
    let data = encode_conf_change(&ConfChange { changes, ..ConfChange::default() });
    for (group, is_adopted) in [(ROOT, false), (GROUP, true)] {
        let before = applier.meta(group).unwrap().clone();
        let (index, term) = (before.applied.next(), before.term);
        let entry = Entry { index, term, kind: EntryKind::ConfChange, data: data.clone() };
        let batch = applier.apply(group, &[entry]).unwrap().unwrap();
        assert_eq!(batch.confs[0].1.is_some(), is_adopted);
        assert_eq!(applier.meta(group).unwrap().conf != before.conf, is_adopted);
    }
}

/// That happens to entries which have waited for the WAL while a snapshot was installed.
#[test]
fn entries_that_the_state_already_has_do_not_set_the_published_index_back() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let applier = cluster.applier_mut(id);
    let early = next_entry(applier, Map::put("k", "1"));
    applier.apply(GROUP, std::slice::from_ref(&early)).unwrap();
    apply(applier, Map::put("k", "2"));

    let batch = applier.apply(GROUP, std::slice::from_ref(&early)).unwrap().unwrap();

    let effects = quorate_engine::core::effect::publish(Box::new(batch));
    assert!(matches!(effects[0], Effect::View { applied, .. } if applied == early.index.next()));
}

const RESERVE_FILE_BYTES: u64 = 2 << 20;

/// Applies a value of `bytes` bytes, fills the disk, and tries to checkpoint. Returns whether the
/// checkpoint ran.
fn checkpoint_on_a_full_disk(bytes: usize) -> (Cluster, NodeId, bool) {
    let (mut cluster, id) =
        Cluster::idle_member(|config| config.core.disk_reserve_bytes = 4 * RESERVE_FILE_BYTES);
    let disk = cluster.disk(id);
    let applier = cluster.applier_mut(id);
    assert_eq!(applier.store().reserve_file_bytes(), RESERVE_FILE_BYTES);
    apply(applier, Map::put("k", &"x".repeat(bytes)));
    while applier.store().reusable().releasable_bytes > 0 {
        let job = applier.begin_empty_checkpoint();
        finish(applier, job);
    }
    disk.set_capacity(Some(disk.used_bytes()));
    let has_run = match applier.try_begin_checkpoint().unwrap() {
        CheckpointAttempt::Begun(job) => {
            finish(applier, job);
            true
        }
        CheckpointAttempt::Postponed => false,
        CheckpointAttempt::Releasing(_) => panic!("there are no pages to release"),
    };
    (cluster, id, has_run)
}

#[test]
fn a_checkpoint_takes_little_more_from_the_reserve_file_than_it_lacks() {
    let (mut cluster, id, has_run) = checkpoint_on_a_full_disk(500_000);
    assert!(has_run);
    let taken = RESERVE_FILE_BYTES - cluster.applier_mut(id).store().reserve_file_bytes();
    assert!((400_000..700_000).contains(&taken), "{taken} bytes");
}

#[test]
fn a_postponed_checkpoint_keeps_the_reserve_file_and_reports_the_full_disk() {
    let (mut cluster, id, has_run) =
        checkpoint_on_a_full_disk(RESERVE_FILE_BYTES as usize + 500_000);
    assert!(!has_run);
    let applier = cluster.applier_mut(id);
    assert_eq!(applier.store().reserve_file_bytes(), RESERVE_FILE_BYTES);
    let (missing, free) = (applier.space().missing_bytes, applier.pressure().free_bytes);
    assert!((400_000..700_000).contains(&missing), "{missing} bytes are missing");
    assert!(free < RESERVE_FILE_BYTES + 100_000, "{free} bytes are free");
}

#[test]
fn the_worker_sleeps_until_a_held_back_checkpoint_may_be_retried() {
    let (mut cluster, id) = Cluster::idle_member(|config| config.core.disk_reserve_bytes = 0);
    let (disk, applied_ms) = (cluster.disk(id), cluster.now_ms());
    cluster.fill(id, 0);
    let worker = &mut cluster.member_mut(id).state;
    let entries = vec![next_entry(&worker.applier, Map::put("k", &"x".repeat(500_000)))];
    worker.add(ApplyWorkerJob::Apply(ApplyJob { group: GROUP, entries }));
    work(worker, applied_ms);
    let now_ms = applied_ms + 10_000;
    work(worker, now_ms);
    assert!(worker.applier.is_checkpoint_postponed());

    // Remove the obstacle before the retry, as the repair of a damaged page does. The worker does
    // not learn of this checkpoint, so its own is still overdue.
    disk.set_capacity(None);
    let Ok(CheckpointAttempt::Begun(job)) = worker.applier.try_begin_checkpoint() else {
        panic!("the disk has space")
    };
    finish(&mut worker.applier, job);
    work(worker, now_ms);
    assert!(!worker.applier.is_checkpoint_postponed());
    let wake_ms = worker.wake_at_ms();
    assert!(wake_ms > now_ms && worker.next(wake_ms - 1).is_none());
    assert!(matches!(worker.next(wake_ms), Some(ApplyWorkerStep::Save)));
}

#[test]
fn a_store_file_is_too_long_once_it_exceeds_its_contents_by_a_quarter_and_the_slack() {
    let (mut cluster, id) =
        Cluster::idle_member(|config| config.checkpoint.slack_bytes = 256 << 10);
    let applier = cluster.applier_mut(id);
    let mut is_too_long_after = |keys: u64, value: &str| {
        (0..keys).for_each(|key| _ = apply(applier, Map::put(&format!("k{key:02}"), value)));
        (0..3).for_each(|_| checkpoint(applier));
        applier.is_too_long()
    };
    assert!(!is_too_long_after(40, &"x".repeat(50_000)));
    assert!(!is_too_long_after(8, ""));
    assert!(is_too_long_after(16, ""));
}

#[test]
fn a_restarted_member_shrinks_its_store_file_although_it_has_nothing_to_checkpoint() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    for value in ["x".repeat(50_000), String::new()] {
        cluster.write_many(id, GROUP, 20, |n| format!("k{n}"), &value);
        cluster.run(2_000);
    }
    cluster.crash(id);
    cluster.config(id).checkpoint.slack_bytes = 256 << 10;
    let mut worker = boot(dyn_disk(&cluster.disk(id)), cluster.config(id).clone()).unwrap().state;
    work(&mut worker, 0);
    worker.applier.request_checkpoint();
    assert!(worker.applier.is_too_long() && !worker.applier.is_checkpoint_due());
    let (before, idle_ms) = (worker.applier.pressure().file_bytes, worker.idle_at_ms());
    work(&mut worker, idle_ms);
    let after = worker.applier.pressure().file_bytes;
    assert!(after < before / 2, "{after} of {before} bytes");
}

#[test]
fn an_evicted_group_is_loaded_to_apply_an_entry_or_to_offer_a_snapshot() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let applier = cluster.applier_mut(id);
    apply(applier, Map::put("a", "1"));
    let entries = [next_entry(applier, Map::put("b", "2"))];
    evict(applier);
    assert!(applier.apply(GROUP, &entries).unwrap().is_some());
    assert_eq!(
        ["a", "b"].map(|key| Map::get(&applier.view(GROUP).unwrap(), key).unwrap()),
        ["1", "2"]
    );
    evict(applier);
    let pin = applier.pin(GROUP).unwrap().expect("a snapshot");
    assert_eq!(pin.meta.index, entries[0].index);
}

#[test]
fn a_fetch_never_gets_another_groups_snapshot_at_the_same_index() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let pin = cluster.applier_mut(id).pin(GROUP).unwrap().expect("a snapshot");
    let (meta_index, mut server) = (pin.meta.index, SnapshotServer::new(1_000));
    server.offer(pin);
    let mut fetch =
        |group| server.serve(&SnapshotFetch { group, id: 0, meta_index, cursor: None }).unwrap();
    assert!(matches!(fetch(ROOT), NodeMessage::SnapshotGone { .. }));
    assert!(matches!(fetch(GROUP), NodeMessage::SnapshotChunk(_)));
}

#[test]
fn unsaved_changes_keep_a_group_loaded_and_get_a_checkpoint_after_twelve_rounds() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let applier = cluster.applier_mut(id);
    for is_empty in [false, true, false] {
        let entry = next_entry(applier, Map::put("a", "1"));
        let empty = Entry { kind: EntryKind::Empty, data: Bytes::new(), ..entry.clone() };
        applier.apply(GROUP, &[if is_empty { empty } else { entry }]).unwrap();
        for _ in 0..=12 {
            assert!(!applier.is_checkpoint_due());
            assert!(!round(applier));
        }
        assert!(applier.is_checkpoint_due());
        checkpoint(applier);
    }
    assert!(round(applier));
}

#[test]
fn a_checkpoint_keeps_an_evicted_group_that_could_not_be_loaded() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let (disk, text) = (cluster.disk(id), "x".repeat(300));
    let applier = cluster.applier_mut(id);
    apply(applier, Map::put("a", &text));
    evict(applier);
    let repair = damage(&disk, text.as_bytes());
    applier.load(GROUP).unwrap();
    assert!(applier.is_quarantined(GROUP));
    checkpoint(applier);
    repair();
    applier.reopen(GROUP, &[]).unwrap();
    assert!(!applier.is_quarantined(GROUP));
    assert_eq!(Map::get(&applier.view(GROUP).unwrap(), "a").unwrap(), text);
}

#[test]
fn jobs_stay_in_order_if_a_quarantine_begins_between_two_steps() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let (disk, now_ms, text) = (cluster.disk(id), cluster.now_ms(), "x".repeat(300));
    let worker = &mut cluster.member_mut(id).state;
    apply(&mut worker.applier, Map::put("a", &text));
    let [first, mut second] = ["1", "2"].map(|it| next_entry(&worker.applier, Map::put("b", it)));
    second.index = first.index.next();
    let job = |entry| ApplyWorkerJob::Apply(ApplyJob { group: GROUP, entries: vec![entry] });
    evict(&mut worker.applier);
    let repair = damage(&disk, text.as_bytes());
    worker.add(job(first));
    worker.applier.load(GROUP).unwrap();
    assert!(worker.applier.is_quarantined(GROUP));
    worker.add(job(second));
    work(worker, now_ms);
    repair();
    worker.add(ApplyWorkerJob::Repair(ApplyRepairJob::Reopen(GROUP)));
    work(worker, now_ms);
    let view = worker.applier.view(GROUP).unwrap();
    assert_eq!((view.writes, Map::get(&view, "b").unwrap()), (3, "2".into()));
}

const UNKNOWN: TreeKind = TreeKind(77);

fn unknown_tree(store: &Store, group: GroupId) -> Tree {
    let mut tree = store.empty_tree(group, UNKNOWN);
    tree.put(b"key", "value".into(), true).unwrap();
    tree
}

#[track_caller]
fn assert_refused<T>(result: Result<T, impl ToString>) {
    let error = result.err().expect("a refusal").to_string();
    assert!(error.contains("tree 77"), "{error}");
}

#[test]
fn a_snapshot_with_an_unknown_tree_is_refused() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let applier = cluster.applier_mut(id);
    let (store, pin) = (applier.store().clone(), applier.pin(GROUP).unwrap().unwrap());
    let kinds = pin.trees.iter().map(|it| it.0).chain([TreeKind(1)]);
    let trees = kinds.map(|kind| store.tree(GROUP, kind)).chain([unknown_tree(&store, GROUP)]);
    let trees = trees.map(|tree| (tree.kind(), tree)).collect();
    assert_refused(applier.install(InstallReady { group: GROUP, meta: pin.meta, trees }));
}
