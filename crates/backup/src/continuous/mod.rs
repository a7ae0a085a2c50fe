//! Continuous backup: copies every revision of every keyspace of a running cluster to an object
//! store.
//!
//! `run` follows a Quorate or etcd cluster and writes the backup. `prepare` turns the backup into a
//! restore source for any covered time or revision, and `list` and `verify` inspect the backup.
//! docs/recovery/continuous-backup.md describes the guarantees, and docs/internals/formats.md the
//! format.
//!
//! ```text
//!          quorate_etcd_api::follower  follower        journal          run
//! cluster ──► RPCs ──► one per keyspace ──► records ──► segments, pruning ──► ObjectStore
//!                                                                                  │
//! member::restore ◄── prepared ◄── restore ◄── timeline ◄── history ◄──────────────┘
//! ```
//!
//! Terms used in this module:
//!
//! - A *history* is the backup of one cluster, until that cluster is re-created or restored.
//! - A *run* is the sequence of segments that one backup process wrote.
//! - A *segment* is an object that holds the records of all keyspaces for a span of time.
//! - A *base* is a snapshot of one keyspace, to which a restore applies the later changes.
//! - A *chain* is an unbroken sequence of one keyspace's bases and changes.
//! - A *probe* is a periodic request for a keyspace's current revision, leases and users.
//! - An *anchor* is a stored HashKV result, used to verify after a reconnect that the server still
//!   has the same revisions.
//! - A keyspace is *covered* at a time if the backup can restore its state at that time, and
//!   *stalled* otherwise.
//! - The *horizon* is the start of the retention period. Earlier states have expired.
//!
//! All I/O goes through `ObjectStore`, `Connector` and the traits of `io`. This module spawns no
//! tasks and needs no particular runtime. Every future is cancel-safe: dropping it at any await
//! point leaves the backup consistent.

mod base;
mod collector;
mod follower;
mod format;
mod format1;
mod history;
mod inspect;
mod journal;
mod options;
mod prepared;
mod prune;
mod read_ahead;
mod records;
mod restore;
mod run;
mod selection;
mod shared;
mod state;
mod store;
mod timeline;

pub use format::{Change, FORMAT};
pub use history::is_history_name;
pub use inspect::{BaseListing, HistoryListing, Verified, list, verify};
pub use journal::{KeyspaceStatus, Status};
pub use options::{Backup, Observer, Options};
pub use prepared::{KeyspaceReport, Prepared, Report};
pub use quorate_etcd_api::follower::connection::{Connection, Connector};
pub use records::{Recorded, cluster_id_of, read_records};
pub use restore::prepare;
pub use run::{Outcome, run};
pub use selection::{Selection, Target};
#[cfg(any(test, feature = "inside"))]
pub use store::MemoryStore;
pub use store::{Chunks, Location, Object, ObjectStore, Sink};
pub use timeline::Outage;

/// For the fuzz target `continuous_backup`, and the server's tests.
#[cfg(feature = "inside")]
pub mod internals {
    pub use super::format::*;
    pub use super::history::histories;
    pub use super::prune::prune;
}

use crate::restore::RestoreError;
use quorate_kv::types::StorageError;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How far a backup may lag and still count as up to date. A restore to time T contains every write
/// that was acknowledged before T minus this duration. It may lack later writes. Readers of stored
/// backups rely on this value, so it cannot grow. A cluster that takes longer to answer is
/// recorded, but reported as not covered.
pub const TOLERANCE: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An object store operation failed. A retry may succeed.
    #[error("{0}")]
    Store(String),
    /// The backup could not connect to the cluster or read from it.
    #[error("{0}")]
    Cluster(String),
    /// An object is damaged or missing.
    #[error("{0}")]
    Damaged(String),
    /// The backup does not contain the requested state, or the request is ambiguous.
    #[error("{0}")]
    Refused(String),
    /// A file operation in the scratch directory failed.
    #[error(transparent)]
    Scratch(#[from] StorageError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
}

impl Error {
    fn damaged(object: &str, what: impl std::fmt::Display) -> Error {
        Error::Damaged(format!("{object} is damaged: {what}"))
    }
}

/// Formats milliseconds since the Unix epoch as an RFC 3339 time, the format that `--to-time`
/// accepts.
pub fn format_time(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.unwrap_or_default().to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
