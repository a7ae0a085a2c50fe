//! A running etcd member: the engine's runtime with the etcd server's frontend.
//!
//! [`NodeHandle`] is what the API uses to reach one keyspace. `frontend` holds the state that the
//! engine's tasks share with clients: watch streams, auth tokens, per-keyspace limits and metrics.
//! `start` opens a data directory and runs the member, and `restore` creates a data directory from
//! a backup.

mod frontend;
pub mod handle;
pub mod initial_state;
pub mod keyspace_limits;
pub mod long_reads;
pub mod restore;
pub mod start;
pub mod tokens;
pub mod watches;

#[cfg(test)]
pub(crate) mod tests;

pub use frontend::{GroupSlot, GroupStats, KeyspaceSlot, KvFrontend, Observer, Shared};
pub use handle::NodeHandle;
pub use restore::{RestoreConfig, RestoreError, RestoreSource, StoreSource, restore};
pub use start::Running;
pub use watches::{WatchRegistry, WatchStream};
