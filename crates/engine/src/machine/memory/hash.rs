//! Hashes the output of `MemoryMachine::save`, whose bytes differ between equal replicas if the state has a
//! hash map.
//!
//! If that output is the result of one call of `encode`, the value that was encoded is hashed instead. The
//! maps in any other output cannot be found, so the order of all its bytes is ignored.

use crate::codec::checksum::crc32;
use crate::codec::digest::state_digest;
use quorate_storage::btree::content_hash;
use serde::Serialize;
use std::cell::Cell;

/// The calls of `encode` during the `save` that is being hashed.
#[derive(Clone, Copy)]
enum Encoded {
    Nothing,
    Once {
        digest: u64,
        checksum: u32,
    },
    /// There were several, or no `save` is being hashed.
    Ignored,
}

thread_local! {
    /// `save` takes no argument through which this could reach `encode`.
    static ENCODED: Cell<Encoded> = const { Cell::new(Encoded::Ignored) };
}

/// Notes that `encode` has turned `value` into `bytes`.
pub(super) fn note_encoding(value: &impl Serialize, bytes: &[u8]) {
    if let Encoded::Nothing = ENCODED.replace(Encoded::Ignored)
        && let Some(digest) = state_digest(value)
    {
        ENCODED.set(Encoded::Once { digest, checksum: crc32(bytes) });
    }
}

/// Returns the hash of what `save` saves, and its size.
pub(super) fn of_saved(save: impl FnOnce() -> Vec<u8>) -> (u64, u64) {
    ENCODED.set(Encoded::Nothing);
    let bytes = save();

    let hash = match ENCODED.replace(Encoded::Ignored) {
        Encoded::Once { digest, checksum } if checksum == crc32(&bytes) => digest,
        _ => content_hash::of_unordered(&bytes),
    };
    (hash, bytes.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode;

    fn hash(save: impl FnOnce() -> Vec<u8>) -> u64 {
        of_saved(save).0
    }

    #[test]
    fn only_an_unknown_format_has_the_order_of_its_bytes_ignored() {
        assert_ne!(hash(|| encode(&[1, 2])), hash(|| encode(&[2, 1])));
        assert_eq!(hash(|| vec![1, 2]), hash(|| vec![2, 1]));
        assert_ne!(hash(|| vec![1, 2]), hash(|| vec![1, 3]));
    }

    #[test]
    fn what_save_adds_to_an_encoding_is_hashed_too() {
        let extended = |last| hash(|| [encode(&1), vec![last]].concat());
        assert_ne!(extended(2), extended(3));

        let joined = |first: u8| hash(|| [encode(&first), encode(&1)].concat());
        assert_ne!(joined(2), joined(3));
    }
}
