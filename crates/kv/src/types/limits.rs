//! The limits of the etcd API, in addition to those of the engine.

pub use quorate_engine::types::limits::*;

/// Maximum bytes of partially received requests on one client thread. The same limit applies
/// separately to the thread's unsent responses.
pub const CLIENT_BUFFER_BYTES_MAX: usize = 128 << 20;
/// Bytes by which a gRPC message may exceed the maximum request size, as in etcd.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;
/// etcd's default for `--max-txn-ops`.
pub const TXN_OPS_DEFAULT: usize = 128;
/// Maximum nesting depth of txns. The decoder rejects deeper ones to protect the stack.
pub const TXN_DEPTH_MAX: usize = 32;
/// etcd's largest TTL, in seconds.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Maximum number of leases in one request to the core, or one message to the leader.
pub const RENEWAL_BATCH_MAX: usize = 1_024;
/// Maximum event bytes buffered for one watch stream. Beyond it, the stream's watchers become
/// unsynced and catch up from the stored history.
pub const WATCHER_BUFFER_BYTES_MAX: usize = 4 << 20;
/// Maximum concurrent reads whose responses are too large to buffer. Each pins a view of the store
/// and holds one chunk in memory.
pub const LONG_READS_MAX: usize = 64;
/// Maximum long reads waiting to start. Further ones get "too many requests".
pub const LONG_READS_WAITING_MAX: usize = 16_384;
/// Maximum total memory for sorting ranges by a field other than the key. This is enough to sort
/// 1.6 million keys by a numeric field.
pub const ORDER_BYTES_MAX: usize = 64 << 20;
/// Maximum unsent bytes on all watch streams together. Beyond it, watchers become unsynced and
/// catch up from the stored history.
pub const WATCH_BUFFERS_BYTES_MAX: usize = 256 << 20;
/// Maximum leases of one keyspace whose remaining times a transfer of the leadership carries. It bounds
/// the time that both cores spend on them, and their share of the send queue.
pub(crate) const CARRIED_LEASES_MAX: usize = 100_000;
/// Maximum leases in one message of such a transfer. Each takes at most 20 bytes.
pub(crate) const LEASE_TIMES_PER_MESSAGE_MAX: usize = 10_000;
/// Maximum watchers on one stream. The limit bounds latency: an event must be delivered to all
/// matching watchers before the next event can be.
pub const WATCHERS_PER_STREAM_MAX: usize = 32_768;
/// A watcher whose key and range end total at most this size does not count toward
/// `WATCH_KEYS_BYTES_MAX`.
pub const WATCH_KEY_BYTES_FREE: usize = 4 << 10;
/// Maximum total size of the watched keys and range ends of one keyspace on one member. Only
/// watchers above `WATCH_KEY_BYTES_FREE` count.
pub const WATCH_KEYS_BYTES_MAX: usize = 64 << 20;
/// Maximum watchers of one keyspace on one member. Each takes about half a kilobyte.
pub const WATCHERS_MAX: usize = 262_144;
/// A keyspace's uncompressed size may be this many times its quota. Kubernetes objects, JSON and
/// text compress by far less.
pub const UNCOMPRESSED_QUOTAS_MAX: u64 = 100;
/// In a large key index, two keys may share a prefix of at most this size. Inner nodes hold such
/// prefixes, and a write copies one node on each level.
pub const SHARED_PREFIX_BYTES_MAX: usize = 256 << 10;
/// A key index of at most this size has too few levels for shared prefixes to matter.
pub(crate) const SMALL_INDEX_BYTES: u64 = 8 << 20;

/// Minimum length of a value to compress. Compressing a shorter one would save too little space to
/// be worth the CPU time.
pub(crate) const COMPRESSED_VALUE_BYTES_MIN: usize = 320;

/// Maximum size of a command that the proposing member compresses. It bounds the memory and the time
/// that the leader's core needs to check one, and exceeds the largest recommended request limit. Each
/// replica compresses the values of a larger command itself.
pub(crate) const COMPRESSED_COMMAND_BYTES_MAX: usize = 16 << 20;

/// A compressed command is padded so that its values are at most this many times as long as it is. The
/// limits on messages, batches and queues count bytes in the log, and so also bound the work on them.
pub(crate) const EXPANSION_MAX: usize = 32;

/// Bytes of values that are compressed in about one time slice.
pub const COMPRESSION_STEP_BYTES: usize = 128 << 10;

/// Maximum number of revisions whose origins one request can ask for.
pub const ORIGINS_MAX: usize = 10_000;
