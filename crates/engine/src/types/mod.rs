//! The plain values that the engine's modules share. Their encodings are in [`crate::codec`].

pub(crate) mod callback;
mod command;
mod error;
pub(crate) mod failure;
pub mod group;
pub mod health;
pub mod limits;
pub mod member;
pub mod placement;
pub(crate) mod sequence_map;
pub mod transfer;
pub mod url;
pub mod version;

pub use command::{AlarmKind, ClusterCommand, ClusterReply, Payload, Proposal, RequestId};
pub use error::Error;
pub use failure::ReplicaFailure;
pub use group::{GroupInfo, Phase};
pub use member::Member;
pub use quorate_raft::types::{
    ClusterId, ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, GroupId, HardState,
    Incarnation, LogIndex, Message, MessageBody, NodeId, Term,
};
pub use quorate_storage::types::StorageError;
pub use url::Url;
