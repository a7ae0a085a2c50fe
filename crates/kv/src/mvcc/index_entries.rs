//! An in-memory map from each key to the index entry of its latest version, used during an import.
//! Keys arrive in any order and are drained in sorted order.
//!
//! There can be millions of entries, most of a few dozen bytes, so keys and entries are packed into
//! large blocks and located through a hash table. A replaced entry's bytes are not reclaimed.
//!
//! A separate list, `places`, holds each key's location in the blocks. Iteration uses this list
//! instead of the hash table, because the list visits memory almost sequentially.

use quorate_raft::buggify;
use quorate_storage::types::map::{HashTable, SecretState};
use std::hash::BuildHasher;

const BLOCK_BYTES: usize = 1 << 20;
/// Estimated bytes of memory that each key needs outside the blocks, for the hash table and for
/// sorting.
const PLACE_COST: usize = 60;

#[derive(Debug)]
pub(super) struct IndexEntries {
    secret: SecretState,
    /// The hash table. For each key, it holds the key's hash and the key's index in `places`.
    table: HashTable<(u64, u32)>,
    places: Vec<Place>,
    blocks: Vec<Vec<u8>>,
    bytes: usize,
}

/// The location of a key in `blocks`. Its index entry follows it directly.
#[derive(Clone, Copy, Debug)]
struct Place {
    block: u32,
    at: u32,
    key_bytes: u32,
    entry_bytes: u32,
}

/// The result of `find`. Passing it to `set` avoids a second lookup of the key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lookup {
    hash: u64,
    nth: Option<u32>,
}

fn size(len: usize) -> u32 {
    u32::try_from(len).expect("keys, index entries and runs are smaller than 4 GiB")
}

impl IndexEntries {
    pub fn new(secret: SecretState) -> IndexEntries {
        IndexEntries {
            secret,
            table: HashTable::new(),
            places: Vec::new(),
            blocks: Vec::new(),
            bytes: 0,
        }
    }

    /// Returns the approximate memory use in bytes.
    pub fn cost_bytes(&self) -> usize {
        self.bytes + PLACE_COST * self.places.len()
    }

    fn key(&self, place: Place) -> &[u8] {
        &self.blocks[place.block as usize][place.at as usize..][..place.key_bytes as usize]
    }
    fn index_entry(&self, place: Place) -> &[u8] {
        let at = place.at as usize + place.key_bytes as usize;
        &self.blocks[place.block as usize][at..][..place.entry_bytes as usize]
    }

    /// Looks up `key`. Returns a `Lookup`, which lets `set` skip a second search, and the key's
    /// index entry if it has one.
    pub fn find(&self, key: &[u8]) -> (Lookup, Option<&[u8]>) {
        let hash = self.secret.hash_one(key);
        let is_same = |&(_, nth): &(u64, u32)| self.key(self.places[nth as usize]) == key;
        let nth = self.table.find(hash, is_same).map(|(_, nth)| *nth);
        (Lookup { hash, nth }, nth.map(|nth| self.index_entry(self.places[nth as usize])))
    }

    /// Sets the index entry of `key`. `found` must be the result of `find(key)`, and the map must
    /// not have changed since that call.
    pub fn set(&mut self, found: Lookup, key: &[u8], index_entry: &[u8]) {
        let total_bytes = key.len() + index_entry.len();
        if self.blocks.last().is_none_or(|block| block.capacity() - block.len() < total_bytes) {
            let block_bytes = buggify::limit("import-block", BLOCK_BYTES, 128);
            self.blocks.push(Vec::with_capacity(total_bytes.max(block_bytes)));
        }

        let nth = self.blocks.len() - 1;
        let block = &mut self.blocks[nth];
        let place = Place {
            block: size(nth),
            at: size(block.len()),
            key_bytes: size(key.len()),
            entry_bytes: size(index_entry.len()),
        };
        block.extend_from_slice(key);
        block.extend_from_slice(index_entry);
        self.bytes += total_bytes;

        match found.nth {
            Some(nth) => self.places[nth as usize] = place,
            None => {
                let entry = (found.hash, size(self.places.len()));
                self.places.push(place);
                self.table.insert_unique(found.hash, entry, |(hash, _)| *hash);
            }
        }
    }

    /// Passes each key and its index entry to `take` in key order, then clears the map.
    pub fn drain<E>(
        &mut self,
        mut take: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut common: Option<&[u8]> = None;
        for place in &self.places {
            let key = self.key(*place);
            let before = common.unwrap_or(key);
            let same = before.iter().zip(key).take_while(|(a, b)| a == b).count();
            common = Some(&before[..same]);
        }
        let skipped = common.map_or(0, <[u8]>::len);

        // Skip the prefix that all keys share, and sort primarily by the next eight bytes, packed
        // into a `u64`. Most comparisons then need not read the keys.
        let first = |key: &[u8]| {
            let mut first = [0; 8];
            let rest = &key[skipped..];
            let len = rest.len().min(8);
            first[..len].copy_from_slice(&rest[..len]);
            u64::from_be_bytes(first)
        };
        let places = self.places.iter().map(|place| (first(self.key(*place)), *place));
        let mut sorted: Vec<_> = places.collect();
        let order = |place: Place| self.key(place);
        sorted.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| order(a.1).cmp(order(b.1))));

        for (_, place) in sorted {
            take(self.key(place), self.index_entry(place))?;
        }
        *self = IndexEntries::new(self.secret);
        Ok(())
    }
}
