//! Tests that damaged pages are found, rebuilt from other stores, and replaced without leaks.

use super::*;
use crate::btree::allocator::StoredMap;
use crate::btree::meta::Meta;
use crate::btree::{DamagedPage, StoreScrub};
use crate::io::OpenMode;

const KEYS: u32 = 300;

/// Returns a store with one tree. Its entries are the same for any `step` that is coprime with
/// `KEYS`, but they are inserted in another order, so the file's layout differs.
fn filled(disk: &MemDisk, step: u32) -> (Store, Tree) {
    let store = create(disk, Shape::TINY);
    let mut tree = store.tree(GROUP, KIND);
    for n in (0..KEYS).map(|n| n * step % KEYS) {
        tree.put(&n.to_be_bytes(), vec![n as u8; n as usize % 30].into(), n % 3 > 0).unwrap();
        if n % 100 == 0 {
            checkpoint(&store, &mut [&mut tree]);
        }
    }
    checkpoint(&store, &mut [&mut tree]);
    (store, tree)
}

/// Scrubs the whole store. Returns the damaged B-tree nodes, and the names of the store-wide
/// structures that were rebuilt.
fn scrub(store: &Store) -> (Vec<DamagedPage>, Vec<&'static str>) {
    let mut scrub = StoreScrub::default();
    loop {
        let step = store.scrub_step(&mut scrub, 20_000).unwrap();
        if step.is_done {
            return (store.examine_damage().unwrap().damaged, step.rebuilt);
        }
    }
}

fn is_inner(disk: &MemDisk, offset: u64) -> bool {
    disk.contents(PATH).unwrap()[offset as usize + 1] > 0
}

/// Damages each inner node in turn, and checks that a scrub restores the file.
fn assert_inner_nodes_are_rebuilt(disk: &MemDisk, damage: impl Fn(&MemDisk, u64)) {
    let mut nodes = open(disk, Shape::TINY).nodes_of(GROUP);
    nodes.retain(|(_, offset)| is_inner(disk, *offset));
    assert!(nodes.len() > 5, "{nodes:?}");
    for (_, offset) in nodes {
        let copy = disk.fork();
        damage(&copy, offset);
        assert_eq!(scrub(&open(&copy, Shape::TINY)).0, []);
        assert!(copy.fork().contents(PATH) == disk.contents(PATH), "at {offset}");
    }
}

#[test]
fn any_inner_node_is_rebuilt_from_its_children() {
    let disk = MemDisk::new(1);
    let (store, mut tree) = filled(&disk, 7);
    assert_inner_nodes_are_rebuilt(&disk, |disk, at| disk.overwrite(PATH, at, &[0; 4096]));
    assert_inner_nodes_are_rebuilt(&disk, |disk, at| disk.make_unreadable(PATH, at, 1));
    // Removals leave separators that only the remains of the page can supply.
    (0..KEYS).step_by(3).for_each(|n| _ = tree.remove(&n.to_be_bytes()).unwrap());
    checkpoint(&store, &mut [&mut tree]);
    assert_inner_nodes_are_rebuilt(&disk, |disk, at| disk.flip_bit(PATH, (at + 4090) * 8));
}

#[test]
fn an_inner_node_is_not_rebuilt_over_a_damaged_child() {
    let disk = MemDisk::new(1);
    let nodes = filled(&disk, 7).0.nodes_of(GROUP);
    let leaf = nodes.iter().position(|(_, offset)| !is_inner(&disk, *offset)).unwrap();
    let (parent, leaf) = (nodes[leaf - 1].1, nodes[leaf].1);
    for byte in [0, 1, 4, 7, 8, 16, 24, 32, 4095] {
        let copy = disk.fork();
        copy.flip_bit(PATH, (parent + 100) * 8);
        copy.flip_bit(PATH, (leaf + byte) * 8);
        let damaged = scrub(&open(&copy, Shape::TINY)).0;
        assert_eq!(damaged, [DamagedPage { group: GROUP, offset: parent, leaf: None }]);
    }
}

#[test]
fn one_pass_finds_the_damage_below_an_inner_node_that_it_repairs() {
    let disk = MemDisk::new(1);
    disk.set_folio_bytes(4096);
    let (store, _) = filled(&disk, 7);
    assert!(store.verify().unwrap().is_clean(), "this fills the page cache");
    for (_, offset) in store.nodes_of(GROUP) {
        disk.on_device(|| disk.flip_bit(PATH, (offset + 100) * 8));
    }
    let (mut scrub, mut is_done) = (StoreScrub::default(), false);
    while !is_done {
        is_done = store.scrub_step(&mut scrub, 20_000).unwrap().is_done;
        assert_eq!(store.examine_damage().unwrap().damaged, []);
    }
    assert_eq!(disk.on_device(|| store.verify().unwrap()).problems, []);
}

