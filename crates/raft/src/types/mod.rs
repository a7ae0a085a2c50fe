//! The values that Raft replicates and exchanges: IDs, log entries, configurations and messages.

pub mod entry;
pub mod ids;
pub mod limits;
pub mod message;
pub mod prng;
pub mod variants;

pub use entry::{ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState};
pub use ids::{ClusterId, GroupId, Incarnation, LogIndex, NodeId, Term};
pub use message::{Message, MessageBody};
