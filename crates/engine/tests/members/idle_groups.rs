//! Checkpoints of one busy group among many that are loaded and idle.

use super::*;
use quorate_dst::world::cluster::applier::next_entry;
use quorate_engine::StateMachine;
use quorate_engine::apply::policy::SpacePolicy;
use quorate_engine::core::effect::Effect;
use quorate_engine::workers::apply::ApplyWorker;
use quorate_engine::workers::store::StoreJob;
use std::collections::BTreeMap;

const GROUPS: usize = 200;

struct Member<'a> {
    worker: &'a mut ApplyWorker<Map>,
    now_ms: u64,
    /// The published views, which keep pages from being reused.
    views: BTreeMap<GroupId, <Map as StateMachine>::View>,
}

fn with_member(test: impl FnOnce(&mut Member)) {
    let (mut cluster, id) = Cluster::led(1, GROUPS as u64, |it| it.checkpoint.fold_ms = 1 << 40);
    cluster.run(3_000);
    let now_ms = cluster.now_ms();
    let worker = &mut cluster.member_mut(id).state;
    let views = worker.applier.groups().map(|it| (it, worker.applier.view(it).unwrap())).collect();
    let mut member = Member { worker, now_ms, views };
    assert_eq!(member.views.len(), GROUPS);
    member.put(1);
    member.checkpoint();
    test(&mut member);
}

impl Member<'_> {
    /// Overwrites the busy group's only value, and checkpoints it.
    fn put(&mut self, bytes: usize) -> BTreeMap<GroupId, LogIndex> {
        let entry = next_entry(&self.worker.applier, Map::put("k", &"x".repeat(bytes)));
        self.worker.applier.apply(GROUP, &[entry]).unwrap();
        self.checkpoint()
    }

    /// Returns the visited groups, and how far their logs may be trimmed.
    fn checkpoint(&mut self) -> BTreeMap<GroupId, LogIndex> {
        self.worker.applier.force_checkpoint(ROOT).unwrap();
        loop {
            for effect in self.worker.step(self.now_ms).unwrap() {
                match effect {
                    Effect::Store(StoreJob::Checkpoint(mut job)) => {
                        self.worker.add(ApplyWorkerJob::Saved(Box::new(job.run().unwrap())))
                    }
                    Effect::View { group, view, .. } => _ = self.views.insert(group, view),
                    Effect::Core(Action::CheckpointDone { trim_to }) => {
                        return trim_to.into_iter().collect();
                    }
                    _ => {}
                }
            }
        }
    }
}

#[test]
fn small_checkpoints_visit_the_idle_groups_in_turn() {
    with_member(|it| {
        let mut visited = BTreeMap::new();
        for _ in 0..GROUPS / 16 {
            let trim_to = it.put(1);
            assert!(trim_to.len() < GROUPS / 5, "{} groups were visited", trim_to.len());
            visited.extend(trim_to);
        }
        assert_eq!(visited.len(), GROUPS);
    });
}

#[test]
fn the_log_of_a_group_that_falls_idle_may_be_trimmed_after_the_next_checkpoint() {
    with_member(|it| {
        for _ in 0..3 {
            let before = it.put(1)[&GROUP];
            assert_eq!(it.checkpoint()[&GROUP], before.next());
        }
    });
}

#[test]
fn idle_views_do_not_withhold_a_large_deletion() {
    const BYTES: usize = 4 << 20;
    with_member(|it| {
        it.put(BYTES);
        it.put(1);
        // The member keeps recent checkpoints intact for backup programs.
        it.now_ms += 600_000;
        (0..2).for_each(|_| _ = it.checkpoint());
        let store = it.worker.applier.store();
        assert!(store.sizes().file_bytes < store.reusable().free_bytes + BYTES as u64 / 2);
    });
}

#[test]
fn a_disk_that_is_short_of_space_has_every_view_renewed() {
    with_member(|it| {
        it.worker.applier.set_space_policy(SpacePolicy { reserve_bytes: 0, is_short: true });
        assert_eq!(it.checkpoint().len(), GROUPS);
    });
}