#[test]
fn verification_gets_past_a_bad_sector_near_the_meta_pages() {
    let disk = MemDisk::new(1);
    disk.set_folio_bytes(16 << 20);
    let (store, _) = filled(&disk, 7);
    let (_, offset) = store.nodes_of(GROUP).pop().unwrap();
    disk.make_unreadable(PATH, offset, 1);
    assert_eq!(store.verify().unwrap().problems[0].offset, offset);
}

#[test]
fn any_leaf_is_rebuilt_from_a_store_with_another_layout() {
    let (disk, peer_disk) = (MemDisk::new(1), MemDisk::new(2));
    let ((store, tree), (peer, _)) = (filled(&disk, 7), filled(&peer_disk, 11));
    let (expected, mut leaves) = (contents(&tree.view()), 0);
    for (_, offset) in store.nodes_of(GROUP) {
        let copy = disk.fork();
        let store = open(&copy, Shape::TINY);
        copy.flip_bit(PATH, (offset + 4000) * 8);
        let (damaged, _) = scrub(&store);
        if is_inner(&disk, offset) {
            continue;
        }
        let [page] = &damaged[..] else { panic!("at {offset}: {damaged:?}") };
        assert_eq!((page.group, page.offset), (GROUP, offset));
        let leaf = page.leaf.as_ref().unwrap();
        let image = peer.rebuild_leaf(leaf).unwrap().expect("the peer has the same entries");
        assert!(!store.repair_leaf(leaf, &[0; 4096]).unwrap(), "an image with a wrong checksum");
        assert!(store.repair_leaf(leaf, &image).unwrap());
        assert_eq!(contents(&store.tree(GROUP, KIND).view()), expected);
        leaves += 1;
    }
    assert!(leaves > 30, "{leaves}");
}

#[test]
fn a_store_with_other_entries_does_not_rebuild_a_leaf() {
    let (disk, peer_disk) = (MemDisk::new(1), MemDisk::new(2));
    let (_, (peer, mut peer_tree)) = (filled(&disk, 7), filled(&peer_disk, 7));
    for n in 0..KEYS {
        peer_tree.put(&n.to_be_bytes(), "changed".into(), true).unwrap();
    }
    checkpoint(&peer, &mut [&mut peer_tree]);
    let store = open(&disk, Shape::TINY);
    let (_, offset) = *store.nodes_of(GROUP).last().unwrap();
    disk.make_unreadable(PATH, offset, 1);
    assert!(try_contents(&store.tree(GROUP, KIND).view()).unwrap_err().is_damaged_page());
    assert!(store.has_new_damage());
    let damaged = store.examine_damage().unwrap().damaged;
    assert!(!store.has_new_damage());
    assert_eq!(peer.rebuild_leaf(damaged[0].leaf.as_ref().unwrap()).unwrap(), None);
}

#[test]
fn a_cached_node_is_rewritten_without_a_peer() {
    let disk = MemDisk::new(1);
    let (store, _tree) = filled(&disk, 7);
    let (_, root) = store.nodes_of(GROUP)[0];
    disk.overwrite(PATH, root, &[0; 4096]);
    assert_eq!(scrub(&store).0, []);
    assert_clean(&open(&disk.fork(), Shape::TINY));
}

#[test]
fn replacing_a_tree_with_a_damaged_inner_node_leaks_no_pages() {
    let disk = MemDisk::new(1);
    let (_, root) = filled(&disk, 7).0.nodes_of(GROUP)[0];
    disk.flip_bit(PATH, (root + 100) * 8);
    let store = open(&disk, Shape::TINY);
    let mut tree = store.empty_tree(GROUP, KIND);
    tree.put(b"key", "value".into(), true).unwrap();
    checkpoint(&store, &mut [&mut tree]);
    assert_clean(&store);
    assert!(store.sizes().in_use_bytes < 10 * 4096, "{:?}", store.sizes());
}

/// Damages each page that belongs to no tree: the meta pages, the catalogue and the free-space map.
#[test]
fn shared_pages_are_rebuilt_in_a_running_store() {
    let disk = MemDisk::new(1);
    let (store, tree) = filled(&disk, 7);
    let (nodes, expected) = (store.nodes_of(GROUP), contents(&tree.view()));
    let mut all = std::collections::BTreeSet::new();
    let offsets = (0..store.sizes().file_bytes).step_by(4096);
    for offset in offsets.filter(|offset| nodes.iter().all(|node| node.1 != *offset)) {
        let copy = disk.fork();
        let store = open(&copy, Shape::TINY);
        let mut tree = store.tree(GROUP, KIND);
        checkpoint(&store, &mut [&mut tree]);
        copy.flip_bit(PATH, (offset + 10) * 8);
        all.extend(scrub(&store).1);
        checkpoint(&store, &mut [&mut tree]);
        assert_eq!(scrub(&store), (Vec::new(), Vec::new()), "at {offset}");
        let store = open(&copy, Shape::TINY);
        assert_clean(&store);
        assert_eq!(contents(&store.tree(GROUP, KIND).view()), expected);
    }
    assert_eq!(
        Vec::from_iter(all),
        ["catalogue", "free-space map", "newest meta page", "older meta page"]
    );
}

