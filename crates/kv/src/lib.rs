//! etcd's semantics, as a state machine of the engine. Like the engine's core, this code is
//! synchronous and deterministic.
//!
//! This crate is internal to Quorate, and any release may change it.
//!
//! Each keyspace is one Raft group. [`mvcc::Keyspace`] is its state, and `machine` implements the
//! engine's `StateMachine` trait for it. [`KvExtension`] adds what etcd does outside the log:
//! admission checks, lease timers and automatic compaction.

mod action;
pub mod admission;
mod aliases;
mod apply_hooks;
pub mod auth;
pub mod codec;
pub mod compactor;
pub mod deletions;
mod effect;
mod extension;
mod lease_handover;
pub mod lease_messages;
pub mod leases;
pub mod lessor;
mod machine;
pub mod mvcc;
mod request;
mod retention;
pub mod status;
pub mod types;

pub use action::{Counting, KvAction, KvAnswer};
pub use aliases::{
    Action, Answer, AppliedBatch, AppliedEntry, Applier, ApplyWorker, BootConfig, Core, Effect,
    Engine, Outcome,
};
pub use effect::{Changes, Events, KvEffect};
pub use extension::{KvConfig, KvExtension, KvGroup};
pub use request::{AppliedCommand, Request, Response};
