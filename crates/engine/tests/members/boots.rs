//! Starts on new, interrupted and mismatched data directories.

use super::*;
use quorate_dst::world::cluster::new_config;
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::boot::{BootError, Bootstrap, boot};
use quorate_engine::types::{ClusterId, Incarnation};
use quorate_storage::wal::{Batch, Record, Wal};

fn config(incarnation: u64) -> BootConfig {
    let mut config = new_config(0, 1, 3);
    (config.core.incarnation, config.wal.segment_bytes) = (Incarnation(incarnation), 16 << 10);
    config
}

/// Checkpoints every few entries, and trims almost all checkpointed entries from the Raft log.
fn keeps_little(config: &mut BootConfig) {
    config.checkpoint.tail_entries = 5;
    config.core.trim.keep_entries = 2;
    config.core.trim.catch_up = quorate_engine::multiraft::CatchUp::Never;
    config.core.trim.step_entries = 1;
}

#[test]
fn founding_survives_a_crash_at_every_operation() {
    let whole = MemDisk::new(0);
    drop(boot(dyn_disk(&whole), config(1)).unwrap());
    let mutating = 400;
    let mut cut = 0;
    for nth in 1..mutating {
        let disk = MemDisk::new(nth);
        disk.set_crash_after(nth);
        let done = boot(dyn_disk(&disk), config(nth)).is_ok();
        cut += u64::from(!done);
        disk.clear_crash_after();
        disk.crash();
        let member = boot(dyn_disk(&disk), config(10_000 + nth))
            .unwrap_or_else(|error| panic!("after a crash at {nth}: {error}"));
        if done {
            assert_eq!(member.core.config().incarnation, Incarnation(nth));
        }
        assert_eq!(member.core.group_ids().count(), 3);
        if done {
            break;
        }
    }
    assert!(cut > 10, "only {cut} crashes");
}

/// Interrupts the bootstrap of one data directory three times in a row. This tests one risk in
/// particular: the second attempt deletes the first attempt's files but is killed before it syncs
/// the deletion, and a power failure during the third attempt brings those files back.
#[test]
fn a_second_founding_survives_being_killed_and_a_third_a_power_failure() {
    let cut = |disk: &MemDisk, nth| {
        disk.set_crash_after(nth);
        let is_cut = boot(dyn_disk(disk), config(nth)).is_err();
        disk.clear_crash_after();
        is_cut
    };
    for first in 1.. {
        let begun = MemDisk::new(first);
        if !cut(&begun, first) {
            break;
        }
        begun.crash();
        for (second, third) in (1..16).flat_map(|second| [4, 6, 8].map(|third| (second, third))) {
            let disk = begun.fork();
            disk.reseed(second * 10 + third);
            cut(&disk, second);
            disk.kill_process();
            cut(&disk, third);
            disk.crash();
            boot(dyn_disk(&disk), config(1))
                .unwrap_or_else(|error| panic!("cut at {first}, {second}, {third}: {error}"));
        }
    }
}

#[test]
fn what_belongs_to_somebody_else_is_refused() {
    let disk = MemDisk::new(0);
    drop(boot(dyn_disk(&disk), config(1)).unwrap());
    let mut other = config(2);
    other.core.cluster = ClusterId(77);
    assert!(matches!(boot(dyn_disk(&disk), other), Err(BootError::OtherCluster { .. })));
    let mut other = config(2);
    other.core.node = NodeId(77);
    assert!(matches!(boot(dyn_disk(&disk), other), Err(BootError::OtherMember { .. })));
    let mut never = config(2);
    never.bootstrap = Bootstrap::Never;
    never.data_dir = "/elsewhere".into();
    assert!(matches!(boot(dyn_disk(&disk), never), Err(BootError::NoData { .. })));
    let held = boot(dyn_disk(&disk), config(2)).unwrap();
    assert_eq!(held.core.config().incarnation, Incarnation(1));
    assert!(matches!(boot(dyn_disk(&disk), config(3)), Err(BootError::Storage(_))));
}

#[test]
fn the_loss_of_the_only_checkpoint_is_blamed_on_the_store_file() {
    let refusal = |meta_page: u64| {
        let disk = MemDisk::new(1);
        drop(boot(dyn_disk(&disk), config(1)).unwrap());
        let file = disk.open(Path::new(STORE), quorate_engine::io::OpenMode::ReadWrite).unwrap();
        file.write_at(&[&[0; 4096]], meta_page * 4096).unwrap();
        boot(dyn_disk(&disk), config(1)).err()
    };
    let error = (0..2).find_map(refusal).expect("one of the two pages is the checkpoint's");
    assert!(matches!(error, BootError::StoreEmpty { .. }), "{error}");
    assert!(error.to_string().contains(STORE), "{error}");
}

