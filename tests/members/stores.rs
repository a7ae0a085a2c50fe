//! Tests of restores from store files: with their WAL, copied while in use, and merged.

use super::*;
use crate::backups::start_restored_cluster;
use crate::restores::{new_rows, restore_config};
use quorate::backup::{
    Image, RestoreOptions, RestoreReport, SnapshotWriter, WalSource, restore_file,
};
use quorate::member::restore::RestoreConfig;
use quorate_engine::types::placement::{Members, PlaceCommand};
use quorate_raft::types::prng::Prng;
use std::path::PathBuf;

const WAL: &str = "/data/member/wal";
const TENANT: GroupId = GroupId(2);

/// Returns the configuration for restoring a single-member cluster into `/new`.
fn target() -> RestoreConfig {
    RestoreConfig { data_dir: "/new".into(), ..restore_config(&new_rows(1), 0, 1) }
}

fn restored(disk: &MemDisk, path: &str, wal: WalSource) -> Result<RestoreReport, RestoreError> {
    let options = RestoreOptions { wal, ..RestoreOptions::default() };
    restore_file(&dyn_disk(disk), Path::new(path), &options, &target())
}

fn restored_view(disk: &MemDisk, group: GroupId) -> KeyspaceView {
    let store = StoreSource::open(&dyn_disk(disk), Path::new("/new/member/snap/db")).unwrap();
    store.view(group).unwrap()
}

fn files(disk: &MemDisk, dir: &str) -> Vec<PathBuf> {
    disk.list(Path::new(dir)).unwrap().iter().map(|name| Path::new(dir).join(name)).collect()
}

fn image(cluster: &mut Cluster, id: NodeId) -> MemDisk {
    cluster.crash(id);
    cluster.disk(id).fork()
}

#[test]
fn the_wal_beside_a_store_is_replayed_without_changing_either() {
    let (mut old, id) = Cluster::led(1, 2, |_| {});
    // This checkpoint never completes, so the writes below are only in the WAL.
    let _checkpoint = old.applier_mut(id).begin_checkpoint().unwrap();
    for (group, key) in [(ROOT, "a"), (ROOT, "b"), (TENANT, "c")] {
        old.write(id, group, key, "v").unwrap();
    }
    let disk = image(&mut old, id);
    let all = |disk: &MemDisk| {
        let paths = files(disk, WAL).into_iter().chain([STORE.into()]);
        paths.map(|path| (disk.contents(&path), path)).collect::<Vec<_>>()
    };
    let revisions = |wal| {
        let copy = disk.fork();
        let report = restored(&copy, STORE, wal).unwrap();
        assert!(all(&copy) == all(&disk), "the source has changed");
        report.keyspaces.iter().map(|keyspace| keyspace.revision).collect::<Vec<_>>()
    };
    assert_eq!(revisions(WalSource::Beside), [3, 2]);
    assert_eq!(revisions(WalSource::At(WAL.into())), [3, 2]);
    assert_eq!(revisions(WalSource::Ignore), [1, 1]);
    let error = restored(&disk, STORE, WalSource::At("/typo".into())).unwrap_err();
    assert_eq!(error.to_string(), "there is no WAL in /typo");
}

/// Copies a file as `cp` does, front to back, and calls `pause` between the reads.
fn copy_file(from: &MemDisk, to: &MemDisk, path: &Path, pause: &mut dyn FnMut()) {
    // A WAL segment may have been recycled since the directory was listed.
    let Ok(source) = from.open(path, OpenMode::Read) else { return };
    to.create_dir_all(path.parent().unwrap()).unwrap();
    let copy = to.open(path, OpenMode::CreateNew).unwrap();
    let (mut buffer, mut at) = (vec![0; 6 << 10], 0);
    while let read @ 1.. = source.read_at(&mut buffer, at).unwrap() {
        copy.write_at(&[&buffer[..read]], at).unwrap();
        at += read as u64;
        pause();
    }
}

