//! Tests that take snapshots of populated clusters and restore new clusters from them.

use super::*;
use crate::restores::{new_rows, restore_config, with_history};
use quorate::backup::{
    Contents, Progress, SnapshotHasher, SnapshotWriter, Source, Status, WalSource, open, open_with,
};
use quorate::kv::types::{ClusterId, Incarnation, Member as Row};
use quorate::member::restore::{RestoreSource as _, Restored, restore};
use quorate_dst::world::live_member::CLUSTER;
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::boot::{BootError, Bootstrap, boot, force_new_cluster};
use quorate_engine::core::config::CoreConfig;

const FILE: &str = "/backup/snapshot";

/// Takes a snapshot of a running member.
fn snapshot(cluster: &Cluster, id: NodeId) -> Vec<u8> {
    let mut writer = SnapshotWriter::new(Contents::from_applier(cluster.applier(id)));
    let (mut all, mut sum) = (Vec::new(), SnapshotHasher::default());
    loop {
        match writer.advance(7).unwrap() {
            Progress::Working => {}
            Progress::Piece(bytes) => {
                sum.add(&bytes);
                all.extend(bytes);
            }
            Progress::End => {
                assert_eq!(writer.file_bytes(), Some(all.len() as u64));
                all.extend(sum.finish());
                return all;
            }
        }
    }
}

fn opened(bytes: &[u8]) -> Result<Source, RestoreError> {
    let disk = MemDisk::new(1);
    disk.create_dir_all(Path::new("/backup")).unwrap();
    let file = disk.open(Path::new(FILE), OpenMode::CreateNew).unwrap();
    file.write_at(&[bytes], 0).unwrap();
    open(&dyn_disk(&disk), Path::new(FILE))
}

/// Returns a group's client-visible state: revision, compact revision, keys, HashKV and leases.
fn visible_state(
    cluster: &Cluster,
    id: NodeId,
    group: GroupId,
) -> (i64, i64, Vec<quorate::kv::types::reply::KeyValue>, u32, Vec<(LeaseId, i64)>) {
    let view = cluster.view(id, group);
    let all =
        RangeRequest { range: KeyRange::new(&b"\0"[..], &b"\0"[..]), ..RangeRequest::default() };
    let reply = view.range(&all).unwrap();
    let hash = view.hash_kv(0).unwrap();
    let leases: Vec<_> =
        view.leases().unwrap().into_iter().map(|l| (l.id, l.ttl_seconds)).collect();
    (view.revision(), view.compact_revision(), reply.kvs, hash.hash, leases)
}

pub fn start_restored_cluster(rows: &[Row], disks: Vec<MemDisk>, cluster_id: ClusterId) -> Cluster {
    Cluster::on_disks(cluster_id, rows.iter().map(|row| row.id).zip(disks), |config| {
        config.checkpoint.tail_entries = 40
    })
}

#[test]
fn what_a_file_cannot_vouch_for_is_a_warning() {
    let old = with_history();
    // This snapshot records no time, like one from an earlier release.
    let bytes = snapshot(&old, old.ids()[0]);
    let warnings = opened(&bytes).unwrap().warnings().unwrap();
    assert!(
        matches!(&warnings[..], [it] if it.contains("placed on other members")),
        "{warnings:?}"
    );

    let (disk, db) = (dyn_disk(&MemDisk::new(1)), Path::new("/etcd/member/snap/db"));
    let segment = Path::new("/etcd/member/wal/0000000000000000-0000000000000000.wal");
    for (path, contents) in [(db, &bytes[..bytes.len() - 32]), (segment, b"entries")] {
        disk.create_dir_all(path.parent().unwrap()).unwrap();
        disk.open(path, OpenMode::CreateNew).unwrap().write_at(&[contents], 0).unwrap();
    }
    let warnings = open_with(&disk, db, &WalSource::Beside).unwrap().warnings().unwrap();
    assert!(matches!(&warnings[..], [it] if it.contains("is not replayed")), "{warnings:?}");
    let error = open(&disk, Path::new("/etcd")).unwrap_err().to_string();
    assert!(error.contains("/etcd is a directory"), "{error}");
}

