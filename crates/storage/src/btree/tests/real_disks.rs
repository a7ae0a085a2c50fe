//! Tests with a page cache, deleted files, shared blocks and quotas.

use super::*;
use crate::btree::StoreScrub;

fn rewrite(tree: &mut Tree, value: u8) {
    for key in 0..200u32 {
        tree.put(&key.to_be_bytes(), vec![value; 1000].into(), true).unwrap();
    }
}

/// Returns a store that has enough free pages to rewrite its tree.
fn filled() -> (MemDisk, Store, Tree) {
    let disk = MemDisk::new(1);
    disk.set_folio_bytes(64 << 10);
    let store = create(&disk, Shape::DEFAULT);
    let mut tree = store.tree(GROUP, KIND);
    for value in 0..3 {
        rewrite(&mut tree, value);
        checkpoint(&store, &mut [&mut tree]);
    }
    store.begin_empty_checkpoint().run().unwrap();
    (disk, store, tree)
}

fn missing_bytes(store: &Store, tree: &Tree) -> u64 {
    store.reserve_checkpoint(&[(GROUP, KIND, tree.view())], 1, false).unwrap()
}

/// Returns whether a pass of the scrubber comes to an end.
fn scrub(store: &Store) -> bool {
    let mut scrub = StoreScrub::default();
    (0..100).any(|_| store.scrub_step(&mut scrub, 50_000).unwrap().is_done)
}

#[test]
fn a_scrub_finds_any_page_that_is_damaged_behind_the_page_cache_and_repairs_it_from_there() {
    let (disk, store, _tree) = filled();
    for (_, offset) in store.nodes_of(GROUP) {
        disk.on_device(|| disk.flip_bit(PATH, (offset + 99) * 8));
        assert!(scrub(&store));
        let found = store.examine_damage().unwrap();
        assert_eq!((found.repaired.len(), found.damaged.len()), (1, 0), "at {offset}");
    }
    assert_clean(&open(&disk.fork(), Shape::DEFAULT));
}

#[test]
fn a_bad_sector_does_not_affect_the_other_pages_of_its_folio() {
    let (disk, store, _tree) = filled();
    disk.make_unreadable(PATH, store.nodes_of(GROUP)[5].1, 1);
    disk.make_unreadable(PATH, 0, 1);
    let store = open(&disk.fork(), Shape::DEFAULT);
    let tree = store.tree(GROUP, KIND);
    let lost = (0..200u32).filter(|key| tree.get(&key.to_be_bytes()).is_err()).count();
    assert!((1..=8).contains(&lost), "{lost}");
}

#[test]
fn a_deleted_file_is_restored_once_it_fits() {
    let (disk, store, mut tree) = filled();
    disk.unlink(Path::new(PATH)).unwrap();
    disk.set_quota(disk.used_bytes());
    assert!(!store.check_file().unwrap().unwrap().is_restored);
    assert!(!scrub(&store) && missing_bytes(&store, &tree) > 0);
    disk.set_capacity(None);
    assert!(store.check_file().unwrap().unwrap().is_restored);
    assert!(scrub(&store) && missing_bytes(&store, &tree) == 0);
    tree.put(b"later", "data".into(), true).unwrap();
    checkpoint(&store, &mut [&mut tree]);
    let reopened = open(&disk.fork(), Shape::DEFAULT).tree(GROUP, KIND);
    assert_eq!(contents(&reopened.view()), contents(&tree.view()));
}

#[test]
fn a_second_copy_is_read_while_a_full_disk_prevents_the_repair_of_its_page() {
    let (disk, store, tree) = filled();
    store.keep_copies(GROUP, KIND).unwrap();
    let (expected, nodes) = (contents(&tree.view()), store.nodes_of(GROUP));
    drop((store, tree));

    nodes.iter().for_each(|(_, offset)| disk.flip_bit(PATH, (offset + 100) * 8));
    disk.share_blocks(PATH);
    disk.set_capacity(Some(disk.used_bytes()));
    let mode = crate::io::OpenMode::ReadWrite;
    let store =
        Store::open_or_older(Arc::new(disk.clone()), Path::new(PATH), OPTIONS, mode).unwrap();
    store.keep_copies(GROUP, KIND).unwrap();
    assert_eq!(contents(&store.tree(GROUP, KIND).view()), expected);

    disk.set_capacity(None);
    assert!(store.keep_copies(GROUP, KIND).unwrap());
    assert_clean(&store);
}

#[test]
fn a_reservation_covers_the_free_pages_that_a_copy_shares() {
    let (disk, store, mut tree) = filled();
    rewrite(&mut tree, 9);
    disk.share_blocks(PATH);
    let mut missing = 0;
    // First the meta pages do not fit, and then the tree.
    for fits in [false, false, true] {
        disk.set_capacity(Some(disk.used_bytes() + missing));
        missing = missing_bytes(&store, &tree);
        assert_eq!(missing == 0, fits);
    }
    disk.set_capacity(Some(disk.used_bytes()));
    checkpoint(&store, &mut [&mut tree]);
    assert_clean(&store);
}
