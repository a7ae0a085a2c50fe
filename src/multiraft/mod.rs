//! Runs many Raft groups on one node, as synchronous state machines.
//!
//! ```text
//!   inputs of all groups ──► Host ──► `drain`: messages, apply jobs, reads, ...; `seal`: one WAL batch
//!                                        │
//!          apply jobs ──► Applier (store, keyspaces, membership) ──► AppliedBatch
//!                            │                     ▲
//!                       checkpoints           Raft snapshot
//!                            ▼                     │
//!                          store   SnapshotServer ─┴─ Installer   (snapshots between nodes)
//! ```
//!
//! There are four components, which communicate only by passing values: `Host` on the core's
//! thread, `Applier` on the apply worker, and on the store worker both `CheckpointJob` and the
//! snapshot transfer (`SnapshotServer`, `Installer`). The simulator runs each of them as separate
//! events.
//!
//! Invariants:
//! - A message that depends on durable state is sent only after its WAL batch is synced (`host`).
//! - Each entry is applied once, in order, and only after it is durable on this node (`host`,
//!   `apply`).
//! - A checkpoint records each group's applied index (`meta`), and logs are trimmed only up to the
//!   older of the two valid checkpoints.
//!
//! Start with `turn` (the host's output), `host` and `apply`, and then read `snapshots`.

pub mod apply;
pub mod catalogue;
pub mod change;
pub mod checkpoint;
pub mod defragment;
pub mod folding;
pub mod host;
pub mod meta;
pub mod outbox;
pub mod placement;
pub mod root;
pub mod silence;
pub mod snapshots;
pub mod space;
pub mod trim;
pub mod turn;
mod unused;
pub mod wire;

pub use apply::{AppliedBatch, AppliedEntry, Applier};
pub use host::{Host, TrimPolicy};
pub use root::ClusterState;
pub use snapshots::{Installer, SnapshotServer};
pub use turn::{ApplyJob, BatchId, HostOutput, LogRead, SoftState, WalBatch};
pub use wire::NodeMessage;
