//! One member: a pure core, and around it (elsewhere) the thin loop that moves bytes.
//!
//! ```text
//!            Action                               Effect, in the order in which they must happen
//!  ticks, frames, requests ──►  Core::handle  ──►  frames, answers, roles
//!  persisted, applied, ...      Core::end_turn     jobs for the lanes: log, state, store
//! ```
//!
//! Everything a member decides is decided in `core` and its neighbours, on values alone; the
//! simulator drives exactly these objects, event by event. `engine` has the core and its lanes side by
//! side.
//!
//! Promises: a request is answered once (or cancelled); a proposal whose fate is unknown is never
//! sent again; a read is answered only at an index that was confirmed after it began and is
//! applied here; a lease never ends early; nothing queues without a bound.
//!
//! Read first: `action` (what can happen, what can be wanted), `core`, then `requests`, `reads`,
//! `leases`, `changes`, `fetch`; `boot` for data directories.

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
pub use boot::{BootConfig, BootError, Founding, boot};
pub use config::CoreConfig;
pub use core::{Core, CoreCounters};
pub use effect::{Effect, Events, Told, publish};
pub use engine::Engine;
pub use handle::NodeHandle;
pub use membership::MembershipChange;
pub use news::News;
pub use restore::{RestoreConfig, RestoreError, RestoreSource, StoreSource, restore};
pub use watching::{WatchRoom, WatchStream};
