//! The workers that run alongside a member's core.
//!
//! ```text
//!  wal     WAL worker: writes and syncs batches, reads entries, preallocates segments
//!  apply   apply worker: applies entries, pins snapshots, compacts, schedules checkpoints
//!  store   store worker: writes checkpoints, serves and installs Raft snapshots
//! ```
//!
//! They are state machines without a clock or thread. Each owns its queue, its ordering,
//! its back-pressure and its schedule. `next` returns the step that is due, and `step` runs it and
//! returns the effects (`effects::effect`). The driver decides only when a worker takes its next
//! step: threads do so in production (`runtime::tasks`), and events in the simulator.

pub mod apply;
mod compaction;
mod file_age;
pub mod store;
pub mod wal;

pub use crate::effects::jobs;
pub use apply::ApplyWorker;
pub use store::StoreWorker;
pub use wal::WalWorker;
