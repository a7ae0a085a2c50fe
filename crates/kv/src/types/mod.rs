//! The plain values of etcd's API: a keyspace's commands, replies and errors. The engine's IDs are
//! re-exported here.
//!
//! Nothing here does I/O, allocates implicitly or defines an encoding. The wire and disk formats
//! live in `codec` and `api`, so that they change only on purpose.

pub mod audit;
mod audited;
pub mod auth;
pub mod command;
pub(crate) mod compressed;
pub mod error;
pub mod etcd_version;
mod ids;
pub mod keyspace;
pub mod limits;
pub mod load;
pub mod migration;
pub mod range;
pub mod reply;
pub mod skipped;
pub mod summary;

pub use command::{AnyCommand, ClusterCommand, Command};
pub use error::ApiError;
pub use ids::{LeaseId, Revision};
pub use keyspace::{KeyspaceInfo, Phase};
pub use quorate_engine::types::{
    ClusterId, ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, GroupId, HardState,
    Incarnation, LogIndex, Member, Message, MessageBody, NodeId, RequestId, StorageError, Term,
    Url,
};
pub use range::KeyRange;
