use super::*;
use crate::types::{ConfState, Term};
use quorate_storage::btree::{CheckpointJob, Store};

const A: GroupId = GroupId(2);
const B: GroupId = GroupId(3);

fn snapshot(index: u64) -> SnapshotMeta {
    SnapshotMeta { index: LogIndex(index), term: Term(1), conf: ConfState::default() }
}

fn job() -> CheckpointJob {
    Store::in_memory().begin_checkpoint_of(BTreeSet::new(), Vec::new(), Default::default())
}

#[test]
fn a_request_makes_a_checkpoint_due_only_if_something_has_changed() {
    let (facts, mut checkpoints) = (Facts::for_tests(), Checkpoints::default());
    checkpoints.request();
    assert!(!checkpoints.is_due(&facts, false));

    checkpoints.count_background_steps(1);
    assert!(!checkpoints.is_due(&facts, false));
    checkpoints.request();
    assert!(checkpoints.is_due(&facts, false));
}

#[test]
fn a_short_disk_shortens_the_tail() {
    let (facts, mut checkpoints) = (Facts::for_tests(), Checkpoints::default());
    checkpoints.count_entries(1, SHORT_TAIL_BYTES);
    assert!(!checkpoints.is_due(&facts, false));
    assert!(checkpoints.is_due(&facts, true));
}

#[test]
fn what_is_applied_during_a_checkpoint_is_left_for_the_next() {
    let (facts, mut checkpoints) = (Facts::for_tests(), Checkpoints::default());
    checkpoints.count_entries(3, 300);
    checkpoints.add_snapshot(A, snapshot(5));
    checkpoints.begin(&facts);
    checkpoints.count_entries(1, 100);
    checkpoints.add_snapshot(B, snapshot(6));
    assert!(!checkpoints.is_due(&facts, false));

    assert_eq!(checkpoints.finish().snapshots, [(A, snapshot(5))]);
    assert_eq!((checkpoints.unsaved_entries(), checkpoints.unsaved_bytes()), (2, 100));
    assert!(checkpoints.is_due(&facts, false));
}

#[test]
fn a_snapshot_that_replaces_one_in_the_running_checkpoint_is_not_durable_with_it() {
    let (facts, mut checkpoints) = (Facts::for_tests(), Checkpoints::default());
    checkpoints.add_snapshot(A, snapshot(5));
    checkpoints.begin(&facts);
    assert_eq!(checkpoints.take_unsaved_snapshot(A), None);

    checkpoints.add_snapshot(A, snapshot(9));
    assert_eq!(checkpoints.finish().snapshots, []);
    assert_eq!(checkpoints.take_unsaved_snapshot(A), Some(snapshot(9)));
}

#[test]
fn applying_pauses_only_while_a_checkpoint_runs_and_memory_is_full() {
    let (mut facts, mut checkpoints) = (Facts::for_tests(), Checkpoints::default());
    facts.sizes.dirty_bytes = facts.cache_bytes_max;
    assert!(checkpoints.is_overdue(&facts) && !checkpoints.is_overfull(&facts));

    checkpoints.begin(&facts);
    assert!(checkpoints.is_overfull(&facts) && checkpoints.is_urgent(&facts));
    facts.sizes.dirty_bytes = 0;
    assert!(!checkpoints.is_overfull(&facts) && !checkpoints.is_urgent(&facts));
}

#[test]
fn a_job_waits_for_the_wal_and_for_each_store() {
    let mut syncs = Syncs::default();
    syncs.follow_wal(WalNews::Behind);
    syncs.require(Saving::Sync, A);
    assert!(syncs.delay(job()));

    syncs.dismiss(Saving::Sync, A);
    assert!(syncs.take_job().is_none());
    syncs.follow_wal(WalNews::HasCheckpoint);
    assert!(syncs.take_job().is_some() && syncs.may_be_ahead_of_wal());
}

#[test]
fn a_cancelled_checkpoint_leaves_its_changes_to_the_next() {
    let (facts, mut checkpoints) = (Facts::for_tests(), Checkpoints::default());
    checkpoints.scope.add(A);
    checkpoints.count_catalogue_change();
    checkpoints.begin(&facts);
    checkpoints.syncs.require(Saving::Sync, A);
    checkpoints.syncs.delay(job());

    checkpoints.cancel_if_unsynced();
    assert!(checkpoints.syncs.take_job().is_some());
    assert!(checkpoints.finish().groups.is_empty());
    assert!(checkpoints.scope.changed().contains(&A) && checkpoints.has_unsaved_catalogue());
    assert!(checkpoints.is_due(&facts, false) && checkpoints.unsaved_entries() == 1);
}

#[test]
fn idle_groups_take_turns_and_a_written_one_is_visited_twice() {
    let mut scope = Scope::default();
    let loaded = BTreeSet::from_iter((1..=40).map(GroupId));
    let mut visit = |written: &[u64]| {
        let written = written.iter().copied().map(GroupId).collect();
        Vec::from_iter(scope.groups_to_visit(written, &loaded, Some(0)).iter().map(|it| it.0))
    };

    assert_eq!(visit(&[35]), Vec::from_iter((1..=16).chain([35])));
    assert_eq!(visit(&[]), Vec::from_iter((17..=32).chain([35])));
    assert_eq!(visit(&[]), Vec::from_iter((1..=8).chain(33..=40)));
}
