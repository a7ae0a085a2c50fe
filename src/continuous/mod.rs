//! Continuous backup: every revision of every keyspace of a running cluster, kept in an object store.
//!
//! `run` follows a cluster, Quorate's or etcd's. `prepare` turns what it wrote into a restore source for any
//! covered time or revision; `list` and `verify` inspect it. docs/recovery/continuous-backup.md describes
//! the format and the guarantees.
//!
//! ```text
//!             source        follower        journal          run
//! cluster ──► RPCs ──► one per keyspace ──► records ──► segments, pruning ──► ObjectStore
//!                                                                                  │
//! node::restore ◄── prepared ◄── restore ◄── timeline ◄── history ◄────────────────┘
//! ```
//!
//! All I/O goes through `ObjectStore`, `Connector` and the traits of `io`. Nothing here spawns a task or needs
//! a particular runtime, and every future may be dropped at any await without harming the backup.

mod base;
mod connection;
mod follower;
mod format;
mod format1;
mod history;
mod inspect;
mod journal;
mod prepared;
mod prune;
mod restore;
mod run;
mod source;
mod state;
mod store;
mod timeline;

pub use connection::{Connection, Connector};
pub use format::FORMAT;
pub use inspect::{BaseListing, HistoryListing, Verified, list, verify};
pub use journal::{KeyspaceStatus, Status};
pub use prepared::Prepared;
pub use restore::{KeyspaceReport, Report, Selection, Target, prepare};
pub use run::{Backup, Observer, Options, Outcome, run};
#[cfg(any(test, feature = "inside"))]
pub use store::MemoryStore;
pub use store::{Chunks, Location, Object, ObjectStore, Sink};
pub use timeline::Outage;

use crate::node::restore::RestoreError;
use crate::types::StorageError;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The state restored for a covered time has every write that was acknowledged this long before it.
pub const TOLERANCE: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store failed; another attempt may succeed.
    #[error("{0}")]
    Store(String),
    /// The cluster could not be followed.
    #[error("{0}")]
    Cluster(String),
    /// An object is damaged or missing.
    #[error("{0}")]
    Damaged(String),
    /// The location does not hold what was asked for, or the request is ambiguous.
    #[error("{0}")]
    Refused(String),
    /// The scratch directory failed.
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

/// Milliseconds since 1970 in RFC 3339, as `--to-time` takes them.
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