#[test]
fn a_copy_of_a_running_member_is_a_state_that_existed_or_is_refused() {
    let mut old = Cluster::settled(1, 2, |config| {
        config.checkpoint.tail_entries = 3;
        config.wal.segment_bytes = 16 << 10;
    });
    let id = old.ids()[0];
    let live = old.disk(id);
    let (mut accepted, mut damaged, mut checkpoints_survived) = (0, 0, 0);
    for seed in 0..48 {
        let mut draws = Prng::new(seed);
        let (copy, with_wal) = (MemDisk::new(seed), seed % 3 > 0);
        let before = group_ids(2).into_iter().map(|group| old.view(id, group).revision());
        let before: Vec<i64> = before.collect();
        let checkpoints = old.applier(id).checkpoints();
        // Each pair is (number of writes made during the copy, pause in ms after each write). With
        // long pauses, the member has time to reuse freed pages while its file is being copied.
        let speeds = [(0, 0), (2, 10), (5, 10), (12, 10), (24, 700)];
        let (mut writes_left, pause_ms) = speeds[draws.below(5) as usize];
        let mut pause = || {
            while writes_left > 0 && draws.chance(3, 5) {
                writes_left -= 1;
                let (group, key) = (GroupId(1 + draws.below(2)), format!("k{}", draws.below(9)));
                old.write(id, group, &key, &"x".repeat(draws.below(400) as usize)).unwrap();
                old.run(pause_ms);
            }
        };
        for dir in [["/data/member/snap", WAL], [WAL, "/data/member/snap"]][seed as usize % 2] {
            for path in files(&live, dir).iter().filter(|_| with_wal || dir != WAL) {
                copy_file(&live, &copy, path, &mut pause);
            }
        }
        let report = match restored(&copy, STORE, WalSource::Beside) {
            Ok(report) => report,
            Err(
                error @ (RestoreError::SourceDamaged { .. } | RestoreError::WalUnusable { .. }),
            ) => {
                damaged += u32::from(matches!(error, RestoreError::SourceDamaged { .. }));
                assert!(!copy.exists(Path::new("/new")).unwrap(), "seed {seed}");
                continue;
            }
            Err(error) => panic!("seed {seed}: {error}"),
        };
        accepted += 1;
        checkpoints_survived += old.applier(id).checkpoints() - checkpoints;
        for (keyspace, before) in report.keyspaces.iter().zip(before) {
            let (group, revision) = (keyspace.group, keyspace.revision);
            assert!(!with_wal || revision >= before, "seed {seed}: {revision} after {before}");
            let expected = old.view(id, group).hash_kv(revision).unwrap();
            assert_eq!(restored_view(&copy, group).hash_kv(0).unwrap(), expected, "seed {seed}");
        }
    }
    assert!(accepted >= 16 && damaged >= 2, "{accepted} accepted, {damaged} with reused pages");
    assert!(checkpoints_survived > 0, "no accepted copy overlapped a checkpoint");
}

#[test]
fn the_newest_image_is_chosen_by_term_and_not_by_revision() {
    let mut old = Cluster::settled(3, 1, |_| {});
    old.run(1_000);
    let deposed = old.leader(ROOT).unwrap();
    old.write(deposed, ROOT, "first", "v").unwrap();
    let others = old.others(deposed);
    for id in others {
        old.cut(deposed, id);
        old.cut(id, deposed);
    }
    for n in 0..5 {
        old.put(deposed, ROOT, &format!("never-committed-{n}"), "v");
    }
    old.run(300);
    let stale = image(&mut old, deposed);
    old.run_until("a new leader", 60_000, |old| old.leader(ROOT).is_some());
    let leader = old.leader(ROOT).unwrap();
    old.write(leader, ROOT, "acknowledged", "v").unwrap();
    let stores = [stale, image(&mut old, leader)].map(|disk| {
        StoreSource::open_with(&dyn_disk(&disk), Path::new(STORE), &WalSource::Beside).unwrap()
    });
    assert_eq!(stores.each_ref().map(|it| it.view(ROOT).unwrap().revision()), [7, 3]);
    assert_eq!(Image::newest_of(&stores).unwrap().1[&ROOT], 1);
}

