//! The default limits of the store.

pub use quorate_raft::types::limits::*;

/// Default memory budget for the store's B-tree nodes, including those not yet written to disk. It
/// is enough for a million small keys.
pub const CACHE_BYTES_DEFAULT: usize = 256 << 20;
