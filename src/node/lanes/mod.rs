//! The lanes of a member: what goes on beside its core.
//!
//! ```text
//!  log     the WAL: batches written and synced, entries read back, segments prepared
//!  state   the applier: entries applied, states pinned, compactions, when a checkpoint is due
//!  store   what takes its time on the store's file: checkpoints, states for and from other members
//!  long    reads that take longer than a moment, a turn each
//! ```
//!
//! The first three are values without a clock or a thread: each holds its queue, the order in it, its
//! back-pressure and what is due next. `next` says what would be done now, `step` does it, and gives the
//! effects that follow (`super::effect`). Whoever drives a member decides only when a lane has its next
//! step: threads in production (`super::shell`), events in the simulator.

mod age;
pub mod log;
pub mod long;
pub mod state;
pub mod store;

pub use log::LogLane;
pub use long::{InTurns, Lanes, Lent, Patience, Place, TURN_STEPS, run};
pub use state::StateLane;
pub use store::StoreLane;
