//! A member's applier and apply worker, driven directly, without the core.

use super::cluster::Cluster;
use crate::kv::codec::command::encode_proposal;
use crate::kv::mvcc::incompressible_text;
use crate::kv::types::command::{AnyCommand, CompactRequest, Proposal, PutRequest, RangeRequest};
use crate::kv::types::{Command, Entry, EntryKind, GroupId, KeyRange, NodeId, RequestId};
use crate::kv::{Applier, BootConfig, Effect};
use bytes::Bytes;
use quorate_engine::apply::space::CheckpointAttempt;
use quorate_engine::codec::raft::encode_conf_change;
use quorate_engine::core::events::Event;
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::types::{ConfChange, ConfChangeKind};
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::store::StoreJob;
use quorate_storage::btree::CheckpointJob;

pub const GROUP: GroupId = GroupId(2);

/// Returns a single-member cluster with two groups, and nothing left to checkpoint.
pub fn idle_member(tune: fn(&mut BootConfig)) -> (Cluster, NodeId) {
    let mut cluster = Cluster::settled(1, 2, tune);
    cluster.run(3_000);
    let id = cluster.ids()[0];
    (cluster, id)
}

pub fn applier_of(cluster: &mut Cluster, id: NodeId) -> &mut Applier {
    &mut cluster.nodes.get_mut(&id).unwrap().member.as_mut().unwrap().state.applier
}

pub fn put(key: &str, value: &str) -> Command {
    let (key, value) = (key.to_string().into(), value.to_string().into());
    Command::Put(PutRequest { key, value, ..PutRequest::default() })
}

/// Returns a command that compacts the whole history of `GROUP`.
pub fn compaction(applier: &Applier) -> Command {
    let revision = applier.view(GROUP).unwrap().revision();
    Command::Compact(CompactRequest { revision, physical: false })
}

/// Returns the log entry that follows the last one that `GROUP` has applied.
pub fn next_entry(applier: &Applier, command: Command) -> Entry {
    let meta = applier.meta(GROUP).unwrap();
    let id = RequestId { origin: 1, seq: meta.applied.0 };
    let data =
        encode_proposal(&Proposal { id, caller: None, command: AnyCommand::Keyspace(command) });
    Entry { term: meta.term, index: meta.applied.next(), kind: EntryKind::Command, data }
}

/// Applies a command to `GROUP`, and returns its log entry.
pub fn apply(applier: &mut Applier, command: Command) -> Entry {
    let entry = next_entry(applier, command);
    applier.apply(GROUP, std::slice::from_ref(&entry)).unwrap().expect("the group is usable");
    entry
}

pub fn value(applier: &Applier, key: &str) -> Option<Bytes> {
    let request = RangeRequest { range: KeyRange::single(key.to_string()), ..Default::default() };
    applier.view(GROUP).unwrap().range(&request).unwrap().kvs.pop().map(|kv| kv.value)
}

fn finish(applier: &mut Applier, mut job: CheckpointJob) {
    applier.finish_checkpoint(&job.run().unwrap()).unwrap();
}

pub fn checkpoint(applier: &mut Applier) {
    let job = applier.begin_checkpoint().unwrap();
    finish(applier, job);
}

#[test]
fn a_checkpoint_reports_how_much_it_wrote() {
    let (mut cluster, id) = idle_member(|_| {});
    let now_ms = cluster.now_ms;
    let worker = &mut cluster.nodes.get_mut(&id).unwrap().member.as_mut().unwrap().state;
    let entries = vec![next_entry(&worker.applier, put("k", &incompressible_text(50_000)))];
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
    let (mut cluster, id) = idle_member(|_| {});
    let applier = applier_of(&mut cluster, id);
    let changes = vec![(ConfChangeKind::AddLearner, NodeId(7))];
    let data = encode_conf_change(&ConfChange { changes, ..ConfChange::default() });
    for (group, is_adopted) in [(GroupId::ROOT, false), (GROUP, true)] {
        let before = applier.meta(group).unwrap().clone();
        let (index, term) = (before.applied.next(), before.term);
        let entry = Entry { index, term, kind: EntryKind::ConfChange, data: data.clone() };
        let batch = applier.apply(group, &[entry]).unwrap().unwrap();
        assert_eq!(batch.confs[0].1.is_some(), is_adopted);
        assert_eq!(applier.meta(group).unwrap().conf != before.conf, is_adopted);
    }
}

const RESERVE_FILE_BYTES: u64 = 2 << 20;

/// Applies a value of `bytes` bytes, fills the disk, and tries to checkpoint. Returns whether the
/// checkpoint ran.
fn checkpoint_on_a_full_disk(bytes: usize) -> (Cluster, NodeId, bool) {
    let (mut cluster, id) =
        idle_member(|config| config.core.disk_reserve_bytes = 4 * RESERVE_FILE_BYTES);
    let disk = cluster.nodes[&id].disk.clone();
    let applier = applier_of(&mut cluster, id);
    assert_eq!(applier.store().reserve_file_bytes(), RESERVE_FILE_BYTES);
    apply(applier, put("k", &incompressible_text(bytes)));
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
        CheckpointAttempt::HeldBack => false,
        CheckpointAttempt::Releasing(_) => panic!("there are no pages to release"),
    };
    (cluster, id, has_run)
}

#[test]
fn a_checkpoint_takes_little_more_from_the_reserve_file_than_it_lacks() {
    let (mut cluster, id, has_run) = checkpoint_on_a_full_disk(500_000);
    assert!(has_run);
    let taken = RESERVE_FILE_BYTES - applier_of(&mut cluster, id).store().reserve_file_bytes();
    assert!((400_000..700_000).contains(&taken), "{taken} bytes");
}

#[test]
fn a_postponed_checkpoint_keeps_the_reserve_file_and_reports_the_full_disk() {
    let (mut cluster, id, has_run) =
        checkpoint_on_a_full_disk(RESERVE_FILE_BYTES as usize + 500_000);
    assert!(!has_run);
    let applier = applier_of(&mut cluster, id);
    assert_eq!(applier.store().reserve_file_bytes(), RESERVE_FILE_BYTES);
    let (missing, free) = (applier.space().missing_bytes, applier.pressure().free_bytes);
    assert!((400_000..700_000).contains(&missing), "{missing} bytes are missing");
    assert!(free < RESERVE_FILE_BYTES + 100_000, "{free} bytes are free");
}

#[test]
fn a_store_file_is_too_long_once_it_exceeds_its_contents_by_a_quarter_and_the_slack() {
    let (mut cluster, id) = idle_member(|config| config.checkpoint.slack_bytes = 256 << 10);
    let applier = applier_of(&mut cluster, id);
    let mut is_too_long_after = |keys: u64, value: &str| {
        (0..keys).for_each(|key| _ = apply(applier, put(&format!("k{key:02}"), value)));
        apply(applier, compaction(applier));
        while applier.compact_step(GROUP, 100).unwrap().0 {}
        (0..3).for_each(|_| checkpoint(applier));
        applier.is_too_long()
    };
    assert!(!is_too_long_after(40, &incompressible_text(50_000)));
    assert!(!is_too_long_after(8, ""));
    assert!(is_too_long_after(16, ""));
}