#[test]
fn a_store_opens_without_its_free_space_map_or_its_newest_catalogue() {
    let disk = MemDisk::new(1);
    let (store, _tree) = filled(&disk, 7);
    let meta = store.0.state().meta.clone();
    for (lost, checkpoints_lost) in [(meta.space.unwrap(), 0), (meta.catalogue.unwrap(), 1)] {
        let copy = disk.fork();
        copy.flip_bit(PATH, (lost.offset() + 10) * 8);
        let opened = Store::open_or_older(
            Arc::new(copy.clone()),
            Path::new(PATH),
            OPTIONS,
            OpenMode::ReadWrite,
        );
        let store = opened.unwrap();
        assert_eq!(store.checkpoint(), meta.checkpoint - checkpoints_lost);
        let mut tree = store.tree(GROUP, KIND);
        tree.put(b"key", "value".into(), true).unwrap();
        checkpoint(&store, &mut [&mut tree]);
        assert_clean(&open(&copy, Shape::TINY));
    }
}

#[test]
fn essential_pages_survive_damage_to_either_copy() {
    let disk = MemDisk::new(1);
    let (store, mut tree) = filled(&disk, 7);
    assert!(!store.keep_copies(GROUP, KIND).unwrap());
    let copies = format!("{PATH}.copies");
    let first_bytes = disk.contents(&copies).unwrap().len();
    for n in 0..50u32 {
        tree.put(&(n * 5).to_be_bytes(), vec![1].into(), true).unwrap();
        checkpoint(&store, &mut [&mut tree]);
    }
    assert!(disk.contents(&copies).unwrap().len() < 2 * first_bytes, "old copies are overwritten");
    // After this empty checkpoint, the store's two checkpoints use the same pages. Falling back to
    // the older one then cannot avoid the damage.
    store.begin_empty_checkpoint().run().unwrap();
    let expected = contents(&tree.view());
    let nodes = [store.nodes_of(GROUP), store.nodes_of(GroupId(0))].concat();
    let reopen = |disk: &MemDisk, mode| {
        let (disk, options) = (Arc::new(disk.clone()), StoreOptions::default());
        Store::open_or_older(disk, Path::new(PATH), options, mode).unwrap()
    };

    let damaged = disk.fork();
    nodes.iter().for_each(|(_, offset)| damaged.flip_bit(PATH, (offset + 100) * 8));
    let read_only = reopen(&damaged, OpenMode::Read);
    assert_eq!(contents(&read_only.tree(GROUP, KIND).view()), expected);
    assert!(reopen(&damaged, OpenMode::ReadWrite).keep_copies(GROUP, KIND).unwrap());
    assert_eq!(damaged.fork().contents(PATH), disk.contents(PATH));

    let length = disk.contents(&copies).unwrap().len();
    disk.overwrite(&copies, 0, &vec![0; length]);
    assert_eq!(scrub(&store), (Vec::new(), vec![crate::btree::ESSENTIAL_PAGE]));
    nodes.iter().for_each(|(_, offset)| disk.flip_bit(PATH, (offset + 100) * 8));
    assert_eq!(scrub(&store).0, []);
    assert_eq!(contents(&open(&disk.fork(), Shape::TINY).tree(GROUP, KIND).view()), expected);
}

#[test]
fn the_scrubber_frees_pages_that_leaked_while_another_tree_was_damaged() {
    let (disk, other_kind) = (MemDisk::new(1), TreeKind(KIND.0 + 1));
    let (store, mut tree) = filled(&disk, 7);
    let mut other = store.tree(GROUP, other_kind);
    (0..KEYS).for_each(|n| _ = other.put(&n.to_be_bytes(), "value".into(), true).unwrap());
    checkpoint(&store, &mut [&mut tree, &mut other]);
    assert_eq!(scrub(&store), (Vec::new(), Vec::new()));
    let flip_root = |kind, nodes: &[(TreeKind, u64)]| {
        let (_, root) = nodes.iter().find(|node| node.0 == kind).unwrap();
        disk.flip_bit(PATH, (root + 100) * 8);
    };
    let nodes = store.nodes_of(GROUP);
    drop((store, tree, other));
    [KIND, other_kind].into_iter().for_each(|kind| flip_root(kind, &nodes));
    let store = open(&disk, Shape::TINY);
    let mut other = store.tree(GROUP, other_kind);
    checkpoint(&store, &mut [&mut other]);
    flip_root(other_kind, &nodes);
    assert!(!store.verify().unwrap().is_clean());
    assert_eq!(scrub(&store), (Vec::new(), vec!["free-space map"]));
    checkpoint(&store, &mut [&mut other]);
    assert_clean(&store);
}

