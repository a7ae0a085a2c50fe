//! The storage error, deterministic hash maps, and the Raft types that the WAL stores.

mod error;
pub mod group_map;
pub mod limits;
pub mod map;

pub use error::{Expected, StorageError};
pub use quorate_raft::types::{
    ClusterId, Entry, EntryKind, GroupId, HardState, Incarnation, LogIndex, NodeId, Term,
};
