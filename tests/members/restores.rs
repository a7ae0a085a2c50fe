//! Restoring a cluster from the files that a lost cluster left on disk.

use super::*;
use quorate::kv::types::{Incarnation, Member as Row};
use quorate::member::restore::{RestoreConfig, Restored, restore};
use quorate_dst::world::cluster::url;
use quorate_engine::boot::{Bootstrap, boot};
use quorate_engine::cluster::membership::member_id;
use quorate_engine::core::config::CoreConfig;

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
    // The default skip is proposed by the server's frontend, which these members lack.
    config.skip_revisions = Some(0);
    config
}

/// Returns a cluster whose two groups have some history: overwritten keys, a lease and a
/// compaction.
pub fn with_history() -> Cluster {
    let mut cluster = Cluster::new(3, 2, |config| {
        config.checkpoint.tail_entries = 40;
        config.chunk_bytes = 700;
    });
    cluster.settle(2);
    let id = cluster.ids()[0];
    let mut tokens = Vec::new();
    for n in 0..60 {
        tokens.push(cluster.put(id, ROOT, &format!("k{:02}", n % 20), &format!("v{n}")));
        tokens.push(cluster.put(id, GroupId(2), &format!("other{n}"), &"x".repeat(300)));
    }
    cluster.wait_all(&tokens);
    let grant = Command::LeaseGrant { id: LeaseId(77), ttl_seconds: 600 };
    cluster.execute(id, ROOT, grant).unwrap();
    let compact = Command::Compact(CompactRequest { revision: 30, physical: true });
    cluster.execute(id, ROOT, compact).unwrap();
    cluster.converge(2);
    cluster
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
    let live = StoreSource::open(&dyn_disk(&old.disk(id)), Path::new(STORE));
    assert!(matches!(live, Err(RestoreError::SourceInUse { .. })), "{live:?}");
    old.crash(id);
    let disk = old.disk(id);
    let in_place = StoreSource::open(&dyn_disk(&disk), Path::new(STORE)).unwrap();
    assert_eq!(in_place.keyspaces().unwrap().len(), 2);
    drop(in_place);
    let backup = copied(&disk, STORE);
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
        let torn = copied(&disk, STORE);
        torn.flip_bit("/backup/db", page * 4096 * 8 + 777);
        match from(&torn) {
            Ok(_) => {}
            Err(RestoreError::SourceDamaged { .. }) => refused += 1,
            Err(error) => panic!("page {page}: {error}"),
        }
    }
    assert!(refused * 3 > pages, "{refused} of {pages} pages are in use");
    let cut = copied(&disk, STORE);
    cut.resize("/backup/db", 5 * 4096);
    assert!(matches!(from(&cut), Err(RestoreError::SourceDamaged { .. })));
}
