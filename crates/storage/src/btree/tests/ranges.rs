//! Tests of `Tree::remove_range`.

use super::*;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds;

#[test]
fn removing_a_range_leaves_the_other_keys_and_earlier_views() {
    let key = |number: u32| number.to_be_bytes().to_vec();
    let ranges = [
        (Included(key(10)), Excluded(key(2_900))),
        (Excluded(key(10)), Included(key(1_034))),
        (Unbounded, Unbounded),
        (Included(key(20)), Excluded(key(10))),
    ];

    for range in ranges {
        let store = create(&MemDisk::new(1), Shape::DEFAULT);
        let mut tree = store.tree(GROUP, KIND);
        for number in 0..3_000 {
            tree.set(&key(number), b"value", number % 2 == 0).unwrap();
        }
        checkpoint(&store, &mut [&mut tree]);

        let before = tree.view();
        let mut expected = contents(&before);
        expected.retain(|key, _| !range.contains(key));

        assert_eq!(tree.remove_range(range).unwrap(), 3_000 - expected.len() as u64);
        assert_eq!((contents(&tree.view()), contents(&before).len()), (expected, 3_000));
    }
}
