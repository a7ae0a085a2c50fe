//! A member refuses the trees of a newer release instead of dropping them.

use super::*;
use quorate::member::restore::{AtDamagedEntry, salvage};
use quorate_engine::boot::rewrite::rewrite;
use quorate_storage::btree::{Store, StoreOptions, Tree, TreeKind};

const UNKNOWN: TreeKind = TreeKind(77);

fn unknown_tree(store: &Store, group: GroupId) -> Tree {
    let mut tree = store.empty_tree(group, UNKNOWN);
    tree.put(b"key", "value".into(), true).unwrap();
    tree
}

#[track_caller]
fn assert_refused<T>(result: Result<T, impl ToString>) {
    let error = result.err().expect("a refusal").to_string();
    assert!(error.contains("tree 77"), "{error}");
}

#[test]
fn a_store_with_an_unknown_tree_is_refused_and_left_unchanged() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    cluster.crash(id);
    let (memory, path) = (cluster.disk(id), Path::new(STORE));
    let disk = dyn_disk(&memory);
    let store = Store::open(disk.clone(), path, StoreOptions::default()).unwrap();
    let trees = store.trees().into_iter().map(|(group, kind)| store.tree(group, kind));
    let views =
        trees.chain([unknown_tree(&store, GROUP)]).map(|it| (it.group(), it.kind(), it.view()));
    store.begin_checkpoint(views.collect(), store.group_metas()).run().unwrap();
    let files = || Vec::from_iter(memory.files().iter().map(|path| memory.contents(path)));
    let before = files();
    assert_refused(Err::<(), _>(cluster.refused_start(id)));
    assert_refused(StoreSource::open(&disk, path));
    let paths = (path, Path::new("/data/member/wal"));
    assert_refused(salvage(&disk, paths, Path::new("/scratch"), AtDamagedEntry::Stop));
    assert!(files() == before, "a refusal has changed the files");
    // Offline defragmentation needs no state machine, and keeps the tree.
    rewrite(&disk, Path::new("/data")).unwrap();
    assert_refused(Err::<(), _>(cluster.refused_start(id)));
}
