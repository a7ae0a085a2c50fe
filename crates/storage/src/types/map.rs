//! Deterministic hash maps, whose iteration order depends only on the operations performed on them.
//!
//! hashbrown seeds its default hasher from addresses, and std from the operating system. Either
//! would let one simulator seed produce different runs, so these aliases use a fixed hash function.
//! Iterate over them only where the order cannot affect behaviour; elsewhere sort, or use a
//! `BTreeMap`.

pub use hashbrown::HashTable;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher};

/// Builds the unseeded `FixedHasher`.
pub type FixedState = BuildHasherDefault<FixedHasher>;
/// A hash map with deterministic iteration order.
pub type Map<K, V> = hashbrown::HashMap<K, V, FixedState>;
/// A hash set with deterministic iteration order.
pub type Set<K> = hashbrown::HashSet<K, FixedState>;

/// A keyed hasher for maps whose keys clients choose: without the secret, a client cannot force
/// collisions. The caller passes the secret in, like all random input.
#[derive(Clone, Copy, Debug)]
pub struct SecretState(pub u64);

impl BuildHasher for SecretState {
    type Hasher = FixedHasher;
    fn build_hasher(&self) -> FixedHasher {
        // Both the initial state and the multiplier depend on the secret.
        let mut state = FixedHasher::default();
        state.mix(self.0);
        FixedHasher { state: state.state, multiplier: self.0 | 1 }
    }
}

/// A fast, deterministic multiply-and-fold hash over 8-byte words. It does not resist an attacker
/// who chooses the keys, so maps keyed by client data use `SecretState` or a `BTreeMap`.
#[derive(Clone, Copy, Debug)]
pub struct FixedHasher {
    state: u64,
    multiplier: u64,
}

const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

impl Default for FixedHasher {
    #[inline]
    fn default() -> FixedHasher {
        FixedHasher { state: 0, multiplier: MULTIPLIER }
    }
}

impl FixedHasher {
    #[inline]
    fn mix(&mut self, word: u64) {
        let wide = u128::from(self.state.rotate_left(5) ^ word) * u128::from(self.multiplier);
        self.state = (wide as u64) ^ ((wide >> 64) as u64);
    }
}

impl Hasher for FixedHasher {
    #[inline]
    fn finish(&self) -> u64 {
        self.state
    }
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        let (words, tail) = bytes.as_chunks::<8>();
        for word in words {
            self.mix(u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        last[..tail.len()].copy_from_slice(tail);
        // Mixing in the length distinguishes "a" from "a\0".
        self.mix(u64::from_le_bytes(last) ^ ((bytes.len() as u64) << 56));
    }
    #[inline]
    fn write_u64(&mut self, value: u64) {
        self.mix(value);
    }
    #[inline]
    fn write_u32(&mut self, value: u32) {
        self.mix(u64::from(value));
    }
    #[inline]
    fn write_u8(&mut self, value: u8) {
        self.mix(u64::from(value));
    }
    #[inline]
    fn write_usize(&mut self, value: usize) {
        self.mix(value as u64);
    }
}
