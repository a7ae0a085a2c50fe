//! Several threads that share the apply worker. The tests take their steps by hand.

use super::*;
use quorate_engine::codec::proposal::encode_cluster_proposal;
use quorate_engine::types::RequestId;
use quorate_engine::workers::apply::{ApplyWorker, ApplyWorkerStep, LentJob};

const A: GroupId = GroupId(2);
const B: GroupId = GroupId(3);
const C: GroupId = GroupId(4);

struct Threads<'a> {
    worker: &'a mut ApplyWorker<Map>,
    now_ms: u64,
    /// The last entry that was queued for each group.
    queued: std::collections::BTreeMap<GroupId, Entry>,
}

fn with_threads(test: impl FnOnce(&mut Threads)) {
    let (mut cluster, id) = Cluster::led(1, 4, |config| config.checkpoint.fold_ms = 1 << 40);
    cluster.run(10_000);
    let now_ms = cluster.member(id).state.idle_at_ms() - 500;
    let worker = &mut cluster.member_mut(id).state;
    assert!(worker.next(now_ms).is_none() && worker.loans() == 0);
    let last = |group| {
        let meta = worker.applier.meta(group).unwrap();
        (
            group,
            Entry {
                term: meta.term,
                index: meta.applied,
                kind: EntryKind::Empty,
                data: Bytes::new(),
            },
        )
    };
    let queued = [ROOT, A, B, C].map(last).into();
    test(&mut Threads { worker, now_ms, queued });
}

impl Threads<'_> {
    fn queue_entry(&mut self, group: GroupId, kind: EntryKind, data: Bytes) {
        let entry = self.queued.get_mut(&group).unwrap();
        *entry = Entry { index: entry.index.next(), kind, data, ..*entry };
        self.worker.add(ApplyWorkerJob::Apply(ApplyJob { group, entries: vec![entry.clone()] }));
    }

    fn queue(&mut self, groups: &[GroupId]) {
        groups.iter().for_each(|group| self.queue_entry(*group, EntryKind::Empty, Bytes::new()));
    }

    #[track_caller]
    fn begin(&mut self, group: GroupId) -> LentJob<Map> {
        let job = self.worker.begin_step(self.now_ms).unwrap().1.expect("a job is lent");
        assert_eq!(job.group(), group);
        job
    }

    fn end(&mut self, mut job: LentJob<Map>) {
        let group = job.group();
        job.run();
        self.worker.end_step(job, self.now_ms).unwrap();
        self.worker.release(group, self.now_ms);
    }

    fn next(&self) -> Option<ApplyWorkerStep<'_>> {
        self.worker.next(self.now_ms)
    }
}

#[test]
fn groups_are_applied_at_once_but_each_waits_until_its_last_batch_is_published() {
    with_threads(|it| {
        it.queue(&[A, A, B]);
        let (mut first, other) = (it.begin(A), it.begin(B));
        first.run();
        it.worker.end_step(first, it.now_ms).unwrap();
        assert!(it.next().is_none());
        it.worker.release(A, it.now_ms);
        let second = it.begin(A);
        [second, other].into_iter().for_each(|job| it.end(job));
        assert_eq!(it.worker.applier.meta(A).unwrap().applied, it.queued[&A].index);
    });
}

#[test]
fn a_slow_group_postpones_a_checkpoint_but_two_cannot_take_turns_at_that() {
    with_threads(|it| {
        it.queue(&[A, A, B, B, C]);
        let (a, b) = (it.begin(A), it.begin(B));
        it.worker.applier.force_checkpoint(ROOT).unwrap();
        assert!(it.next().is_none(), "no job begins while the checkpoint is about to");
        it.now_ms += 100;
        let c = it.begin(C);
        [c, a].into_iter().for_each(|job| it.end(job));
        assert!(it.next().is_none(), "a group that was slow waits for the checkpoint");
        it.end(b);
        assert!(matches!(it.next(), Some(ApplyWorkerStep::Save)));
        it.worker.step(it.now_ms).unwrap();
        it.begin(A);
    });
}

#[test]
fn a_group_that_was_slow_once_does_not_wait_for_a_blocked_one() {
    with_threads(|it| {
        it.queue(&[A, B, B]);
        let (a, b) = (it.begin(A), it.begin(B));
        it.worker.applier.force_checkpoint(ROOT).unwrap();
        it.now_ms += 10;
        it.end(b);
        assert!(it.next().is_none());
        it.now_ms += 20;
        let b = it.begin(B);
        [a, b].into_iter().for_each(|job| it.end(job));
        assert!(matches!(it.next(), Some(ApplyWorkerStep::Save)));
    });
}

#[test]
fn a_cluster_command_waits_only_for_the_group_that_it_removes() {
    with_threads(|it| {
        let destroy = ClusterCommand::DestroyGroup { group: A, only_in: None };
        it.queue(&[A]);
        let data = encode_cluster_proposal(RequestId { origin: 1, seq: 1 }, &destroy);
        it.queue_entry(ROOT, EntryKind::Command, data);
        it.queue(&[ROOT, B]);
        let (a, root) = (it.begin(A), it.begin(ROOT));
        it.end(root);
        assert!(it.next().is_none());
        it.now_ms += 100;
        let b = it.begin(B);
        it.end(a);
        let root = it.begin(ROOT);
        it.queue(&[A, C]);
        let c = it.begin(C);
        assert!(it.worker.applier.meta(A).is_some());
        [root, b, c].into_iter().for_each(|job| it.end(job));
        assert!(it.worker.applier.meta(A).is_none());
        assert_eq!(it.worker.applier.meta(B).unwrap().applied, it.queued[&B].index);
    });
}

#[test]
fn other_groups_are_applied_while_one_is_loaded() {
    with_threads(|it| {
        (2..5).for_each(|round| it.worker.evict(round << 41, |group| group == A));
        it.queue(&[A, B]);
        let (load, b) = (it.begin(A), it.begin(B));
        it.end(b);
        assert!(it.worker.applier.is_evicted(A) && it.next().is_none());
        it.end(load);
        (5..8).for_each(|round| it.worker.evict(round << 41, |group| group == A));
        assert!(it.begin(A).applies_entries(), "a group with a job is not evicted again");
    });
}

#[test]
fn other_groups_are_applied_while_one_is_defragmented() {
    with_threads(|it| {
        it.worker.applier.defragment();
        let relocation = loop {
            assert!(it.worker.applier.is_defragmenting());
            if it.worker.applier.is_checkpoint_due() {
                quorate_dst::world::cluster::applier::checkpoint(&mut it.worker.applier);
            } else if let Some(job) = it.worker.begin_step(it.now_ms).unwrap().1 {
                break job;
            }
        };
        it.queue(&[ROOT, B]);
        let b = it.begin(B);
        [b, relocation].into_iter().for_each(|job| it.end(job));
        assert!(it.begin(ROOT).applies_entries());
    });
}
