//! What keeps a keyspace in memory.

use super::*;
use quorate::kv::types::auth::AuthCommand;
use quorate_dst::world::cluster::applier::{apply, checkpoint, round};
use quorate_engine::workers::apply::Background;

#[test]
fn a_group_stays_loaded_until_its_compaction_is_finished_and_saved() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let applier = cluster.applier_mut(id);
    (0..3).for_each(|_| _ = apply(applier, Etcd::put("a", "1")));
    let revision = applier.view(GROUP).unwrap().revision();
    apply(applier, Command::Compact(CompactRequest { revision, physical: false }));
    checkpoint(applier);
    assert!(!(0..3).any(|_| round(applier)));
    while applier.compact_step(GROUP, 100).unwrap().0 {}
    assert!(!(0..3).any(|_| round(applier)));
    checkpoint(applier);
    assert!(round(applier));
}

#[test]
fn a_compaction_step_runs_outside_the_apply_worker_and_keeps_its_group() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let worker = &mut cluster.member_mut(id).state;
    (0..3).for_each(|_| _ = apply(&mut worker.applier, Etcd::put("a", "1")));
    let revision = worker.applier.view(GROUP).unwrap().revision();
    apply(&mut worker.applier, Command::Compact(CompactRequest { revision, physical: false }));
    let now_ms = worker.idle_at_ms();
    let mut lent = (0..10).find_map(|_| worker.begin_step(now_ms).unwrap().1).unwrap();
    assert!(
        matches!(lent.background(), Some(Background::Compaction(_)))
            && lent.machine().unwrap().compaction_pending()
    );
    worker.evict(now_ms, |group| group == GROUP);
    lent.run();
    worker.end_step(lent, now_ms).unwrap();
    assert_eq!(worker.applier.compaction(GROUP).reached, revision);
}

#[test]
fn a_group_with_many_users_stays_loaded() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let applier = cluster.applier_mut(id);
    for n in 0..500 {
        // A bcrypt hash has 60 bytes.
        let (user, password_hash) = (format!("user-{n}"), Some(format!("{n:060}").into()));
        apply(applier, Command::Auth(AuthCommand::UserAdd { user, password_hash }));
    }
    checkpoint(applier);
    assert!(!(0..3).any(|_| round(applier)));
}
