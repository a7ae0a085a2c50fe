//! A running etcd member: the engine's runtime with the etcd server's frontend.
//!
//! [`NodeHandle`] is what the API uses to reach one keyspace. [`KvFrontend`] and [`KeyspaceSlot`] hold
//! the state that the engine's tasks share with clients: watch streams, auth tokens, per-keyspace
//! limits and metrics. `frontend` has the hooks that keep that state current.
//!
//! `start` opens a data directory and runs the member, and `restore` creates a data directory from
//! a backup.

mod administration;
mod audit;
pub mod clients;
mod failover;
pub(crate) mod following;
mod frontend;
pub(crate) mod growth;
pub mod handle;
pub mod initial_state;
pub mod keyspace_limits;
mod leases;
pub mod logins;
pub(crate) mod long_commands;
pub mod long_reads;
pub mod lost_writes;
mod metrics;
mod observer;
mod proposals;
mod resize;
mod service;
mod snapshot_contents;
pub(crate) mod sources;
pub mod start;
mod stop;
pub(crate) mod stored_events;
pub(crate) mod time_slice;
pub mod tokens;
pub mod watches;

#[cfg(test)]
pub(crate) mod tests;

pub(crate) use failover::LEADERLESS_ELECTIONS;
#[cfg(feature = "inside")]
pub use growth::admits_rewrites;
pub use quorate_backup::restore;
pub use restore::{RestoreConfig, RestoreError, RestoreSource, StoreSource, restore};
pub(crate) use service::{Outage, Served};
pub use start::Running;
pub use watches::{WatchRegistry, WatchStream};

use crate::telemetry::logger::EventLogger;
use crate::telemetry::metrics::Metrics;
use bytes::Bytes;
use handle::RequestLimits;
use keyspace_limits::KeyspaceLimiter;
use long_reads::LongReadQueue;
use quorate_engine::io::Mono;
use quorate_engine::runtime::wake_queue::WakeQueue;
use quorate_engine::transport::handshake::Fingerprint;
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::audit::{AdminChange, Author};
use quorate_kv::types::{ClusterId, GroupId, LogIndex, NodeId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};
use tokens::Tokens;
use tokio::sync::{Notify, Semaphore};

/// A cloneable handle to one keyspace of a running member.
#[derive(Clone)]
pub struct NodeHandle {
    shared: Arc<Shared>,
    /// The keyspace's shared state, which the member's tasks update and this handle reads.
    slot: Arc<GroupSlot>,
    /// The wake-up queue of the thread that uses this handle, if the thread has one.
    wake_queue: Option<Arc<WakeQueue<Keyspace>>>,
    /// The client whose request uses this handle, if any.
    client: Option<Arc<clients::Client>>,
}

/// The state that a member's tasks share with its clients.
pub type Shared = quorate_engine::runtime::shared::Shared<KvFrontend>;

/// The per-keyspace state that is shared between a member's tasks and the code that handles client
/// requests.
pub type GroupSlot = quorate_engine::runtime::slots::GroupSlot<KvFrontend>;

/// The etcd server's state for a whole member.
pub struct KvFrontend {
    pub limits: RequestLimits,
    pub quota_bytes: u64,
    /// Interval between progress notifications for watchers that requested them.
    pub progress_interval_ms: u64,
    watch_bytes_max: AtomicUsize,
    growths: growth::Growths,
    connections: clients::Connections,
    /// What the core was last told by `KvAction::SetWallOffset`.
    wall_offset_ms: AtomicU64,
    /// The last change of the cluster that was refused, and who has asked for it.
    last_refusal: Mutex<Option<(Author, AdminChange)>>,
    /// Until when the first writes of a new cluster wait for its version.
    version_wait_end: OnceLock<Mono>,
    cluster_changed: Notify,
    /// When each administrator's identity was last recorded for a keyspace.
    recorded_accesses: Mutex<BTreeMap<(Bytes, GroupId), Mono>>,
    default_permits: keyspace_limits::Permits,
    long_commands: long_commands::LongCommands,
    sources: sources::Sources,
    failover: failover::Failover,
    /// For work that a hook leaves to another thread. It is set before the first request.
    shared: std::sync::OnceLock<std::sync::Weak<Shared>>,
    /// Idle time after which a keyspace is evicted from memory; a copy of
    /// `CheckpointPolicy::fold_ms`.
    pub eviction_delay_ms: u64,
    /// The hash of the data that the cluster began with, if it is known.
    initial_state: Option<Fingerprint>,
    lost_writes: Mutex<Option<lost_writes::LostWrites>>,
    pub long_reads: LongReadQueue,
    /// Wakes the watch maintenance task. That task sleeps when it has nothing to check: no watch
    /// stream is open, and no streamed response is waiting for a slow client.
    pub upkeep: Notify,
    /// The groups that the watch maintenance task visits: those with open watch streams. A group
    /// whose last stream has closed stays until the task's next pass.
    pub watched: Mutex<BTreeMap<GroupId, Arc<GroupSlot>>>,
    /// Limits the number of concurrent CPU-heavy computations (`NodeHandle::compute`).
    pub computing: Semaphore,
    pub metrics: Metrics,
    pub logger: EventLogger,
}

/// The etcd server's state for one keyspace that is in memory.
pub struct KeyspaceSlot {
    /// The cluster ID that the keyspace's clients see.
    pub cluster: ClusterId,
    /// True once the keyspace is known not to be in the middle of a restore from a backup.
    /// `check_served` then skips its check for an unfinished restore. Never reset.
    pub is_loaded: AtomicBool,
    pub watches: Mutex<WatchRegistry>,
    pub tokens: Mutex<Tokens>,
    /// While a batch is applied and published, the index before it. Its view is published before its tokens
    /// are recorded. Otherwise `u64::MAX`.
    pub tokens_recorded_until: AtomicU64,
    /// Limits the number of concurrent CPU-heavy computations, such as password checks, in this
    /// keyspace. The member-wide limit `KvFrontend::computing` applies too.
    pub computing: Semaphore,
    pub limiter: Option<KeyspaceLimiter>,
    client_rates: clients::ClientRates,
    /// Whether auth is enabled in this keyspace.
    pub auth_enabled: AtomicBool,
    auth_changes: logins::AuthChanges,
    relayed: service::Relayed,
    /// Whether a catch-up job for this keyspace's lagging watchers is queued on the long-read
    /// worker.
    pub is_catching_up: AtomicBool,
}

/// Statistics of one keyspace on this member.
#[derive(Clone, Copy, Debug, Default)]
pub struct GroupStats {
    /// The applied index; 0 until the replica has received its state.
    pub applied: LogIndex,
    /// Bytes that the keyspace uses in the store.
    pub bytes: u64,
    pub keys: u64,
    pub revision: i64,
    pub watchers: u64,
    pub alarms: u64,
    /// Number of requests that this member refused because of per-keyspace limits.
    pub refused: u64,
    pub leader: NodeId,
}