#[test]
fn a_restored_cluster_goes_on_where_the_state_ends() {
    let old = with_history();
    let id = old.ids()[0];
    let bytes = snapshot(&old, id);
    let rows = new_rows(3);
    let mut disks = Vec::new();
    let mut restored = Vec::new();
    for at in 0..3 {
        let disk = MemDisk::new(at as u64 + 50);
        let config = restore_config(&rows, at, at as u64);
        restored.push(restore(&dyn_disk(&disk), &mut opened(&bytes).unwrap(), &config).unwrap());
        let again = restore(&dyn_disk(&disk), &mut opened(&bytes).unwrap(), &config);
        assert!(matches!(again, Err(RestoreError::Exists { .. })), "{again:?}");
        disks.push(disk);
    }
    let Restored { cluster, revisions } = restored[0].clone();
    assert!(restored.iter().all(|other| *other == restored[0]));
    assert_ne!(cluster, CLUSTER, "another id");
    assert_eq!(revisions[0], (ROOT, old.view(id, ROOT).revision()));
    let mut new = start_restored_cluster(&rows, disks, cluster);
    new.settle(2);
    for group in group_ids(2) {
        assert_eq!(
            format!("{:?}", visible_state(&new, rows[1].id, group)),
            format!("{:?}", visible_state(&old, id, group))
        );
    }
    let before = new.view(rows[0].id, ROOT).revision();
    new.write(rows[0].id, ROOT, "after", "restore").unwrap();
    new.converge(2);
    assert_eq!(new.view(rows[2].id, ROOT).revision(), before + 1);
    let members: Vec<NodeId> = new.member(rows[0].id).core.root().members.keys().copied().collect();
    let mut ids: Vec<NodeId> = rows.iter().map(|row| row.id).collect();
    ids.sort();
    assert_eq!(members, ids, "the old members are forgotten");
}

#[test]
fn a_restore_that_is_cut_short_leaves_nothing_that_counts() {
    let old = with_history();
    let bytes = snapshot(&old, old.ids()[0]);
    let rows = new_rows(3);
    let mut seen = [0; 3];
    for nth in 1..2_000 {
        let disk = MemDisk::new(nth);
        let config = restore_config(&rows, 1, nth);
        disk.set_crash_after(nth);
        let done = restore(&dyn_disk(&disk), &mut opened(&bytes).unwrap(), &config).is_ok();
        disk.clear_crash_after();
        disk.crash();
        let mut core = CoreConfig::new(config.cluster, config.node, Incarnation(9), 9);
        core.name = "restored".into();
        let boot_config = BootConfig::new("/data", core, Bootstrap::Never);
        let whole = match boot(dyn_disk(&disk), boot_config) {
            Ok(member) => {
                let revision = member.state.applier.view(ROOT).unwrap().revision();
                assert_eq!(revision, old.view(old.ids()[0], ROOT).revision());
                assert_eq!(member.state.applier.groups().count(), 2);
                assert!(member.state.applier.store().verify().unwrap().is_clean());
                seen[2] += 1;
                true
            }
            Err(BootError::NoData { .. }) => {
                seen[0] += 1;
                false
            }
            Err(BootError::RestoreUnfinished { .. }) => {
                seen[1] += 1;
                false
            }
            Err(error) => panic!("after a crash at {nth}: {error}"),
        };
        assert!(whole || !done, "a restore that was reported is whole");
        let again = restore(&dyn_disk(&disk), &mut opened(&bytes).unwrap(), &config);
        match again {
            Ok(_) => assert!(!whole),
            Err(RestoreError::Exists { .. }) => assert!(whole),
            Err(error) => panic!("again, after a crash at {nth}: {error}"),
        }
        if done {
            assert!(seen.iter().all(|n| *n > 0), "each outcome is seen: {seen:?}");
            return;
        }
    }
    panic!("the restore did not finish within 2,000 disk operations");
}

#[test]
fn a_snapshot_that_was_damaged_or_cut_is_refused() {
    let old = with_history();
    let whole = snapshot(&old, old.ids()[0]);
    let checked = |bytes: &[u8]| opened(bytes).and_then(|source| source.verify_checksum());
    checked(&whole).unwrap();
    for step in 1..60 {
        let at = whole.len() * step / 60;
        let mut flipped = whole.clone();
        flipped[at] ^= 4;
        assert!(checked(&flipped).is_err(), "bit flipped at {at}");
        assert!(checked(&whole[..at]).is_err(), "cut at {at}");
        // If the checksum is skipped, corruption may go unnoticed, as in etcd. A restore that does
        // fail must leave no files behind.
        let source = opened(&flipped);
        let disk = MemDisk::new(1);
        let config = restore_config(&new_rows(1), 0, 1);
        if source.and_then(|mut source| restore(&dyn_disk(&disk), &mut source, &config)).is_err() {
            let left: Vec<_> = disk.files().into_iter().filter(|f| !f.ends_with("lock")).collect();
            assert!(left.is_empty(), "nothing is left but {left:?}");
        }
    }
    let text = |bytes: &[u8]| checked(bytes).unwrap_err().to_string();
    let bare = &whole[..whole.len() - 32];
    assert!(text(bare).contains("missing hash"), "{}", text(bare));
    let mut flipped = whole.clone();
    flipped[..512].fill(0);
    assert!(text(&flipped).starts_with("expected sha256"), "{}", text(&flipped));
    assert!(text(b"#!/bin/sh").contains("is not an etcd or Quorate snapshot"));
    assert!(text(&[]).contains("is not an etcd or Quorate snapshot"));
}

