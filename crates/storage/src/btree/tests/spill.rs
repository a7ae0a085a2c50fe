//! Tests of `Tree::spill`.

use super::*;
use crate::io::mem_disk::{CrashMode, CrashPlan};
use quorate_raft::types::prng::Prng;

fn change(tree: &mut Tree, model: &mut Model, prng: &mut Prng, removals_in_4: u64) {
    for _ in 0..prng.below(300) {
        // Some keys share a long prefix, which makes their inner nodes oversized.
        let number = prng.below(300);
        let key =
            [&vec![0; if number < 40 { 3_000 } else { 0 }][..], &number.to_be_bytes()].concat();
        if prng.chance(removals_in_4, 4) {
            tree.remove(&key).unwrap();
            model.remove(&key);
        } else {
            let value = vec![prng.below(256) as u8; prng.below(50) as usize];
            tree.put(&key, value.clone().into(), true).unwrap();
            model.insert(key, (value, true));
        }
    }
}

#[test]
fn spilling_frees_the_memory_of_leaves() {
    let store = create(&MemDisk::new(1), Shape::DEFAULT);
    let mut tree = store.tree(GROUP, KIND);
    for key in 0..20_000_u64 {
        tree.put(&key.to_be_bytes(), vec![1; 100].into(), true).unwrap();
    }
    let before = store.sizes().dirty_bytes;
    tree.spill().unwrap();
    assert!(store.sizes().dirty_bytes < before / 20, "{before} before, now {:?}", store.sizes());
    assert_eq!(contents(&tree.view()).len(), 20_000);
}

/// Checkpoints continue with the state from before a change while the change spills. The change is
/// then checkpointed, dropped or lost in a crash. No page may leak, or be reused too early.
#[test]
fn a_spilled_change_is_all_or_nothing() {
    for seed in 0..8 {
        let (mut disk, mut prng) = (MemDisk::new(seed), Prng::new(seed));
        let mut store = create(&disk, Shape::TINY);
        let (mut tree, mut model, mut stored) =
            (store.tree(GROUP, KIND), Model::new(), Model::new());
        for _ in 0..40 {
            let (view_before, model_before) = (tree.view(), model.clone());
            let removals_in_4 = prng.below(5);
            for _ in 0..prng.below(8) {
                change(&mut tree, &mut model, &mut prng, removals_in_4);
                tree.spill().unwrap();
                if prng.chance(1, 3) {
                    store.begin_empty_checkpoint().run().unwrap();
                }
                if prng.chance(1, 2) {
                    let views = vec![(GROUP, KIND, view_before.renewed())];
                    tree.adopt(&store.begin_checkpoint(views, BTreeMap::new()).run().unwrap());
                    stored = model_before.clone();
                }
            }
            assert_eq!(contents(&view_before), model_before);
            drop(view_before);
            match prng.below(5) {
                0 => {
                    disk = disk.fork_crashed(CrashPlan { mode: CrashMode::All, torn: false });
                    store = open(&disk, Shape::TINY);
                    (tree, model) = (store.tree(GROUP, KIND), stored.clone());
                }
                1 => (tree, model) = (store.tree(GROUP, KIND), stored.clone()),
                // Skip the checkpoint, so that the next change begins while the pages that this one
                // spilled are in no checkpoint yet.
                2 => {}
                _ => {
                    checkpoint(&store, &mut [&mut tree]);
                    stored = model.clone();
                }
            }
            assert_eq!(contents(&tree.view()), model, "seed {seed}");
            assert_clean(&store);
        }
    }
}

#[test]
fn spilling_waits_until_the_disk_has_space() {
    let disk = MemDisk::new(1);
    let store = create(&disk, Shape::TINY);
    let mut tree = store.tree(GROUP, KIND);
    for key in 0..100_u64 {
        tree.put(&key.to_be_bytes(), vec![1; 50].into(), true).unwrap();
    }
    let before = store.sizes();
    disk.set_capacity(Some(disk.used_bytes() + 10_000));
    tree.spill().unwrap();
    assert_eq!(store.sizes(), before);
    disk.set_capacity(None);
    tree.spill().unwrap();
    assert!(store.sizes().dirty_bytes < before.dirty_bytes);
    checkpoint(&store, &mut [&mut tree]);
    assert_clean(&store);
}

#[test]
fn spilling_frees_the_memory_of_oversized_inner_nodes() {
    let store = create(&MemDisk::new(1), Shape::DEFAULT);
    let mut tree = store.tree(GROUP, KIND);
    for key in 0..200 {
        tree.put(&[&[0; 20_000][..], &[key]].concat(), vec![1].into(), true).unwrap();
    }
    tree.spill().unwrap();
    assert!(store.sizes().dirty_bytes < 200_000, "{:?}", store.sizes());
    checkpoint(&store, &mut [&mut tree]);
    assert_eq!(contents(&tree.view()).len(), 200);
    assert_clean(&store);
}
