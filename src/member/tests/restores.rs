//! Restoring a cluster from the files that a lost cluster left on disk.

use super::cluster::{Cluster, group_ids, initial_members, url, with_history};
use crate::kv::Action;
use crate::kv::BootConfig;
use crate::kv::types::{ClusterCommand, GroupId, Incarnation, Member as Row};
use crate::member::restore::{RestoreConfig, RestoreError, Restored, StoreSource, restore};
use bytes::Bytes;
use quorate_engine::boot::force_new_cluster;
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::boot::{Bootstrap, boot};
use quorate_engine::cluster::membership::member_id;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use std::path::Path;
use std::sync::Arc;

const DB: &str = "/data/member/snap/db";

/// Returns the member list for a restored cluster of `n` members. They keep the old peer URLs, but
/// get new IDs from a new cluster token.
pub fn new_rows(n: u64) -> Vec<Row> {
    let row = |n| Row { id: member_id(&url(n), "new", None), peer_urls: url(n), ..Row::default() };
    (1..=n).map(row).collect()
}

pub fn restore_config(rows: &[Row], at: usize, seed: u64) -> RestoreConfig {
    let mut config =
        RestoreConfig::new("/data", rows.to_vec(), rows[at].id, Incarnation(0x5000 + seed));
    config.wal.segment_bytes = 256 << 10;
    config
}

pub fn dyn_disk(disk: &MemDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

fn copied(from: &MemDisk, path: &str) -> MemDisk {
    let copy = MemDisk::new(3);
    let bytes = from.contents(path).unwrap();
    copy.create_dir_all(Path::new("/backup")).unwrap();
    let file = copy.open(Path::new("/backup/db"), OpenMode::CreateNew).unwrap();
    file.write_at(&[&bytes], 0).unwrap();
    file.sync_data().unwrap();
    copy.sync_dir(Path::new("/backup")).unwrap();
    copy
}

#[test]
fn a_copied_store_is_taken_whole_or_not_at_all() {
    let mut old = with_history();
    let id = old.ids()[0];
    let live = StoreSource::open(&dyn_disk(&old.nodes[&id].disk), Path::new(DB));
    assert!(matches!(live, Err(RestoreError::SourceInUse { .. })), "{live:?}");
    old.crash(id);
    let disk = old.nodes[&id].disk.clone();
    let in_place = StoreSource::open(&dyn_disk(&disk), Path::new(DB)).unwrap();
    assert_eq!(in_place.keyspaces().unwrap().len(), 2);
    drop(in_place);
    let backup = copied(&disk, DB);
    let rows = new_rows(1);
    let from = |backup: &MemDisk| -> Result<Restored, RestoreError> {
        let mut source = StoreSource::open(&dyn_disk(backup), Path::new("/backup/db"))?;
        restore(&dyn_disk(&MemDisk::new(8)), &mut source, &restore_config(&rows, 0, 1))
    };
    assert!(from(&backup).is_ok());
    let (new, config) = (MemDisk::new(9), restore_config(&rows, 0, 1));
    let mut source = StoreSource::open(&dyn_disk(&backup), Path::new("/backup/db")).unwrap();
    restore(&dyn_disk(&new), &mut source, &config).unwrap();
    let core = CoreConfig::new(config.cluster, config.node, config.incarnation, 1);
    let member = boot(dyn_disk(&new), BootConfig::new("/data", core, Bootstrap::Never)).unwrap();
    let further: Vec<GroupId> = member.core.root().catalogue.groups.keys().copied().collect();
    assert_eq!(further, group_ids(2)[1..], "the catalogue knows the groups that came along");
    let pages = backup.contents("/backup/db").unwrap().len() / 4096;
    let mut refused = 0;
    for page in 2..pages as u64 {
        let torn = copied(&disk, DB);
        torn.flip_bit("/backup/db", page * 4096 * 8 + 777);
        match from(&torn) {
            Ok(_) => {}
            Err(RestoreError::SourceDamaged { .. }) => refused += 1,
            Err(error) => panic!("page {page}: {error}"),
        }
    }
    assert!(refused * 3 > pages, "{refused} of {pages} pages are in use");
    let cut = copied(&disk, DB);
    cut.resize("/backup/db", 5 * 4096);
    assert!(matches!(from(&cut), Err(RestoreError::SourceDamaged { .. })));
}

#[test]
fn a_member_stands_alone_whenever_the_power_fails() {
    let mut old = with_history();
    let id = old.leader(GroupId::ROOT).unwrap();
    let token = old.put(id, GroupId::ROOT, "last", "words");
    old.wait(token).unwrap();
    old.run(500);
    old.crash(id);
    let base = old.nodes[&id].disk.fork();
    let config = old.nodes[&id].config.clone();
    for nth in 1..400 {
        let disk = base.fork();
        disk.set_crash_after(nth);
        let done =
            force_new_cluster::stand_alone(dyn_disk(&disk), config.clone(), Tail::Kept).is_ok();
        disk.clear_crash_after();
        disk.crash();
        let member = boot(dyn_disk(&disk), config.clone()).unwrap();
        let root = member.core.root().clone();
        let alone = root.members.len() == 1;
        assert!(alone || root.members.len() == 3);
        for group in group_ids(2) {
            let voters = member.state.applier.meta(group).unwrap().conf.voters.len();
            assert_eq!(voters, root.members.len(), "the groups agree with the membership");
        }
        drop(member);
        assert!(alone || !done);
        if done {
            let mut new = Cluster::empty(|_| {});
            let cluster = initial_members(3).0;
            new.add_on(disk, id, cluster, Bootstrap::Never, 1);
            new.settle(2);
            let last = new.value(id, GroupId::ROOT, "last");
            assert_eq!(last, Some(Bytes::from_static(b"words")));
            let token = new.put(id, GroupId::ROOT, "alone", "again");
            new.wait(token).unwrap();
            assert_eq!(new.member(id).core.root().removed.len(), 2);
            return;
        }
    }
    panic!("so many operations");
}

#[test]
fn a_survivor_has_all_of_a_group_that_no_checkpoint_holds_yet() {
    let mut old = Cluster::settled(3, 1, |_| {});
    let (id, group) = (old.ids()[0], GroupId(2));
    let command = ClusterCommand::CreateGroup { name: "young".to_string(), quota_bytes: 0 };
    let create = |token| Action::ProposeCluster { token, command };
    // Begin a checkpoint and never finish it. No other checkpoint can then start, so the new group
    // exists only in the WAL.
    let _checkpoint = old.begin_checkpoint(id);
    old.call(id, create).expect("a second group");
    old.write(id, group, "young", "words").expect("it takes writes");
    let (had, _) = old.member(id).core.logged(group).unwrap();
    old.crash(id);
    let disk = old.nodes[&id].disk.fork();
    let config = old.nodes[&id].config.clone();
    let held = force_new_cluster::caught_up(dyn_disk(&disk), config.clone(), Tail::Kept).unwrap();
    assert!(held.core.status(group).is_none(), "its creation is in the log only");
    drop(held);
    force_new_cluster::stand_alone(dyn_disk(&disk), config, Tail::Kept).unwrap();
    let mut new = Cluster::empty(|_| {});
    new.add_on(disk, id, initial_members(3).0, Bootstrap::Never, 1);
    assert!(new.member(id).core.logged(group).unwrap().0.term >= had.term, "terms do not fall");
    new.settle(2);
    assert_eq!(new.value(id, group, "young"), Some(Bytes::from_static(b"words")));
}
