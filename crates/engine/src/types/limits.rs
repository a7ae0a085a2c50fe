//! The limits and default sizes of the engine.

pub use quorate_storage::types::limits::*;

/// Maximum size of a peer frame. It fits an append of `APPEND_BYTES_MAX` plus the largest entry.
pub const FRAME_BYTES_MAX: usize = 64 << 20;

/// Maximum total size in bytes of the writes that are waiting for a leader, a commit or a
/// checkpoint. Further writes fail with "too many requests".
pub const WAITING_WRITES_BYTES_MAX: usize = 256 << 20;

/// Maximum number of proposals that have been submitted to the core and not yet answered. Further
/// proposals fail with "too many requests". (etcd's limit is 5,000, but it counts only entries that
/// are committed and not yet applied.)
pub const PENDING_PROPOSALS_MAX: usize = 16_384;

/// Maximum number of non-root groups in a cluster. The number is limited because each group's
/// replica state takes resources on every member.
pub const GROUPS_MAX: usize = 16_384;

/// Target size of one chunk of a Raft snapshot, which bounds the memory used at both ends.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// Default maximum size of a client request.
pub const REQUEST_BYTES_DEFAULT: usize = 1_572_864;

/// Default storage quota, the same as etcd's.
pub const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;

/// When free disk space falls below this reserve, only requests that delete data are accepted. The
/// reserve is enough for two WAL segments, plus a checkpoint of the pages that the deletions
/// change.
pub const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// Extra unused space allowed in the store file. The file is defragmented automatically once its
/// size exceeds `1.25 * contents + STORE_SLACK_BYTES`.
pub const STORE_SLACK_BYTES: u64 = 32 << 20;

/// A checkpoint is due after this many bytes have been written to the WAL since the last one. At
/// twice this amount, new proposals wait for the checkpoint.
pub const WAL_TAIL_BYTES: u64 = 64 << 20;

/// A checkpoint is due after this many entries since the last one. Replaying this many entries at
/// startup takes about two seconds.
pub const WAL_TAIL_ENTRIES: u64 = 400_000;

/// Number of applied entries that are kept when a Raft log is trimmed, so that slow followers can
/// catch up without a snapshot. etcd also keeps 5,000.
pub const TRIM_KEEP_ENTRIES: u64 = 5_000;

/// Total size in bytes of those entries, in all of a member's groups together, while no follower is known
/// to need them.
pub const TRIM_KEEP_BYTES: u64 = 16 << 20;

/// Total size in bytes of the checkpointed entries that a member keeps for lagging followers and for streams.
pub const LOG_BUDGET_BYTES: u64 = 1 << 30;

/// Maximum bytes of messages queued for one peer. This is enough for two groups that each have the
/// maximum amount of appends in flight, or for the traffic of many idle groups.
pub const PEER_QUEUE_BYTES_MAX: usize = 32 << 20;

/// Maximum number of messages queued for one peer, however small they are.
pub const PEER_QUEUE_MESSAGES_MAX: usize = 16_384;

/// Capacity, in items, that a queue keeps when it becomes empty. If a burst grew the queue beyond
/// this, the excess is freed.
pub const QUEUE_CAPACITY_KEPT: usize = 512;

/// Maximum bytes of snapshot chunks and other bulk data queued for one peer.
pub const PEER_BULK_BYTES_MAX: usize = 8 << 20;

/// Target size of one write to a peer: large enough to be efficient, but small enough that a
/// heartbeat queued during the write is sent soon.
pub const PEER_WRITE_BYTES: usize = 1 << 20;

/// Maximum size of a handshake frame, whose sender is not yet authenticated.
pub const PEER_HELLO_BYTES_MAX: usize = 64 << 10;

/// Maximum size of the member list sent to a joining member. Real lists are far smaller.
pub const PEER_ROSTER_BYTES_MAX: usize = 1 << 20;

/// Maximum open inbound peer streams, including those of unknown peers.
pub const PEER_INBOUND_MAX: usize = 1024;

/// Returns the maximum size in bytes of a group's overwrite buffer, given the size of the page
/// cache. The buffer is a small B+tree that collects new values for existing keys, before they are
/// merged into the main tree. Its size is limited because every checkpoint may have to write the
/// whole buffer.
pub const fn buffer_bytes(cache_bytes: usize) -> u64 {
    cache_bytes as u64 / 8
}

/// Maximum number of threads that apply log entries.
pub const APPLY_THREADS_MAX: usize = 64;

/// Returns the time after which a request fails. As in etcd, it covers a slow disk and an election.
pub fn request_timeout_ms(election_ms: u64) -> u64 {
    5_000 + 2 * election_ms
}

/// The default election timeout.
pub(crate) const ELECTION_MS_DEFAULT: u64 = 1_000;

/// Returns a timeout that is `default_ms` up to the default election timeout, and grows in
/// proportion beyond it. An operator raises the election timeout for slow links and disks.
pub(crate) fn scaled_timeout_ms(default_ms: u64, election_ms: u64) -> u64 {
    default_ms * election_ms.max(ELECTION_MS_DEFAULT) / ELECTION_MS_DEFAULT
}

/// A member's default priority for leadership. 0 makes a tiebreaker.
pub const LEADER_PRIORITY_DEFAULT: u8 = 50;
pub const LEADER_PRIORITY_MAX: u8 = 100;
