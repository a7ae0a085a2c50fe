//! What every part may read.

use super::policy::CheckpointPolicy;
use quorate_storage::btree::Sizes;

/// One batch of entries may dirty B+tree nodes up to an eighth of the cache size, or this many bytes if that
/// is more. Low disk space never reduces the limit of background work below this either.
pub(super) const STEP_BYTES: u64 = 256 << 10;

/// The store and its disk at one moment. Other threads change `sizes`, so a part never keeps these.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    pub sizes: Sizes,
    pub policy: CheckpointPolicy,
    /// The store's limit on tree nodes in memory, including dirty ones.
    pub cache_bytes_max: u64,
    /// The disk space that was available to the store when it was last measured.
    pub free_bytes: u64,
    /// Whether the last attempt to begin a checkpoint lacked disk space.
    pub is_checkpoint_postponed: bool,
    /// Whether that is so, or the core has reported low disk space.
    pub is_short_of_space: bool,
}

impl Facts {
    /// Returns the bytes that background work may dirty before a checkpoint must write them.
    pub fn background_bytes_max(&self) -> u64 {
        // More compaction is the only way to make a checkpoint that does not fit smaller.
        if self.is_checkpoint_postponed {
            return self.cache_bytes_max;
        }
        (self.cache_bytes_max / 8).min((self.free_bytes / 8).max(STEP_BYTES))
    }

    /// Returns the facts of an empty store with a cache of 64 MiB, on an empty disk.
    #[cfg(test)]
    pub fn for_tests() -> Facts {
        Facts {
            sizes: Sizes { file_bytes: 0, in_use_bytes: 0, dirty_bytes: 0, cache_bytes: 0 },
            policy: CheckpointPolicy::default(),
            cache_bytes_max: 64 << 20,
            free_bytes: u64::MAX,
            is_checkpoint_postponed: false,
            is_short_of_space: false,
        }
    }
}
