//! The settings that decide when checkpoints are due, and how much disk space they may use.

use crate::types::limits;

/// Thresholds for checkpoints, defragmentation and eviction.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointPolicy {
    /// A checkpoint is due when this many entry bytes are applied but not yet checkpointed.
    pub tail_bytes: u64,
    /// A checkpoint is due when this many entries are applied but not yet checkpointed. Tests and
    /// simulations use small values.
    pub tail_entries: u64,
    /// Bytes of tolerated waste. The store file is defragmented once it is longer than 1.25 times
    /// its contents plus this amount.
    pub slack_bytes: u64,
    /// A group is evicted from memory after this many milliseconds without use, provided that all
    /// of its changes are checkpointed.
    pub fold_ms: u64,
    /// Maximum size in bytes of a large group's overwrite buffer. The buffer collects new values
    /// for existing keys before they are merged into the group's main tree (`btree::Buffered`).
    pub buffer_bytes: u64,
}

impl Default for CheckpointPolicy {
    fn default() -> CheckpointPolicy {
        CheckpointPolicy {
            tail_bytes: limits::WAL_TAIL_BYTES,
            tail_entries: limits::WAL_TAIL_ENTRIES,
            slack_bytes: limits::STORE_SLACK_BYTES,
            fold_ms: 5_000,
            buffer_bytes: limits::buffer_bytes(limits::CACHE_BYTES_DEFAULT),
        }
    }
}

/// The disk space settings that the core passes to the applier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpacePolicy {
    /// Bytes of disk space to keep free (`CoreConfig::disk_reserve_bytes`). The applier allocates a
    /// quarter of this amount as a placeholder file, called the reserve file. When a checkpoint
    /// does not fit on the disk, the applier shrinks that file to make space.
    pub reserve_bytes: u64,
    /// Whether the store or the WAL is short of disk space. If so, checkpoints run early and free
    /// as much space as they can.
    pub is_short: bool,
}
