//! Hashes with which replicas compare their content. Their values are stored and exchanged, so no release
//! may change them.

use super::catalogue::TreeKind;

/// Scrambles a word, as the last step of SplitMix64 does.
#[inline]
pub const fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

static BYTE_HASHES: [u64; 256] = {
    let mut hashes = [0; 256];
    let mut byte = 0;
    while byte < hashes.len() {
        hashes[byte] = mix(byte as u64 + 1);
        byte += 1;
    }
    hashes
};

/// Hashes bytes of an unknown format. Their order is ignored, because they may encode a hash map, which
/// each replica writes in another order.
pub fn of_unordered(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum: u64, byte| sum.wrapping_add(BYTE_HASHES[usize::from(*byte)]))
}

/// Hashes one entry. The hash of a tree is the wrapping sum over its entries, so a change need only
/// subtract the old entry and add the new one.
pub fn of_entry(kind: TreeKind, key: &[u8], value: &[u8], live: bool) -> u64 {
    let place = u64::from(crc32fast::hash(key)) | u64::from(kind.0) << 32 | u64::from(live) << 40;
    mix(mix(place) ^ of_unordered(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::btree::Store;
    use crate::types::GroupId;

    const KIND: TreeKind = TreeKind(1);

    #[test]
    fn the_hash_of_an_entry_never_changes() {
        assert_eq!(of_entry(KIND, b"key", b"value", true), 0x9293_c98b_19f6_633c);
    }

    #[test]
    fn the_changes_of_a_tree_add_up_to_the_hash_of_its_content() {
        let mut tree = Store::in_memory().tree(GroupId::ROOT, KIND);
        tree.hash_changes(true);

        let large = vec![7; 100_000];
        tree.set(b"a", &large, true).unwrap();
        tree.put(b"b", "removed".into(), true).unwrap();
        let first = tree.take_hash_change();

        tree.set(b"a", b"new", false).unwrap();
        tree.remove(b"b").unwrap();
        tree.remove(b"absent").unwrap();
        let sum = first.wrapping_add(tree.take_hash_change());
        assert_eq!(sum, of_entry(KIND, b"a", b"new", false));
    }
}
