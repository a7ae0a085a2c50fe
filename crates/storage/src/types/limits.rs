//! The default limits of the store.

pub use quorate_raft::types::limits::*;

/// Default size of the page cache, including dirty pages. It holds a million small keys.
pub const CACHE_BYTES_DEFAULT: usize = 256 << 20;
