//! Tests that a buffered tree has the same contents as a plain one, and writes less under random
//! overwrites.

use super::*;
use crate::btree::Buffered;
use quorate_raft::types::prng::Prng;

fn buffered(store: &Store, buffer_bytes: u64) -> Buffered {
    let mut both = Buffered::new(store.tree(GROUP, KIND), store.tree(GROUP, TreeKind(2)));
    both.buffer_bytes = buffer_bytes;
    both
}

fn put(both: &mut Buffered, key: &[u8], value: &[u8], live: bool) {
    let was_live = both.get(key).unwrap().is_some_and(|old| old.live);
    both.put(key, Bytes::copy_from_slice(value), live, was_live).unwrap();
}

#[test]
fn readers_cannot_tell_which_values_are_buffered() {
    let (disk, mut draws) = (MemDisk::new(1), Prng::new(7));
    let mut store = create(&disk, Shape::DEFAULT);
    let (mut both, mut model) = (buffered(&store, 24 << 10), Model::new());
    let (mut earlier, mut waited_max) = ((both.view(), Model::new()), 0);
    for step in 0..20_000u32 {
        let key = (draws.below(600) as u16).to_be_bytes().to_vec();
        if draws.below(20) == 0 {
            both.remove(&key).unwrap();
            model.remove(&key);
        } else {
            let (value, live) = (step.to_be_bytes().repeat(50), draws.below(10) > 0);
            put(&mut both, &key, &value, live);
            model.insert(key, (value, live));
        }
        waited_max = waited_max.max(both.parts()[1].len());
        if step % 500 != 0 {
            continue;
        }
        checkpoint(&store, &mut both.parts_mut());
        assert_eq!(contents(&earlier.0), earlier.1);
        if step % 2_000 == 0 {
            store = open(&disk, Shape::DEFAULT);
            both = buffered(&store, 24 << 10);
        }
        let view = both.view();
        let (mut finder, mut backward) = (view.finder(), view.cursor());
        backward.seek_last().unwrap();
        for (key, (value, _)) in model.iter().rev() {
            assert_eq!(view.get(key).unwrap().unwrap().value, value);
            assert_eq!(finder.get(key).unwrap().unwrap().value, value);
            assert_eq!(backward.prev().unwrap().unwrap().1, value);
        }
        assert_eq!(view.live(), model.values().filter(|(_, live)| *live).count() as u64);
        both.verify().unwrap();
        earlier = (view, model.clone());
    }
    assert!((20..130).contains(&waited_max), "{waited_max} have waited at most");
}

#[test]
fn a_leaf_is_written_once_for_many_replaced_values() {
    let written_bytes = |buffer_bytes| {
        let store = create(&MemDisk::new(1), Shape::DEFAULT);
        let (mut both, mut draws) = (buffered(&store, buffer_bytes), Prng::new(7));
        (0..100_000u64).for_each(|key| put(&mut both, &key.to_be_bytes(), &[0; 24], true));
        checkpoint(&store, &mut both.parts_mut());
        let round = |_| {
            for _ in 0..500 {
                put(&mut both, &draws.below(100_000).to_be_bytes(), &[1; 24], true);
            }
            checkpoint(&store, &mut both.parts_mut()).written_bytes
        };
        // Skip the first rounds, during which the buffer fills.
        (0..40).map(round).skip(20).sum::<u64>()
    };
    let (with, without) = (written_bytes(256 << 10), written_bytes(u64::MAX));
    assert!(with * 4 < without, "{with} bytes with a buffer, {without} without");
    // Ask for a 4 MiB buffer. A buffer is limited to a quarter of its tree, and this tree is only
    // about 4 MiB, so the buffer gets about 1 MiB.
    let with = written_bytes(4 << 20);
    assert!(with * 3 < without * 2, "{with} bytes with a quarter's buffer, {without} without");
}

#[test]
fn a_buffered_value_without_a_key_is_corruption() {
    let store = create(&MemDisk::new(1), Shape::TINY);
    let mut both = buffered(&store, 0);
    (1..5).for_each(|key| put(&mut both, &[key], b"first", true));
    (1..4).for_each(|key| put(&mut both, &[key], b"second", true));
    both.parts_mut()[1].put(&[0], Bytes::new(), true).unwrap();
    assert!(matches!(both.verify(), Err(StorageError::Corrupt { .. })));
    assert!(matches!(both.put(&[4], Bytes::new(), true, true), Err(StorageError::Corrupt { .. })));
}

#[test]
fn keys_between_and_beyond_those_that_wait_cost_no_descent() {
    let store = create(&MemDisk::new(1), Shape::TINY);
    let mut tree = store.tree(GROUP, KIND);
    for key in (1_000..2_000u16).step_by(10) {
        tree.put(&key.to_be_bytes(), Bytes::new(), true).unwrap();
    }
    let mut finder = tree.view().finder();
    let found = (0..3_000u16).filter(|key| finder.get(&key.to_be_bytes()).unwrap().is_some());
    assert_eq!(found.count(), 100);
    assert!((2..10).contains(&finder.descents()), "{} for a few leaves", finder.descents());
}
