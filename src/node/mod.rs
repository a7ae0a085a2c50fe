//! One cluster member: a deterministic core, its workers, and the async runtime that performs their
//! I/O.
//!
//! ```text
//!            Action                               Effect, in execution order
//!  ticks, frames, requests ──►  Core::handle  ──►  frames, responses, role changes
//!  persisted, applied, ...      Core::end_turn     jobs for the WAL, apply and store workers
//! ```
//!
//! `core` and the modules that extend `Core` make all of a member's decisions, without I/O. The
//! simulator drives the same objects one event at a time. `engine` bundles the core with its
//! workers.
//!
//! Guarantees:
//!
//! - Every request is answered exactly once, unless it is cancelled.
//! - A proposal whose outcome is unknown is never resent.
//! - A linearizable read is served only at an index that was confirmed after the read began, and
//!   that this member has applied.
//! - A lease never expires early.
//! - Every queue is bounded.
//!
//! Start with `action` and `effect` (the core's inputs and outputs) and `core`, then read
//! `requests`, `reads`, `leases`, `changes` and `fetch`. `boot` opens data directories.

pub mod action;
mod agreement;
mod backpressure;
mod bell;
pub mod boot;
pub mod bootstrap;
mod changes;
mod clean_shutdown;
pub mod compactor;
pub mod config;
pub mod core;
pub mod deletions;
pub mod effect;
pub mod engine;
mod fetch;
pub mod full_disk;
mod group;
mod groups;
pub mod handle;
pub mod initial_state;
pub mod lanes;
mod leaders;
mod leases;
pub mod lessor;
mod mailbox;
pub mod membership;
pub mod metrics;
mod moves;
pub mod news;
pub mod quota;
pub mod readiness;
pub mod reads;
mod requests;
pub mod rest;
pub mod restore;
pub mod rewrite;
pub mod share;
pub mod shared;
pub mod shell;
mod side_file;
pub mod slots;
pub mod start;
pub mod streams;
pub mod survivor;
pub mod telling;
pub mod tokens;
pub mod upgrade;
pub mod watching;
mod weights;

#[cfg(test)]
pub(crate) mod tests;

pub use action::{Action, Answer, NotAdmitted, StopReason, Token};
pub use boot::{BootConfig, BootError, Bootstrap, boot};
pub use config::CoreConfig;
pub use core::{Core, CoreCounters};
pub use effect::{Effect, Events, LogEvent, publish};
pub use engine::Engine;
pub use handle::NodeHandle;
pub use membership::MembershipChange;
pub use news::ClusterEvent;
pub use restore::{RestoreConfig, RestoreError, RestoreSource, StoreSource, restore};
pub use watching::{WatchRegistry, WatchStream};
