//! Background work while one checkpoint follows another, or while only readers keep the apply worker busy.

use super::*;
use quorate_engine::workers::apply::{ApplyWorkerStep, Background};

/// Lets each sync of the member's disk take up to 100 ms.
fn slow_down(cluster: &mut Cluster) {
    cluster.plan().sync_us = 100_000;
    cluster.member_mut(cluster.ids()[0]).state.bounds.idle_ms = 300;
}

/// Writes ten keys a second until `is_done` holds. Returns the number of checkpoints that this has taken.
#[track_caller]
fn write_until(cluster: &mut Cluster, id: NodeId, is_done: impl Fn(&Cluster) -> bool) -> u64 {
    let before = cluster.applier(id).checkpoints();
    for _ in 0..600 {
        cluster.put(id, ROOT, "busy", "v");
        cluster.run(100);
        if is_done(cluster) {
            return cluster.applier(id).checkpoints() - before;
        }
    }
    panic!("not done after {} checkpoints", cluster.applier(id).checkpoints() - before);
}

/// Fills the store file, so that its first half can be freed and its second half has to move.
fn fill(cluster: &mut Cluster, id: NodeId) {
    for prefix in ["dropped", "kept"] {
        cluster.write_many(id, GROUP, 400, |n| format!("{prefix}{n:03}"), &"x".repeat(10_000));
        cluster.run(2_000);
    }
}

fn free_first_half(cluster: &mut Cluster, id: NodeId) {
    cluster.write_many(id, GROUP, 400, |n| format!("dropped{n:03}"), "");
}

#[test]
fn a_defragmentation_ends_on_a_slow_disk_under_writes() {
    // The next checkpoint is due because of the file's age, or because of the number of entries.
    let tunes: [fn(&mut BootConfig); 2] = [|_| {}, |it| it.checkpoint.tail_entries = 1];
    for tune in tunes {
        let (mut cluster, id) = Cluster::idle_member(tune);
        fill(&mut cluster, id);
        free_first_half(&mut cluster, id);
        let before = cluster.applier(id).pressure().file_bytes;
        slow_down(&mut cluster);

        let token = cluster.ask(id, |token| Action::Defragment { token });
        let checkpoints = write_until(&mut cluster, id, |it| it.answers.contains_key(&token));
        assert_eq!(cluster.wait(token), Ok(Answer::Defragmented { began: true }));

        let after = cluster.applier(id).pressure().file_bytes;
        assert!(after < before / 4 * 3, "{after} of {before} bytes");
        assert!(checkpoints <= 15, "each pass needs three checkpoints, but it took {checkpoints}");
    }
}

#[test]
fn the_store_file_shrinks_by_itself_on_a_slow_disk_under_writes() {
    let (mut cluster, id) = Cluster::idle_member(|it| it.checkpoint.slack_bytes = 1 << 20);
    fill(&mut cluster, id);
    let before = cluster.applier(id).pressure().file_bytes;

    slow_down(&mut cluster);
    free_first_half(&mut cluster, id);
    write_until(&mut cluster, id, |it| it.applier(id).pressure().file_bytes < before / 4 * 3);
}

#[test]
fn idle_groups_are_evicted_although_one_checkpoint_follows_another() {
    let (mut cluster, id) = Cluster::led(1, 400, |it| it.checkpoint.fold_ms = 15_000);
    let loaded = |cluster: &Cluster| cluster.applier(id).groups().count();
    slow_down(&mut cluster);

    // A round takes 13 steps, which must not be spread over as many checkpoints.
    assert!(loaded(&cluster) > 350);
    write_until(&mut cluster, id, |it| loaded(it) <= 350);
    let checkpoints = write_until(&mut cluster, id, |it| loaded(it) == 1);
    assert!(checkpoints <= 2, "{checkpoints} checkpoints");
}

#[test]
fn readers_do_not_put_off_the_housekeeping() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let worker = &mut cluster.member_mut(id).state;
    let due_ms = worker.idle_at_ms();

    worker.add(ApplyWorkerJob::Unfold(GROUP));
    while worker.next(due_ms - 1).is_some() {
        worker.step(due_ms - 1).unwrap();
    }
    assert!(matches!(
        worker.next(due_ms),
        Some(ApplyWorkerStep::Background(Background::Housekeeping))
    ));
}
