//! The workers that run alongside a member's core.
//!
//! ```text
//!  log     WAL worker: writes and syncs batches, reads entries, preallocates segments
//!  state   apply worker: applies entries, pins snapshots, compacts, schedules checkpoints
//!  store   store worker: writes checkpoints, serves and installs Raft snapshots
//!  long    long-read worker: runs expensive reads in time slices
//! ```
//!
//! The first three are state machines without a clock or thread. Each owns its queue, its ordering,
//! its back-pressure and its schedule. `next` returns the step that is due, and `step` runs it and
//! returns the effects (`super::effect`). The driver decides only when a worker takes its next
//! step: threads do so in production (`super::shell`), and events in the simulator.

mod age;
pub mod log;
pub mod long;
pub mod state;
pub mod store;

pub use log::WalWorker;
pub use long::{InTurns, Lent, LongReadQueue, Patience, Place, TURN_STEPS, run};
pub use state::ApplyWorker;
pub use store::StoreWorker;
