//! The async side of a member: the tasks that drive the core and its workers, the peer connections,
//! and the state that clients' threads share with them.
//!
//! This code reaches the operating system only through the traits in [`crate::io`], so it can run
//! in a simulator too. Most applications use it through [`crate::Node`]. An application that needs
//! its own per-group state or metrics implements [`Frontend`], and calls `start`.
//!
//! `Shared<F>` calls the frontend's hooks, and the hooks receive `Shared<F>`.

mod catch_up;
mod clean_shutdown;
mod frontend;
mod history_file;
pub mod mailbox;
mod outdated_copy;
mod probation;
pub mod readiness;
pub mod shared;
mod start;
pub mod startup;
pub mod tasks;
pub mod wake_queue;

pub use frontend::{Frontend, Observation, ViewOf};
pub use shared::{peers, slots};
pub use start::{OpenError, PeerConfig, start};

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks the mutex and ignores poisoning. Use it only for data that a panic cannot leave
/// inconsistent.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    quorate_raft::buggify::before_lock(|| mutex.try_lock());
    let guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
    quorate_raft::buggify::preempt();
    guard
}
