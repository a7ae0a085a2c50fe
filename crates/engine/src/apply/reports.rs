//! What the applier reports about the store: its use of space, and the results of checkpoints,
//! compactions and defragmentations.

use crate::types::GroupId;
use quorate_storage::btree::Sizes;

/// Disk and memory usage, which drives checkpoints, the quota and backpressure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Entry bytes of all groups that are applied but not yet checkpointed.
    pub unsaved_bytes: u64,
    /// Length of the store file.
    pub file_bytes: u64,
    /// Size of all trees, whether or not they are written yet. The quota applies to this.
    pub in_use_bytes: u64,
    /// Size of the modified tree nodes that are only in memory.
    pub dirty_bytes: u64,
    /// Size of all tree nodes in memory, clean and dirty.
    pub cache_bytes: u64,
    /// Bytes available to the store as of the last check: free disk space, free pages, and the
    /// reserve file, which sets disk space aside for checkpoints.
    pub free_bytes: u64,
}

/// The disk space that the store needs in addition to its current usage (`Pressure`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSpace {
    /// Bytes of disk space to keep free for commands that the state machines' extension proposes
    /// even on a full disk, such as lease expiry (`ApplyHooks::reserved_bytes`).
    pub reserved_bytes: u64,
    /// If a checkpoint is postponed for lack of disk space, the number of bytes that are missing.
    /// Otherwise 0.
    pub missing_bytes: u64,
}

/// A byte count for the store's pages, such as the bytes that a checkpoint wrote. It is split by
/// the kind of work that changed the pages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Causes {
    /// Bytes of the pages that were changed by applying log entries.
    pub requests: u64,
    /// Bytes changed by background compaction.
    pub compaction: u64,
    /// Bytes moved by defragmentation.
    pub defragmentation: u64,
}

impl Causes {
    pub(super) fn background_bytes(&self) -> u64 {
        self.compaction + self.defragmentation
    }

    /// Splits `bytes` into the three kinds of work (requests, compaction and defragmentation), in
    /// the same proportions as the counts in `self`.
    pub(super) fn share(&self, bytes: u64) -> Causes {
        let all = u128::from(self.requests + self.background_bytes()).max(1);
        let part = |of| (u128::from(bytes) * u128::from(of) / all) as u64;
        let compaction = part(self.compaction);
        let defragmentation = part(self.defragmentation);
        Causes { requests: bytes - compaction - defragmentation, compaction, defragmentation }
    }
}

/// The result of a finished defragmentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defragmented {
    /// The store's sizes when the defragmentation began.
    pub before: Sizes,
    /// The store's sizes when the defragmentation ended.
    pub after: Sizes,
    /// Whether a client requested the defragmentation, as opposed to an automatic one.
    pub asked: bool,
}

/// Statistics of a compaction that has removed all of its obsolete records.
#[derive(Clone, Copy, Debug)]
pub struct Compacted {
    /// The compacted group.
    pub group: GroupId,
    /// The point up to which the compaction removed data, in the state machine's own unit, such as
    /// a revision (`Compaction::target`).
    pub target: i64,
    /// Number of records removed.
    pub removed: u64,
    /// The duration in milliseconds.
    pub took_ms: u64,
    /// The store's space usage afterwards.
    pub pressure: Pressure,
}