#[test]
fn the_status_of_a_file_is_that_of_what_it_was_made_of() {
    let old = with_history();
    let id = old.ids()[0];
    let file = opened(&snapshot(&old, id)).unwrap().status().unwrap();
    let state = Status::of_contents(Contents::from_applier(old.applier(id))).unwrap();
    assert_eq!(file, state);
    assert_eq!(file.revision, old.view(id, ROOT).revision());
    assert_eq!(file.total_keys, 20);
}

/// etcd 3.4's compaction removes a tombstone at the compact revision, even if no key version is
/// newer. The snapshot's revision must then be taken from its compact revision.
#[test]
fn a_compaction_after_the_newest_version_gives_the_revision() {
    let mut old = Cluster::settled(1, 1, |_| {});
    let (id, group) = (old.ids()[0], ROOT);
    old.write(id, group, "k", "v").unwrap();
    let command = Command::Compact(CompactRequest { revision: 2, physical: true });
    old.execute(id, group, command).unwrap();
    let mut bytes = snapshot(&old, id);
    bytes.truncate(bytes.len() - 32);
    for row in ["finishedCompactRev", "scheduledCompactRev"].map(str::as_bytes) {
        let at = bytes.windows(row.len()).position(|window| window == row).unwrap();
        assert_eq!(std::mem::replace(&mut bytes[at + row.len() + 7], 3), 2);
    }
    let config = restore_config(&new_rows(1), 0, 0);
    let restored = restore(&dyn_disk(&MemDisk::new(5)), &mut opened(&bytes).unwrap(), &config);
    assert_eq!(restored.unwrap().revisions, [(group, 3)]);
}

#[test]
fn skipped_revisions_count_as_compacted() {
    let old = with_history();
    let id = old.ids()[0];
    let rows = new_rows(1);
    let mut config = restore_config(&rows, 0, 1);
    config.skip_revisions = Some(1_000);
    let disk = MemDisk::new(9);
    let mut source = opened(&snapshot(&old, id)).unwrap();
    let done = restore(&dyn_disk(&disk), &mut source, &config).unwrap();
    let revision = old.view(id, ROOT).revision() + 1_000;
    assert_eq!(done.revisions[0], (ROOT, revision - 1_000));
    let mut new = start_restored_cluster(&rows, vec![disk], done.cluster);
    new.settle(2);
    let node = rows[0].id;
    assert_eq!(new.view(node, ROOT).compact_revision(), revision);
    let kept = visible_state(&new, node, ROOT).2;
    assert_eq!(kept, visible_state(&old, id, ROOT).2, "the keys are as they were");
    // Take a snapshot of the restored cluster, and restore that too. The newest revision must
    // survive this second restore, although `skip_revisions` produced it and no write did.
    let again = opened(&snapshot(&new, node)).unwrap().status().unwrap();
    assert_eq!(again.revision, revision);
    let mut source = opened(&snapshot(&new, node)).unwrap();
    let disk = MemDisk::new(10);
    let done = restore(&dyn_disk(&disk), &mut source, &restore_config(&rows, 0, 2)).unwrap();
    assert_eq!(done.revisions[0], (ROOT, revision));
}

#[test]
fn a_survivor_gives_everything_that_it_has() {
    let mut old = with_history();
    let id = old.leader(ROOT).unwrap();
    old.write(id, ROOT, "last", "words").unwrap();
    old.run(500);
    old.crash(id);
    let revision = old.view(*old.ids().iter().find(|o| **o != id).unwrap(), ROOT).revision();
    let disk = old.disk(id);
    let config = old.nodes[&id].config.clone();
    let all = force_new_cluster::caught_up(dyn_disk(&disk), config.clone(), Tail::Kept).unwrap();
    let to = MemDisk::new(4);
    to.create_dir_all(Path::new("/backup")).unwrap();
    let writer = SnapshotWriter::new(Contents::from_applier(&all.state.applier));
    writer.write_file(&to, Path::new(FILE)).unwrap();
    drop(all);
    let known = force_new_cluster::caught_up(dyn_disk(&disk), config, Tail::Committed).unwrap();
    assert!(known.state.applier.view(ROOT).unwrap().revision() <= revision);
    let rows = new_rows(1);
    let target = MemDisk::new(9);
    let mut source = open(&dyn_disk(&to), Path::new(FILE)).unwrap();
    source.verify_checksum().unwrap();
    let done = restore(&dyn_disk(&target), &mut source, &restore_config(&rows, 0, 1)).unwrap();
    assert_eq!(done.revisions[0], (ROOT, revision));
    let mut new = start_restored_cluster(&rows, vec![target], done.cluster);
    new.settle(2);
    assert_eq!(new.value(rows[0].id, ROOT, "last"), Some(Bytes::from_static(b"words")));
}
