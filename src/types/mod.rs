//! The plain data types that all other layers share.
//!
//! Nothing here does I/O, allocates implicitly or defines an encoding. The wire and disk formats
//! live in `codec` and `api`, so that they change only on purpose.
//!
//! Start with `ids`, then `entry` and `message` (what Raft replicates and sends), then `command`
//! and `reply` (a keyspace's requests and responses).

pub mod auth;
pub mod command;
pub mod entry;
pub mod error;
pub mod ids;
pub mod keyspace;
pub mod limits;
pub mod load;
pub mod map;
pub mod member;
pub mod message;
pub mod placement;
pub mod prng;
pub mod range;
pub mod reply;
pub mod summary;
pub mod url;
pub mod version;

pub use command::{AnyCommand, Command, RootCommand};
pub use entry::{ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState};
pub use error::{ApiError, StorageError};
pub use ids::{
    ClusterId, GroupId, Incarnation, LeaseId, LogIndex, NodeId, RequestId, Revision, Term,
};
pub use keyspace::{KeyspaceInfo, Phase};
pub use member::Member;
pub use message::{Message, MessageBody};
pub use range::KeyRange;
pub use url::Url;
