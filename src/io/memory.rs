//! Memory that was freed goes back to the system.
//!
//! The allocator tidies up only while a thread allocates much. After a burst (a start with thousands of keyspaces) a
//! quiet member would keep all that it has needed once.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "nothing that is decided depends on it"
)]

use std::cell::Cell;
use std::time::{Duration, Instant};

const TIDY_EVERY: Duration = Duration::from_secs(1);

thread_local! {
    static TIDIED: Cell<Instant> = Cell::new(Instant::now());
}

/// For a thread that is about to sleep. Mostly it does nothing.
pub fn tidy() {
    if TIDIED.get().elapsed() >= TIDY_EVERY {
        TIDIED.set(Instant::now());
        #[cfg(not(fuzzing))]
        super::allocator::mi_collect(false);
    }
}
