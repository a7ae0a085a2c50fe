//! Tests that nodes split where they always have. Repair needs identical trees on all replicas, also
//! if they run different releases.

use super::*;
use quorate_raft::types::prng::Prng;

/// Returns a hash of the pages that a tree takes after each of many writes.
fn growth(shape: Shape, value_bytes_max: u64) -> u32 {
    let disk = MemDisk::new(1);
    let store = create(&disk, shape);
    let mut tree = store.tree(GROUP, KIND);
    let mut draws = Prng::new(5);
    let mut sizes = crc32fast::Hasher::new();

    for step in 0..6_000 {
        // Appends alternate with inserts and overwrites, some of which follow a read.
        let key = if step % 2 == 0 { step } else { draws.below(step) }.to_be_bytes();
        if draws.chance(1, 2) {
            tree.get(&key).unwrap();
        }
        let value = vec![1; draws.below(value_bytes_max) as usize];
        tree.put(&key, value.into(), true).unwrap();

        if step % 1_000 == 999 {
            checkpoint(&store, &mut [&mut tree]);
        }
        sizes.update(&tree.bytes().to_le_bytes());
    }
    sizes.finalize()
}

#[test]
fn the_same_writes_give_the_recorded_splits() {
    let cases = [(Shape::TINY, 60), (Shape::DEFAULT, 300), (Shape::DEFAULT, 4_000)];
    assert_eq!(
        cases.map(|(shape, bytes)| growth(shape, bytes)),
        [540334075, 1848395159, 4228815480]
    );
}
