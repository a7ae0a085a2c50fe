//! Owns the store's trees, every group's state machine and the cluster's state, and applies committed
//! entries to them.
//!
//! The same entries produce the same state and results on every node. An entry at or below the
//! applied index is skipped, since entries are replayed after a crash. A gap in the entries'
//! indexes is a bug, and panics. A damaged page quarantines its group, and so does a failure of an
//! application's named group. Any other `StorageError` stops the member, and no request of that batch
//! is answered. An entry that cannot be decoded is an error too. It must not be skipped, because a member
//! on another release may be able to apply it.
//!
//! Nothing here knows of leaders, clocks or waiting clients. An entry's result is returned only if this
//! process proposed the entry (`RequestId::origin`), because no local client waits for any other entry.
//!
//! As in the core, each concern is a *part*. A part owns its state, reads `Facts`, and returns decisions.
//! It names neither the applier, nor a state machine, nor the store's trees, nor another part. `applier`
//! passes each call to the parts, and carries out their decisions.
//!
//! Start with `groups`, which has the states that a group can be in, and then `applier`.

// The inputs and outputs.
mod batch;
pub mod meta;
pub mod policy;
pub mod reports;

// The parts, and what they read.
pub(crate) mod checkpoints;
mod compactions;
pub(crate) mod defragmentation;
mod eviction;
mod facts;
mod large_commands;
mod quarantine;
pub(crate) mod space;

// The groups, and the work on one of them.
mod group;
mod groups;
pub(crate) mod known_trees;
pub(crate) mod loan;
mod opening;

mod applier;

// Raft snapshots, which the store worker sends and receives.
pub(crate) mod installer;
mod ranges;
pub mod records;
pub mod snapshot_steps;
pub mod snapshots;

pub use applier::{Applier, CheckpointAttempt, CheckpointOutcome, PinnedState};
pub use batch::{AppliedBatch, AppliedEntry, BatchBuilder, Outcome, UNKNOWN_HASH};
pub use checkpoints::{WalNews, root_trim_index};
pub use group::{EntryCommands, adopt_checkpoint, flushed_trees};
pub use known_trees::check_stored_trees;
pub use opening::open_machine;
pub(crate) use opening::stored_trees;
pub use quarantine::QuarantineChange;
pub use reports::Pressure;
