//! The source of randomness. The async runtime uses it to seed the random number generators of the
//! deterministic code, such as Raft.

/// A source of random numbers.
pub trait Entropy: Send + Sync {
    /// Returns 64 unpredictable bits.
    fn u64(&self) -> u64;
}
