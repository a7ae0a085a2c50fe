//! Self-repair: the values that the core, the workers and the peers exchange to replace damaged
//! data, and what the member reports about it.
//!
//! | damage | remedy | decided in |
//! |---|---|---|
//! | one copy of the WAL's metadata | the other copy | `quorate_storage::wal` |
//! | a log entry | the same entry from any peer | `core/repair/log.rs` |
//! | a leaf of the store | the cache, or a peer that has the same entries | `core/repair/store.rs` |
//! | an inner node of the store | the cache, or the node's children | `quorate_storage::btree` |
//! | a node that cannot be rebuilt | a snapshot of the group from any peer | `core/repair/resync.rs` |
//! | the same on every replica | a snapshot of key ranges from several replicas | `core/repair/range_resync.rs` |
//! | a page of the membership or the catalogue | its second copy on the same disk | `quorate_storage::btree` |
//! | the store's free-space map or a meta page | rebuilt from memory | `quorate_storage::btree` |
//!
//! None of this needs a leader, so members that are all damaged can repair each other. Damage is
//! found by ordinary reads, at startup, and by the scrubber (`core/repair/scrub.rs`).

mod event;
mod jobs;

pub use crate::multiraft::repair_message::{EntryRequest, Holding, RepairMessage, WalPosition};
pub(crate) use crate::multiraft::repair_message::{RangeFetch, RangeOffer};
pub use event::{RepairEvent, RepairStatus, ScrubStatus};
pub use jobs::{ApplyRepairJob, RepairAction, StoreRepairJob, WalRepairJob};

/// How often and how fast the scrubber reads the store and the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubConfig {
    /// Time from the start of one pass to the start of the next. With 0, passes run only on
    /// request. The first pass starts after this time or ten minutes, whichever is shorter, so that
    /// a member that restarts often is scrubbed too.
    pub interval_ms: u64,
    /// The rate at which the scrubber reads, in bytes per second.
    pub bytes_per_second: u64,
}

impl Default for ScrubConfig {
    fn default() -> ScrubConfig {
        ScrubConfig { interval_ms: 24 * 3_600_000, bytes_per_second: 4 << 20 }
    }
}

/// Interval between two reports that damage is still not repaired. The repair continues regardless.
pub(crate) const REMINDER_MS: u64 = 5_000;