#[test]
fn a_store_lacks_the_keyspaces_of_other_members_and_all_stores_together_have_them() {
    let mut old = Cluster::settled(3, 1, |_| {});
    let ids = old.ids();
    old.run(2_000);
    let (name, away) = ("placed".to_string(), Members::new());
    let create = PlaceCommand::Create { name, quota_bytes: 5 << 20, load: None, copies: 1, away };
    let command = ClusterCommand::Place(create);
    old.administer(ids[0], command).unwrap();
    old.run(3_000);
    let homes = old.member(ids[0]).core.root().catalogue.placement(TENANT).unwrap().homes.clone();
    let home = *homes.first().unwrap();
    old.write(home, TENANT, "k", "v").unwrap();
    let other = *ids.iter().find(|id| **id != home).unwrap();
    let images = [other, home].map(|id| image(&mut old, id));

    let error = restored(&images[0], STORE, WalSource::Beside).unwrap_err();
    assert!(matches!(&error, RestoreError::Incomplete { missing } if missing[0].name == "placed"));
    assert!(!images[0].exists(Path::new("/new")).unwrap());
    let options = RestoreOptions { allow_incomplete: true, ..RestoreOptions::default() };
    let report =
        restore_file(&dyn_disk(&images[0]), Path::new(STORE), &options, &target()).unwrap();
    assert_eq!((report.keyspaces.len(), report.missing.len()), (1, 1));

    let stores = images.map(|disk| {
        StoreSource::open_with(&dyn_disk(&disk), Path::new(STORE), &WalSource::Beside).unwrap()
    });
    let merged = MemDisk::new(1);
    let writer = SnapshotWriter::of_image(Image::newest_of(&stores).unwrap().0);
    writer.write_file(&merged, Path::new("/merged")).unwrap();
    let rows = new_rows(3);
    let disks = (0..3).map(|at| {
        let (disk, config) = (merged.fork(), restore_config(&rows, at, at as u64));
        let options = RestoreOptions::default();
        let report = restore_file(&dyn_disk(&disk), Path::new("/merged"), &options, &config);
        let tenant = report.unwrap().keyspaces.remove(1);
        assert_eq!((tenant.replicas, tenant.info.quota_bytes), (Some(1), 5 << 20));
        disk
    });
    let mut new =
        start_restored_cluster(&rows, disks.collect(), restore_config(&rows, 0, 0).cluster);
    let holders = |new: &Cluster| {
        new.member(rows[0].id).core.root().catalogue.placement(TENANT).unwrap().holders.clone()
    };
    new.run_until("one replica is left", 120_000, |new| holders(new).len() == 1);
    assert_eq!(new.value(*holders(&new).first().unwrap(), TENANT, "k").unwrap(), "v");
}

#[test]
fn a_failed_restore_removes_only_what_it_created() {
    let (mut old, id) = Cluster::led(1, 1, |_| {});
    let disk = image(&mut old, id);
    let before = files(&disk, WAL);
    // Simulate an interrupted restore by creating `db.restoring`. The next restore may clean up
    // after it, but must still refuse to overwrite another member's WAL.
    disk.create_dir_all(Path::new("/new/member/snap")).unwrap();
    disk.open(Path::new("/new/member/snap/db.restoring"), OpenMode::CreateNew).unwrap();
    let onto = |config: RestoreConfig| {
        restore_file(&dyn_disk(&disk), Path::new(STORE), &RestoreOptions::default(), &config)
    };
    let refused = onto(RestoreConfig { wal_dir: Some(WAL.into()), ..target() });
    assert!(matches!(refused, Err(RestoreError::Exists { .. })), "{refused:?}");
    assert_eq!(files(&disk, WAL), before);

    // The disk fills up, and the WAL directory contains an unrelated file.
    disk.create_dir_all(Path::new("/shared")).unwrap();
    disk.open(Path::new("/shared/precious"), OpenMode::CreateNew).unwrap();
    let used = |disk: &MemDisk| {
        disk.set_capacity(Some(1 << 40));
        (1 << 40) - disk.free_bytes(Path::new("/")).unwrap()
    };
    for free_bytes in [0, 100 << 10] {
        disk.set_capacity(Some(used(&disk) + free_bytes));
        let (data_dir, wal_dir) = ("/a/b/c".into(), Some("/shared".into()));
        onto(RestoreConfig { data_dir, wal_dir, ..target() }).unwrap_err();
        assert_eq!(files(&disk, "/shared"), [Path::new("/shared/precious")]);
        assert!(!disk.exists(Path::new("/a")).unwrap());
    }
}
