//! The default limits of one Raft group.

/// Maximum entries in one append message. This is enough for small entries to fill a network frame,
/// but few enough that a follower handles the message quickly.
pub const APPEND_ENTRIES_MAX: usize = 8192;

/// Maximum entry bytes in one append message. A single entry may be larger.
pub const APPEND_BYTES_MAX: usize = 1 << 20;

/// Maximum appends in flight to one follower before the leader waits for a reply. A follower whose
/// syncs take a second must still get each entry at once, because its clients wait for them.
pub const INFLIGHT_APPENDS_MAX: usize = 8192;

/// Maximum bytes in flight to one follower before the leader waits for a reply.
pub const INFLIGHT_BYTES_MAX: usize = 16 << 20;

/// Maximum entry bytes that one group caches in memory. Older entries are read back from the WAL.
pub const LOG_CACHE_BYTES_MAX: usize = 16 << 20;

/// Maximum bytes that a leader has appended but not committed. Further proposals are returned to
/// the host, which retries them later.
pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;

/// Maximum read-index requests waiting at one replica. Each is usually a batch of client reads.
pub const READS_PENDING_MAX: usize = 4_096;

/// Maximum bytes of one group's committed entries that are waiting to be applied by the state
/// machine.
pub const APPLY_BYTES_MAX: usize = 8 << 20;
