//! The services that a `Node` adds to an application's state machine: versions, time, sessions,
//! messages between groups and a directory for a store of its own.
//!
//! `Managed` is a state machine that wraps the application's, and `Services` is its extension. They keep their
//! replicated state in one more tree, so checkpoints, snapshots and repairs need not know of them.
//! A machine that uses no service has only the engine's hash in that tree, from cluster version 6 on. Its
//! commands are encoded as the empty extension encodes them. The services need cluster version 3.
//!
//! All of this is synchronous, and the simulator runs it.

mod applying;
pub mod backup;
mod clock;
mod command;
mod containment;
mod directories;
mod engine_hash;
mod error;
mod header;
mod joined;
mod machine;
mod machine_type;
mod open_stores;
mod opener;
pub mod outbox;
mod own_store;
mod patience;
mod reply_log;
mod services;
mod sessions;
mod slow_opens;
mod snapshot_hash;
mod status;
mod timers;
mod view;

pub use command::{Command, Operation, Stamp};
pub use containment::INJECTED_FAILURE;
pub use engine_hash::HashStep;
pub use error::{RequestError, VersionError};
pub use machine::Managed;
pub use machine_type::{AnyReply, AnyView, MachineType};
pub use opener::Settings;
pub use patience::Patience;
pub use services::{Answer, Request, Services, Versions};
pub use sessions::Reply;
pub use status::{GroupStatus, PeerProgress};
pub use view::Indexed;

pub(crate) use error::urls;
pub(crate) use joined::Joined;
pub(crate) use services::{Diverged, Needs};

/// The log indexes that a recovery skips. The lost members may have used some of them, and a stream that is
/// resumed from there must find its commands gone instead of others in their place.
pub(crate) const RECOVERY_GAP: u64 = 1 << 40;
