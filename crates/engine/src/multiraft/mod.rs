//! Runs many Raft groups on one node, as synchronous state machines.
//!
//! ```text
//!   inputs of all groups ──► Host ──► `drain`: messages, apply jobs, reads, ...; `seal`: one WAL batch
//!                                        │
//!          apply jobs ──► Applier (store, machines, membership) ───► AppliedBatch
//!                            │                     ▲
//!                       checkpoints           Raft snapshot
//!                            ▼                     │
//!                          store   SnapshotServer ─┴─ Installer   (snapshots between nodes)
//! ```
//!
//! `Host` runs on the core's thread, and `Applier` on the apply worker. The store worker runs
//! checkpoints (`CheckpointJob`) and snapshot transfers (`SnapshotServer`, `Installer`). These
//! components communicate only by passing values, so the simulator can run their steps as separate
//! events.
//!
//! Invariants:
//! - A message that depends on durable state is sent only after its WAL batch is synced (`host`).
//! - Each entry is applied once, in order, and only after it is durable on this node (`host`,
//!   `apply`).
//! - A checkpoint records each group's applied index (`meta`), and logs are trimmed only up to the
//!   older of the two valid checkpoints.
//!
//! Start with `output` and `host`. The applier and the snapshots are in `crate::apply`.

pub mod evicting_map;
pub mod host;
pub mod liveness;
pub mod outbox;
pub mod output;
pub(crate) mod repair_message;
pub mod trim;
pub mod wire;

pub use host::{CatchUp, Host, TrimPolicy};
pub use output::{ApplyJob, BatchId, HostOutput, LogRead, SoftState, WalBatch};
pub use wire::NodeMessage;
