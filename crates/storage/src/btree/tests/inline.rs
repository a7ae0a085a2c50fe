//! Trees that the catalogue holds.

use super::super::{FORMAT, inline};
use super::*;
use quorate_raft::types::prng::Prng;

/// Returns the bytes that a checkpoint writes for each of 2,000 counters that have changed.
fn bytes_per_counter(format: u32) -> u64 {
    let store = create(&MemDisk::new(1), Shape::DEFAULT);
    store.raise_format(format);
    let mut trees = Vec::from_iter((2..2_002).map(|group| store.tree(GroupId(group), KIND)));
    let mut written = 0;
    for count in 0..2_u64 {
        for tree in &mut trees {
            tree.put(b"counter", count.to_le_bytes().to_vec().into(), true).unwrap();
        }
        written = checkpoint(&store, &mut Vec::from_iter(&mut trees)).written_bytes;
    }
    assert_eq!(store.sizes().dirty_bytes, 0);
    assert_eq!(store.verify().unwrap().entries, 2_000);
    written / 2_000
}

#[test]
fn a_checkpoint_of_tiny_trees_writes_a_page_for_each_only_in_an_older_format() {
    assert!(bytes_per_counter(6) > 4096);
    assert!(bytes_per_counter(FORMAT) < 64);
}

#[test]
fn a_tree_moves_between_the_catalogue_and_pages_without_losing_entries_or_pages() {
    let (disk, group, mut random) = (MemDisk::new(1), GroupId(2), Prng::stream(1, "inline"));
    let mut store = create(&disk, Shape::TINY);
    store.raise_format(FORMAT);
    let (mut tree, mut model, mut inlined) = (store.tree(group, KIND), Model::new(), 0);
    let mut change = |tree: &mut Tree, model: &mut Model| {
        let [key, size, flags, ..] = random.next_u64().to_le_bytes();
        let (key, value) = (vec![7; usize::from(key % 6)], vec![key; usize::from(size % 80)]);
        if flags & 1 == 0 {
            assert_eq!(tree.remove(&key).unwrap().is_some(), model.remove(&key).is_some());
        } else {
            tree.put(&key, value.clone().into(), flags & 2 == 0).unwrap();
            model.insert(key, (value, flags & 2 == 0));
        }
    };
    for round in 0..500 {
        change(&mut tree, &mut model);
        let (view, durable) = (tree.view(), model.clone());
        let mut job = store.begin_checkpoint(vec![(group, KIND, view.clone())], BTreeMap::new());
        if round % 3 == 0 {
            change(&mut tree, &mut model);
        }
        tree.adopt(&job.run().unwrap());
        assert!(if model == durable {
            round % 3 == 0 || tree.is_stored()
        } else {
            !tree.is_stored()
        });
        assert_eq!((&contents(&view), &contents(&tree.view())), (&durable, &model));
        assert_clean(&store);
        inlined += usize::from(tree.view().root().inline().is_some());
        if round % 7 == 0 {
            store = open(&disk, Shape::TINY);
            (tree, model) = (store.tree(group, KIND), durable);
        }
    }
    assert!((50..450).contains(&inlined), "{inlined}");
}

#[test]
fn malformed_entries_are_refused() {
    let root = inline::root(b"\x01\x01\x02axy\x00\x01\x00b").unwrap();
    assert_eq!((root.entries, root.live), (2, 1));
    for wrong in ["", "\x01\x01\x02ax", "\x02\x01\x00a", "\x01\x01\x00ax", "\0\x01\0a\0\x01\0a"] {
        assert!(inline::root(wrong.as_bytes()).is_none(), "{wrong:?}");
    }
}