#[test]
fn a_log_that_was_lost_or_put_back_is_refused() {
    let mut cluster = Cluster::new(1, 1, keeps_little);
    let id = cluster.ids()[0];
    let write = |cluster: &mut Cluster, n: usize| {
        cluster.write_many(id, ROOT, n, |n| format!("k{n}"), "v");
        cluster.run(200);
    };
    write(&mut cluster, 20);
    let old = cluster.disk(id).fork();
    for _ in 0..4 {
        write(&mut cluster, 10);
    }
    cluster.crash(id);
    let disk = cluster.disk(id);
    let copy = |from: &MemDisk, to: &MemDisk, dir: &str| {
        for path in to.files() {
            if path.starts_with(dir) {
                to.unlink(&path).unwrap();
            }
        }
        for path in from.files() {
            if path.starts_with(dir) {
                let bytes = from.contents(&path).unwrap();
                let file = to.open(&path, quorate_engine::io::OpenMode::CreateNew).unwrap();
                file.write_at(&[&bytes], 0).unwrap();
                file.sync_data().unwrap();
            }
        }
        to.sync_dir(Path::new(dir)).unwrap();
    };
    let boot_config = |cluster: &Cluster| cluster.nodes[&id].config.clone();
    // An old WAL with a new store.
    let mixed = disk.fork();
    copy(&old, &mixed, "/data/member/wal");
    let error = boot(dyn_disk(&mixed), boot_config(&cluster)).unwrap_err();
    assert!(matches!(error, BootError::LogLost { .. }), "{error}");
    // An old store with a new WAL.
    let mixed = disk.fork();
    copy(&old, &mixed, "/data/member/snap");
    let error = boot(dyn_disk(&mixed), boot_config(&cluster)).unwrap_err();
    assert!(matches!(error, BootError::Gap { .. }), "{error}");
    // No WAL at all.
    let mixed = disk.fork();
    for path in mixed.files() {
        if path.starts_with("/data/member/wal") {
            mixed.unlink(&path).unwrap();
        }
    }
    let error = boot(dyn_disk(&mixed), boot_config(&cluster)).unwrap_err();
    assert!(matches!(error, BootError::LogMissing { .. }), "{error}");
    cluster.start(id);
}

#[test]
fn a_destroyed_groups_log_stays_while_the_newest_checkpoint_knows_the_group() {
    let mut cluster = Cluster::new(1, 1, |_| {});
    let id = cluster.ids()[0];
    let root = |command| move |token| Action::ProposeCluster { token, command };
    let create =
        |name: &str| ClusterCommand::CreateGroup { name: name.to_string(), quota_bytes: 0 };
    cluster.settle(1);
    cluster.call(id, root(create("young"))).expect("a second group");
    cluster.run(500);
    // Begin the first checkpoint that contains the new group, and destroy the group before that
    // checkpoint is durable.
    let mut job = cluster.applier_mut(id).begin_checkpoint().unwrap();
    let destroyed =
        cluster.ask(id, root(ClusterCommand::DestroyGroup { group: GroupId(2), only_in: None }));
    cluster.wait(destroyed).expect("the group ends");
    cluster.member_mut(id).state.add(ApplyWorkerJob::Saved(Box::new(job.run().unwrap())));
    cluster.run(500);
    // Some WAL records are held back until the next WAL write. This put triggers that write, so
    // that they reach the disk before the crash.
    cluster.write(id, ROOT, "k", "v").expect("group 1 goes on");
    cluster.restart(id);
    cluster.run(500);
    assert_eq!(cluster.member(id).core.group_ids().count(), 1);
}

/// Removes a group from the WAL, as if none of its records had been synced.
fn forget_in_log(disk: &MemDisk, config: &BootConfig, group: GroupId) {
    let dir = config.wal_path();
    let (wal, logs) = Wal::open(dyn_disk(disk), &dir, config.wal).unwrap();
    let identity = *wal.identity();
    let mut records = Vec::new();
    for (&kept, log) in logs.iter().filter(|(known, _)| **known != group) {
        let (index, term) = log.start;
        records.push(Record::HardState { group: kept, hard: log.hard });
        records.push(Record::LogStart { group: kept, index, term });
        if index < log.last {
            let entries = wal.read(kept, index.next(), log.last, u64::MAX as usize).unwrap();
            records.push(Record::Append { group: kept, entries });
        }
    }
    drop(wal);
    for path in disk.files().into_iter().filter(|path| path.starts_with(&dir)) {
        disk.unlink(&path).unwrap();
    }
    let mut wal = Wal::create(dyn_disk(disk), &dir, identity, config.wal).unwrap();
    wal.write(&Batch { records }).unwrap();
    wal.sync().unwrap();
}

#[test]
fn a_fetched_group_that_no_log_was_synced_of_begins_where_it_was_fetched() {
    let mut cluster = Cluster::settled(3, 2, keeps_little);
    let (group, away) = (GroupId(2), cluster.ids()[2]);
    cluster.crash(away);
    let id = cluster.ids()[0];
    cluster.settle_at(id, 2);
    for n in 0..40 {
        cluster.write(id, group, &format!("k{n}"), "v").expect("two of three take writes");
    }
    cluster.start(away);
    cluster.run_until("the state is fetched, and durable", 20_000, |cluster| {
        let metas = cluster.applier(away).store().group_metas();
        let meta = GroupMeta::decode(&metas[&group], Path::new("db")).expect("it is ours");
        meta.is_as_installed() && meta.applied.0 > 20
    });
    cluster.crash(away);
    forget_in_log(&cluster.disk(away), cluster.config(away), group);
    // The invariants know that the log was synced.
    cluster.disable_invariants();
    cluster.start(away);
    cluster.write(id, group, "last", "v").expect("the group goes on");
    cluster.converge(2);
    assert_eq!(cluster.value(away, group, "k39").as_deref(), Some(&b"v"[..]));
}
