//! The system's size limits and defaults, each with its reason.

/// Maximum size of a peer frame. It fits an append of `APPEND_BYTES_MAX` plus the largest entry.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Maximum entries in one append message: enough to fill a frame with small entries, but few enough
/// to keep an iteration of the follower's core short.
pub const APPEND_ENTRIES_MAX: usize = 8192;
/// Maximum entry bytes in one append message. A single entry may be larger.
pub const APPEND_BYTES_MAX: usize = 1 << 20;
/// Maximum appends in flight to one follower before the leader waits for a reply.
pub const INFLIGHT_APPENDS_MAX: usize = 256;
/// Maximum bytes in flight to one follower before the leader waits for a reply.
pub const INFLIGHT_BYTES_MAX: usize = 16 << 20;
/// Maximum entry bytes that one group caches in memory. Older entries are read back from the WAL.
pub const LOG_CACHE_BYTES_MAX: usize = 16 << 20;
/// Maximum bytes that a leader has appended but not committed. Further proposals wait.
pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// Maximum bytes of writes waiting for a leader, a commit or a checkpoint. Further writes get "too
/// many requests".
pub const WAITING_WRITES_BYTES_MAX: usize = 256 << 20;
/// Maximum bytes of one client thread's unfinished requests, and separately of its unsent
/// responses.
pub const CLIENT_BUFFER_BYTES_MAX: usize = 128 << 20;
/// Maximum unanswered proposals between the API and the core. Further proposals get "too many
/// requests". (etcd allows 5,000, but counts only entries that are committed and not yet applied.)
pub const PENDING_PROPOSALS_MAX: usize = 16_384;
/// Maximum number of non-root groups in a cluster. Each costs a replica's state on every member.
pub const GROUPS_MAX: usize = 16_384;
/// Maximum read-index requests waiting at one replica. Each is usually a batch of client reads.
pub const READS_PENDING_MAX: usize = 4_096;
/// Maximum bytes of one group's committed entries that are queued for the applier.
pub const APPLY_BYTES_MAX: usize = 8 << 20;
/// Target size of one chunk of a Raft snapshot, which bounds the memory used at both ends.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// Default maximum size of a client request (etcd's `--max-request-bytes`).
pub const REQUEST_BYTES_DEFAULT: usize = 1_572_864;
/// Bytes by which a gRPC message may exceed the maximum request size, as in etcd.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;
/// etcd's default for `--max-txn-ops`.
pub const TXN_OPS_DEFAULT: usize = 128;
/// Maximum nesting depth of txns. The decoder rejects deeper ones to protect the stack.
pub const TXN_DEPTH_MAX: usize = 32;
/// etcd's largest TTL, in seconds.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Maximum event bytes buffered for one watcher before it falls back to reading the event feed.
pub const WATCHER_BUFFER_BYTES_MAX: usize = 4 << 20;
/// Maximum concurrent reads whose responses are too large to buffer. Each pins a view of the store
/// and holds one chunk in memory.
pub const LONG_READS_MAX: usize = 64;
/// Maximum long reads waiting to start. Further ones get "too many requests".
pub const LONG_READS_WAITING_MAX: usize = 1_024;
/// Maximum total memory for sorting ranges by a field other than the key. This is enough to sort
/// 1.6 million keys by a numeric field.
pub const ORDER_BYTES_MAX: usize = 64 << 20;
/// Maximum unsent bytes on all watch streams together. Beyond it, watchers read the event feed.
pub const WATCH_BUFFERS_BYTES_MAX: usize = 256 << 20;
/// Maximum watchers on one stream. Each change is delivered to all matching watchers before the
/// next.
pub const WATCHERS_PER_STREAM_MAX: usize = 32_768;
/// A watcher whose key and range end total at most this size does not count toward
/// `WATCH_KEYS_BYTES_MAX`.
pub const WATCH_KEY_BYTES_FREE: usize = 4 << 10;
/// Maximum total size of the large keys that one member's watchers watch.
pub const WATCH_KEYS_BYTES_MAX: usize = 64 << 20;
/// Maximum watchers on one member. Each takes about half a kilobyte.
pub const WATCHERS_MAX: usize = 262_144;
/// Default storage quota, the same as etcd's.
pub const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
/// Free disk space that puts require: two WAL segments, plus a checkpoint of the pages that deletes
/// change. With less, only requests that free space are accepted.
pub const DISK_RESERVE_BYTES: u64 = 64 << 20;
/// The store file is defragmented automatically once it exceeds 1.25 times the size of its contents
/// by this many bytes.
pub const STORE_SLACK_BYTES: u64 = 32 << 20;
/// Default size of the page cache, including dirty pages. It holds a million small keys.
pub const CACHE_BYTES_DEFAULT: usize = 256 << 20;
/// Returns the maximum size of a keyspace's overwrite buffer. Every checkpoint may have to write
/// the whole buffer.
pub const fn buffer_bytes(cache_bytes: usize) -> u64 {
    cache_bytes as u64 / 8
}
/// WAL bytes since the last checkpoint at which the next one is due. At twice this, proposals wait.
pub const WAL_TAIL_BYTES: u64 = 64 << 20;
/// Entries since the last checkpoint at which the next one is due. Startup replays this many in two
/// seconds.
pub const WAL_TAIL_ENTRIES: u64 = 400_000;
/// Entries kept below the applied index for slow followers (etcd: 5,000).
pub const TRIM_KEEP_ENTRIES: u64 = 5_000;
/// Entry bytes kept below the applied index for slow followers.
pub const TRIM_KEEP_BYTES: u64 = 64 << 20;
/// Maximum bytes of messages queued for one peer: the full in-flight windows of two groups, or the
/// traffic of many idle groups.
pub const PEER_QUEUE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of messages queued for one peer, however small they are.
pub const PEER_QUEUE_MESSAGES_MAX: usize = 16_384;
/// Capacity, in items, that an empty queue keeps. Any more that a burst allocated is freed.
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
