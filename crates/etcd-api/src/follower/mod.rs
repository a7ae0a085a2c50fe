//! Reads a keyspace of a running Quorate or etcd cluster through the public API. A continuous backup
//! (`continuous`) and a migration (`migration`) differ only in where they store what is read.
//!
//! Both take these steps, and begin again after a `Stop`:
//!
//! | step | module |
//! |---|---|
//! | Log in, and find out whether the server is Quorate or etcd. | `connection`, `source` |
//! | Check that the source still has the stored revisions, and continue after them. | `continuity` |
//! | If that is impossible, as at the start or after a compaction, download a snapshot. | `snapshot` |
//! | Pass each later revision to the `Destination`, with the TTLs of its leases. | `watch`, `revisions` |
//! | Meanwhile, poll the revision, the leases and the users. | `source`, `users`, `pacing` |
//!
//! Each caller has its own retry loop, because they react to a `Stop` differently. A backup tries one
//! endpoint after another, and begins a new history if the source has diverged. A migration has clients
//! that wait, so its attempts to connect overlap (`link`), and it stops if the source has diverged. Only
//! a migration fences its source (`fence`).
//!
//! This module spawns no tasks and needs no particular runtime.

pub mod audit;
pub mod connection;
pub mod continuity;
pub mod fence;
pub mod link;
pub mod pacing;
pub mod revisions;
pub mod snapshot;
pub mod source;
pub mod users;
pub mod watch;

use quorate_kv::types::ApiError;
use tonic::Status;

/// Keyspace ID of the default keyspace. A named keyspace's ID is the cluster ID that its clients
/// see.
pub const DEFAULT: u64 = 0;

/// The reason why an attempt to follow a keyspace ended.
#[derive(Debug)]
pub enum Stop {
    Failed(String),
    /// The server has compacted the next revision, so the follower needs a snapshot.
    Compacted,
    /// The server's revision history differs from the follower's.
    Diverged(String),
}

impl From<Status> for Stop {
    fn from(status: Status) -> Stop {
        Stop::Failed(describe(&status))
    }
}

impl From<ApiError> for Stop {
    fn from(error: ApiError) -> Stop {
        Status::from(error).into()
    }
}

impl std::fmt::Display for Stop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Stop::Failed(why) | Stop::Diverged(why) => f.write_str(why),
            Stop::Compacted => f.write_str("the next revision has been compacted"),
        }
    }
}

/// Returns a status as text for the operator.
pub fn describe(status: &Status) -> String {
    match status.message() {
        "" => status.code().to_string(),
        message => message.to_string(),
    }
}
