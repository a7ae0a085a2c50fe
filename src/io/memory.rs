//! Returns freed memory to the operating system.
//!
//! The allocator releases memory only while a thread allocates heavily. Without this module, an
//! idle member would stay at its peak memory use after a burst, such as a start with thousands of
//! keyspaces.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the time affects only memory use, not behaviour"
)]

use std::cell::Cell;
use std::time::{Duration, Instant};

const TIDY_EVERY: Duration = Duration::from_secs(1);

thread_local! {
    static TIDIED: Cell<Instant> = Cell::new(Instant::now());
}

/// Releases this thread's freed memory, at most once per second. Call it before the thread sleeps.
pub fn release_freed() {
    if TIDIED.get().elapsed() >= TIDY_EVERY {
        TIDIED.set(Instant::now());
        #[cfg(not(fuzzing))]
        super::allocator::mi_collect(false);
    }
}
