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

// SAFETY: this is its signature in mimalloc.h, and the library that `lib.rs` links has it. Any thread may call it at
// any time; it touches only blocks that are free.
#[cfg(not(fuzzing))]
#[expect(unsafe_code, reason = "the allocator's crate has no function for it")]
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// For a thread that is about to sleep. Mostly it does nothing.
pub fn tidy() {
    if TIDIED.get().elapsed() >= TIDY_EVERY {
        TIDIED.set(Instant::now());
        #[cfg(not(fuzzing))]
        mi_collect(false);
    }
}