#[test]
fn a_checkpoint_without_changes_rebuilds_a_lost_free_space_map_exactly() {
    let disk = MemDisk::new(1);
    let meta = filled(&disk, 7).0.0.state().meta.clone();
    assert!(meta.used < meta.high, "the file has no free pages that could leak");
    disk.flip_bit(PATH, (meta.space.unwrap().offset() + 10) * 8);
    let store = open(&disk, Shape::TINY);
    checkpoint(&store, &mut [&mut store.tree(GROUP, KIND)]);
    assert_clean(&store);
    assert_eq!(store.sizes().in_use_bytes, meta.used * 4096);
}

#[test]
fn every_key_is_either_salvaged_or_in_a_lost_range() {
    let disk = MemDisk::new(1);
    let (store, tree) = filled(&disk, 7);
    let keys: Vec<Vec<u8>> = contents(&tree.view()).into_keys().collect();
    for (_, offset) in store.nodes_of(GROUP) {
        let copy = disk.fork();
        copy.flip_bit(PATH, (offset + 100) * 8);
        let (view, mut salvaged) = (open(&copy, Shape::TINY).tree(GROUP, KIND).view(), Vec::new());
        let lost = view.scan_intact(&mut |key, _| {
            salvaged.push(key.to_vec());
            Ok(())
        });
        let [range] = &lost.unwrap()[..] else { panic!("one node is damaged, at {offset}") };
        let (inside, outside): (Vec<_>, Vec<_>) =
            keys.iter().cloned().partition(|key| range.contains(key));
        assert_eq!((salvaged, range.entries), (outside, inside.len() as u64), "{range:?}");
    }
}

/// The pages of the abandoned checkpoint are reused, so it must stay lost even if its damaged page
/// becomes readable again.
#[test]
fn falling_back_to_the_older_checkpoint_is_permanent_unless_the_store_is_only_read() {
    for (mode, checkpoints_lost) in [(OpenMode::Read, 0), (OpenMode::ReadWrite, 1)] {
        let disk = MemDisk::new(1);
        let meta = filled(&disk, 7).0.0.state().meta.clone();
        let bit = (meta.catalogue.unwrap().offset() + 10) * 8;
        disk.flip_bit(PATH, bit);
        let opened = Store::open_or_older(Arc::new(disk.clone()), Path::new(PATH), OPTIONS, mode);
        assert_eq!(opened.unwrap().checkpoint(), meta.checkpoint - 1);
        disk.flip_bit(PATH, bit);
        let store = open(&disk.fork(), Shape::TINY);
        assert_eq!(store.checkpoint(), meta.checkpoint - checkpoints_lost, "{mode:?}");
    }
}

#[test]
fn a_repaired_leaf_that_is_damaged_again_is_reported_again() {
    let disk = MemDisk::new(1);
    let (peer, _) = filled(&MemDisk::new(2), 7);
    let (_, offset) = *filled(&disk, 7).0.nodes_of(GROUP).last().unwrap();
    let store = open(&disk, Shape::TINY);
    for round in 0..2 {
        disk.flip_bit(PATH, (offset + 100) * 8);
        assert!(try_contents(&store.tree(GROUP, KIND).view()).is_err());
        assert!(store.has_new_damage(), "round {round}");
        let leaf = store.examine_damage().unwrap().damaged[0].leaf.clone().unwrap();
        assert!(store.repair_leaf(&leaf, &peer.rebuild_leaf(&leaf).unwrap().unwrap()).unwrap());
    }
}

/// Every page here matches its checksum, but is not the page that the meta page describes.
#[test]
fn a_free_space_map_that_contradicts_the_meta_page_is_corrupt() {
    let (store, _tree) = filled(&MemDisk::new(1), 7);
    let meta = store.0.state().meta.clone();
    let read =
        |space, chunks| StoredMap::read(store.pager(), &Meta { space, chunks, ..meta.clone() });
    let chunk = read(meta.space, 1).unwrap().chunks[0];
    for (index, chunks) in [(meta.space, 0), (meta.space, 2), (meta.space, 1000), (chunk, 0)] {
        let is_corrupt = matches!(read(index, chunks), Err(StorageError::Corrupt { .. }));
        assert!(is_corrupt, "{chunks} chunks in {index:?}");
    }
}
