//! The source of randomness. The async runtime draws the seeds of all deterministic layers from it.

/// A source of random numbers.
pub trait Entropy: Send + Sync {
    /// Returns 64 unpredictable bits.
    fn u64(&self) -> u64;
}
