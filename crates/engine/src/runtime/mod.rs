//! The async side of a member: the tasks that drive the core and its workers, the peer connections,
//! and the state that clients' threads share with them.
//!
//! This code reaches the operating system only through the traits in [`crate::io`], so it can run
//! in a simulator too. Most applications use it through [`crate::Node`]. One that needs its own
//! per-group state or metrics implements [`Frontend`], and calls [`start`].

mod clean_shutdown;
mod frontend;
pub mod mailbox;
pub mod peers;
pub mod readiness;
pub mod shared;
pub mod slots;
mod start;
pub mod tasks;
pub mod wake_queue;

pub use frontend::{Frontend, Observation, ViewOf};
pub use start::{OpenError, PeerConfig, start};
