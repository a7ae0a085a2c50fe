//! Every bound of the system, named, with its reason.

/// Frames between peers: a whole append of `APPEND_BYTES_MAX` plus one largest entry fits.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Entries in one append message: large enough to fill a frame of small entries, small enough
/// that a follower's turn stays short.
pub const APPEND_ENTRIES_MAX: usize = 8192;
/// Bytes of entries in one append message (one entry may exceed it alone).
pub const APPEND_BYTES_MAX: usize = 1 << 20;
/// Appends on their way to one follower before the leader waits for an answer.
pub const INFLIGHT_APPENDS_MAX: usize = 256;
/// Bytes on their way to one follower before the leader waits for an answer.
pub const INFLIGHT_BYTES_MAX: usize = 16 << 20;
/// Entry bytes one group keeps in memory; older ones are read back from the WAL.
pub const LOG_CACHE_BYTES_MAX: usize = 16 << 20;
/// Bytes of proposals appended by a leader but not committed; beyond it proposals wait.
pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// Bytes of writes that wait for a leader, a commit or a checkpoint; beyond it: "too many requests".
pub const WAITING_WRITES_BYTES_MAX: usize = 256 << 20;
/// Bytes of unfinished requests of one client thread, and separately of its unsent answers.
pub const CLIENT_BUFFER_BYTES_MAX: usize = 128 << 20;
/// Proposals waiting between the API and the core; beyond it: "too many requests" (etcd: 5,000
/// committed but unapplied; ours counts everything not yet answered).
pub const PENDING_PROPOSALS_MAX: usize = 16_384;
/// Groups of one cluster that exist at a time: each costs a replica's state on every node.
pub const GROUPS_MAX: usize = 16_384;
/// Read-index requests (each usually a batch of client reads) waiting at one replica of a group.
pub const READS_PENDING_MAX: usize = 4_096;
/// Committed entry bytes handed to the applier and not yet applied, per group.
pub const APPLY_BYTES_MAX: usize = 8 << 20;
/// One chunk of a raft snapshot: its memory at both ends.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// The default bound on a client request (etcd's `--max-request-bytes`).
pub const REQUEST_BYTES_DEFAULT: usize = 1_572_864;
/// What gRPC may receive beyond a request's bound (etcd adds the same).
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;
/// etcd's default for `--max-txn-ops`.
pub const TXN_OPS_DEFAULT: usize = 128;
/// Nesting of txns that decoding accepts: deeper ones are refused before they use the stack.
pub const TXN_DEPTH_MAX: usize = 32;
/// etcd's largest TTL, in seconds.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Events buffered for one watcher before it falls back to reading the feed.
pub const WATCHER_BUFFER_BYTES_MAX: usize = 4 << 20;
/// Answers under way that are too long to be held: each pins a state and keeps a piece of it.
pub const LONG_READS_MAX: usize = 64;
/// Long reads that wait for a place; beyond it: "too many requests".
pub const LONG_READS_WAITING_MAX: usize = 1_024;
/// What ranges in another order than by key may take in memory, all together: 1.6 million keys by a
/// number.
pub const ORDER_BYTES_MAX: usize = 64 << 20;
/// What waits to be sent on all watch streams together; beyond it their watchers read the feed.
pub const WATCH_BUFFERS_BYTES_MAX: usize = 256 << 20;
/// Watchers of one stream: each change of a key is handed to all that want it before the next.
pub const WATCHERS_PER_STREAM_MAX: usize = 32_768;
/// Keys of this size count for watchers, and what all those of a member may take.
pub const WATCH_KEY_BYTES_FREE: usize = 4 << 10;
pub const WATCH_KEYS_BYTES_MAX: usize = 64 << 20;
/// Watchers of one member: each takes about half a kilobyte.
pub const WATCHERS_MAX: usize = 262_144;
/// The quota when the operator sets none (etcd: 2 GiB).
pub const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
/// What the disk must keep free for puts to go on: two segments of the log, and a checkpoint of
/// what deletes change. From there on only what makes room is taken.
pub const DISK_RESERVE_BYTES: u64 = 64 << 20;
/// A store file a quarter longer than what it holds, and this much more, is shortened by itself.
pub const STORE_SLACK_BYTES: u64 = 32 << 20;
/// Default page cache, dirty pages included: what a million small keys take.
pub const CACHE_BYTES_DEFAULT: usize = 256 << 20;
/// What a keyspace's buffer of overwritten keys may take, and every checkpoint may have to write.
pub const fn buffer_bytes(cache_bytes: usize) -> u64 {
    cache_bytes as u64 / 8
}
/// WAL tail beyond the store at which a checkpoint is due, and at twice which proposals wait.
pub const WAL_TAIL_BYTES: u64 = 64 << 20;
/// Entries beyond the store at which one is due: what a start repeats in two seconds.
pub const WAL_TAIL_ENTRIES: u64 = 400_000;
/// Entries kept below the applied index for slow followers (etcd: 5,000).
pub const TRIM_KEEP_ENTRIES: u64 = 5_000;
/// Entry bytes kept below the applied index for slow followers.
pub const TRIM_KEEP_BYTES: u64 = 64 << 20;
/// Bytes of messages waiting for one peer: two groups' full windows, or many idle groups.
pub const PEER_QUEUE_BYTES_MAX: usize = 32 << 20;
/// Messages waiting for one peer, small ones included.
pub const PEER_QUEUE_MESSAGES_MAX: usize = 16_384;
/// An empty queue keeps room for so many; what a burst has needed beyond is given back.
pub const QUEUE_ROOM_KEPT: usize = 512;
/// Bytes of snapshot chunks and other bulk waiting for one peer.
pub const PEER_BULK_BYTES_MAX: usize = 8 << 20;
/// Bytes written to a peer at once: large enough to be cheap, small enough that a heartbeat
/// queued meanwhile leaves soon.
pub const PEER_WRITE_BYTES: usize = 1 << 20;
/// The first frame on a stream, from somebody who has not shown yet who it is.
pub const PEER_HELLO_BYTES_MAX: usize = 64 << 10;
/// What a member answers to whoever is about to join: its membership, far above any real one.
pub const PEER_ROSTER_BYTES_MAX: usize = 1 << 20;
/// Streams accepted and open at a time, strangers included.
pub const PEER_INBOUND_MAX: usize = 1024;
