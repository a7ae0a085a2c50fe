//! What salvaging a damaged data directory reports as lost.

use super::*;
use quorate::kv::mvcc::Loss;
use quorate::member::restore::{AtDamagedEntry, Missing, salvage};
use quorate_dst::world::cluster::applier::damage;

#[test]
fn a_damaged_key_is_reported_unless_the_wal_has_overwritten_it() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let text = incompressible_text(20_000);
    for key in ["lost", "overwritten"] {
        cluster.write(id, GROUP, key, &text).unwrap();
    }
    // Put the values into both of the store's checkpoints, and keep what follows in the WAL.
    cluster.run(3_000);
    cluster.write(id, GROUP, "intact", "value").unwrap();
    cluster.run(3_000);
    let _checkpoint = cluster.applier_mut(id).begin_checkpoint().unwrap();
    cluster.write(id, GROUP, "overwritten", "value").unwrap();
    let range = KeyRange::single("intact");
    let command = Request::from(Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    cluster.execute(id, GROUP, command).unwrap();
    cluster.crash(id);
    let disk = &cluster.disk(id);
    let _repair = damage(disk, &text.as_bytes()[10_000..10_020]);

    let paths = (Path::new(STORE), Path::new("/data/member/wal"));
    let (source, missing) =
        salvage(&dyn_disk(disk), paths, Path::new("/scratch"), AtDamagedEntry::Stop).unwrap();
    let loss = |missing| match missing {
        Missing::Data(_, loss) => loss,
        other => panic!("{other}"),
    };
    let losses: Vec<_> = missing.into_iter().map(loss).collect();
    assert_eq!(losses, [Loss::History(4), Loss::Key("lost".into(), 2)]);
    assert_eq!(source.view(GROUP).unwrap().live_keys(), 1);
}
